//! One measured phase of a benchmark: the schedule of its requests, and their results.

use std::{
    collections::BTreeMap,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::wire::PAUSE_AFTER_ERROR;

/// Larger latencies are clamped to this value: ten minutes in µs.
const LATENCY_US_MAX: u64 = 600_000_000;

/// The request counts of a running benchmark.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Time since the first request was due.
    pub elapsed: Duration,
    /// Requests that got a successful response.
    pub succeeded: u64,
    /// Requests that were rejected or timed out.
    pub failed: u64,
}

pub(crate) struct Phase {
    pub(crate) schedule: Arc<Schedule>,
    /// The latencies and errors of each connection. Clients of a connection share a `Tally`: each
    /// takes about 256 KB, so one per client would cause page faults that delay requests.
    pub(crate) tallies: Vec<Mutex<Tally>>,
}

pub(crate) struct Tally {
    pub(crate) reads: Histogram<u64>,
    pub(crate) writes: Histogram<u64>,
    pub(crate) errors: BTreeMap<String, u64>,
    /// Time of the last response, relative to the start.
    pub(crate) elapsed: Duration,
}

/// Creates an empty histogram of microseconds.
pub(crate) fn latencies() -> Histogram<u64> {
    // Three significant digits are precise enough for percentiles.
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)
        .expect("the histogram's bounds and precision are valid")
}

pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Tally {
    fn new() -> Self {
        Self {
            reads: latencies(),
            writes: latencies(),
            errors: BTreeMap::new(),
            elapsed: Duration::ZERO,
        }
    }
}

impl Phase {
    pub(crate) fn new(schedule: Arc<Schedule>, connection_count: usize) -> Self {
        Self { schedule, tallies: (0..connection_count).map(|_| Tally::new().into()).collect() }
    }

    /// Records the result of a request that was due at `due`, and pauses after an error.
    pub(crate) async fn record(
        &self,
        client: usize,
        is_read: bool,
        due: Instant,
        result: Result<(), String>,
    ) {
        let tally = &self.tallies[client % self.tallies.len()];
        if let Err(error) = result {
            *tally.lock().errors.entry(error).or_default() += 1;
            return tokio::time::sleep(PAUSE_AFTER_ERROR).await;
        }
        let mut tally = tally.lock();
        let histogram = if is_read { &mut tally.reads } else { &mut tally.writes };
        histogram.saturating_record(micros(due.elapsed()));
        tally.elapsed = self.schedule.start.elapsed();
    }

    pub(crate) fn progress(&self) -> Progress {
        let mut sum = Progress { elapsed: self.schedule.start.elapsed(), ..Progress::default() };
        for tally in self.tallies.iter().map(Mutex::lock) {
            sum.succeeded += tally.reads.len() + tally.writes.len();
            sum.failed += tally.errors.values().sum::<u64>();
        }
        sum
    }

    /// Sums the tallies of all connections.
    pub(crate) fn total(&self) -> Tally {
        let mut sum = Tally::new();
        for tally in self.tallies.iter().map(Mutex::lock) {
            sum.reads += &tally.reads;
            sum.writes += &tally.writes;
            sum.elapsed = sum.elapsed.max(tally.elapsed);
            for (error, count) in &tally.errors {
                *sum.errors.entry(error.clone()).or_default() += count;
            }
        }
        sum
    }
}

/// The times at which requests are due.
pub(crate) struct Schedule {
    start: Instant,
    duration: Duration,
    rate: Option<NonZeroU32>,
    /// One permit for each request that is due but that no client has started yet. Closed when the
    /// schedule stops.
    pub(crate) due: Semaphore,
    taken_count: AtomicU64,
    /// Number of requests that started late because all clients were busy when they were due.
    pub(crate) late_count: AtomicU64,
}

impl Schedule {
    /// Starts the schedule. With a `rate`, a dedicated thread releases each request when it is due.
    /// tokio's timer is too coarse for this: its resolution of 1 ms is about as long as a whole
    /// request.
    pub(crate) fn start(start: Instant, duration: Duration, rate: Option<NonZeroU32>) -> Arc<Self> {
        let schedule = Arc::new(Self {
            start,
            duration,
            rate,
            due: Semaphore::new(0),
            taken_count: 0.into(),
            late_count: 0.into(),
        });
        if let Some(rate) = rate {
            let schedule = Arc::clone(&schedule);
            std::thread::spawn(move || schedule.pace(rate));
        }
        schedule
    }

    fn pace(&self, rate: NonZeroU32) {
        let mut number = 0;
        while !self.is_over() {
            std::thread::sleep(due_at(number, rate).saturating_sub(self.start.elapsed()));
            // After a late wake-up, release all overdue requests.
            let now = self.start.elapsed();
            let count = (number..).take_while(|number| due_at(*number, rate) <= now).count();
            self.due.add_permits(count);
            number += count as u64;
        }
        self.stop();
    }

    /// Stops issuing requests. Requests in flight still complete.
    pub(crate) fn stop(&self) {
        self.due.close();
    }

    pub(crate) fn is_over(&self) -> bool {
        self.due.is_closed() || self.start.elapsed() >= self.duration
    }

    /// Waits until the next request is due. Returns the time from which to measure its latency, or
    /// `None` once the schedule has ended.
    ///
    /// Without a rate, the first request is issued even after the duration has passed, but never
    /// after [`Self::stop`].
    pub(crate) async fn next(&self) -> Option<Instant> {
        let Some(rate) = self.rate else {
            // On a busy machine, a short duration can pass before any client runs.
            let is_first = self.taken_count.fetch_add(1, Ordering::Relaxed) == 0;
            let has_ended = if is_first { self.due.is_closed() } else { self.is_over() };
            return (!has_ended).then(Instant::now);
        };
        if let Ok(permit) = self.due.try_acquire() {
            permit.forget();
            self.late_count.fetch_add(1, Ordering::Relaxed);
        } else {
            self.due.acquire().await.ok()?.forget();
        }
        let due = || self.start + due_at(self.taken_count.fetch_add(1, Ordering::Relaxed), rate);
        (!self.is_over()).then(due)
    }
}

/// The due time of request `number`, relative to the start.
fn due_at(number: u64, rate: NonZeroU32) -> Duration {
    Duration::from_secs(number) / rate.get()
}
