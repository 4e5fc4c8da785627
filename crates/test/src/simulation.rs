//! The builder with which a test defines and runs a simulation.

use std::{cell::Cell, env, fmt::Display, ops::Range, str::FromStr, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use kvraft_chaos::{
    DURATION_DEFAULT, DURATION_MAX, FaultSelection, Options, SERVER_COUNT_MAX, ServerProgram,
};

use crate::{
    cluster::{Cluster, ProgramResult},
    run::{RUN_VARIABLE, child},
    search::{Failure, Search},
    settings::{Program, Settings, Test},
};

thread_local! {
    static HAS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

/// A test of a program against a cluster, under the faults of many seeds.
///
/// A method that has the name of a flag of `kvraft chaos` has that flag's meaning. All times are
/// virtual. A method panics if its argument is invalid.
///
/// Each run starts the test again in a new process. So a `#[test]` can run only one simulation, the
/// code before it is repeated for each run, and the code after it sees none of the program's state.
#[must_use = "a simulation does nothing until it is run"]
pub struct Simulation(Settings);

impl Default for Simulation {
    fn default() -> Self {
        Self::new()
    }
}

impl Simulation {
    /// Creates a simulation of three servers, with all kinds of faults and the seeds `0..10`.
    pub fn new() -> Self {
        let mut options = Options::new(ServerProgram::linked());
        options.timeout = Duration::from_secs(120);
        Self(Settings {
            seeds: 0..10,
            server_count: 3,
            server_settings: Vec::new(),
            duration: DURATION_DEFAULT,
            faults: FaultSelection::default(),
            plan: None,
            options,
            program: None,
            check: None,
            is_strict: false,
            repeats_all_seeds: false,
            shrink_run_count_max: 50,
        })
    }

    /// Sets the seeds. The variable `KVRAFT_TEST_SEEDS` overrides them.
    pub fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.0.seeds = seeds;
        self
    }

    /// Sets the number of servers, from 1 to 7.
    #[track_caller]
    pub fn servers(mut self, count: u64) -> Self {
        assert!((1..=SERVER_COUNT_MAX).contains(&count), "a cluster has 1 to 7 servers");
        self.0.server_count = count;
        self
    }

    /// Changes a setting of all servers, such as `limits.retained-entries=20`.
    pub fn server_setting(mut self, key_and_value: &str) -> Self {
        self.0.server_settings.push(key_and_value.to_owned());
        self
    }

    /// Selects the kinds of faults, such as `kill,partition`, `cluster`, `requests` or `none`.
    #[track_caller]
    pub fn faults(mut self, kinds: &str) -> Self {
        self.0.faults = parse("faults", kinds);
        self
    }

    /// Sets the time from the first request until all cluster faults are repaired; 5 s by default.
    #[track_caller]
    pub fn duration(mut self, time: Duration) -> Self {
        assert!(!time.is_zero(), "the duration must be positive");
        assert!(time <= DURATION_MAX, "the duration must be at most 10 minutes");
        self.0.duration = time;
        self
    }

    /// Uses this plan in place of [`Self::servers`], [`Self::faults`] and [`Self::duration`], and
    /// selects its seed. A later [`Self::seeds`] runs the same faults with other schedules.
    #[track_caller]
    pub fn plan(mut self, text: &str) -> Self {
        self.0.set_plan(parse("plan", text));
        self
    }

    /// Runs this many copies of the program, and restarts a copy that returns an error.
    #[track_caller]
    pub fn replicas(mut self, count: usize) -> Self {
        assert!(count > 0, "a simulation needs at least one replica");
        self.0.options.replica_count = Some(count);
        self
    }

    /// Stops a service this long after its first request. That is not a failure.
    pub fn stop_after(mut self, time: Duration) -> Self {
        self.0.options.stop_after = Some(time);
        self
    }

    /// Stops a service once all faults have ended, and it has had time to react to them.
    pub fn until_judged(mut self) -> Self {
        self.0.options.runs_until_judged = true;
        self
    }

    /// Fails a program that runs for longer than this; 2 minutes by default.
    pub fn timeout(mut self, time: Duration) -> Self {
        self.0.options.timeout = time;
        self
    }

    /// Runs `check` after the final repair. An error or a panic fails the seed.
    pub fn check(
        mut self,
        check: impl AsyncFn(Cluster) -> ProgramResult + Send + Sync + 'static,
    ) -> Self {
        self.0.check = Some(with_runtime(check));
        self
    }

    /// Suppresses a finding, given as `MISTAKE` or `MISTAKE:PREFIX`.
    #[track_caller]
    pub fn allow(mut self, finding: &str) -> Self {
        self.0.options.requests.waivers.push(parse("finding", finding));
        self
    }

    /// Lets faults put the keys below `prefix` again, with their current values.
    pub fn allow_writes(mut self, prefix: &str) -> Self {
        self.0.options.requests.writable_prefixes.push(prefix.to_owned());
        self
    }

    /// Also fails on a finding that is suspicious, but not proven.
    pub fn strict(mut self) -> Self {
        self.0.is_strict = true;
        self
    }

    /// Runs every seed twice, and compares the traces. By default, only the first seed and a failed
    /// seed are repeated.
    pub fn repeat_all_seeds(mut self) -> Self {
        self.0.repeats_all_seeds = true;
        self
    }

    /// Limits the runs that shrink a failed plan; 50 by default.
    pub fn shrink_runs(mut self, count_max: usize) -> Self {
        self.0.shrink_run_count_max = count_max;
        self
    }

    /// Runs `program` for each seed, on a single-threaded tokio runtime.
    ///
    /// # Panics
    /// With the report of the lowest seed that fails.
    #[track_caller]
    pub fn run(self, program: impl AsyncFn(Cluster) -> ProgramResult + Send + Sync + 'static) {
        if let Err(failure) = self.try_run(program) {
            panic!("{failure}");
        }
    }

    /// Like [`Self::run`], for a test that expects a failure.
    ///
    /// # Errors
    /// The failure of the lowest seed that fails.
    ///
    /// # Panics
    /// If the simulation cannot be started.
    #[track_caller]
    pub fn try_run(
        mut self,
        program: impl AsyncFn(Cluster) -> ProgramResult + Send + Sync + 'static,
    ) -> Result<(), Failure> {
        self.0.program = Some(with_runtime(program));
        self.search()
    }

    /// Tests the servers with the built-in clients and checks of `kvraft chaos`.
    ///
    /// # Panics
    /// With the report of the lowest seed that fails.
    #[track_caller]
    pub fn run_built_in(self) {
        assert!(self.0.check.is_none(), "a check needs a program; use `run`");
        if let Err(failure) = self.search() {
            panic!("{failure}");
        }
    }

    #[track_caller]
    fn search(self) -> Result<(), Failure> {
        if let Some(directory) = env::var_os(RUN_VARIABLE) {
            child::main(self.0, directory.into());
        }
        match find_failure(self.0) {
            Ok(failure) => failure.map_or(Ok(()), Err),
            Err(error) => panic!("cannot run the simulation: {error:#}"),
        }
    }
}

fn find_failure(mut settings: Settings) -> Result<Option<Failure>> {
    // A run's process would reach only the first simulation.
    ensure!(!HAS_SIMULATED.replace(true), "a test can run only one simulation; split this test");
    settings.read_environment()?;
    Search { test: Test::current()?, settings }.find_failure()
}

fn with_runtime(main: impl AsyncFn(Cluster) -> ProgramResult + Send + Sync + 'static) -> Program {
    Arc::new(move |cluster| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(main(cluster));
        runtime.shutdown_background();
        result
    })
}

#[track_caller]
fn parse<T: FromStr<Err: Display>>(name: &str, text: &str) -> T {
    match text.parse() {
        Ok(value) => value,
        Err(error) => panic!("invalid {name}: {error}"),
    }
}
