//! Checks and updates `site/recordings`, the tour's runs with planted bugs.
//!
//! A plan `NAME` with a line `# bug: PATCH` is recorded with that patch, as `NAME-bug`. The lesson
//! on shrinking uses a failing seed instead. Each classic mistake has a short plan with the name of
//! its patch, and plays on after its violation. The patches only reach a copy of the tree.
//!
//! Nearly every change to the servers alters the times of a run, and the seeds that fail. The check
//! therefore records the runs again, and compares only their [`Summary`].

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvraft_trace::run::{Change, Role, Run};
use serde_json::Value;

use super::{read_run, write};
use crate::break_raft::classic_bugs;
use crate::planted::{Bug, Scratch, planted, switches};
use crate::run::json_output;

const FOLDER: &str = "site/recordings";

/// The bug that the lesson on shrinking searches for.
const SHRUNK_BUG: &str = "dedup-off";

const NO_BUG: &str = "";

#[derive(clap::Args, Default)]
pub(crate) struct RecordingOptions {
    /// Replace the recordings instead of checking them
    #[arg(long)]
    update: bool,
    /// Use this build of `hunt` with the planted bugs instead of building one
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// The first seed to try in a search; raise it if the tour rejects the run
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    from: u64,
}

struct Recording {
    name: String,
    plan: String,
    run: Run,
    /// Whether the plan is read from a file, and not drawn from a seed.
    is_scripted: bool,
}

/// The properties of a recording that do not depend on timing.
#[derive(Debug, PartialEq, Eq)]
struct Summary<'a> {
    /// Names the patch.
    command: &'a str,
    violated_checks: Vec<&'a str>,
    /// Only for a scripted run.
    plan: Option<&'a str>,
    /// Only for a scripted run.
    election_count: Option<usize>,
}

pub(crate) fn recordings(root: &Path, options: &RecordingOptions) -> Result<()> {
    let mut names = vec![SHRUNK_BUG.to_owned()];
    names.extend(kvraft_tour::plans().filter_map(|plan| bug_of(&plan.text).map(str::to_owned)));
    names.extend(classic_bugs());
    let bugs = planted(root, &names)?;
    let program = options.binary.clone().map_or_else(|| build(root, &bugs), Ok)?;
    let recorder =
        Recorder { program: program.canonicalize()?, bugs, folder: tempfile::tempdir()? };

    let mut recordings = Vec::new();
    for plan in kvraft_tour::plans() {
        if let Some(bug) = bug_of(&plan.text) {
            recordings.push(recorder.record_plan(&plan, bug)?);
        }
    }
    recordings.extend(recorder.record_shrinking(options.from)?);
    for bug in classic_bugs() {
        recordings.push(recorder.record_classic(root, &bug)?);
    }
    for recording in recordings {
        let path = root.join(FOLDER).join(&recording.name);
        if options.update {
            write(&path.with_extension("plan"), &recording.plan)?;
            write(&path.with_extension("run"), recording.run.encode())?;
        }
        recording.compare(&path).with_context(|| {
            format!("{} is outdated: run `cargo xtask recordings --update`", recording.name)
        })?;
        println!("{} matches its patch", recording.name);
    }
    Ok(())
}

fn bug_of(plan: &str) -> Option<&str> {
    plan.lines().find_map(|line| line.strip_prefix("# bug: "))
}

fn build(root: &Path, bugs: &[Bug]) -> Result<PathBuf> {
    let (switches, rejected) = switches::Switches::of_bugs(root, bugs);
    ensure!(rejected.is_empty(), "cannot plant {rejected:?}");
    Scratch::with_sources(root, &switches.sources()?)?.build("kvraft-hunt", "hunt")
}

impl Recording {
    /// Compares this recording with the files `PATH.plan` and `PATH.run`.
    fn compare(&self, path: &Path) -> Result<()> {
        let plan = fs::read_to_string(path.with_extension("plan"))?;
        let run = Run::decode(&fs::read(path.with_extension("run"))?)?;
        let stored = summarize(&run, self.is_scripted.then_some(&plan));
        let current = summarize(&self.run, self.is_scripted.then_some(&self.plan));
        ensure!(stored == current, "stored: {stored:?}\ncurrent: {current:?}");
        Ok(())
    }
}

fn summarize<'a>(run: &'a Run, script: Option<&'a str>) -> Summary<'a> {
    let elections = run.events.iter().filter(|it| it.changes.contains(&Change::Role(Role::Leader)));
    Summary {
        command: &run.command,
        violated_checks: run.violations.iter().map(|violation| &*violation.check).collect(),
        plan: script,
        election_count: script.map(|_| elections.count()),
    }
}

/// Runs `hunt`, which writes `run.plan` and `run.html` to the folder.
struct Recorder {
    program: PathBuf,
    bugs: Vec<Bug>,
    folder: tempfile::TempDir,
}

