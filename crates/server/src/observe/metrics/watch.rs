//! Metrics of watch events, and of watchers that are behind.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize},
};

use kvraft_kv::WatchResponse;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use prost::encoding::{decode_key, decode_length_delimiter};

use super::Registry;

/// Watch metrics, updated by the watch task and by the gRPC watch streams.
#[derive(Default)]
pub(crate) struct WatchCounts {
    slow_watchers: Gauge<u64, AtomicU64>,
    pending_events: Gauge<u64, AtomicU64>,
    sent_events: Counter,
    /// The size of the memory pool `watches`.
    pub(crate) memory_bytes: AtomicUsize,
}

impl WatchCounts {
    pub(super) fn new(r: &mut Registry) -> Self {
        Self {
            slow_watchers: r.create(
                "etcd_debugging_mvcc_slow_watcher_total",
                "Watchers that are catching up from history",
            ),
            pending_events: r.create(
                "etcd_debugging_mvcc_pending_events_total",
                "Watch events queued for clients",
            ),
            sent_events: r.create("etcd_debugging_mvcc_events_total", "Watch events sent"),
            memory_bytes: AtomicUsize::new(0),
        }
    }

    pub(crate) fn set_slow_watchers(&self, count: usize) {
        self.slow_watchers.set(count as u64);
    }

    /// Counts the events of a queued response, once per watcher, until the result is dropped.
    pub(crate) fn enqueue(self: &Arc<Self>, response: &WatchResponse) -> PendingEvents {
        let deferred_count = response.deferred.as_ref().map_or(0, |events| events.count() as u64);
        let count =
            (event_count(&response.events) + deferred_count) * (1 + response.also.len() as u64);
        self.pending_events.inc_by(count);
        PendingEvents { counts: Arc::clone(self), count }
    }
}

/// The events of one queued response.
pub(crate) struct PendingEvents {
    counts: Arc<WatchCounts>,
    count: u64,
}

impl PendingEvents {
    pub(crate) fn mark_sent(self) {
        self.counts.sent_events.inc_by(self.count);
    }
}

impl Drop for PendingEvents {
    fn drop(&mut self) {
        self.counts.pending_events.dec_by(self.count);
    }
}

/// Counts encoded events, each of which is one length-delimited protobuf field.
fn event_count(mut events: &[u8]) -> u64 {
    let mut count = 0;
    while decode_key(&mut events).is_ok()
        && let Ok(size) = decode_length_delimiter(&mut events)
    {
        events = events.get(size..).unwrap_or_default();
        count += 1;
    }
    count
}
