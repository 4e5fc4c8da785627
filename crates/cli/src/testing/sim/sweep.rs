//! `kvraft sim --seeds`: runs many seeds on all cores, and shows the progress.
//!
//! Ctrl-C ends the sweep with the results so far. Unfinished runs are discarded.

use std::{
    cell::Cell,
    collections::BTreeMap,
    io::IsTerminal,
    ops::Range,
    process::ExitCode,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::{Receiver, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use indicatif::ProgressBar;
use kvraft_sim::{Check, Choices, Report, first_difference, run_bounded};

use super::{
    EXIT_DIFFERS, EXIT_INTERRUPTED, LAST_EVENT_COUNT, SimArgs, jobs, panics, print_violation,
    replay_command,
    stuck::{LOOK_PAUSE, Stuck},
    totals::{Asked, One, Totals},
};
use crate::common::{
    exit_codes::{EXIT_VIOLATION, exit_code},
    progress,
    signals::Stop,
};

/// One in this many seeds runs twice, to check determinism.
const REPEATED_ONE_IN: u64 = 20;

/// After Ctrl-C, a seed that does not stop within this time is reported.
const STOP_TIME_MAX: Duration = Duration::from_secs(30);

/// Part `index` of `count` of a sweep, numbered from 1.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shard {
    index: u64,
    count: u64,
}

pub(super) fn parse_shard(text: &str) -> Result<Shard, String> {
    let parts = text.split_once('/').and_then(|(index, count)| {
        Some(Shard { index: index.parse().ok()?, count: count.parse().ok()? })
    });
    match parts {
        Some(shard) if 1 <= shard.index && shard.index <= shard.count => Ok(shard),
        Some(_) | None => Err("write I/N with I from 1 to N, as in 1/4".to_owned()),
    }
}

pub(super) fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let parts = text.split_once("..").and_then(|(first, end)| {
        Some(first.trim().parse::<u64>().ok()?..end.trim().parse::<u64>().ok()?)
    });
    match parts {
        Some(range) if range.start < range.end => Ok(range),
        Some(_) => Err("the range is empty: write FIRST..END with FIRST below END".to_owned()),
        None => Err("write FIRST..END, as in 0..1000".to_owned()),
    }
}

/// The shared state of a running sweep.
struct Sweep<'a> {
    args: &'a SimArgs,
    choices: Choices,
    began: Instant,
    totals: Mutex<Totals>,
    /// The seeds that are currently running.
    running: Mutex<BTreeMap<u64, Running>>,
    bar: ProgressBar,
    /// Total number of seeds to run.
    seed_count: u64,
    is_interrupted: Arc<AtomicBool>,
}

/// A running seed.
struct Running {
    since: Instant,
    /// Number of cancellation checks so far.
    asked_count: Arc<AtomicU64>,
}

/// Runs the seeds.
pub(super) fn sweep(args: &SimArgs, seeds: Range<u64>) -> ExitCode {
    let jobs = jobs(args);
    let Shard { index, count } = args.shard.unwrap_or(Shard { index: 1, count: 1 });
    let first = seeds.start + (index - 1);
    let seed_count = seeds.end.saturating_sub(first).div_ceil(count);
    let sweep = Sweep {
        args,
        choices: args.choices(args.servers, 0),
        began: Instant::now(),
        totals: Mutex::default(),
        running: Mutex::default(),
        bar: progress::bar(seed_count, "{bar:40} {pos}/{len} seeds, {per_sec}, {eta} left"),
        seed_count,
        is_interrupted: interruption(),
    };
    let next = AtomicU64::new(first);
    let (is_enough, is_over) = (AtomicBool::new(false), AtomicBool::new(false));
    thread::scope(|scope| {
        let watch = scope.spawn(|| sweep.watch(&is_over));
        let work = || {
            while !is_enough.load(Ordering::Relaxed) && !sweep.is_interrupted() {
                let seed = next.fetch_add(count, Ordering::Relaxed);
                if seeds.end <= seed {
                    break;
                }
                if args.max_fail <= sweep.run_seed(seed) {
                    is_enough.store(true, Ordering::Relaxed);
                }
            }
        };
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        for worker in workers {
            worker.join().expect("a run that panics is a finding, not a panic here");
        }
        is_over.store(true, Ordering::Relaxed);
        watch.thread().unpark();
    });
    sweep.bar.finish_and_clear();
    sweep.tell(jobs)
}

