//! The definition of a simulation, and the identity of the test that runs it.

mod features;

use std::{
    collections::BTreeSet, env, ops::Range, path::PathBuf, process::Command, sync::Arc, thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use kvraft_base::shell::quote;
use kvraft_chaos::{FaultSelection, Options, Plan};
use kvraft_input::Limit;

use crate::cluster::{Cluster, ProgramResult};

pub(crate) const SEEDS_VARIABLE: &str = "KVRAFT_TEST_SEEDS";
pub(crate) const PLAN_VARIABLE: &str = "KVRAFT_TEST_PLAN";
const SHRINK_VARIABLE: &str = "KVRAFT_TEST_SHRINK_RUNS";

/// The main function of a user's program or check, which also takes its number of worker threads.
pub(crate) type Program = Arc<dyn Fn(Cluster, Option<usize>) -> ProgramResult + Send + Sync>;

/// The main function of a program that starts its own servers.
pub(crate) type EmbeddingProgram = Arc<dyn Fn() -> ProgramResult + Send + Sync>;

/// The code that a run executes.
pub(crate) enum Workload {
    /// The clients and checks of `kvraft chaos`.
    BuiltIn,
    Program(Program),
    Embedding(EmbeddingProgram),
}

/// The passing seeds that run twice. A failed seed always does.
#[derive(Clone, Copy)]
pub(crate) enum Repetition {
    None,
    FirstSeed,
    AllSeeds,
}

/// The values that the methods of `Simulation` set.
pub(crate) struct Settings {
    pub(crate) seeds: Option<Range<u64>>,
    pub(crate) server_count: u64,
    pub(crate) server_settings: Vec<String>,
    pub(crate) duration: Duration,
    pub(crate) faults: FaultSelection,
    /// The words with which the test has selected `faults`.
    pub(crate) fault_names: Vec<String>,
    /// Replaces the random plans, apart from their seeds.
    pub(crate) plan: Option<Plan>,
    pub(crate) options: Options,
    pub(crate) workload: Workload,
    pub(crate) check: Option<Program>,
    pub(crate) is_strict: bool,
    /// Whether the environment selects a single seed, as the command in a report does.
    pub(crate) is_replay: bool,
    pub(crate) repetition: Repetition,
    pub(crate) shrink_run_count_max: usize,
    pub(crate) allowed_panics: Vec<String>,
    pub(crate) worker_count: Option<usize>,
    /// The methods that the test has called, among those that may have no effect.
    pub(crate) called: BTreeSet<&'static str>,
}

impl Settings {
    /// Applies the variables that override the test.
    pub(crate) fn read_environment(&mut self) -> Result<()> {
        if let Some(path) = env::var_os(PLAN_VARIABLE) {
            let context = || format!("cannot read {PLAN_VARIABLE}={}", path.display());
            let text = Limit::PLAN.read_text(path.as_ref()).with_context(context)?;
            self.plan = Some(text.parse::<Plan>().with_context(context)?);
            self.seeds = None;
            // A replay overrides the test on purpose.
            self.called.clear();
            self.shrink_run_count_max = 0;
        }
        if let Some(text) = env::var_os(SEEDS_VARIABLE) {
            let seeds = text.to_str().and_then(parse_seeds).with_context(|| {
                format!("{SEEDS_VARIABLE} must be a seed such as 7, or a range such as 0..100")
            })?;
            self.is_replay = !text.to_string_lossy().contains("..");
            self.seeds = Some(seeds);
        }
        if let Some(text) = env::var_os(SHRINK_VARIABLE) {
            let count = text.to_string_lossy().parse();
            self.shrink_run_count_max =
                count.with_context(|| format!("{SHRINK_VARIABLE} must be a number of runs"))?;
        }
        ensure!(!self.seeds().is_empty(), "the range of seeds is empty");
        Ok(())
    }

    pub(crate) fn seeds(&self) -> Range<u64> {
        match (&self.seeds, &self.plan) {
            (Some(seeds), _) => seeds.clone(),
            (None, Some(plan)) => plan.seed..plan.seed.saturating_add(1),
            (None, None) => 0..10,
        }
    }

    /// Whether a pass requires that some seed has injected a fault. A plan or a single seed replays
    /// a failure, and the corrected program may no longer trigger its faults.
    pub(crate) fn needs_fault(&self) -> bool {
        self.plan.is_none() && !self.is_replay && !self.faults.is_empty()
    }

    pub(crate) fn is_repeated(&self, seed: u64) -> bool {
        match self.repetition {
            Repetition::None => false,
            Repetition::FirstSeed => seed == self.seeds().start,
            Repetition::AllSeeds => true,
        }
    }

    pub(crate) fn plan(&self, seed: u64) -> Plan {
        if let Some(plan) = &self.plan {
            return Plan { seed, ..plan.clone() };
        }
        let requests = match self.workload {
            Workload::Program(_) => Some(&self.options.requests),
            Workload::BuiltIn | Workload::Embedding(_) => None,
        };
        Plan::draw(seed, self.server_count, self.duration, &self.faults, requests)
    }
}

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    if let Some((start, end)) = text.split_once("..") {
        return Some(start.parse().ok()?..end.parse().ok()?);
    }
    let seed: u64 = text.parse().ok()?;
    Some(seed..seed.checked_add(1)?)
}

