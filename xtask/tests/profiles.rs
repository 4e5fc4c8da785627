//! Checks that the profile `dist` optimizes every crate, although it inherits the low levels with
//! which `release` saves build time.

use std::collections::BTreeMap;

use toml::{Table, Value};

/// The packages with level 0 or 1 in `dist`. The profile's own level has the name "default".
fn unoptimized_in_dist(manifest: &str) -> Vec<String> {
    let manifest: Table = manifest.parse().expect("the manifest is valid");
    let profiles = &manifest["profile"];
    assert_eq!(profiles["dist"]["inherits"].as_str(), Some("release"));
    let mut levels = BTreeMap::new();
    for profile in [&profiles["release"], &profiles["dist"]] {
        if let Some(level) = profile.get("opt-level") {
            levels.insert("default", level);
        }
        let Some(packages) = profile.get("package").and_then(Value::as_table) else { continue };
        for (name, settings) in packages {
            if let Some(level) = settings.get("opt-level") {
                levels.insert(name.as_str(), level);
            }
        }
    }
    levels.retain(|_, level| matches!(level, Value::Integer(0 | 1)));
    levels.into_keys().map(str::to_owned).collect()
}

#[test]
fn dist_optimizes_every_crate() {
    let unoptimized = unoptimized_in_dist(include_str!("../../Cargo.toml"));
    assert!(unoptimized.is_empty(), "raise the opt-level of {unoptimized:?} in [profile.dist]");
}

#[test]
fn package_inherits_its_level_unless_dist_names_it() {
    let manifest = r#"
        [profile.release.package]
        forgotten.opt-level = 0
        raised.opt-level = 0
        [profile.dist]
        inherits = "release"
        package.raised.opt-level = "s"
        package."*".opt-level = 3
    "#;
    assert_eq!(unoptimized_in_dist(manifest), ["forgotten"]);
}
