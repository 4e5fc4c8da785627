//! Builds the [`Log`] of a run within a memory limit, and tracks the revisions, locks and leases
//! that fault injection depends on. No IO.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use bytes::Bytes;
use kvraft_proto::mvccpb::{Event, event::EventType};

use crate::findings::log::{Call, Change, ConnectionId, Lease, Log, Watch};

const LOG_SIZE_BYTES_MAX: usize = 128 << 20;

/// An estimate of a record's size without its keys and values.
const RECORD_SIZE_BYTES: usize = 128;

/// The longest TTL of a lease that a fault forces to expire. Delaying requests for a longer TTL
/// would make the program appear to hang.
pub(super) const LEASE_TTL_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct Recorder {
    log: Log,
    size_bytes: usize,
    /// The reason why recording has stopped. Recording stops entirely instead of skipping requests,
    /// because a missing read would be misreported as a mistake of the program.
    pub(super) stopped: Option<&'static str>,
    /// The highest revision that each server has shown to the program.
    shown: BTreeMap<u64, i64>,
    /// The keys and leases of the clients that hold or await a lock, oldest first.
    locks: Vec<(Bytes, i64)>,
    /// The revision of the last change.
    pub(super) revision: i64,
}

impl Recorder {
    pub(super) fn stop(&mut self, now: Duration, reason: &'static str) {
        if self.stopped.is_none() {
            (self.stopped, self.log.end) = (Some(reason), now);
        }
    }

    /// Returns the log for an update, unless recording has stopped.
    pub(super) fn log(&mut self) -> Option<&mut Log> {
        self.stopped.is_none().then_some(&mut self.log)
    }

    /// Returns the log for adding a record with `size_bytes` of keys and values.
    fn reserve(&mut self, now: Duration, size_bytes: usize) -> Option<&mut Log> {
        self.size_bytes = self.size_bytes.saturating_add(RECORD_SIZE_BYTES + size_bytes);
        if self.size_bytes > LOG_SIZE_BYTES_MAX {
            self.stop(now, "the request log reached its limit of 128 MiB");
        }
        self.log()
    }

    pub(super) fn finish(&mut self, now: Duration) -> Log {
        self.stop(now, "the run has ended");
        std::mem::take(&mut self.log)
    }

    pub(super) fn show(&mut self, server: u64, revision: i64) {
        let shown = self.shown.entry(server).or_default();
        *shown = revision.max(*shown);
    }

    /// The highest revision that `server` has returned to the program, and at least 1. A server's
    /// revision never decreases, so this is a lower bound on its current one.
    pub(super) fn shown_by(&self, server: u64) -> i64 {
        self.shown.get(&server).map_or(1, |shown| 1.max(*shown))
    }

    pub(super) fn revision_seen(&self) -> i64 {
        self.shown.values().copied().max().unwrap_or(0)
    }

    /// Records a request, and returns its index in the log, to be passed to [`Self::answer`].
    pub(super) fn add_call(&mut self, now: Duration, server: u64, call: Call) -> usize {
        let (index, revision_seen) = (self.log.calls.len(), self.revision_seen());
        self.locks.retain(|(key, lease)| !call.releases(key, *lease));
        if let Some(log) = self.reserve(now, size_bytes(&call)) {
            log.calls.push(Call { server, sent_at: now, revision_seen, ..call });
        }
        index
    }

    /// Updates the recorded call at `index` with `answered`, which includes the response.
    pub(super) fn answer(&mut self, now: Duration, index: usize, answered: Call) {
        let Some(before) = self.call(index).map(|call| size_bytes(call)) else { return };
        self.reserve(now, size_bytes(&answered).saturating_sub(before));
        if let Some(lock) = answered.lock.clone().filter(|lock| !self.locks.contains(lock)) {
            self.locks.push(lock);
        }
        if let Some(call) = self.call(index) {
            let Call { server, sent_at, revision_seen, is_delayed_past_expiry, .. } = *call;
            *call = Call { server, sent_at, revision_seen, is_delayed_past_expiry, ..answered };
        }
    }

    pub(super) fn call(&mut self, index: usize) -> Option<&mut Call> {
        self.log()?.calls.get_mut(index)
    }

    pub(super) fn add_watch(&mut self, watch: Watch) -> usize {
        let (index, size) =
            (self.log.watches.len(), watch.range.start.len() + watch.range.end.len());
        if let Some(log) = self.reserve(watch.sent_at, size) {
            log.watches.push(watch);
        }
        index
    }

