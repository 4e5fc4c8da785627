//! `kvraft sim --seeds`: runs many seeds on all cores, and shows the progress.
//!
//! Ctrl-C ends the sweep with the results so far. Unfinished runs are discarded.

use std::{
    io::IsTerminal,
    ops::Range,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{Sender, channel},
    },
    thread,
    time::Duration,
};

use indicatif::ProgressBar;
use kvraft_sim::{
    Rule,
    sweep::{Executor, SeedResult, Sweep, SweepOptions, Totals, Verdict},
};

use super::{
    EXIT_DIFFERS, EXIT_INTERRUPTED, SimArgs, panics, replay_command, report::Summary, shard::Shard,
    story, threads::Threads, unused,
};
pub(super) use crate::common::seeds::parse_seeds;
use crate::common::{exit_codes::EXIT_VIOLATION, progress, signals::Stop};

/// Interval between checks for stuck seeds.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One in this many seeds runs twice, to check determinism.
const REPEATED_ONE_IN: u64 = 20;

/// After Ctrl-C, a seed that does not stop within this time is reported as stuck.
const STOP_TIME_MAX: Duration = Duration::from_secs(30);

/// A request to the thread that monitors a sweep.
enum Request {
    PrintStatus,
    Stop,
}

/// Runs the seeds, prints the results and returns the exit code.
pub(super) fn sweep(args: &SimArgs, seeds: Range<u64>) -> ExitCode {
    let shard = args.shard.unwrap_or(Shard::WHOLE);
    let options = SweepOptions {
        first_seed: shard.first_seed(&seeds),
        seed_step: shard.count,
        seed_count: shard.seed_count(&seeds),
        choices: args.choices(args.servers, 0),
        timeout: Duration::from_secs(args.seed_seconds_max),
        repeat_one_in: Some(REPEATED_ONE_IN),
        is_failure: &|_| true,
        failure_count_max: args.max_fail,
    };
    let threads = Threads::new(args.jobs, Duration::MAX);
    handle_interrupts(Arc::clone(&threads.is_interrupted));
    let sweep = Sweep::new(options, &threads);
    let bar =
        progress::bar(options.seed_count, "{bar:40} {pos}/{len} seeds, {per_sec}, {eta} left");
    let (sender, requests) = channel();
    if !args.json && std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
        read_status_requests(sender.clone());
    }
    thread::scope(|scope| {
        let sweep = &sweep;
        let threads = &threads;
        let bar = &bar;
        scope.spawn(move || {
            loop {
                match requests.recv_timeout(POLL_INTERVAL) {
                    Ok(Request::PrintStatus) => bar.suspend(|| print_status(sweep, threads)),
                    Ok(Request::Stop) => break,
                    Err(_) => exit_if_stuck(args, sweep, threads, bar),
                }
            }
        });
        // The monitor must stop even if a worker panics, or the scope would never end.
        let workers = scope.spawn(|| sweep.run(&|result| print_result(args, threads, bar, result)));
        let joined = workers.join();
        sender.send(Request::Stop).expect("the monitor thread runs until it receives `Stop`");
        joined.expect(
            "workers do not panic, because a run's panic is caught and reported as a violation",
        );
    });
    bar.finish_and_clear();

    let totals = sweep.totals();
    let cpu_time = threads.cpu_time();
    let is_interrupted = threads.is_cancelled();
    let summary = Summary {
        args,
        seeds,
        options,
        totals: &totals,
        threads: &threads,
        cpu_time,
        is_interrupted,
    };
    if args.json {
        println!("{}", summary.json());
    } else {
        print_shortest_failure(&totals, options);
        summary.print();
    }
    if totals.verdict() == Verdict::Clean && !is_interrupted {
        unused::warn_of_absent_faults(args, &|name| summary.counter(name));
    }
    exit_code(totals.verdict(), is_interrupted)
}

pub(super) fn exit_code(verdict: Verdict, is_interrupted: bool) -> ExitCode {
    ExitCode::from(match verdict {
        Verdict::Clean if is_interrupted => EXIT_INTERRUPTED,
        Verdict::Clean => 0,
        Verdict::Nondeterministic => EXIT_DIFFERS,
        Verdict::Violated => EXIT_VIOLATION,
    })
}

