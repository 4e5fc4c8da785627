use std::sync::atomic::AtomicBool;

use super::{minimize::first_failing, *};
use crate::{run::EVENTS_BETWEEN_POLLS, shrink::Judged, types::Choices};

/// One worker, and a stopped clock.
#[derive(Default)]
pub(in crate::search) struct Sequential(AtomicBool);

impl Executor for Sequential {
    fn run_workers(&self, work: &(dyn Fn() + Sync)) {
        work();
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }

    fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

fn options() -> SweepOptions<'static> {
    SweepOptions {
        first_seed: 1,
        seed_step: 3,
        seed_count: 3,
        choices: Choices { servers: Some(1), ops_max: 2, ..Choices::default() },
        timeout: Duration::MAX,
        repeat_one_in: Some(1),
        is_failure: &|_| true,
        failure_count_max: 1,
    }
}

#[test]
fn cancellation_keeps_the_completed_seeds() {
    let executor = Sequential::default();
    let seeds = Mutex::new(Vec::new());
    let sweep = Sweep::new(options(), &executor);
    sweep.run(&|result| {
        lock(&seeds).push(result.report.scenario.seed);
        executor.0.store(result.report.scenario.seed == 4, Ordering::Relaxed);
    });
    assert_eq!(*lock(&seeds), [1, 4]);
    let totals = sweep.totals();
    assert_eq!((totals.seeds, totals.repeated, totals.verdict()), (2, 2, Verdict::Clean));
    let leaders = &totals.per_seed["leaders"];
    assert_eq!(Some(&leaders.median()), leaders.seeds.keys().max(), "the upper of two values");
}

#[test]
fn seed_is_stuck_after_the_timeout_without_a_cancellation_check() {
    let executor = Sequential::default();
    let sweep = Sweep::new(options(), &executor);
    sweep.record_progress(8);
    let polls = [(); 4].map(|()| {
        sweep.record_progress(7);
        sweep.poll_stuck(Duration::from_secs(1), Duration::from_secs(3))
    });
    assert_eq!(polls, [None, None, None, Some(8)]);
    assert_eq!(sweep.running_seeds(), [(7, Duration::ZERO), (8, Duration::ZERO)]);
}

/// One worker on a machine so busy that an hour passes between two readings of the real time.
#[derive(Default)]
struct Starved {
    real_seconds: AtomicU64,
    cpu_seconds: AtomicU64,
}

impl Executor for Starved {
    fn run_workers(&self, work: &(dyn Fn() + Sync)) {
        work();
    }

    fn elapsed(&self) -> Duration {
        Duration::from_secs(self.real_seconds.fetch_add(3_600, Ordering::Relaxed))
    }

    fn worker_time(&self, _: usize) -> Option<Duration> {
        Some(Duration::from_secs(self.cpu_seconds.load(Ordering::Relaxed)))
    }

    fn is_cancelled(&self) -> bool {
        false
    }
}

#[test]
fn starved_seed_does_not_time_out() {
    let executor = Starved::default();
    let choices = Choices { servers: Some(3), ..options().choices };
    let sweep = Sweep::new(SweepOptions { choices, ..options() }, &executor);
    let mut reports = (0..20).map(|seed| sweep.run_once(seed, Duration::from_secs(1)).0);
    reports.find(|it| it.event_count >= EVENTS_BETWEEN_POLLS).unwrap().assert_clean();
}

#[test]
fn seed_is_stuck_only_after_using_its_time() {
    let executor = Starved::default();
    let sweep = Sweep::new(options(), &executor);
    let poll = || sweep.poll_stuck(Duration::from_secs(60), Duration::from_secs(3));
    executor.cpu_seconds.store(10, Ordering::Relaxed);
    sweep.record_progress(8);
    assert_eq!(poll(), None);
    executor.cpu_seconds.store(14, Ordering::Relaxed);
    assert_eq!(poll(), Some(8));
}

#[test]
fn candidates_are_tried_until_one_fails_or_the_executor_is_cancelled() {
    let executor = Sequential::default();
    let first_even = |all: &[u64]| first_failing(all, &executor, &|n| (n & 1 == 0).then_some(*n));
    assert_eq!(first_even(&[1, 2, 4]), Judged::Fails(1, 2));
    assert_eq!(first_even(&[1, 3]), Judged::NoneFails);
    executor.0.store(true, Ordering::Relaxed);
    assert_eq!(first_even(&[2]), Judged::Stop);
}
