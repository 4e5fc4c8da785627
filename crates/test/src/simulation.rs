//! The builder with which a test defines and runs a simulation.

use std::{
    cell::Cell, collections::BTreeSet, env, fmt::Display, ops::Range, sync::Arc, time::Duration,
};

use anyhow::{Result, ensure};
use kvraft_chaos::{
    DURATION_DEFAULT, DURATION_MAX, FaultSelection, Options, SERVER_COUNT_MAX, ServerProgram,
};

use crate::{
    cluster::{Cluster, ProgramResult},
    kernel,
    run::{RUN_VARIABLE, child, runtime::block_on},
    search::{Failure, Search},
    settings::{Program, Repetition, Settings, Test, Workload},
};

thread_local! {
    static HAS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

/// Whether this system can run a [`Simulation`]. An emulator such as qemu-user cannot.
#[must_use]
pub fn is_supported() -> bool {
    // The process of a run must start no thread before its simulation.
    env::var_os(RUN_VARIABLE).is_some() || kernel::check_support().is_ok()
}

/// A test of a program against a cluster, under the faults of many seeds.
///
/// A method that has the name of a flag of `kvraft chaos` has that flag's meaning. All times are
/// virtual. A method panics if its argument is invalid. A pass warns about faults, limits and
/// allowances that had no effect. If faults are selected but no seed injects any, the test fails as
/// `no-fault-injected`, unless it runs a [plan](Self::plan).
///
/// Each run starts the test again in a new process. So a `#[test]` can run only one simulation, the
/// code before it is repeated for each run, and the code after it sees none of the program's state.
///
/// # Examples
///
/// Two copies of a program write under faults, and a check reads the result:
///
/// ```no_run
/// use kvraft_client::Client;
/// use kvraft_test::{Cluster, ProgramResult, Simulation};
///
/// async fn write(cluster: Cluster) -> ProgramResult {
///     let client = Client::builder().endpoints(cluster.endpoints()).build()?;
///     for count in 0..50 {
///         while client.put("count", count.to_string()).await.is_err() {}
///         tokio::time::sleep(std::time::Duration::from_millis(100)).await;
///     }
///     Ok(())
/// }
///
/// async fn check(cluster: Cluster) -> ProgramResult {
///     let client = Client::builder().endpoints(cluster.endpoints()).build()?;
///     assert!(client.get("count").await?.is_some());
///     Ok(())
/// }
///
/// Simulation::new().servers(5).replicas(2).faults("all,program").check(check).run(write);
/// ```
///
/// A regression test runs a saved plan with several schedules:
///
/// ```no_run
/// # async fn write(_: kvraft_test::Cluster) -> kvraft_test::ProgramResult { Ok(()) }
/// let plan = std::fs::read_to_string("tests/lost-lock.plan").unwrap();
/// kvraft_test::Simulation::new().plan(&plan).seeds(0..3).repeat_all_seeds().run(write);
/// ```
///
/// A program without a cluster gets only virtual time and seeded scheduling:
///
/// ```no_run
/// let simulation = kvraft_test::Simulation::new().worker_threads(2).allow_panic("overloaded");
/// simulation.run_without_cluster(async || {
///     let task = tokio::spawn(async { panic!("overloaded") });
///     assert!(task.await.is_err());
///     Ok(())
/// });
/// ```
#[must_use = "a simulation does nothing until it is run"]
pub struct Simulation(Settings);

impl Default for Simulation {
    fn default() -> Self {
        Self::new()
    }
}

impl Simulation {
    /// Creates a simulation of three servers, with the faults `all` and the seeds `0..10`.
    pub fn new() -> Self {
        let mut options = Options::new(ServerProgram::linked());
        options.timeout = Duration::from_secs(120);
        Self(Settings {
            seeds: None,
            server_count: 3,
            server_settings: Vec::new(),
            duration: DURATION_DEFAULT,
            faults: FaultSelection::default(),
            fault_names: Vec::new(),
            plan: None,
            options,
            workload: Workload::BuiltIn,
            check: None,
            is_strict: false,
            is_replay: false,
            repetition: Repetition::FirstSeed,
            shrink_run_count_max: 50,
            allowed_panics: Vec::new(),
            worker_count: None,
            called: BTreeSet::new(),
        })
    }

    /// Sets the seeds. The variable `KVRAFT_TEST_SEEDS` overrides them.
    pub fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.0.seeds = Some(seeds);
        self
    }

    /// Sets the number of servers, from 1 to 7.
    #[track_caller]
    pub fn servers(mut self, count: u64) -> Self {
        assert!(
            (1..=SERVER_COUNT_MAX).contains(&count),
            "a cluster has 1 to {SERVER_COUNT_MAX} servers"
        );
        self.0.server_count = count;
        self.0.called.insert("servers");
        self
    }

    /// Changes a setting of all servers, such as `limits.retained-entries=20`.
    pub fn server_setting(mut self, key_and_value: &str) -> Self {
        self.0.server_settings.push(key_and_value.to_owned());
        self
    }

    /// Selects the kinds of faults, such as `kill,partition`, `cluster`, `requests` or `none`.
    ///
    /// The default, `all`, spares the program itself. `all,program` adds these two faults:
    /// - `kill-program` kills a copy without running its destructors, and restarts it after 500 ms.
    ///   Its files and the statics remain. The plan line `on REQUEST N kill-program [TIME]` kills
    ///   the sender before that request takes effect, or TIME after it.
    /// - `pause-program` stops all threads of a copy for up to 17 s, while its leases may expire.
    ///   The plan line is `on REQUEST N pause-program TIME`.
    ///
    /// If request faults are selected too, only half of the seeds kill or pause the program,
    /// and only 3 of the first 10, because a restart hides other mistakes.
    #[track_caller]
    pub fn faults(mut self, kinds: &str) -> Self {
        self.0.faults = expect_valid("faults", FaultSelection::parse_with_program_faults(kinds));
        self.0.fault_names = kinds.split(',').map(str::to_owned).collect();
        self.0.called.insert("faults");
        self
    }

    /// Sets the time from the first request until all cluster faults are repaired; 5 s by default.
    #[track_caller]
    pub fn duration(mut self, time: Duration) -> Self {
        assert!(!time.is_zero(), "the duration must be positive");
        assert!(time <= DURATION_MAX, "the duration must be at most {} s", DURATION_MAX.as_secs());
        self.0.duration = time;
        self.0.called.insert("duration");
        self
    }

    /// Uses this plan in place of [`Self::servers`], [`Self::faults`] and [`Self::duration`], and
    /// selects its seed. [`Self::seeds`] runs the same faults with other schedules.
    #[track_caller]
    pub fn plan(mut self, text: &str) -> Self {
        self.0.plan = Some(expect_valid("plan", text.parse()));
        self
    }

    /// Runs this many copies of the program, and restarts a copy that returns an error. Such a
    /// program must panic to report a violated invariant.
    #[track_caller]
    pub fn replicas(mut self, count: usize) -> Self {
        assert!(count > 0, "a simulation needs at least one replica");
        self.0.options.replica_count = Some(count);
        self
    }

    /// Stops a service this long after its first request. That is not a failure.
    pub fn stop_after(mut self, time: Duration) -> Self {
        self.0.options.stop_after = Some(time);
        self.0.called.insert("stop_after");
        self
    }

    /// Stops a service once all faults have ended, and it has had time to react to them.
    /// [`Self::timeout`] stops it too, which is then not a failure.
    pub fn until_judged(mut self) -> Self {
        self.0.options.runs_until_judged = true;
        self.0.called.insert("until_judged");
        self
    }

    /// Fails a program that runs for longer than this; 2 minutes by default.
    ///
    /// The fault `expire-lease` spends up to a third of this time, or of [`Self::stop_after`],
    /// waiting for leases with a TTL above 5 s. It revokes those that would take longer.
    pub fn timeout(mut self, time: Duration) -> Self {
        self.0.options.timeout = time;
        self.0.options.connect_timeout = time;
        self.0.called.insert("timeout");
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
        self.0.options.requests.waivers.push(expect_valid("finding", finding.parse()));
        self
    }

    /// Lets faults put the keys below `prefix` again, with their current values.
    pub fn allow_writes(mut self, prefix: &str) -> Self {
        self.0.options.requests.writable_prefixes.push(prefix.to_owned());
        self
    }

    /// Lets the program handle panics whose message contains `text`. They unwind as usual, up to a
    /// `catch_unwind` or the end of their task or thread. One that ends the main function, or whose
    /// hook exits, still fails the seed.
    pub fn allow_panic(mut self, text: &str) -> Self {
        self.0.allowed_panics.push(text.to_owned());
        self
    }

    /// Runs the program and the check on a multi-threaded runtime, which `block_in_place` needs.
    #[track_caller]
    pub fn worker_threads(mut self, count: usize) -> Self {
        assert!(count > 0, "a runtime needs at least one worker thread");
        self.0.worker_count = Some(count);
        self.0.called.insert("worker_threads");
        self
    }

    /// Also fails on a finding that is suspicious, but not proven.
    pub fn strict(mut self) -> Self {
        self.0.is_strict = true;
        self.0.called.insert("strict");
        self
    }

    /// Runs every seed twice, and compares the traces. By default, only the first seed and a failed
    /// seed are repeated.
    pub fn repeat_all_seeds(mut self) -> Self {
        self.0.repetition = Repetition::AllSeeds;
        self
    }

    /// Runs a passing seed only once, which halves the time of a test with one seed.
    pub fn repeat_only_failed_seeds(mut self) -> Self {
        self.0.repetition = Repetition::None;
        self
    }

    /// Limits the runs that shrink a failed plan; 50 by default.
    pub fn shrink_runs(mut self, count_max: usize) -> Self {
        self.0.shrink_run_count_max = count_max;
        self
    }

    /// Runs `program` for each seed, by default on a single-threaded tokio runtime.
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
        self.0.workload = Workload::Program(with_runtime(program));
        self.search()
    }

    /// Tests the servers with the built-in clients and checks of `kvraft chaos`.
    ///
    /// # Panics
    /// With the report of the lowest seed that fails.
    #[track_caller]
    pub fn run_built_in(self) {
        self.assert_no_program_settings();
        if let Err(failure) = self.search() {
            panic!("{failure}");
        }
    }

    /// Runs a program that starts its own servers, on a tokio runtime with two worker threads.
    ///
    /// No cluster is started, and no fault is injected. The seeds vary the order of the threads and
    /// the delays of the network and the disk.
    ///
    /// # Panics
    /// With the report of the lowest seed that fails.
    #[track_caller]
    pub fn run_without_cluster(
        mut self,
        program: impl AsyncFn() -> ProgramResult + Send + Sync + 'static,
    ) {
        self.assert_no_program_settings();
        assert!(self.0.plan.is_none(), "a plan needs a cluster; use `run`");
        assert!(self.0.server_settings.is_empty(), "a server setting needs a cluster; use `run`");
        let worker_count = self.0.worker_count.or(Some(2));
        self.0.faults = expect_valid("faults", "none".parse());
        self.0.workload = Workload::Embedding(Arc::new(move || block_on(worker_count, program())));
        if let Err(failure) = self.shrink_runs(0).search() {
            panic!("{failure}");
        }
    }

    #[track_caller]
    fn assert_no_program_settings(&self) {
        let Settings { options, check, .. } = &self.0;
        for (method, is_set) in [
            ("check", check.is_some()),
            ("replicas", options.replica_count.is_some()),
            ("stop_after", options.stop_after.is_some()),
            ("until_judged", options.runs_until_judged),
            ("allow", !options.requests.waivers.is_empty()),
            ("allow_writes", !options.requests.writable_prefixes.is_empty()),
        ] {
            assert!(!is_set, "`{method}` applies only to `run` and `try_run`");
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
    kernel::check_support()?;
    settings.read_environment()?;
    Search { test: Test::current()?, settings }.find_failure()
}

fn with_runtime(main: impl AsyncFn(Cluster) -> ProgramResult + Send + Sync + 'static) -> Program {
    Arc::new(move |cluster, worker_count| block_on(worker_count, main(cluster)))
}

#[track_caller]
fn expect_valid<T>(name: &str, parsed: Result<T, impl Display>) -> T {
    match parsed {
        Ok(value) => value,
        Err(error) => panic!("invalid {name}: {error}"),
    }
}
