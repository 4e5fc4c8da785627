//! Records the tour's runs in the site's folder `runs`.
//!
//! `site/plans/NAME.plan` becomes `NAME.run`. With a line `# bug: PATCH`, it also runs with that
//! patch from `bugs/`, and becomes `NAME-bug.run`. The patches only reach a copy of the tree.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvraft_trace::run::{Run, runs_of};

use super::{files_below, sources, write};
use crate::planted::{Scratch, planted, switches};
use crate::run::{json_output, output};

/// The bug that the lesson on shrinking searches for, and the check that finds it.
const SHRUNK_BUG: &str = "dedup-off";
const SHRUNK_CHECK: &str = "exactly-once";

struct Plan {
    name: String,
    /// The path from the root of the tree.
    path: String,
    bug: Option<String>,
}

fn plans(root: &Path) -> Result<Vec<Plan>> {
    let mut plans = Vec::new();
    for file in files_below(&root.join("site/plans"))? {
        let name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let text = fs::read_to_string(&file)?;
        let bug = text.lines().find_map(|line| line.strip_prefix("# bug: ")).map(str::to_owned);
        plans.push(Plan { path: format!("site/plans/{name}.plan"), name, bug });
    }
    Ok(plans)
}

/// Records every plan without a bug. Fails if one violates a rule.
pub(super) fn record_plans(root: &Path, binary: &Path, out: &Path) -> Result<()> {
    let (binary, folder) = (binary.canonicalize()?, tempfile::tempdir()?);
    for Plan { name, path, .. } in plans(root)? {
        let mut command = Command::new(&binary);
        command.args(["sim", "--plan", &path, "--html"]).arg(folder.path().join("run.html"));
        output(command.current_dir(root))?;
        fs::copy(root.join(&path), folder.path().join("run.plan"))?;
        publish(folder.path(), &name, sim_command(&format!("--plan {path}")), out)?;
    }
    Ok(())
}

pub(super) fn record_bugs(root: &Path, out: &Path) -> Result<()> {
    let plans = plans(root)?;
    let mut names: Vec<_> = plans.iter().filter_map(|plan| plan.bug.clone()).collect();
    names.push(SHRUNK_BUG.to_owned());
    let bugs = planted(root, &names)?;
    let (switches, rejected) = switches::Switches::of_bugs(root, &bugs);
    ensure!(rejected.is_empty(), "cannot plant {rejected:?}");
    let program =
        Scratch::with_sources(root, &switches.sources()?)?.build("kvraft-hunt", "hunt")?;
    let folder = tempfile::tempdir()?;
    let folder = folder.path();
    let hunt = |bug: &str, arguments: &str| {
        let mut command = Command::new(&program);
        command.env(switches::VARIABLE, bug).current_dir(root).args(arguments.split(' '));
        let report = json_output(command.arg("--out").arg(folder))?;
        ensure!(report["check"].is_string(), "{bug} violated no rule with {arguments}");
        Ok(report)
    };
    for Plan { name, path, bug } in &plans {
        let (Some(bug), arguments) = (bug, format!("--plan {path}")) else { continue };
        hunt(bug, &arguments)?;
        fs::copy(root.join(path), folder.join("run.plan"))?;
        publish(folder, &format!("{name}-bug"), patched(bug, &sim_command(&arguments)), out)?;
    }

    let search = format!("--check {SHRUNK_CHECK} --seconds 600 --jobs 1");
    let seed = &hunt(SHRUNK_BUG, &search)?["found"];
    let plan = fs::read_to_string(folder.join("run.plan"))?;
    // A plan omits the default number of servers, which is also that of `kvraft sim`.
    let servers = plan.lines().find_map(|line| line.strip_prefix("set servers "));
    let arguments = format!("--seed {seed} -n {}", servers.unwrap_or("3"));
    publish(folder, "seed-bug", patched(SHRUNK_BUG, &sim_command(&arguments)), out)?;
    let report = hunt(SHRUNK_BUG, &format!("{search} --from {seed} --shrink-seconds 600"))?;
    ensure!(report["shrunk"]["is_minimal"] == true, "shrinking seed {seed} timed out");
    let command = format!("cargo run -- sim {arguments} --shrink --shrink-time 3600");
    publish(folder, "shrunk-bug", patched(SHRUNK_BUG, &command), out)
}

fn sim_command(arguments: &str) -> String {
    format!("cargo run -- sim {arguments} --html run.html")
}

fn patched(bug: &str, command: &str) -> String {
    format!("git apply bugs/{bug}.patch\n{command}\ngit apply -R bugs/{bug}.patch")
}

/// Publishes `run.html` and `run.plan` of `folder`, with the commands that reproduce the run.
fn publish(folder: &Path, name: &str, command: String, out: &Path) -> Result<()> {
    let page = fs::read_to_string(folder.join("run.html"))?;
    let run = runs_of(&page)?.pop().context("the page has no run")?;
    write(&out.join(format!("runs/{name}.run")), Run { command, ..run }.encode())?;
    let plan = fs::read_to_string(folder.join("run.plan"))?;
    sources::publish_text(&format!("runs/{name}.plan"), &plan, out)
}
