//! The watch benchmark: event throughput and latency for watchers of all written keys.
//!
//! Invariant: an event's latency is measured from the acknowledgement of its write. It is zero if
//! the event arrives first.

use std::{
    fmt::{self, Display, Formatter},
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use hdrhistogram::Histogram;
use kvraft_client::{
    prefix_end,
    proto::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion},
};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::{sync::oneshot, task::JoinSet};

use crate::{
    Benchmark,
    phase::{latencies, micros},
    report::{Latency, per_second},
    watch_decoder::WatchDecoder,
    wire::{Call, Pool, Wire},
};

/// Interval for checking whether all events have arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The watcher section of a report.
#[derive(Debug, Serialize)]
pub(crate) struct Events {
    watchers: NonZeroU32,
    streams: usize,
    count: u64,
    per_second: f64,
    /// Events of acknowledged writes that had not arrived by the final timeout.
    missing: u64,
    errors: Vec<String>,
    /// Time from a write's acknowledgement to the arrival of its event.
    latency_us: Latency,
}

pub(crate) struct Watchers {
    watchers: NonZeroU32,
    tallies: Vec<Arc<Mutex<StreamTally>>>,
    readers: JoinSet<Vec<()>>,
    start: Instant,
}

struct StreamTally {
    latencies: Histogram<u64>,
    last_at: Instant,
    error: Option<String>,
}

impl Watchers {
    /// Opens all watches of `prefix`, and returns when the servers have confirmed them.
    pub(crate) async fn start(
        benchmark: &Arc<Benchmark>,
        watchers: NonZeroU32,
        streams: NonZeroU32,
        prefix: &'static str,
        prev_kv: bool,
    ) -> Result<Self> {
        let key = prefix.into();
        let range_end = prefix_end(prefix.as_bytes());
        let create = WatchCreateRequest { key, range_end, prev_kv, ..Default::default() };
        let streams = streams.min(watchers);
        let mut tallies = Vec::new();
        let mut confirmations = Vec::new();
        let pool = Pool::open(&benchmark.servers, benchmark.config.timeout).await?;
        let readers = pool.spawn(streams, |number, wire| {
            let count = (number..watchers.get() as usize).step_by(streams.get() as usize).count();
            let tally =
                StreamTally { latencies: latencies(), last_at: Instant::now(), error: None };
            let tally = Arc::new(Mutex::new(tally));
            let benchmark = Arc::clone(benchmark);
            let (confirm, confirmation) = oneshot::channel();
            tallies.push(Arc::clone(&tally));
            confirmations.push(confirmation);
            let create = create.clone();
            async move {
                match wire.with_timeout(Stream::open(&wire, create, count)).await {
                    Ok(stream) => {
                        drop(confirm.send(Ok(())));
                        stream.read(&benchmark.ack_times, &tally).await;
                    }
                    Err(error) => drop(confirm.send(Err(error))),
                }
            }
        });
        for confirmation in confirmations {
            confirmation.await?.map_err(anyhow::Error::msg).context("opening watches")?;
        }
        Ok(Self { watchers, tallies, readers, start: Instant::now() })
    }

    /// Waits for the events of `write_count` writes, and aggregates the results.
    pub(crate) async fn finish(self, write_count: u64, timeout: Duration) -> Events {
        let Self { watchers, tallies, mut readers, start } = self;
        let expected = write_count * u64::from(watchers.get());
        let received = || tallies.iter().map(|tally| tally.lock().latencies.len()).sum::<u64>();
        let waiting_since = Instant::now();
        while received() < expected && waiting_since.elapsed() < timeout {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        readers.shutdown().await;
        let mut all = latencies();
        let mut errors = Vec::new();
        let mut last_at = start;
        for mut tally in tallies.iter().map(|tally| tally.lock()) {
            all += &tally.latencies;
            errors.extend(tally.error.take());
            last_at = last_at.max(tally.last_at);
        }
        Events {
            watchers,
            streams: tallies.len(),
            count: all.len(),
            per_second: per_second(all.len(), last_at - start),
            missing: expected.saturating_sub(all.len()),
            errors,
            latency_us: Latency::new(&all),
        }
    }
}

impl Display for Events {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "events: {} received, {:.0} per second, {} missing ({} watchers, {} streams)",
            self.count, self.per_second, self.missing, self.watchers, self.streams
        )?;
        if self.count > 0 {
            writeln!(f, "    latency after the write was acknowledged: {}", self.latency_us)?;
        }
        self.errors.iter().try_for_each(|error| writeln!(f, "a watch stream failed: {error}"))
    }
}

