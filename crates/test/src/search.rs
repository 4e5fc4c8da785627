//! Runs the seeds of a simulation, checks that they repeat, and shrinks the first failure.
//!
//! Invariant: the result does not depend on the number of cores or on the machine's load.

mod summary;

use std::{
    collections::BTreeMap,
    fmt,
    io::{self, Write as _},
    num::NonZero,
    ops::Range,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use kvraft_chaos::{Plan, text};
use kvraft_sim::Judged;
use parking_lot::Mutex;

use crate::{
    run::{
        BACKTRACE_FILE, NOT_DETERMINISTIC, PAGE_FILE, PLAN_FILE, Run, effects::Effects,
        prepare_directory,
    },
    settings::{PLAN_VARIABLE, SEEDS_VARIABLE, Settings, Test},
};

/// The failure of a sweep in which no seed injected a fault.
const NO_FAULT_INJECTED: &str = "no-fault-injected";

/// The failure of the lowest seed that failed, or of the whole sweep. Its text is the whole report.
pub struct Failure {
    name: String,
    plan: String,
    report: String,
    directory: PathBuf,
}

impl Failure {
    /// The stable name, such as `unfenced-lock`, `command-panicked` or `not-deterministic`.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The smallest plan that was found to fail, with its seed.
    #[must_use]
    pub fn plan(&self) -> &str {
        &self.plan
    }

    /// The directory with the trace, logs and page of that plan.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n\n{}files: {}", self.name, self.report, self.directory.display())
    }
}

// A test that returns or unwraps a failure prints this form.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}

enum SeedResult {
    Passed(Run),
    Failed(Run),
    Diverged { runs: Box<[Run; 2]>, difference: String },
}

/// The state that the threads of a sweep share.
#[derive(Default)]
struct Sweep {
    remaining: Range<u64>,
    virtual_time: Duration,
    planned_fault_count: usize,
    injected_fault_count: usize,
    effects: Effects,
    /// The lowest seed of each unproven finding.
    suspicions: BTreeMap<String, u64>,
    failures: BTreeMap<u64, Result<SeedResult>>,
}

impl Sweep {
    fn next_seed(&mut self) -> Option<u64> {
        if self.failures.is_empty() { self.remaining.next() } else { None }
    }

    fn add(&mut self, seed: u64, result: Result<SeedResult>) {
        let Ok(SeedResult::Passed(run)) = result else {
            self.failures.insert(seed, result);
            return;
        };
        self.virtual_time += run.outcome.virtual_time;
        self.planned_fault_count += run.plan.fault_count();
        self.injected_fault_count += run.outcome.fault_count;
        self.effects.add(run.outcome.effects);
        for name in run.outcome.suspicions {
            let lowest = self.suspicions.entry(name).or_insert(seed);
            *lowest = seed.min(*lowest);
        }
    }

    fn warnings(&self, settings: &Settings) -> Vec<String> {
        let mut warnings = summary::ineffective_options(settings, &self.effects);
        warnings.extend(self.effects.warnings.iter().cloned());
        if self.planned_fault_count > 0 && self.injected_fault_count == 0 {
            warnings.push("the program ended before any fault; let it run longer".to_owned());
        }
        for (name, seed) in &self.suspicions {
            warnings.push(format!("seed {seed} suggests {name}; `strict()` shows the report"));
        }
        warnings
    }
}

pub(crate) struct Search {
    pub(crate) test: Test,
    pub(crate) settings: Settings,
}