impl Recorder {
    fn record_plan(&self, plan: &kvraft_tour::Plan, bug: &str) -> Result<Recording> {
        let name = plan.name;
        write(&self.folder.path().join("run.plan"), &plan.text)?;
        self.find_violation(bug, "--plan run.plan").with_context(|| format!("{name}.plan"))?;
        let command = format!("cargo run -- sim --plan site/plans/{name}.plan --html run.html");
        let recording = self.collect(&format!("{name}-bug"), bug, &command)?;
        Ok(Recording { plan: plan.text.clone(), is_scripted: true, ..recording })
    }

    /// Records the first failing seed, and its shrunk form.
    fn record_shrinking(&self, from: u64) -> Result<[Recording; 2]> {
        let command = "cargo run -- sim --seeds 0..1000 --max-fail 1\n\
                       # Repeat the failing seed with --shrink. It varies between versions.";
        let report = self.find_violation(SHRUNK_BUG, &format!("--from {from}"))?;
        let whole = self.collect("seed-bug", SHRUNK_BUG, command)?;
        self.find_and_shrink(SHRUNK_BUG, report["found"].as_u64().context("no seed was found")?)?;
        Ok([whole, self.collect("shrunk-bug", SHRUNK_BUG, command)?])
    }

    /// Records the stored plan, past its first violation.
    fn record_classic(&self, root: &Path, bug: &str) -> Result<Recording> {
        let path = format!("{FOLDER}/{bug}.plan");
        let plan = fs::read_to_string(root.join(&path))?;
        write(&self.folder.path().join("run.plan"), &plan)?;
        self.find_violation(bug, "--plan run.plan --play-on").with_context(|| path.clone())?;
        let command = format!(
            "cargo run -- sim --plan {path} --html run.html\n\
             # This run ends at the first check that fails."
        );
        let recording = self.collect(bug, bug, &command)?;
        ensure!(
            recording.run.violations.len() > 1,
            "{path} no longer harms a client or fails an assertion: change its seed or times"
        );
        Ok(Recording { plan, is_scripted: true, ..recording })
    }

    fn find_and_shrink(&self, bug: &str, from: u64) -> Result<()> {
        let report = self.find_violation(bug, &format!("--from {from} --shrink-seconds 600"))?;
        let seed = &report["found"];
        ensure!(report["shrunk"]["is_minimal"] == true, "shrinking seed {seed} timed out");
        Ok(())
    }

    /// Requires a violation of the check that the bug's patch names.
    fn find_violation(&self, bug: &str, arguments: &str) -> Result<Value> {
        let check = self.bugs.iter().find(|it| it.name == bug).and_then(|it| it.check.as_deref());
        let check = check.with_context(|| format!("{bug} has no `check:` line"))?;
        let report = self.hunt(bug, &format!("{arguments} --check {check}"))?;
        ensure!(report["check"] == check, "{bug} must violate {check}: {report}");
        Ok(report)
    }

    /// Reads the last run. As a control, its plan must pass without the bug.
    fn collect(&self, name: &str, bug: &str, command: &str) -> Result<Recording> {
        let plan = fs::read_to_string(self.folder.path().join("run.plan"))?;
        let mut run = read_run(&self.folder.path().join("run.html"))?;
        run.command =
            format!("git apply bugs/{bug}.patch\n{command}\ngit apply -R bugs/{bug}.patch");
        let control = self.hunt(NO_BUG, "--plan run.plan")?;
        ensure!(control["check"].is_null(), "{name} also fails without {bug}: {control}");
        Ok(Recording { name: name.to_owned(), plan, run, is_scripted: false })
    }

    fn hunt(&self, bug: &str, arguments: &str) -> Result<Value> {
        let mut command = Command::new(&self.program);
        command.env(switches::VARIABLE, bug).current_dir(self.folder.path());
        command.args(["--seconds=600", "--jobs=1", "--out=."]);
        json_output(command.args(arguments.split(' ')))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::workspace_root;

    #[test]
    fn comparison_ignores_times_but_not_the_plan_patch_or_outcome() {
        let path = workspace_root().join(FOLDER).join("figure-8-bug");
        let matches = |edit: fn(&mut Recording)| {
            let plan = fs::read_to_string(path.with_extension("plan")).unwrap();
            let run = Run::decode(&fs::read(path.with_extension("run")).unwrap()).unwrap();
            let mut recording = Recording { name: String::new(), plan, run, is_scripted: true };
            edit(&mut recording);
            recording.compare(&path).is_ok()
        };
        assert!(matches(|it| it.run.events.iter_mut().for_each(|event| event.at += 1)));
        assert!(!matches(|it| it.plan.push_str("at 1s heal\n")));
        assert!(!matches(|it| it.run.command.clear()));
        assert!(!matches(|it| it.run.violations.clear()));
        assert!(!matches(|it| it.run.events.truncate(100)));
    }
}