impl Sweep<'_> {
    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.totals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<u64, Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed)
    }

    /// Prints the status on request, and aborts the sweep if a seed hangs.
    fn watch(&self, is_over: &AtomicBool) {
        let is_terminal = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        let questions = (!self.args.json && is_terminal).then(questions);
        let mut stuck = Stuck::default();
        while !is_over.load(Ordering::Relaxed) {
            if is_asked(questions.as_ref()) {
                self.bar.suspend(|| self.print_status());
                continue;
            }
            let count = |running: &Running| running.asked_count.load(Ordering::Relaxed);
            let asked = self.running().iter().map(|(seed, it)| (*seed, count(it))).collect();
            let time_max = match self.is_interrupted() {
                true => STOP_TIME_MAX,
                false => self.seed_time_max(),
            };
            if let Some(seed) = stuck.look(asked, time_max) {
                self.give_up(seed, time_max);
            }
        }
    }

    /// Reports a hung seed and exits the process, because a thread cannot be killed.
    fn give_up(&self, seed: u64, after: Duration) -> ! {
        let replay = replay_command(self.choices, seed);
        let text = format!(
            "FAIL seed {seed}: run-ends: one step of a server has not ended for {after:?}\n\
             replay:   {replay}"
        );
        self.bar.suspend(|| if self.args.json { eprintln!("{text}") } else { println!("{text}") });
        std::process::exit(EXIT_VIOLATION.into());
    }

    fn seed_time_max(&self) -> Duration {
        Duration::from_secs(self.args.seed_seconds_max)
    }

    /// Runs a seed with a timeout. Returns its report, its duration, and whether it timed out.
    fn run_in_time(&self, seed: u64, asked_count: &AtomicU64) -> (Report, Duration, bool) {
        let (began, is_late) = (Instant::now(), Cell::new(false));
        let may_go_on = || {
            asked_count.fetch_add(1, Ordering::Relaxed);
            is_late.set(self.seed_time_max() <= began.elapsed());
            !is_late.get() && !self.is_interrupted()
        };
        let report = run_bounded(seed, self.choices, &may_go_on);
        (report, began.elapsed(), is_late.get())
    }

    fn run_one(&self, seed: u64, asked_count: &AtomicU64) -> One {
        let choices = self.choices;
        let (mut report, mut took, is_late) = self.run_in_time(seed, asked_count);
        if is_late {
            // Retry once: the process may have been suspended, or the machine busy.
            (report, took, _) = self.run_in_time(seed, asked_count);
        }
        // Choose by seed rather than every nth, which a shard could miss entirely.
        let is_drawn = kvraft_base::Prng::new(seed).fork("repeated").chance(1, REPEATED_ONE_IN);
        let is_repeated = is_drawn && report.violation.is_none();
        let again = || {
            let may_go_on = || {
                asked_count.fetch_add(1, Ordering::Relaxed);
                !self.is_interrupted()
            };
            run_bounded(seed, choices, &may_go_on).trace_hash
        };
        let is_equal = !is_repeated || again() == report.trace_hash || self.is_interrupted();
        let difference = (!is_equal).then(|| {
            // These runs make no cancellation checks, and would look stuck.
            self.running().remove(&seed);
            let found = first_difference(seed, choices);
            found.unwrap_or_else(|| "a third and a fourth run were equal again".to_owned())
        });
        One { report, took, is_repeated, difference }
    }

    /// Runs one seed, and returns the number of failures so far.
    fn run_seed(&self, seed: u64) -> u64 {
        let asked_count = Arc::<AtomicU64>::default();
        let running = Running { since: Instant::now(), asked_count: Arc::clone(&asked_count) };
        self.running().insert(seed, running);
        let one = self.run_one(seed, &asked_count);
        self.running().remove(&seed);
        if self.is_interrupted() {
            return 0;
        }
        if !self.args.json {
            if let Some(violation) = &one.report.violation {
                let place = panics::place().filter(|_| violation.check == Check::NoPanic);
                let place = place.map_or_else(String::new, |place| format!(", at {place}"));
                self.bar.suspend(|| println!("FAIL seed {seed}: {violation}{place}"));
            } else if Duration::from_secs(self.args.slow_seconds) < one.took {
                self.bar.suspend(|| println!("SLOW seed {seed}: {:.1?}", one.took));
            }
        }
        let mut totals = self.totals();
        totals.add(one);
        self.bar.set_position(totals.seeds);
        totals.failure_count()
    }

    fn print_status(&self) {
        let totals = self.totals();
        let took = self.began.elapsed().as_secs_f64().max(1e-9);
        eprintln!(
            "{} seeds in {took:.0} s, {:.1} a second; {} failed",
            totals.seeds,
            totals.seeds as f64 / took,
            totals.failure_count(),
        );
        let never = totals.never();
        if !never.is_empty() {
            eprintln!("not yet happened: {}", never.join(", "));
        }
        for (seed, running) in self.running().iter() {
            eprintln!("seed {seed} runs for {:.1?}", running.since.elapsed());
        }
    }

    /// Reruns the shortest failing seed to print its last events, which sweeps do not keep.
    fn print_shortest_failure(&self, totals: &Totals) {
        let Some(shortest) = totals.failures.iter().min_by_key(|report| report.event_count) else {
            return;
        };
        let seed = shortest.scenario.seed;
        let choices = Choices { trace_line_count: LAST_EVENT_COUNT, ..self.choices };
        let (began, limit) = (Instant::now(), self.seed_time_max());
        let report = run_bounded(seed, choices, &|| began.elapsed() < limit);
        println!("\nseed {seed}, the shortest of those that failed:");
        if report.violation.is_none() {
            println!("it was clean this time: before, it took more than {limit:?} of real time");
        }
        print_violation(&replay_command(choices, seed), &report, true);
    }

    /// Prints the results and returns the exit code.
    fn tell(&self, jobs: usize) -> ExitCode {
        let took = self.began.elapsed();
        let totals = self.totals();
        if self.args.json {
            println!("{}", totals.json(self.args, self.choices, took, jobs));
        } else {
            let (choices, seeds) = (self.choices, self.seed_count);
            let is_interrupted = self.is_interrupted();
            totals.print(&Asked { choices, seeds, is_interrupted, took });
            if self.args.stats {
                totals.print_speed(jobs);
            }
            self.print_shortest_failure(&totals);
        }
        match (totals.failures.is_empty(), totals.failure_count()) {
            (true, 0) if self.is_interrupted() => ExitCode::from(EXIT_INTERRUPTED),
            (true, 1..) => ExitCode::from(EXIT_DIFFERS),
            (is_clean, _) => exit_code(!is_clean),
        }
    }
}