impl Search {
    /// Runs seeds on all cores until one fails. Prints a summary if none does.
    pub(crate) fn find_failure(&self) -> Result<Option<Failure>> {
        let started = Instant::now();
        let directory = self.test.directory();
        let _lock = prepare_directory(&directory)
            .with_context(|| format!("cannot prepare {}", directory.display()))?;
        let seeds = self.settings.seeds();
        let sweep = Mutex::new(Sweep { remaining: seeds.clone(), ..Sweep::default() });
        let run_seeds = || {
            for seed in std::iter::from_fn(|| sweep.lock().next_seed()) {
                let result = self.run_seed(seed);
                sweep.lock().add(seed, result);
            }
        };
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
                scope.spawn(run_seeds);
            }
        });
        let mut sweep = sweep.into_inner();
        match sweep.failures.pop_first().map(|(_, result)| result).transpose()? {
            Some(SeedResult::Failed(run)) => return self.report_failure(run).map(Some),
            Some(SeedResult::Diverged { runs, difference }) => {
                return self.report_divergence(&runs, &difference).map(Some);
            }
            Some(SeedResult::Passed(_)) | None => {}
        }
        if self.settings.needs_fault() && sweep.effects.injected.is_empty() {
            return Ok(Some(self.report_no_fault(&sweep.effects)));
        }
        for warning in sweep.warnings(&self.settings) {
            // The harness would hide the output of `eprintln!`, because the test passes.
            writeln!(io::stderr(), "warning: {}: {warning}", self.test.name)?;
        }
        println!(
            "{} passed: {} faults and repairs, {:.1} s of virtual time in {:.1} s",
            text::count(seeds.end - seeds.start, "seed"),
            sweep.injected_fault_count,
            sweep.virtual_time.as_secs_f64(),
            started.elapsed().as_secs_f64()
        );
        println!("{}", summary::describe(&sweep.effects));
        Ok(None)
    }

    fn run_seed(&self, seed: u64) -> Result<SeedResult> {
        let plan = self.settings.plan(seed);
        let replay = self.replay_seed(seed);
        let run = Run::execute(&self.test, &plan, &replay)?;
        if run.outcome.is_aborted {
            return Ok(SeedResult::Failed(run));
        }
        let has_failed = !run.outcome.failures.is_empty();
        if has_failed || self.settings.is_repeated(seed) {
            let second = Run::execute(&self.test, &plan, &replay)?;
            if second.outcome.is_aborted {
                return Ok(SeedResult::Failed(if has_failed { run } else { second }));
            }
            if let Some(difference) = run.find_difference(&second)? {
                return Ok(SeedResult::Diverged { runs: Box::new([run, second]), difference });
            }
            if !second.outcome.failures.is_empty() {
                return Ok(SeedResult::Failed(second));
            }
        }
        Ok(if has_failed { SeedResult::Failed(run) } else { SeedResult::Passed(run) })
    }

    /// The command that repeats a seed, with any plan from the environment.
    fn replay_seed(&self, seed: u64) -> String {
        let plan = std::env::var(PLAN_VARIABLE).ok().map(|path| (PLAN_VARIABLE, path));
        self.test.replay_command(plan.into_iter().chain([(SEEDS_VARIABLE, seed.to_string())]))
    }

    fn directory(&self, run: &Run, suffix: &str) -> PathBuf {
        self.test.directory().join(format!("seed-{}{suffix}", run.plan.seed))
    }

    fn report_no_fault(&self, effects: &Effects) -> Failure {
        let report = format!(
            "No seed injected a fault, so nothing was tested. Let the program run longer, add \
             `seeds`, or select other `faults`. To run without faults, call `faults(\"none\")`.\n\n\
             {}\n",
            summary::describe(effects)
        );
        let plan = self.settings.plan(self.settings.seeds().start).to_string();
        let name = NO_FAULT_INJECTED.to_owned();
        Failure { name, plan, report, directory: self.test.directory() }
    }

    fn report_divergence(&self, [first, second]: &[Run; 2], difference: &str) -> Result<Failure> {
        let directory = self.directory(first, "");
        first.keep(&directory)?;
        second.keep(&directory.join("second"))?;
        let seed = first.plan.seed;
        let mut report = format!(
            "seed {seed} is not deterministic: two runs first differ at {difference}\n\
             The usual causes are a file, the CPU's own clock, or a value that the test \
             created before the simulation.\n\n"
        );
        if !first.has_fixed_addresses {
            report += "Memory addresses differ too, because this system forbids \
                       `personality(ADDR_NO_RANDOMIZE)`; check its seccomp profile.\n\n";
        }
        match [first, second].into_iter().find(|run| !run.outcome.failures.is_empty()) {
            Some(failed) => report += &failed.outcome.report,
            None => report += &format!("repeat: {}\n", self.replay_seed(seed)),
        }
        let name = NOT_DETERMINISTIC.to_owned();
        Ok(Failure { name, plan: first.plan.to_string(), report, directory })
    }

    fn report_failure(&self, mut run: Run) -> Result<Failure> {
        let name = run.outcome.failures[0].clone();
        let mut directory = self.directory(&run, "");
        run.keep(&directory)?;
        let mut report = String::new();
        let shrunk_directory = self.directory(&run, "-shrunk");
        if !run.outcome.is_aborted
            && let Some(shrunk) = self.shrink(&run.plan, &name, &shrunk_directory)?
        {
            report = format!(
                "seed {} fails with {}. This smaller plan fails too:\n\n{}\n",
                run.plan.seed,
                text::plan_size(&run.plan),
                shrunk.plan
            );
            run = shrunk;
            directory = shrunk_directory;
            run.keep(&directory)?;
        }
        report += &run.outcome.report;
        for (label, file) in [("view", PAGE_FILE), ("backtrace", BACKTRACE_FILE)] {
            let path = directory.join(file);
            if path.exists() {
                report += &format!("{label}: {}\n", path.display());
            }
        }
        Ok(Failure { name, plan: run.plan.to_string(), report, directory })
    }

    /// Returns the run of the smallest plan with the same failure, unless that is `plan` itself.
    fn shrink(&self, plan: &Plan, failure: &str, directory: &Path) -> Result<Option<Run>> {
        let path = directory.join(PLAN_FILE).display().to_string();
        let replay = self.test.replay_command([(PLAN_VARIABLE, path)]);
        let mut budget = 0..self.settings.shrink_run_count_max;
        let mut smallest = Ok(None);
        let judge = |candidates: &[Plan]| {
            for (index, plan) in candidates.iter().enumerate() {
                if budget.next().is_none() {
                    return Judged::Stop;
                }
                match Run::execute(&self.test, plan, &replay) {
                    Ok(run) if run.outcome.failures.iter().any(|name| name == failure) => {
                        smallest = Ok(Some(run));
                        return Judged::Fails(index, plan.clone());
                    }
                    Ok(_) => {}
                    Err(error) => {
                        smallest = Err(error);
                        return Judged::Stop;
                    }
                }
            }
            Judged::NoneFails
        };
        kvraft_sim::shrink(plan.clone(), judge, |_| {});
        smallest
    }
}
