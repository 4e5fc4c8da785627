//! Runs the tests of `cargo test`, and the long suites, which have `test = false`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use cargo_metadata::MetadataCommand;

use crate::part::Part;
use crate::run::{cargo, run};

/// Needs an S3 server, so only `nightly` and `coverage --all` run it.
const BUCKET_SUITE: &str = "bucket";

pub(crate) fn test(root: &Path) -> Result<()> {
    all_suites(root)?.iter_mut().try_for_each(run)
}

/// Returns the commands that together run every suite except `bucket`, each once.
pub(crate) fn all_suites(root: &Path) -> Result<[Command; 2]> {
    Ok([default_suites(root), long_suites(root, Part::default())?])
}

/// Returns the README's test command.
pub(crate) fn default_suites(root: &Path) -> Command {
    let mut command = cargo(root);
    command.args(["test", "--workspace", "--locked"]);
    command
}

pub(crate) fn long_suites(root: &Path, part: Part) -> Result<Command> {
    let mut command = default_suites(root);
    let metadata = MetadataCommand::new().current_dir(root).no_deps().exec()?;
    let targets = metadata.packages.iter().flat_map(|package| &package.targets);
    let long = targets.filter(|it| it.is_test() && !it.test && it.name != BUCKET_SUITE);
    command.args(part.select(long.map(|target| format!("--test={}", target.name)))?);
    Ok(command)
}

/// Returns the command that runs the suite `bucket` against `minio` or `seaweedfs`.
pub(crate) fn bucket_suite(root: &Path, store: &str) -> Command {
    let mut command = default_suites(root);
    command.args(["--test", BUCKET_SUITE]).env("KVRAFT_TEST_STORE", store);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_suites_are_those_that_cargo_omits() {
        let command = long_suites(&crate::run::workspace_root(), Part::default()).unwrap();
        let has = |flag: &str| command.get_args().any(|argument| argument == flag);
        assert!(has("--test=commands") && has("--test=sweeps"));
        assert!(!has("--test=recipes") && !has("--test=bucket"));
        assert!(!has("--test=store") && !has("--test=replica"));
    }

    /// [`long_suites`] selects only integration tests, so omitted unit tests would never run.
    #[test]
    fn crates_with_unit_tests_run_them_by_default() {
        let root = crate::run::workspace_root();
        let metadata = MetadataCommand::new().current_dir(&root).no_deps().exec().unwrap();
        let targets = metadata.packages.iter().flat_map(|package| &package.targets);
        for target in targets.filter(|target| target.is_lib() && !target.test) {
            let sources = target.src_path.parent().unwrap();
            let mut grep = Command::new("grep");
            let found =
                grep.args(["-rlE", r"^ *#\[cfg\(test\)\]", sources.as_str()]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&found.stdout), "", "{} omits tests", target.name);
        }
    }
}