fn print_result(args: &SimArgs, threads: &Threads, bar: &ProgressBar, result: &SeedResult) {
    bar.inc(1);
    if args.json {
        return;
    }
    let seed = result.report.scenario.seed;
    if let Some(violation) = &result.report.violation {
        let location = match panics::location() {
            Some(location) if violation.check == Rule::NoPanic => format!(", at {location}"),
            _ => String::new(),
        };
        bar.suspend(|| println!("FAIL seed {seed}: {violation}{location}"));
        // Further seeds can change neither the exit code nor any output.
        if crate::output::is_closed() {
            threads.is_interrupted.store(true, Ordering::Relaxed);
        }
    } else if result.elapsed > Duration::from_secs(args.slow_seconds) {
        bar.suspend(|| println!("SLOW seed {seed}: {:.1?}", result.elapsed));
    }
}

fn print_status(sweep: &Sweep<'_>, threads: &Threads) {
    let totals = sweep.totals();
    let seconds = threads.elapsed().as_secs_f64().max(1e-9);
    eprintln!(
        "{} seeds in {seconds:.0} s, {:.1} per second; {} failed",
        totals.seeds,
        totals.seeds as f64 / seconds,
        totals.failure_count(),
    );
    let uncovered = totals.uncovered();
    if !uncovered.is_empty() {
        eprintln!(
            "events that have occurred in no seed yet: {}",
            super::counters::list(&uncovered)
        );
    }
    for (seed, elapsed) in sweep.running_seeds() {
        eprintln!("seed {seed} has been running for {elapsed:.1?}");
    }
}

fn exit_if_stuck(args: &SimArgs, sweep: &Sweep<'_>, threads: &Threads, bar: &ProgressBar) {
    threads.sample_clocks(POLL_INTERVAL);
    let seed_time_max = Duration::from_secs(args.seed_seconds_max);
    let timeout = if threads.is_cancelled() { STOP_TIME_MAX } else { seed_time_max };
    if let Some(seed) = sweep.poll_stuck(POLL_INTERVAL, timeout) {
        bar.suspend(|| exit_stuck(args, seed, timeout));
    }
}

/// Reports a hung seed and exits the process, because a thread cannot be killed.
fn exit_stuck(args: &SimArgs, seed: u64, timeout: Duration) {
    let replay = replay_command(args.choices(args.servers, 0), seed);
    let text = format!(
        "FAIL seed {seed}: run-ends: one step of a server has been running for {timeout:?}\n\
         replay:   {replay}"
    );
    if args.json {
        eprintln!("{text}")
    } else {
        println!("{text}")
    }
    std::process::exit(EXIT_VIOLATION.into());
}

fn print_shortest_failure(totals: &Totals, options: SweepOptions<'_>) {
    let Some(shortest) = totals.failures.iter().min_by_key(|report| report.event_count) else {
        return;
    };
    let seed = shortest.scenario.seed;
    println!("\nseed {seed}, the failing seed with the fewest events:");
    story::print_failure(&replay_command(options.choices, seed), shortest);
    println!("");
}

/// Sets `is_interrupted` at the first Ctrl-C. A second Ctrl-C exits the process immediately.
fn handle_interrupts(is_interrupted: Arc<AtomicBool>) {
    // If the runtime cannot be created, Ctrl-C simply terminates the process.
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return;
    };
    thread::spawn(move || {
        runtime.block_on(async {
            let mut stop = Stop::listen();
            stop.recv().await;
            is_interrupted.store(true, Ordering::Relaxed);
            stop.recv().await;
            std::process::exit(EXIT_INTERRUPTED.into());
        });
    });
}

/// Spawns a thread that requests a status report whenever the user enters `t`. The thread runs
/// until the process exits, because a terminal read cannot be cancelled.
fn read_status_requests(sender: Sender<Request>) {
    thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if line.trim() == "t" && sender.send(Request::PrintStatus).is_err() {
                return;
            }
        }
    });
}
