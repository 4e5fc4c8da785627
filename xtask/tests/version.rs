//! Tests the build script behind `kvraft --version`, in a workspace with a one-line program.

use std::process::Command;

const SETUP: &str = r#"
    mkdir -p repository/crates/cli/src repository/crates/cli/tests
    cd repository
    echo 'workspace = { members = ["crates/cli"], resolver = "3" }' >Cargo.toml
    echo 'package = { name = "k", version = "1.2.3", edition = "2024" }' >crates/cli/Cargo.toml
    echo 'fn main() { print!(env!("KVRAFT_BUILD_VERSION")); }' >crates/cli/src/main.rs
    cp "$CARGO_MANIFEST_DIR/../crates/cli/build.rs" crates/cli
    "$CARGO" generate-lockfile
    commit() { git add .; git -c user.name=a -c user.email=a@example.org commit -qm change; }
    git init -q
    commit
    first=$(git rev-parse --short=9 HEAD)
    version() { "$CARGO" run -q "$@"; }
"#;

fn assert_succeeds(script: &str) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut shell = Command::new("sh");
    shell.arg("-exc").arg(format!("{SETUP}{script}")).current_dir(folder.path());
    // Git sets these for hooks, and they would select this project's repository.
    shell.env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE").env_remove("GIT_WORK_TREE");
    shell.env_remove("KVRAFT_COMMIT").env("GIT_CONFIG_GLOBAL", "/dev/null");
    // In offline mode, cargo refuses even a local repository.
    shell.env_remove("CARGO_NET_OFFLINE");
    shell.env("CARGO", env!("CARGO")).env("CARGO_MANIFEST_DIR", env!("CARGO_MANIFEST_DIR"));
    shell.env("CARGO_HOME", folder.path().join("home"));
    shell.env("CARGO_TARGET_DIR", folder.path().join("target"));
    let output = shell.output().expect("sh runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn release_build_names_its_commit_and_is_rebuilt_only_for_new_sources() {
    assert_succeeds(
        r#"
        test "$(version --release)" = "1.2.3 ($first)"
        touch README.md crates/cli/tests/new.rs
        commit
        test "$(version --release)" = "1.2.3 ($first)"
        echo >>crates/cli/src/main.rs
        test "$(version --release)" = "1.2.3 ($(git rev-parse --short=9 HEAD)-modified)"
        "#,
    );
}

#[test]
fn development_build_names_only_a_given_commit() {
    assert_succeeds(
        r#"
        test "$(version)" = 1.2.3
        export KVRAFT_COMMIT=abc
        test "$(version)" = "1.2.3 (abc)"
        "#,
    );
}

#[test]
fn installation_from_git_names_its_commit() {
    assert_succeeds(
        r#"
        "$CARGO" install --debug --git "file://$PWD" --root ../installed k
        test "$(../installed/bin/k)" = "1.2.3 ($first)"
        "#,
    );
}