struct Stream {
    call: Call,
    decoder: WatchDecoder,
}

impl Stream {
    /// Opens a stream with `count` watches.
    async fn open(wire: &Wire, create: WatchCreateRequest, count: usize) -> Result<Self, String> {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let call = wire.stream("/etcdserverpb.Watch/Watch", &create, count).await?;
        let mut stream = Self { call, decoder: WatchDecoder::default() };
        while stream.decoder.created_count < count {
            stream.receive().await?;
        }
        Ok(stream)
    }

    async fn receive(&mut self) -> Result<(), String> {
        let part = self.call.next().await?.ok_or("closed by the server")?;
        self.decoder.read(&part).ok_or("malformed WatchResponse")?;
        if let Some(reason) = &self.decoder.cancel_reason
            && !self.decoder.is_mid_message()
        {
            return Err(format!("a watch was canceled: {reason}"));
        }
        Ok(())
    }

    /// Records every event until the stream ends.
    async fn read(mut self, ack_times: &AckTimes, tally: &Mutex<StreamTally>) {
        loop {
            let received = self.receive().await;
            let mut tally = tally.lock();
            tally.last_at = Instant::now();
            let now_us = micros(tally.last_at - ack_times.start);
            for revision in self.decoder.revisions.drain(..) {
                tally.latencies.saturating_record(ack_times.age_us(revision, now_us));
            }
            if let Err(error) = received {
                tally.error = Some(error);
                return;
            }
        }
    }
}

/// Acknowledgement times of recent writes, in a ring indexed by revision.
pub(crate) struct AckTimes {
    start: Instant,
    /// Each slot holds a time in µs in its low bits, and in its high bits the lap number, which
    /// counts how often the revisions have wrapped around the ring. 0 means unused.
    slots: Vec<AtomicU64>,
}

impl AckTimes {
    /// Number of slots. Latencies are correct for watchers that lag by fewer revisions than this.
    const COUNT: u64 = 1 << 20;
    const TIME_BITS: u32 = 40;

    pub(crate) fn new() -> Self {
        Self { start: Instant::now(), slots: (0..Self::COUNT).map(|_| 0.into()).collect() }
    }

    /// Returns a revision's slot in the ring, and its lap number: 1 plus the number of times that
    /// the revisions have wrapped around the ring.
    fn slot(&self, revision: i64) -> (&AtomicU64, u64) {
        let revision = revision.unsigned_abs();
        let index =
            usize::try_from(revision % Self::COUNT).expect("the slot index fits in `usize`");
        (&self.slots[index], revision / Self::COUNT + 1)
    }

    pub(crate) fn record(&self, revision: i64) {
        let (slot, lap) = self.slot(revision);
        slot.store((lap << Self::TIME_BITS) | micros(self.start.elapsed()), Ordering::Relaxed);
    }

    /// Returns the microseconds from a revision's acknowledgement until `now_us`, or 0 if it is not
    /// acknowledged yet. If a later revision has reused the same slot of the ring, the result is
    /// measured from that later revision's acknowledgement.
    fn age_us(&self, revision: i64, now_us: u64) -> u64 {
        let (slot, lap) = self.slot(revision);
        let stored = slot.load(Ordering::Relaxed);
        let acknowledged_us = stored & ((1 << Self::TIME_BITS) - 1);
        if stored >> Self::TIME_BITS < lap { 0 } else { now_us.saturating_sub(acknowledged_us) }
    }
}
