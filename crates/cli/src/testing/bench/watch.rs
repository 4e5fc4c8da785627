//! The watch benchmark: event throughput and latency for watchers of all written keys.
//!
//! Invariant: an event's latency is measured from the acknowledgement of its write. It is zero if
//! the event arrives first.
//!
//! The watchers share the machine with the servers, so they decode only each event's revision.

use std::{
    fmt::Write as _,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use hdrhistogram::Histogram;
use kvraft_client::{
    prefix_end,
    proto::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request::RequestUnion},
};
use serde::Serialize;
use tokio::{sync::oneshot, task::JoinSet};

use super::{
    BenchArgs,
    load::{Load, in_time, latencies},
    report::Latency,
    seen::Seen,
    wire::{Answer, Io, Wire},
};

/// Interval for checking whether all events have arrived.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// The watcher section of a report.
#[derive(Debug, Serialize)]
pub(super) struct Events {
    watchers: u32,
    streams: u32,
    count: u64,
    per_second: f64,
    /// Events of acknowledged writes that had not arrived by the final timeout.
    missing: u64,
    /// Errors of failed streams.
    errors: Vec<String>,
    /// Time from a write's acknowledgement to the arrival of its event.
    latency_us: Latency,
}

/// The open watches.
pub(super) struct Watchers {
    watcher_count: u32,
    /// One tally per stream, followed by the tasks that read the streams.
    tallies: Vec<Arc<Mutex<Tally>>>,
    readers: JoinSet<()>,
    start: Instant,
}

/// Measurements of one stream.
struct Tally {
    latencies: Histogram<u64>,
    last_at: Instant,
    error: Option<String>,
}

impl Watchers {
    /// Opens all watches, and returns when the servers have confirmed them.
    pub(super) async fn start(
        args: &BenchArgs,
        load: &Arc<Load>,
        wires: Vec<(Arc<Wire>, Io)>,
    ) -> Result<Self> {
        let watcher_count = args.watchers.get();
        let stream_count = args.streams.map_or_else(|| args.connection_count(), Into::into);
        let stream_count = stream_count.min(watcher_count);
        let (mut readers, mut tallies, mut opening) = (JoinSet::new(), Vec::new(), Vec::new());
        let wire_count = wires.len();
        for (first, (wire, io)) in (0..).zip(wires) {
            let mut streams = Vec::new();
            for number in (first..stream_count).step_by(wire_count) {
                let count = (number..watcher_count).step_by(stream_count as usize).count();
                let tally = Tally { latencies: latencies(), last_at: Instant::now(), error: None };
                let tally = Arc::new(Mutex::new(tally));
                let (opened, is_open) = oneshot::channel();
                tallies.push(Arc::clone(&tally));
                opening.push(is_open);
                let (wire, load, timeout) =
                    (Arc::clone(&wire), Arc::clone(load), args.command_timeout);
                streams.push(async move {
                    match in_time(timeout, Stream::open(&wire, count)).await {
                        Ok(stream) => {
                            drop(opened.send(Ok(())));
                            stream.read(&load, &tally).await;
                        }
                        Err(error) => drop(opened.send(Err(error))),
                    }
                });
            }
            readers.spawn(async move { wire.run(io, streams).await });
        }
        for is_open in opening {
            is_open.await?.map_err(anyhow::Error::msg).context("opening watches")?;
        }
        Ok(Self { watcher_count, tallies, readers, start: Instant::now() })
    }

    /// Waits for the events of all acknowledged writes, and aggregates the results.
    pub(super) async fn finish(mut self, load: &Load, patience: Duration) -> Events {
        let wanted = load.progress().0 * u64::from(self.watcher_count);
        let end = Instant::now() + patience;
        while self.count() < wanted && Instant::now() < end {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        self.readers.shutdown().await;
        let mut all = latencies();
        let mut errors = Vec::new();
        let mut last_at = self.start;
        for tally in &self.tallies {
            let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
            all.add(&tally.latencies).expect("all histograms have the same bounds");
            errors.extend(tally.error.take());
            last_at = last_at.max(tally.last_at);
        }
        let seconds = last_at.duration_since(self.start).as_secs_f64();
        let rate = if 0.0 < seconds { all.len() as f64 / seconds } else { 0.0 };
        Events {
            watchers: self.watcher_count,
            streams: u32::try_from(self.tallies.len()).unwrap_or(u32::MAX),
            count: all.len(),
            per_second: (rate * 10.0).round() / 10.0,
            missing: wanted.saturating_sub(all.len()),
            errors,
            latency_us: Latency::new(&all),
        }
    }

    fn count(&self) -> u64 {
        let count = |tally: &Arc<Mutex<Tally>>| {
            tally.lock().unwrap_or_else(PoisonError::into_inner).latencies.len()
        };
        self.tallies.iter().map(count).sum()
    }
}

impl Events {
    pub(super) fn text(&self) -> String {
        let mut out = format!(
            "events: {} received, {:.0} per second, {} missing ({} watchers, {} streams)\n",
            self.count, self.per_second, self.missing, self.watchers, self.streams
        );
        if 0 < self.count {
            // Writing to a String cannot fail.
            let _ = writeln!(out, "    after the write: {}", self.latency_us.text());
        }
        for error in &self.errors {
            let _ = writeln!(out, "a stream has ended: {error}");
        }
        out
    }
}

/// A stream of watches.
struct Stream {
    answer: Answer,
    seen: Seen,
}

impl Stream {
    /// Opens a stream with `count` watches.
    async fn open(wire: &Wire, count: usize) -> Result<Self, String> {
        let create = WatchCreateRequest {
            key: "key".into(),
            range_end: prefix_end(b"key"),
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let answer = wire.stream("/etcdserverpb.Watch/Watch", &create, count).await?;
        let mut stream = Self { answer, seen: Seen::default() };
        while stream.seen.created_count < count {
            stream.receive().await?;
        }
        Ok(stream)
    }

    async fn receive(&mut self) -> Result<(), String> {
        let part = self.answer.next().await?.ok_or("closed by the server")?;
        self.seen.read(&part).ok_or("a message that is no WatchResponse")?;
        match &self.seen.cancel_reason {
            Some(reason) if !self.seen.is_amid_message() => {
                Err(format!("a watch was canceled: {reason}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Records every event until the stream ends.
    async fn read(mut self, load: &Load, tally: &Mutex<Tally>) {
        loop {
            let received = self.receive().await;
            let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
            tally.last_at = Instant::now();
            let age_us = load.acknowledged.ages_us(tally.last_at);
            for revision in self.seen.revisions.drain(..) {
                tally.latencies.saturating_record(age_us(revision));
            }
            if let Err(error) = received {
                tally.error = Some(error);
                return;
            }
        }
    }
}