    pub(super) fn watch(&mut self, index: usize) -> Option<&mut Watch> {
        self.log()?.watches.get_mut(index)
    }

    /// Records events that are sent to the program.
    pub(super) fn deliver(&mut self, now: Duration, events: &[Event]) {
        for pair in events.iter().filter_map(|event| event.kv.as_ref()) {
            let event = (pair.mod_revision, Bytes::copy_from_slice(&pair.key));
            if !self.log.delivered.contains(&event)
                && let Some(log) = self.reserve(now, pair.key.len())
            {
                log.delivered.insert(event);
            }
        }
    }

    /// Records events of the proxy's own watch.
    pub(super) fn observe(&mut self, now: Duration, events: &[Event]) {
        for (event, pair) in events.iter().filter_map(|it| Some((it, it.kv.as_ref()?))) {
            let is_delete = event.r#type() == EventType::Delete;
            let (key, revision) = (Bytes::copy_from_slice(&pair.key), pair.mod_revision);
            self.revision = revision;
            self.locks.retain(|lock| !is_delete || lock.0 != key);
            if let Some(log) = self.reserve(now, key.len()) {
                log.changes.push(Change { at: now, revision, key, lease: pair.lease, is_delete });
            }
        }
    }

    /// Records a period in which a delayed request may block the program.
    pub(super) fn disturb(&mut self, period: Range<Duration>) {
        if let Some(log) = self.log() {
            log.disturbances.push(period);
        }
    }

    pub(super) fn close(&mut self, now: Duration, connection: u64) {
        if let Some(log) = self.reserve(now, 0) {
            log.closed.insert(connection, now);
        }
    }

    pub(super) fn grant(&mut self, now: Duration, id: i64, ttl_seconds: i64) {
        let ttl = Duration::from_secs(u64::try_from(ttl_seconds).unwrap_or(0).min(1 << 40));
        if let Some(log) = self.reserve(now, 0) {
            log.leases.insert(id, Lease { ttl, renewed_at: now, ..Lease::default() });
        }
    }

    /// Records the response to a keep-alive.
    pub(super) fn renew(&mut self, now: Duration, id: i64, ttl_seconds: i64, over: ConnectionId) {
        let Some(lease) = self.lease(id) else { return };
        if ttl_seconds > 0 {
            lease.renewed_at = now;
        } else {
            lease.lost.get_or_insert((now, over));
            lease.rejected_at = Some(now);
        }
    }

    pub(super) fn lease(&mut self, id: i64) -> Option<&mut Lease> {
        self.log()?.leases.get_mut(&id)
    }

    /// Returns the lease's TTL if a fault may force it to expire: the lease is alive, and its TTL
    /// is at most `LEASE_TTL_MAX`.
    pub(super) fn expirable(&mut self, id: i64) -> Option<Duration> {
        self.lease(id).filter(|it| it.lost.is_none() && it.ttl <= LEASE_TTL_MAX).map(|it| it.ttl)
    }

    /// The lease of the presumed lock holder: the client with the oldest lock key.
    pub(super) fn lock_lease(&self) -> Option<i64> {
        self.locks.first().map(|lock| lock.1)
    }
}

fn size_bytes(call: &Call) -> usize {
    let ranges = call.reads.iter().map(|read| &read.0).chain(&call.deletes);
    let ranges = ranges.map(|range| range.start.len() + range.end.len());
    let puts = call.puts.iter().map(|put| put.key.len() + put.value.len());
    let parts: usize = ranges.chain(puts).map(|size| size + RECORD_SIZE_BYTES).sum();
    size_of::<Call>() + call.text.len() + parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::findings::log::Put;

    #[test]
    fn full_log_ends_at_the_first_dropped_record() {
        let put = Put { value: vec![0; 1 << 20].into(), ..Put::default() };
        let mut recorder = Recorder::default();
        for second in 0..200 {
            let call = Call { puts: vec![put.clone()], ..Call::default() };
            recorder.add_call(Duration::from_secs(second), 1, call);
        }
        assert!(recorder.stopped.is_some());
        let log = recorder.finish(Duration::from_secs(200));
        assert_eq!((log.calls.len(), log.end), (127, Duration::from_secs(127)));
    }
}
