//! Checks that the Rust API still contains everything that the last release promised.
//!
//! The API is read from rustdoc's JSON output. `cargo-semver-checks` uses the same source, but does
//! not follow re-exports from other crates.
//!
//! Not detected: changes of behaviour or of a constant's value, the auto traits of an `async fn`'s
//! future or of an `impl Trait`, and a new major version of a library whose types are exposed.

mod compare;
mod exports;
mod listing;
mod render;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use cargo_metadata::MetadataCommand;

use crate::run::{cargo, run};
use compare::Listing;
use exports::{JSON_FLAGS, Workspace, rustdoc};

/// The crates whose exports are promised.
const PROMISED: [&str; 7] = [
    "kvraft_bootstrap",
    "kvraft_client",
    "kvraft_loadgen",
    "kvraft_migrate",
    "kvraft_server",
    "kvraft_sim",
    "kvraft_test",
];

const RELEASED: &str = "testdata/released/api/rust.txt";

/// Set while cargo runs this program in place of rustdoc.
const WRAPPER_VARIABLE: &str = "KVRAFT_XTASK_IS_RUSTDOC";

#[derive(clap::Args, Default)]
pub(crate) struct ApiOptions {
    /// If the check passes, record the current API as that of a release
    #[arg(long)]
    record: bool,
    /// Read the API from this checkout, such as that of a released commit
    #[arg(long, value_name = "DIRECTORY")]
    checkout: Option<PathBuf>,
}

/// Runs rustdoc's lints on all crates, and compares the API with the released one.
pub(crate) fn api(root: &Path, options: &ApiOptions) -> Result<()> {
    let path = root.join(RELEASED);
    let is_first = options.record && !path.exists();
    let released = if is_first {
        println!("{RELEASED} does not exist, so nothing is compared");
        Listing::default()
    } else {
        let text = std::fs::read_to_string(&path).with_context(|| format!("reading {RELEASED}"))?;
        text.parse().with_context(|| format!("reading {RELEASED}"))?
    };
    let workspace = Workspace::read(&document(options.checkout.as_deref().unwrap_or(root))?)?;
    let current = listing::list(&workspace, &PROMISED, &released)?;
    let breaks = compare::breaks(&released, &current);
    if !is_first && !breaks.is_empty() {
        bail!(
            "these changes violate the rules in docs/internals/compatibility.md:\n\n{}",
            breaks.join("\n\n")
        );
    }
    if options.record {
        std::fs::write(&path, current.to_string())
            .with_context(|| format!("writing {RELEASED}"))?;
        println!("recorded {} facts in {RELEASED}", current.fact_count());
    } else {
        println!("all {} facts of the released API hold", released.fact_count());
    }
    Ok(())
}

/// Documents all crates, and returns the JSON files of the libraries.
fn document(root: &Path) -> Result<Vec<PathBuf>> {
    let mut command = cargo(root);
    command.args(["doc", "--workspace", "--no-deps", "--locked"]);
    command.env("RUSTDOCFLAGS", format!("-D warnings {JSON_FLAGS}"));
    command.env("RUSTDOC", std::env::current_exe()?).env(WRAPPER_VARIABLE, "1");
    // `cargo clippy -- -D warnings` sets these two. With equal values, cargo reuses the metadata of
    // that run instead of checking every crate again.
    let clippy = Path::new(command.get_program()).with_file_name("clippy-driver");
    if clippy.is_file() {
        command.env("RUSTC_WORKSPACE_WRAPPER", clippy);
        command.env("CLIPPY_ARGS", "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__");
    }
    run(&mut command)?;

    let metadata = MetadataCommand::new().current_dir(root).no_deps().exec()?;
    let targets = metadata.packages.iter().flat_map(|package| &package.targets);
    let folder = metadata.target_directory.join("doc");
    let libraries = targets.filter(|target| target.is_lib());
    Ok(libraries.map(|library| folder.join(format!("{}.json", library.name)).into()).collect())
}

/// Runs rustdoc with this program's arguments and exits, if [`api`] made cargo start this program.
///
/// A stable rustdoc writes JSON only with `RUSTC_BOOTSTRAP`. Setting that for cargo itself would
/// rerun the build scripts that watch it, and rebuild most dependencies.
pub(crate) fn act_as_rustdoc() -> Result<()> {
    if std::env::var_os(WRAPPER_VARIABLE).is_none() {
        return Ok(());
    }
    let status =
        rustdoc().args(std::env::args_os().skip(1)).status().context("starting rustdoc")?;
    std::process::exit(status.code().unwrap_or(1))
}
