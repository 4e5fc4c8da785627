//! Enforces the dependency rules between crates.
//!
//! `raft`, `store` and `kv` must not depend on each other, so that each can be read, tested and
//! replaced alone. No core crate may reach a clock, socket, thread or randomness, even through a
//! library, so that the simulated code is the shipped code. Dev-dependencies are exempt.

use std::collections::{BTreeMap, BTreeSet};

use cargo_metadata::{DependencyKind, MetadataCommand};

/// The core crates and the workspace crates that each may depend on. Other crates are unrestricted.
const CORES: [(&str, &[&str]); 13] = [
    ("base", &[]),
    ("bolt", &["base"]),
    ("simdisk", &["base"]),
    ("history", &["base"]),
    ("raft", &["base"]),
    ("kv", &["base"]),
    ("store", &["base"]),
    ("session", &["base"]),
    ("trace", &["base"]),
    ("coord", &["base"]),
    ("backup", &["base", "bolt", "kv", "store"]),
    ("replica", &["base", "raft", "kv", "store"]),
    (
        "sim",
        &[
            "base", "bolt", "raft", "kv", "store", "replica", "session", "trace", "coord",
            "simdisk", "history", "backup",
        ],
    ),
];

/// Libraries that bring a clock, a socket, a thread or randomness of their own.
const EDGE_ONLY: [&str; 14] = [
    "async-std",
    "fastrand",
    "futures-timer",
    "getrandom",
    "hyper",
    "mio",
    "prost",
    "rand",
    "rand_core",
    "smol",
    "socket2",
    "tokio",
    "tonic",
    "tracing",
];

/// Maps each package to its direct normal dependencies.
fn graph() -> BTreeMap<String, BTreeSet<String>> {
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.toml");
    let options = vec!["--locked".to_owned()];
    let metadata = MetadataCommand::new().manifest_path(manifest).other_options(options).exec();
    let metadata = metadata.expect("cargo resolves the workspace with its lock file");
    let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for node in &metadata.resolve.as_ref().expect("a resolved graph").nodes {
        let is_compiled_in = |dep: &&cargo_metadata::NodeDep| {
            dep.dep_kinds.iter().any(|info| info.kind == DependencyKind::Normal)
        };
        let names = node.deps.iter().filter(is_compiled_in);
        let names = names.map(|dep| metadata[&dep.pkg].name.to_string());
        graph.entry(metadata[&node.id].name.to_string()).or_default().extend(names);
    }
    graph
}

#[test]
fn cores_depend_on_what_they_may() {
    let graph = graph();
    let mut wrong = Vec::new();
    for (core, known) in CORES {
        let mut pending = vec![format!("kvraft-{core}")];
        let mut reached = BTreeSet::new();
        while let Some(package) = pending.pop() {
            for dependency in &graph[&package] {
                let may_be = match dependency.strip_prefix("kvraft-") {
                    Some(own) => known.contains(&own),
                    None => !EDGE_ONLY.contains(&&**dependency),
                };
                if !may_be {
                    wrong.push(format!("{core} must not reach {dependency}: see {package}"));
                }
                if reached.insert(dependency.clone()) {
                    pending.push(dependency.clone());
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
