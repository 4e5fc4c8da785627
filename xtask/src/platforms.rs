//! Checks for the platforms that CI does not run on: macOS, and Linux on 64-bit ARM.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::determinism::compare_trace_hashes;
use crate::run::{build_debug, cargo, output, run, target_folder};
use crate::tools::need;

const MACOS: &str = "aarch64-apple-darwin";
const ARM: &str = "aarch64-unknown-linux-gnu";

/// Type-checks the program for macOS, with warnings as errors. Nothing is linked or run.
pub(crate) fn check_macos(root: &Path) -> Result<()> {
    need_target(MACOS)?;
    need(&["cargo-zigbuild"])?;
    let folder = target_folder(root)?.join("macos");
    let mut check = Command::new("cargo-zigbuild");
    check.current_dir(root).args(["check", "--locked", "--package", "kvraft", "--target", MACOS]);
    check.arg("--target-dir").arg(&folder).env("OPENSSL_DIR", host_openssl(&folder)?);
    run(check.env("CARGO_TARGET_AARCH64_APPLE_DARWIN_RUSTFLAGS", "-D warnings"))
}

/// Presents the host's OpenSSL as an installation for macOS. That suffices for a type check, which
/// reads only the version and the configuration from the headers.
fn host_openssl(folder: &Path) -> Result<PathBuf> {
    let prefix = folder.join("openssl");
    let headers = prefix.join("include/openssl");
    if headers.is_dir() {
        return Ok(prefix);
    }
    let variable = |name: &str| {
        let value = output(Command::new("pkg-config").args(["--variable", name, "openssl"]));
        value.map(|value| value.trim().to_owned())
    };
    let include = variable("includedir")?;
    let machine = output(Command::new("cc").arg("-dumpmachine"))?;
    std::fs::create_dir_all(&headers)?;
    symlink(variable("libdir")?, prefix.join("lib"))?;
    // Debian keeps the headers that depend on the architecture in a directory of their own.
    for source in [format!("{include}/openssl"), format!("{include}/{}/openssl", machine.trim())] {
        for header in std::fs::read_dir(source).into_iter().flatten() {
            let header = header?;
            symlink(header.path(), headers.join(header.file_name()))?;
        }
    }
    Ok(prefix)
}

/// Checks that the simulator gives the same trace hash on emulated ARM as on this machine.
pub(crate) fn check_arm(root: &Path, kvraft: Option<PathBuf>) -> Result<()> {
    need(&["aarch64-linux-gnu-gcc", "qemu-aarch64"])?;
    need_target(ARM)?;
    let kvraft = kvraft.map_or_else(|| build_debug(root), Ok)?;
    let folder = target_folder(root)?.join("arm");
    let mut build = cargo(root);
    build.args(["build", "--locked", "--package", "kvraft-hunt", "--target", ARM]);
    build.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", "aarch64-linux-gnu-gcc");
    run(build.arg("--target-dir").arg(&folder))?;
    let mut emulated = Command::new("qemu-aarch64");
    emulated.args(["-L", "/usr/aarch64-linux-gnu"]).arg(folder.join(ARM).join("debug/hunt"));
    compare_trace_hashes(&kvraft, 30, emulated.args(["--seeds", "30", "--seconds", "3600"]))
}

/// Fails unless Rust's standard library for `target` is installed.
fn need_target(target: &str) -> Result<()> {
    let folder = output(Command::new("rustc").args(["--print=target-libdir", "--target", target]))?;
    ensure!(Path::new(folder.trim()).is_dir(), "run `rustup target add {target}` first");
    Ok(())
}
