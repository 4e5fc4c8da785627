//! Builds the `dist` program with profile-guided optimization (PGO).
//!
//! LLVM silently ignores the counts of a function whose symbol name has changed. Cargo derives
//! these names from `[profile.dist]`, the features and the target, but not from `RUSTFLAGS`.
//! The instrumented and the final build must therefore differ only in `RUSTFLAGS`.
//!
//! Each release records its own profile, because a committed one would silently go stale. That
//! takes a second build, and only `--no-pgo` compiles the same code every time.

mod training;

use std::hash::{DefaultHasher, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Result, ensure};

use self::training::{RawProfile, train};
use crate::run::{PACKAGED_FEATURES, cargo, empty_folder, kvraft_path, output, run, target_folder};
use crate::tools::find_llvm_tool;

/// Shortens the instrumented build. LLVM inserts the counters before LTO, so they stay the same.
const WITHOUT_LTO: [&str; 3] = ["-Clto=off", "-Clinker-plugin-lto=no", "-Cembed-bitcode=no"];

/// The separator in `CARGO_ENCODED_RUSTFLAGS`, which allows spaces in paths.
const FLAG_SEPARATOR: &str = "\x1f";

/// Builds `target/pgo/kvraft`, and returns its path. Every call records a new profile.
pub(crate) fn build_with_pgo(root: &Path) -> Result<PathBuf> {
    let profdata = find_llvm_tool("llvm-profdata")?;
    let folder = target_folder(root)?.join("pgo");
    empty_folder(&folder)?;
    let raw = folder.join("raw");

    // Processes without `LLVM_PROFILE_FILE`, such as health checks, write to this folder.
    let generate = format!("-Cprofile-generate={}", raw.join("unused").display());
    let instrumented = folder.join("kvraft-instrumented");
    build(root, &[[generate.as_str()].as_slice(), &WITHOUT_LTO].concat(), &instrumented)?;

    let raw_profiles = train(&instrumented, &folder.join("training"), &raw)?;
    let profile = merge(&profdata, &raw_profiles, &folder)?;

    let program = folder.join("kvraft");
    build(root, &[&format!("-Cprofile-use={}", profile.display())], &program)?;
    println!("built {}", program.display());
    Ok(program)
}

/// Builds the program with `flags` after those of the environment, and copies it to `destination`.
fn build(root: &Path, flags: &[&str], destination: &Path) -> Result<()> {
    let host = output(Command::new("rustc").arg("--print=host-tuple"))?;
    let host = host.trim();
    let mut command = cargo(root);
    command.args(["build", "--locked", "--package", "kvraft", "--profile", "dist"]);
    command.arg(PACKAGED_FEATURES);
    // With a target, the flags do not apply to build scripts and macros, so both builds share them.
    command.args(["--target", host]);
    let encoded = env::var("CARGO_ENCODED_RUSTFLAGS").ok();
    let plain = env::var("RUSTFLAGS").unwrap_or_default();
    run(command.env("CARGO_ENCODED_RUSTFLAGS", append_flags(encoded.as_deref(), &plain, flags)))?;
    fs::copy(kvraft_path(root, &format!("{host}/dist"))?, destination)?;
    Ok(())
}

/// Returns a value for `CARGO_ENCODED_RUSTFLAGS`. As in cargo, `encoded` overrides `plain`.
fn append_flags(encoded: Option<&str>, plain: &str, added: &[&str]) -> String {
    let mut flags: Vec<_> = match encoded {
        Some(encoded) => encoded.split_terminator(FLAG_SEPARATOR).collect(),
        None => plain.split_whitespace().collect(),
    };
    flags.extend(added);
    flags.join(FLAG_SEPARATOR)
}

/// Merges the profiles into a file that is named after its content, so that a new profile changes
/// the flags and makes cargo rebuild every crate.
fn merge(profdata: &Path, raw_profiles: &[RawProfile], folder: &Path) -> Result<PathBuf> {
    let merged = folder.join("merged.profdata");
    let mut command = Command::new(profdata);
    command.args(["merge", "-o"]).arg(&merged);
    for RawProfile { path, weight } in raw_profiles {
        // A process creates the file at startup, and `llvm-profdata` accepts an empty one.
        ensure!(
            fs::metadata(path).is_ok_and(|file| file.len() > 0),
            "{} is missing or empty: the disk is full, or the process skipped its exit handlers",
            path.display()
        );
        command.arg(format!("--weighted-input={weight},{}", path.display()));
    }
    run(&mut command)?;
    let mut hasher = DefaultHasher::new();
    hasher.write(&fs::read(&merged)?);
    let profile = folder.join(format!("{:016x}.profdata", hasher.finish()));
    fs::rename(merged, &profile)?;
    Ok(profile)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_the_environment_are_kept() {
        assert_eq!(append_flags(None, "", &["new flag"]), "new flag");
        assert_eq!(append_flags(None, " a  b ", &["new"]), "a\x1fb\x1fnew");
        assert_eq!(append_flags(Some("a b\x1fc"), "plain", &["new"]), "a b\x1fc\x1fnew");
        assert_eq!(append_flags(Some(""), "plain", &["new"]), "new");
    }

    #[test]
    fn missing_and_empty_profiles_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("empty"), "").unwrap();
        for name in ["missing", "empty"] {
            let raw = RawProfile { path: folder.path().join(name), weight: 1 };
            let error = merge(Path::new("true"), &[raw], folder.path()).unwrap_err();
            assert!(error.to_string().contains("is missing or empty"), "{error}");
        }
    }
}
