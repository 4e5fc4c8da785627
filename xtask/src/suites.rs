//! Runs the tests of `cargo test`, and the long suites, which have `test = false`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use cargo_metadata::MetadataCommand;

use crate::run::{cargo, run};

/// Needs an S3 server, so `nightly` runs it separately.
const BUCKET_SUITE: &str = "bucket";

pub(crate) fn test(root: &Path) -> Result<()> {
    build_and_run_doctests(root)?;
    run(&mut all_suites(root)?)
}

/// Builds the examples and all suites. Also runs the doctests, which Cargo cannot select together
/// with other targets.
pub(crate) fn build_and_run_doctests(root: &Path) -> Result<()> {
    run(cargo_test(root).args(["--no-run", "--quiet"]))?;
    run(all_suites(root)?.args(["--no-run", "--quiet"]))?;
    run(cargo_test(root).arg("--doc"))
}

/// Returns one command for every suite except `bucket`. In CI, a second command would wait for
/// the lock of the background's builds.
pub(crate) fn all_suites(root: &Path) -> Result<Command> {
    let mut command = cargo_test(root);
    command.args(["--lib", "--bins"]);
    let metadata = MetadataCommand::new().current_dir(root).no_deps().exec()?;
    for target in metadata.packages.iter().flat_map(|package| &package.targets) {
        if target.is_test() && target.name != BUCKET_SUITE {
            command.arg(format!("--test={}", target.name));
        } else if target.is_example() && target.test {
            command.arg(format!("--example={}", target.name));
        }
    }
    Ok(command)
}

fn cargo_test(root: &Path) -> Command {
    let mut command = cargo(root);
    command.args(["test", "--workspace", "--locked"]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_and_long_suites_are_selected() {
        let command = all_suites(&crate::run::workspace_root()).unwrap();
        let has = |flag: &str| command.get_args().any(|argument| argument == flag);
        for flag in ["--test=recipes", "--test=commands", "--test=sweeps", "--example=embed"] {
            assert!(has(flag), "{flag}");
        }
        assert!(!has("--test=bucket"));
    }
}
