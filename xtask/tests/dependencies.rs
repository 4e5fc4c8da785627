//! Enforces the dependency rules between crates, and the folder order within the large ones.
//!
//! `raft`, `store` and `kv` must not depend on each other, so that each can be read, tested and
//! replaced alone. No core crate may reach a clock, socket, thread or randomness, even through a
//! library, so that the simulated code is the shipped code. Dev-dependencies are exempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use cargo_metadata::{DependencyKind, MetadataCommand};
use kvraft_harness::{files_below, repository_path};

/// The core crates and the workspace crates that each may depend on. Other crates are unrestricted.
const CORES: [(&str, &[&str]); 12] = [
    ("base", &[]),
    ("simdisk", &["base"]),
    ("history", &["base"]),
    ("raft", &["base"]),
    ("kv", &["base"]),
    ("store", &["base"]),
    ("session", &["base"]),
    ("trace", &["base"]),
    ("coord", &["base"]),
    ("backup", &["base", "kv", "store"]),
    ("replica", &["base", "raft", "kv", "store"]),
    (
        "sim",
        &[
            "base", "raft", "kv", "store", "replica", "session", "trace", "coord", "simdisk",
            "history", "backup",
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

/// Packages, and dependencies that would make their builds wait for most of the workspace.
const UNWANTED: [(&str, &[&str]); 7] = [
    // It replaces functions of libc in every program that links it.
    ("kvraft", &["kvraft-test"]),
    ("kvraft-server", &["object_store"]),
    ("kvraft-ui", &["kvraft-chaos", "kvraft-server", "kvraft-sim"]),
    ("kvraft-chaos", &["kvraft-server"]),
    ("kvraft-replica", &["kvraft-sim"]),
    ("kvraft-launcher", &["kvraft-server", "kvraft-sim", "tokio", "tonic"]),
    ("kvraft-damage", &["kvraft-server", "kvraft-sim"]),
];

#[test]
fn crates_and_their_tests_avoid_heavy_dependencies() {
    for (package, unwanted) in UNWANTED {
        let used = libraries(&["--package", package, "--edges=normal,dev,no-proc-macro"]);
        let names = used.iter().filter_map(|line| line.split(' ').next());
        let found: Vec<_> = names.filter(|name| unwanted.contains(name)).collect();
        assert!(found.is_empty(), "{package} and its tests must not depend on {found:?}");
    }
}

/// The top-level modules of a crate, lowest first. Each may use only itself and earlier ones.
const LAYERS: [(&str, &str); 9] = [
    ("test", "kernel cluster settings run search simulation"),
    (
        "sim",
        "wording time clock heap network trace shrink settings plan types model world checks workloads faults run search replay stage live",
    ),
    ("kv", "types api index state read machine watch"),
    ("server", "os config disk observe net peers runtime api daemons"),
    ("cli", "allocator output common keys access admin data testing prompt daemons arguments"),
    ("store", "error note options directory journal table space recovery offline"),
    ("replica", "messages budget identity integrity lanes policy startup flight testing"),
    ("client", "error diagnosis connection api recipes"),
    (
        "chaos",
        "encoding findings plan command host cluster report proxy options workloads runner shrinking",
    ),
];

/// Unit tests that build their inputs with a later folder.
const TESTS_ACROSS_LAYERS: [(&str, &str); 2] =
    [("store", "table/blocks/tests.rs"), ("chaos", "findings/tests/script.rs")];

/// The first segment of every `crate::` path outside comments, also within nested `use` trees.
fn crate_paths(source: &str) -> Vec<String> {
    let code: Vec<_> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let first_word = |text: &str| -> String {
        text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
    };
    let mut found = Vec::new();
    for path in code.join("\n").split("crate::").skip(1) {
        found.push(first_word(path));
        let mut depth = 0;
        for (at, letter) in path.char_indices() {
            depth += i32::from(letter == '{') - i32::from(letter == '}');
            match (depth, letter) {
                (0, _) => break,
                (1, '{' | ',') => found.push(first_word(&path[at + 1..])),
                _ => {}
            }
        }
    }
    found.retain(|name| !name.is_empty());
    found
}

#[test]
fn crate_paths_are_found_in_nested_use_trees() {
    let source = "// crate::no\nuse crate::{a::{x, y}, b,\n  C,\n};\nfn f() { crate::d::g(h, i) }";
    assert_eq!(crate_paths(source), ["a", "b", "C", "d"]);
}

/// The path below `src`, and the text, of each Rust file of a crate.
fn sources(name: &str) -> Vec<(String, String)> {
    let root = repository_path(&format!("crates/{name}/src"));
    let mut paths = files_below(&root).expect("the folder is readable");
    paths.retain(|path| path.extension().is_some_and(|it| it == "rs"));
    let read = |path: &PathBuf| {
        let file = path.strip_prefix(&root).expect("it is below the root").display().to_string();
        (file, fs::read_to_string(path).expect("it is readable"))
    };
    paths.iter().map(read).collect()
}

/// Checks the module order in `LAYERS`. An import through a re-export in the crate root also fails
/// this test, because it hides which folder is used.
#[test]
fn folders_depend_only_on_earlier_folders() {
    let mut wrong = Vec::new();
    for (name, layers) in LAYERS {
        let layers: Vec<_> = layers.split(' ').collect();
        for (file, source) in sources(name) {
            let module = file.split(['/', '.']).next().unwrap();
            if ["lib", "main", "tests", "fuzzing"].contains(&module)
                || TESTS_ACROSS_LAYERS.contains(&(name, &file))
            {
                continue;
            }
            let rank = layers.iter().position(|layer| *layer == module);
            let allowed = &layers[..=rank.unwrap_or_else(|| panic!("add {module} to LAYERS"))];
            let used = crate_paths(&source);
            // A module's tests may use the shared helpers.
            let upward = used.iter().filter(|it| *it != "tests" && !allowed.contains(&it.as_str()));
            wrong.extend(upward.map(|used| format!("{name}/src/{file} uses crate::{used}")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// A workload, fault or check that extends `World` could keep its state there too.
#[test]
fn simulated_world_is_implemented_in_one_folder() {
    for (file, source) in sources("sim") {
        assert!(file.starts_with("world") || !source.contains("impl World"), "sim/src/{file}");
    }
}

/// A part that extends `Node` could change the state of every other part.
#[test]
fn node_is_implemented_in_two_files() {
    for (file, source) in sources("replica") {
        let is_allowed = ["lanes/node.rs", "lanes/node/routing.rs"].contains(&file.as_str());
        assert!(is_allowed || !source.contains("impl Node {"), "replica/src/{file}");
    }
}

/// Lists the libraries of a build, each with its enabled features.
fn libraries(selection: &[&str]) -> BTreeSet<String> {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["tree", "--locked", "--prefix=none", "--format={p} {f}"]);
    let output = cargo.args(selection).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn tests_reuse_the_libraries_built_for_the_program() {
    let program = libraries(&["--package=kvraft", "--edges=no-dev"]);
    let tests = libraries(&["--workspace"]);
    let rebuilt: Vec<_> = program.difference(&tests).collect();
    assert!(rebuilt.is_empty(), "enable the tests' features in crates/cli/Cargo.toml: {rebuilt:?}");
}

#[test]
fn tests_of_one_crate_reuse_the_libraries_built_for_the_workspace() {
    let workspace = libraries(&["--workspace"]);
    for package in MetadataCommand::new().no_deps().exec().unwrap().packages {
        let name = package.name.as_str();
        // The workspace's tree abbreviates the libraries of this build script as repetitions.
        if name == "kvraft-protogen" {
            continue;
        }
        let alone = libraries(&["--package", name]);
        let rebuilt: Vec<_> = alone.difference(&workspace).collect();
        assert!(
            rebuilt.is_empty(),
            "{name} needs a dev-dependency on one of tests/support/features-*, which must enable \
             the workspace's other features of {rebuilt:?}"
        );
    }
}
