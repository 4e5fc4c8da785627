//! Finds the cargo features of the running test, for the command that repeats it.
//!
//! Cargo passes them only to the compiler, so this reads its record of the build. That format is
//! not stable, and an unreadable record yields no flags.

use std::{env, fs, path::Path};

use serde::Deserialize;

/// Each field holds a JSON list.
#[derive(Deserialize)]
struct Fingerprint {
    features: String,
    declared_features: String,
}

/// The flags that select the features of `executable`, each after a space.
pub(super) fn flags(profile_directory: &Path, executable: &Path) -> Option<String> {
    let fingerprint = read_fingerprint(profile_directory, executable)?;
    let mut enabled: Vec<&str> = serde_json::from_str(&fingerprint.features).ok()?;
    let declared: Vec<&str> = serde_json::from_str(&fingerprint.declared_features).ok()?;
    let mut flags = String::new();
    if declared.contains(&"default") && !enabled.contains(&"default") {
        flags += " --no-default-features";
    }
    enabled.retain(|name| *name != "default");
    if !enabled.is_empty() {
        flags += &format!(" --features {}", enabled.join(","));
    }
    Some(flags)
}

fn read_fingerprint(profile_directory: &Path, executable: &Path) -> Option<Fingerprint> {
    let package = env::var("CARGO_PKG_NAME").ok()?;
    let (_, hash) = executable.file_name()?.to_str()?.rsplit_once('-')?;
    let directory = profile_directory.join(format!(".fingerprint/{package}-{hash}"));
    let mut paths = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    let path = paths.find(|path| path.extension().is_some_and(|it| it == "json"))?;
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}
