//! The clients: what they send, when, and what they note.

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

/// Latencies above this, in µs, are noted as this: ten minutes.
const LATENCY_US_MAX: u64 = 600_000_000;

/// How long a client rests after an error, so that a dead server is not hammered.
pub(super) const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(10);

/// What a transaction writes at most, unless a single value is larger.
const BATCH_KEY_COUNT_MAX: usize = 100;
const BATCH_SIZE_BYTES: usize = 32 << 10;

/// What is sent; shared by all clients.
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
    /// When writes were acknowledged.
    pub(super) acknowledged: Acknowledged,
}

/// What some clients saw. Not one for each: its histograms are a quarter of a megabyte, and memory
/// that is touched for the first time while requests are due makes them late.
#[derive(Debug)]
pub(super) struct Tally {
    pub(super) reads: Histogram<u64>,
    pub(super) writes: Histogram<u64>,
    pub(super) errors: BTreeMap<String, u64>,
    /// When the last request was answered.
    pub(super) elapsed: Duration,
}

/// An empty histogram of µs.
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

    /// One answer, and when it came.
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

    /// Requests answered and failed so far.
    pub(super) fn progress(&self) -> (u64, u64) {
        (self.done_count.load(Ordering::Relaxed), self.error_count.load(Ordering::Relaxed))
    }

    /// How many keys [`Load::put_many`] may be given.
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

/// The answer to a request, or what to note as its error.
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

/// When the last writes were acknowledged, by their revisions.
#[derive(Debug)]
pub(super) struct Acknowledged {
    start: Instant,
    /// Of each revision, its time in µs, and above that how often its place was used. 0 is never.
    places: Vec<AtomicU64>,
}

impl Acknowledged {
    /// More than any watcher is behind whose delay is of interest.
    const COUNT: u64 = 1 << 20;
    const TIME_BITS: u32 = 40;

    fn new() -> Self {
        let places = (0..Self::COUNT).map(|_| AtomicU64::new(0)).collect();
        Self { start: Instant::now(), places }
    }

    fn time_us(&self, at: Instant) -> u64 {
        u64::try_from(at.duration_since(self.start).as_micros()).unwrap_or(u64::MAX)
    }

    /// The place of a revision, and how often it was used then.
    fn place(&self, revision: i64) -> (&AtomicU64, u64) {
        let revision = revision.unsigned_abs();
        let at = usize::try_from(revision % Self::COUNT).expect("the places are in memory");
        (&self.places[at], revision / Self::COUNT + 1)
    }

    fn note(&self, revision: i64) {
        let (place, round) = self.place(revision);
        place.store((round << Self::TIME_BITS) | self.time_us(Instant::now()), Ordering::Relaxed);
    }

    /// Microseconds from the acknowledgement of a revision's write until `now`; 0 if there is none
    /// yet. For a revision too old to be remembered, the time of a later one is used.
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

/// The server's words, or the innermost cause on our side.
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

/// The name of a key: all of one length, in order.
fn name(key: u64) -> Bytes {
    format!("key{key:010}").into()
}

/// When requests are due.
#[derive(Debug)]
pub(super) struct Schedule {
    start: Instant,
    duration: Duration,
    rate: Option<NonZeroU32>,
    /// One permit for each request that is due and not yet taken.
    due: Semaphore,
    taken_count: AtomicU64,
    /// Of those, how many were due before a client was free.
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

    /// No request is sent any more; those under way are finished.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.due.close();
    }

    fn is_over(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed) || self.duration <= self.elapsed()
    }

    /// Hands out requests at the rate, if there is one, from a thread of its own: tokio's timer
    /// counts milliseconds, which is as long as a request takes. The thread ends with the schedule.
    pub(super) fn start(self: Arc<Self>) -> Option<JoinHandle<()>> {
        let rate = self.rate?;
        Some(std::thread::spawn(move || {
            let mut number = 0;
            while !self.is_over() {
                std::thread::sleep(due_at(number, rate).saturating_sub(self.elapsed()));
                // After a late wake-up, everything that has become due meanwhile.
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

    /// Waits for the next request; the moment from which its latency counts, or `None` at the end.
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

    /// How many requests had to wait until a client was free.
    pub(super) fn late_count(&self) -> u64 {
        self.late_count.load(Ordering::Relaxed)
    }

    /// How many requests are due and not yet taken.
    #[cfg(test)]
    pub(super) fn due_count(&self) -> usize {
        self.due.available_permits()
    }
}

/// When the request of this number is due, since the start.
fn due_at(number: u64, rate: NonZeroU32) -> Duration {
    let nanos = u128::from(number) * 1_000_000_000 / u128::from(rate.get());
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// One client: a request at a time until the time is up. What it sees goes into the tally.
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

/// Notes how a request ended, and rests after an error.
pub(super) async fn note(
    tally: &Mutex<Tally>,
    is_read: bool,
    since: Instant,
    elapsed: Duration,
    error: Option<String>,
) {
    // A client that panicked has left whole numbers behind.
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
