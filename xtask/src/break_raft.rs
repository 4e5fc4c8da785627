//! Follows the guide "Break Raft yourself" for each of its patches: edits the source, runs the
//! guide's commands, and undoes the edit.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};

use crate::part::Part;
use crate::planted::{Bug, Scratch, planted};
use crate::run::{Step, cargo, run_all_steps};
use crate::site::read_run;

const GUIDE: &str = include_str!("../../docs/getting-started/break-raft.md");

/// The patch whose edit and failure the guide describes.
const EXAMPLE: &str = "election-ignores-logs";

const PAGE: &str = "shrunk/run.html";
const EXIT_VIOLATION: i32 = 100;

#[derive(clap::Args)]
pub(crate) struct BreakRaftOptions {
    /// Patches to try [default: those of the guide]
    names: Vec<String>,
    /// Edit this checkout instead of a copy, which saves a full build. An interrupted run leaves
    /// the edit behind
    #[arg(long)]
    in_place: bool,
}

impl BreakRaftOptions {
    pub(crate) fn of_part(part: Part) -> Result<Self> {
        Ok(Self { names: part.select(classic_bugs())?, in_place: false })
    }
}

/// The names of the classic mistakes: the patches that the guide links to.
pub(crate) fn classic_bugs() -> Vec<String> {
    let links = GUIDE.split("(../../bugs/").skip(1);
    links.filter_map(|link| Some(link.split_once(".patch)")?.0.to_owned())).collect()
}

/// The arguments of the guide's `cargo` commands.
fn commands() -> Vec<&'static str> {
    GUIDE.lines().filter_map(|line| line.trim().strip_prefix("cargo ")).collect()
}

pub(crate) fn break_raft(root: &Path, options: &BreakRaftOptions) -> Result<()> {
    let names = if options.names.is_empty() { classic_bugs() } else { options.names.clone() };
    let bugs = planted(root, &names)?;
    let tree = if options.in_place { root.to_path_buf() } else { Scratch::new(root)?.folder };
    let steps = bugs.iter().map(|bug| Step::new(&bug.name, || follow_guide(&tree, bug)));
    run_all_steps(steps.collect())
}

fn follow_guide(tree: &Path, bug: &Bug) -> Result<()> {
    let [search, shrink, replay] = commands()[..] else {
        bail!("the guide must have three commands");
    };
    bug.apply(tree)?;
    let outcome = find_and_shrink(tree, bug, search, shrink);
    bug.revert(tree)?;
    outcome?;
    run_cargo(tree, replay, 0).map(drop)
}

fn find_and_shrink(tree: &Path, bug: &Bug, search: &str, shrink: &str) -> Result<()> {
    let start = Instant::now();
    let failure = run_cargo(tree, search, EXIT_VIOLATION)?;
    println!("{} s from the edit to the failure", start.elapsed().as_secs());
    let replay = failure.lines().find(|line| line.trim_start().starts_with("replay:"));
    let replay = replay.with_context(|| format!("no `replay:` line in:\n{failure}"))?;
    let value = |flag: &str| {
        let mut words = replay.split_whitespace().skip_while(|word| *word != flag);
        words.nth(1).with_context(|| format!("no {flag} in: {replay}"))
    };
    let shrink = shrink.replace("SEED", value("--seed")?).replace("SERVERS", value("-n")?);
    let page = tree.join(PAGE);
    if page.exists() {
        fs::remove_file(&page)?;
    }
    run_cargo(tree, &shrink, EXIT_VIOLATION)?;
    let run = read_run(&page)?;
    let check = &run.violations.first().context("the page shows no violation")?.check;
    println!("the page shows a violation of {check}");
    let is_generic = matches!(&**check, "no-panic" | "run-ends" | "plan-is-sound");
    ensure!(!is_generic, "{check} does not explain the mistake");
    let is_described = GUIDE.contains(&format!("`{check}`"));
    ensure!(bug.name != EXAMPLE || is_described, "the guide does not mention {check}");
    Ok(())
}

/// Requires this exit code, and returns the standard output.
fn run_cargo(tree: &Path, arguments: &str, code: i32) -> Result<String> {
    println!("$ cargo {arguments}");
    let mut command = cargo(tree);
    // In a shared folder, a build of the copy would replace the program that other checks run.
    command.env("CARGO_TARGET_DIR", tree.join("target"));
    let output = command.args(arguments.split(' ')).output().context("starting cargo")?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    ensure!(status.code() == Some(code), "expected code {code}, got {status}: {stdout}{stderr}");
    Ok(stdout)
}

#[cfg(test)]
mod tests {
    use kvraft_trace::run::Run;

    use super::*;
    use crate::run::workspace_root;

    fn read(path: &str) -> String {
        fs::read_to_string(workspace_root().join(path)).unwrap()
    }

    /// The lines that a patch adds (`+`) or removes (`-`), without their indentation.
    fn changed_lines(patch: &str, sign: char) -> Vec<&str> {
        let hunks = patch.lines().skip_while(|line| !line.starts_with("@@"));
        hunks.filter_map(|line| line.strip_prefix(sign)).map(str::trim).collect()
    }

    #[test]
    fn example_matches_its_patch_and_the_source() {
        let patch = read(&format!("bugs/{EXAMPLE}.patch"));
        let value = |key| patch.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        let line = GUIDE.lines().map(str::trim).skip_while(|it| *it != "```rust").nth(1).unwrap();
        assert_eq!(changed_lines(&patch, '-'), [line; 2]);
        assert!(changed_lines(&patch, '+').is_empty());
        assert_eq!(read(value("+++ b/")).matches(line).count(), 2);
        for name in [value("+++ b/"), value("check: "), PAGE] {
            assert!(GUIDE.contains(&format!("`{name}`")), "{name}");
        }
        assert_eq!(commands().len(), 3);
    }

    #[test]
    fn ten_patches_are_small_and_have_recordings_of_their_checks() {
        let root = workspace_root();
        let bugs = planted(&root, &classic_bugs()).unwrap();
        assert_eq!(bugs.len(), 10);
        for Bug { name, check, .. } in bugs {
            let patch = read(&format!("bugs/{name}.patch"));
            for sign in ['+', '-'] {
                assert!(changed_lines(&patch, sign).len() <= 2, "{name}");
            }
            let bytes = fs::read(root.join(format!("site/recordings/{name}.run"))).unwrap();
            let run = Run::decode(&bytes).unwrap();
            assert_eq!(Some(&*run.violations[0].check), check.as_deref(), "{name}");
        }
    }
}
