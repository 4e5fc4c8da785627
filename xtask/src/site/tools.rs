//! Finds the programs that build the site, and installs missing ones below the target folder.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::run::{cargo, output};
use crate::tools::find_or_install;

pub(super) const WASM_TARGET: &str = "wasm32-unknown-unknown";

const MDBOOK_VERSION: &str = "0.5.4";

pub(super) fn wasm_compiler() -> Result<PathBuf> {
    let rustc = std::env::var_os("KVRAFT_WASM_RUSTC").unwrap_or_else(|| "rustc".into());
    let folder =
        output(Command::new(&rustc).args(["--print=target-libdir", "--target", WASM_TARGET]))?;
    ensure!(
        Path::new(folder.trim()).is_dir(),
        "the compiler has no WebAssembly target: run `rustup target add {WASM_TARGET}`, or set \
         KVRAFT_WASM_RUSTC to a compiler that has it"
    );
    Ok(rustc.into())
}

pub(super) fn mdbook(root: &Path) -> Result<PathBuf> {
    find_or_install(root, "mdbook --features=search", "mdbook", MDBOOK_VERSION)
}

/// The program's version must equal that of the library in `Cargo.lock`.
pub(super) fn wasm_bindgen(root: &Path) -> Result<PathBuf> {
    let id = output(cargo(root).args(["pkgid", "wasm-bindgen"]))?;
    let (_, version) = id.trim().rsplit_once('@').context("the package id has no version")?;
    find_or_install(root, "wasm-bindgen-cli", "wasm-bindgen", version)
}
