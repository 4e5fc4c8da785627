//! Determines the text of `kvraft --version`: the version and, if it is known, the commit.
//!
//! Each run of this script recompiles the program and its tests. It therefore watches the program's
//! sources instead of Git's `HEAD`, and names the commit at which they were last compiled. A
//! development build in a working copy watches nothing, and names no commit. A build from before a
//! commit stays `-modified` until a source changes.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

/// The entries of a crate's folder that are not part of the program.
const TEST_FOLDERS: [&str; 4] = ["benches", "examples", "testdata", "tests"];

fn main() {
    println!("cargo::rerun-if-env-changed=KVRAFT_COMMIT");
    let given = env::var("KVRAFT_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(commit_of_checkout);
    let suffix = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=KVRAFT_BUILD_VERSION={}{suffix}", env!("CARGO_PKG_VERSION"));
}

fn commit_of_checkout() -> Option<String> {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR")?);
    let root = package.parent()?.parent()?;
    // A copy of the sources may be inside another project's repository.
    let is_checkout = package.ends_with("crates/cli") && root.join(".git").exists();
    let is_cloned_by_cargo = root.join(".cargo-ok").exists();
    if !is_checkout || (env::var("PROFILE").ok()? != "release" && !is_cloned_by_cargo) {
        return None;
    }
    let sources = sources(root)?;
    for path in &sources {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    let commit = git(root, &["rev-parse", "--short=9", "HEAD"], &[])?;
    let changes = git(root, &["status", "--porcelain", "--"], &sources)?;
    Some(if changes.is_empty() { commit } else { format!("{commit}-modified") })
}

fn sources(root: &Path) -> Option<Vec<PathBuf>> {
    let mut paths = vec![root.join("Cargo.toml"), root.join("Cargo.lock")];
    for package in fs::read_dir(root.join("crates")).ok()?.flatten() {
        let entries = fs::read_dir(package.path()).into_iter().flatten().flatten();
        paths.extend(entries.map(|entry| entry.path()));
    }
    paths.retain(|path| !TEST_FOLDERS.iter().any(|name| path.ends_with(name)));
    // Git does not follow symbolic links.
    Some(paths.iter().filter_map(|path| path.canonicalize().ok()).collect())
}

fn git(root: &Path, arguments: &[&str], paths: &[PathBuf]) -> Option<String> {
    let mut git = Command::new("git");
    git.current_dir(root).arg("--no-optional-locks").args(arguments).args(paths);
    let output = git.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
