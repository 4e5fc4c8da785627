//! Benchmark clients: requests, scheduling and measurements.

use std::{
    collections::BTreeMap,
    num::{NonZeroU32, NonZeroU64},
    ops::Range,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hdrhistogram::Histogram;
use kvraft_base::Prng;
use kvraft_client::proto::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    request_op::Request,
};
use tokio::sync::Semaphore;
use tonic::Status;

use super::wire::Wire;

/// Larger latencies are clamped to this value: ten minutes in µs.
const LATENCY_US_MAX: u64 = 600_000_000;

/// Delay after an error, to avoid flooding a dead server.
pub(super) const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

/// Limits for one transaction. A single value may exceed the size limit.
const BATCH_KEY_COUNT_MAX: usize = 100;
const BATCH_SIZE_BYTES: usize = 32 << 10;

/// The workload, shared by all clients.
#[derive(Debug)]
pub(super) struct Load {
    seed: u64,
    key_count: NonZeroU64,
    value: Bytes,
    read_percent: u64,
    serializable: bool,
    timeout: Duration,
    done_count: AtomicU64,
    error_count: AtomicU64,
    /// Acknowledgement times of writes.
    pub(super) acknowledged: Acknowledged,
}

/// Measurements shared by several clients. The histograms take a quarter of a megabyte, so one
/// tally per client would cause page faults that delay requests.
#[derive(Debug)]
pub(super) struct Tally {
    pub(super) reads: Histogram<u64>,
    pub(super) writes: Histogram<u64>,
    pub(super) errors: BTreeMap<String, u64>,
    /// Time of the last response, relative to the start.
    pub(super) elapsed: Duration,
}

/// Creates an empty histogram of microseconds.
pub(super) fn latencies() -> Histogram<u64> {
    // Three digits are exact enough for percentiles and cost 16 bits per bucket and power.
    Histogram::new_with_bounds(1, LATENCY_US_MAX, 3)
        .expect("the bounds are in order and the digits in 0..=5")
}

impl Tally {
    pub(super) fn new() -> Self {
        Self {
            reads: latencies(),
            writes: latencies(),
            errors: BTreeMap::new(),
            elapsed: Duration::ZERO,
        }
    }

    /// Records the latency and arrival time of a response.
    pub(super) fn note(&mut self, is_read: bool, latency_us: u64, elapsed: Duration) {
        let histogram = if is_read { &mut self.reads } else { &mut self.writes };
        histogram.saturating_record(latency_us);
        self.elapsed = self.elapsed.max(elapsed);
    }
}

impl Load {
    pub(super) fn new(
        seed: u64,
        key_count: NonZeroU64,
        value_size: usize,
        read_percent: u64,
        serializable: bool,
        timeout: Duration,
    ) -> Self {
        let mut value = vec![0; value_size];
        Prng::new(seed).fork("value").fill(&mut value);
        Self {
            seed,
            key_count,
            value: value.into(),
            read_percent,
            serializable,
            timeout,
            done_count: AtomicU64::new(0),
            error_count: AtomicU64::new(0),
            acknowledged: Acknowledged::new(),
        }
    }

    pub(super) fn key_count(&self) -> u64 {
        self.key_count.get()
    }

    /// Numbers of successful and failed requests so far.
    pub(super) fn progress(&self) -> (u64, u64) {
        (self.done_count.load(Ordering::Relaxed), self.error_count.load(Ordering::Relaxed))
    }

    /// Maximum number of keys for [`Load::put_many`].
    pub(super) fn batch_key_count(&self) -> usize {
        (BATCH_SIZE_BYTES / self.value.len().max(1)).clamp(1, BATCH_KEY_COUNT_MAX)
    }

    /// Writes keys in one transaction.
    pub(super) async fn put_many(&self, wire: &Wire, keys: Range<u64>) -> Result<(), String> {
        let put = |key| RequestOp { request: Some(Request::RequestPut(self.put_request(key))) };
        let request = TxnRequest { success: keys.map(put).collect(), ..TxnRequest::default() };
        let answer = wire.call::<TxnResponse>("/etcdserverpb.KV/Txn", &request);
        in_time(self.timeout, answer).await.map(drop)
    }