/// The running `#[test]`.
pub(crate) struct Test {
    pub(crate) name: String,
    executable: PathBuf,
}

impl Test {
    /// Identifies the test by its thread, which the test harness names after it.
    pub(crate) fn current() -> Result<Self> {
        let thread = thread::current();
        let name = thread.name().filter(|name| *name != "main");
        let name = name.context("run the simulation in a `#[test]`, on that test's own thread")?;
        Ok(Self { name: name.to_owned(), executable: env::current_exe()? })
    }

    /// The command that runs only this test, in a new process.
    pub(crate) fn command(&self) -> Command {
        // A build during a sweep replaces the file, but this link keeps the running version.
        let mut command = Command::new("/proc/self/exe");
        command.args(["--exact", &self.name, "--include-ignored", "--nocapture"]);
        command
    }

    /// The shell command that runs this test with these variables set.
    pub(crate) fn replay_command(
        &self,
        variables: impl IntoIterator<Item = (&'static str, String)>,
    ) -> String {
        let package = env::var("CARGO_PKG_NAME").map(|name| format!(" -p {name}"));
        let package = package.unwrap_or_default();
        let assign = |(name, value): (_, String)| format!("{name}={} ", quote(&value));
        let variables: String = variables.into_iter().map(assign).collect();
        let target = self.integration_target().map(|name| format!(" --test {name}"));
        let target = target.unwrap_or_default();
        let profile = if self.profile_directory().ends_with("release") { " --release" } else { "" };
        let features = features::flags(&self.profile_directory(), &self.executable);
        let features = features.unwrap_or_default();
        let selection = format!("{profile}{package}{features}{target}");
        let name = &self.name;
        format!("{variables}cargo test{selection} -- --include-ignored --exact {name}")
    }

    /// The directory for this test's runs: `target/PROFILE/kvraft-test/FILE/TEST`.
    pub(crate) fn directory(&self) -> PathBuf {
        let tests = self.profile_directory().join("kvraft-test");
        tests.join(self.target()).join(self.name.replace("::", "-"))
    }

    fn profile_directory(&self) -> PathBuf {
        let mut directory = self.executable.clone();
        directory.pop();
        if directory.ends_with("deps") {
            directory.pop();
        }
        directory
    }

    /// The name of the executable, without cargo's hash.
    fn target(&self) -> String {
        let file = self.executable.file_name().unwrap_or_default().to_string_lossy();
        file.rsplit_once('-').map_or(&*file, |(name, _hash)| name).to_owned()
    }

    /// The target's name if its source is in `tests`. `cargo test` may omit it by default.
    fn integration_target(&self) -> Option<String> {
        let tests = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR")?).join("tests");
        // Cargo replaces hyphens in the executable's name.
        [self.target(), self.target().replace('_', "-")].into_iter().find(|name| {
            let path = tests.join(name);
            path.with_extension("rs").exists() || path.join("main.rs").exists()
        })
    }
}