/// Returns a flag that the first Ctrl-C sets. The second exits immediately.
fn interruption() -> Arc<AtomicBool> {
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let told = Arc::clone(&is_interrupted);
    // Without this thread, Ctrl-C keeps its default action.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    if let Ok(runtime) = runtime {
        thread::spawn(move || {
            runtime.block_on(async {
                let mut stop = Stop::listen();
                stop.asked().await;
                told.store(true, Ordering::Relaxed);
                stop.asked().await;
                std::process::exit(EXIT_INTERRUPTED.into());
            });
        });
    }
    is_interrupted
}

/// Waits for the next poll. Returns true early if the user requests the status.
fn is_asked(questions: Option<&Receiver<()>>) -> bool {
    match questions.map(|questions| questions.recv_timeout(LOOK_PAUSE)) {
        Some(Ok(())) => true,
        Some(Err(RecvTimeoutError::Timeout)) => false,
        // There is no terminal, or it was closed.
        Some(Err(RecvTimeoutError::Disconnected)) | None => {
            thread::park_timeout(LOOK_PAUSE);
            false
        }
    }
}

/// Sends a message for each input line `t`. The thread runs until the process exits, because a
/// terminal read cannot be cancelled.
fn questions() -> Receiver<()> {
    let (asks, asked) = std::sync::mpsc::channel();
    thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if line.trim() == "t" && asks.send(()).is_err() {
                return;
            }
        }
    });
    asked
}