    fn put_request(&self, key: u64) -> PutRequest {
        PutRequest { key: name(key), value: self.value.clone(), ..PutRequest::default() }
    }

    async fn put(&self, wire: &Wire, key: u64) -> Result<(), String> {
        let request = self.put_request(key);
        let answer = wire.call::<PutResponse>("/etcdserverpb.KV/Put", &request);
        if let Some(header) = in_time(self.timeout, answer).await?.header {
            self.acknowledged.note(header.revision);
        }
        Ok(())
    }

    async fn range(&self, wire: &Wire, key: u64) -> Result<(), String> {
        let (key, serializable) = (name(key), self.serializable);
        let request = RangeRequest { key, serializable, ..RangeRequest::default() };
        let answer = wire.call::<RangeResponse>("/etcdserverpb.KV/Range", &request);
        in_time(self.timeout, answer).await.map(drop)
    }
}

/// Awaits a response with a timeout, and converts a failure to an error message.
pub(super) async fn answer<R>(
    timeout: Duration,
    answer: impl Future<Output = Result<R, Status>>,
) -> Result<R, String> {
    in_time(timeout, async { answer.await.map_err(|status| describe(&status)) }).await
}

pub(super) async fn in_time<R>(
    timeout: Duration,
    answer: impl Future<Output = Result<R, String>>,
) -> Result<R, String> {
    let answer = tokio::time::timeout(timeout, answer).await;
    answer.unwrap_or_else(|_elapsed| Err(format!("no answer within {timeout:?}")))
}

/// Acknowledgement times of recent writes, in a ring indexed by revision.
#[derive(Debug)]
pub(super) struct Acknowledged {
    start: Instant,
    /// Each slot holds a time in µs in its low bits, and the ring's lap number above them. 0 means
    /// unused.
    places: Vec<AtomicU64>,
}

impl Acknowledged {
    /// Ring size. Exceeds the lag of any watcher whose latency is of interest.
    const COUNT: u64 = 1 << 20;
    const TIME_BITS: u32 = 40;

    fn new() -> Self {
        let places = (0..Self::COUNT).map(|_| AtomicU64::new(0)).collect();
        Self { start: Instant::now(), places }
    }

