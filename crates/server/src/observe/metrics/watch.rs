//! Metrics of watch events, and of watchers that are behind.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use kvraft_kv::WatchResponse;
use prost::encoding::{decode_key, decode_length_delimiter};

use super::text::Text;

/// Updated by the watch task and by the streams.
#[derive(Default)]
pub(crate) struct WatchCounts {
    slow_watchers: AtomicU64,
    pending_events: AtomicU64,
    sent_events: AtomicU64,
}

impl WatchCounts {
    pub(crate) fn set_slow_watchers(&self, count: usize) {
        self.slow_watchers.store(count as u64, Ordering::Relaxed);
    }

    /// Counts the events of a queued response, once per watcher, until the result is dropped.
    pub(crate) fn enqueue(self: &Arc<Self>, response: &WatchResponse) -> PendingEvents {
        let count = event_count(&response.events) * (1 + response.also.len() as u64);
        self.pending_events.fetch_add(count, Ordering::Relaxed);
        PendingEvents { counts: Arc::clone(self), count }
    }

    pub(super) fn write(&self, text: &mut Text) {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let help = "Watchers that are catching up from history.";
        text.gauge("etcd_debugging_mvcc_slow_watcher_total", help, load(&self.slow_watchers));
        let help = "Watch events that are queued for clients.";
        text.gauge("etcd_debugging_mvcc_pending_events_total", help, load(&self.pending_events));
        let help = "Watch events sent to clients.";
        text.counter("etcd_debugging_mvcc_events_total", help, load(&self.sent_events));
    }
}

/// The events of one queued response.
pub(crate) struct PendingEvents {
    counts: Arc<WatchCounts>,
    count: u64,
}

impl PendingEvents {
    pub(crate) fn mark_sent(self) {
        self.counts.sent_events.fetch_add(self.count, Ordering::Relaxed);
    }
}

impl Drop for PendingEvents {
    fn drop(&mut self) {
        self.counts.pending_events.fetch_sub(self.count, Ordering::Relaxed);
    }
}

/// Each event is one length-delimited protobuf field.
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