    fn time_us(&self, at: Instant) -> u64 {
        u64::try_from(at.duration_since(self.start).as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns a revision's slot and lap number.
    fn place(&self, revision: i64) -> (&AtomicU64, u64) {
        let revision = revision.unsigned_abs();
        let at = usize::try_from(revision % Self::COUNT).expect("the places are in memory");
        (&self.places[at], revision / Self::COUNT + 1)
    }

    fn note(&self, revision: i64) {
        let (place, round) = self.place(revision);
        place.store((round << Self::TIME_BITS) | self.time_us(Instant::now()), Ordering::Relaxed);
    }

    /// Returns a function that maps a revision to the microseconds from its acknowledgement until
    /// `now`, or 0 if it is not acknowledged yet. An overwritten slot yields the time of a later
    /// revision.
    pub(super) fn ages_us(&self, now: Instant) -> impl Fn(i64) -> u64 {
        let now_us = self.time_us(now);
        move |revision| {
            let (place, round) = self.place(revision);
            let noted = place.load(Ordering::Relaxed);
            if noted >> Self::TIME_BITS < round {
                return 0;
            }
            now_us.saturating_sub(noted & ((1 << Self::TIME_BITS) - 1))
        }
    }
}

/// Returns the server's error message, or the root cause of a client-side error.
pub(super) fn describe(status: &Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    match std::error::Error::source(status) {
        None if !status.message().is_empty() => status.message().to_owned(),
        None => status.code().description().to_owned(),
        Some(_) => cause.to_string(),
    }
}

/// Formats a key with a fixed width, so that keys sort numerically.
fn name(key: u64) -> Bytes {
    format!("key{key:010}").into()
}

/// The schedule of requests.
#[derive(Debug)]
pub(super) struct Schedule {
    start: Instant,
    duration: Duration,
    rate: Option<NonZeroU32>,
    /// One permit for each request that is due and not yet taken.
    due: Semaphore,
    taken_count: AtomicU64,
    /// Number of taken requests that were due before a client was free.
    late_count: AtomicU64,
    is_stopped: AtomicBool,
}

impl Schedule {
    pub(super) fn new(start: Instant, duration: Duration, rate: Option<NonZeroU32>) -> Self {
        Self {
            start,
            duration,
            rate,
            due: Semaphore::new(0),
            taken_count: AtomicU64::new(0),
            late_count: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Stops issuing requests. Requests in flight still complete.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.due.close();
    }

    fn is_over(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed) || self.duration <= self.elapsed()
    }

    /// Starts a thread that releases requests at the configured rate, if any, until the schedule
    /// ends. tokio's timer is too coarse: its 1 ms resolution is as long as a request.
    pub(super) fn start(self: Arc<Self>) -> Option<JoinHandle<()>> {
        let rate = self.rate?;
        Some(std::thread::spawn(move || {
            let mut number = 0;
            while !self.is_over() {
                std::thread::sleep(due_at(number, rate).saturating_sub(self.elapsed()));
                // After a late wake-up, release all overdue requests.
                let mut count = 0;
                while due_at(number, rate) <= self.elapsed() {
                    number += 1;
                    count += 1;
                }
                self.due.add_permits(count);
            }
            self.stop();
        }))
    }

    /// Waits for the next request. Returns the start time for its latency, or `None` at the end.
    pub(super) async fn next(&self) -> Option<Instant> {
        let Some(rate) = self.rate else {
            return (!self.is_over()).then(Instant::now);
        };
        if let Ok(permit) = self.due.try_acquire() {
            permit.forget();
            self.late_count.fetch_add(1, Ordering::Relaxed);
        } else {
            self.due.acquire().await.ok()?.forget();
        }
        if self.is_over() {
            return None;
        }
        let number = self.taken_count.fetch_add(1, Ordering::Relaxed);
        Some(self.start + due_at(number, rate))
    }

    /// Number of requests that waited for a free client.
    pub(super) fn late_count(&self) -> u64 {
        self.late_count.load(Ordering::Relaxed)
    }

    /// Number of requests that are due but not yet taken.
    #[cfg(test)]
    pub(super) fn due_count(&self) -> usize {
        self.due.available_permits()
    }
}

/// The due time of request `number`, relative to the start.
fn due_at(number: u64, rate: NonZeroU32) -> Duration {
    let nanos = u128::from(number) * 1_000_000_000 / u128::from(rate.get());
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Sends one request at a time until the schedule ends, and records the results in `tally`.
pub(super) async fn client(
    number: u64,
    load: Arc<Load>,
    schedule: Arc<Schedule>,
    wire: Arc<Wire>,
    tally: Arc<Mutex<Tally>>,
) {
    let mut prng = Prng::new(load.seed).fork(&format!("client {number}"));
    while let Some(since) = schedule.next().await {
        let key = prng.below(load.key_count());
        let is_read = prng.below(100) < load.read_percent;
        let answer =
            if is_read { load.range(&wire, key).await } else { load.put(&wire, key).await };
        let count = if answer.is_ok() { &load.done_count } else { &load.error_count };
        count.fetch_add(1, Ordering::Relaxed);
        note(&tally, is_read, since, schedule.elapsed(), answer.err()).await;
    }
}

/// Records a request's result, and pauses after an error.
pub(super) async fn note(
    tally: &Mutex<Tally>,
    is_read: bool,
    since: Instant,
    elapsed: Duration,
    error: Option<String>,
) {
    // The counters stay valid even if a client panicked.
    let tally = || tally.lock().unwrap_or_else(PoisonError::into_inner);
    match error {
        None => {
            let latency_us = u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX);
            tally().note(is_read, latency_us, elapsed);
        }
        Some(error) => {
            *tally().errors.entry(error).or_insert(0) += 1;
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
        }
    }
}
