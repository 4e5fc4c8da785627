//! Builds the [`Log`] of a run within a memory limit, and tracks the revisions, locks and leases
//! that fault injection depends on. No IO.

pub(super) mod candidates;
mod write_backs;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kvraft_proto::mvccpb::{Event, event::EventType};

use crate::findings::{
    RECOVERY_TIME, RESPONSE_TIME_MAX,
    clients::{Process, ProcessId},
    keys::{KeyRange, directory, pattern},
    locks::acts_under,
    log::{Call, Change, Disturbance, Lease, Log, Sender, Watch, WatchEnd},
};

const LOG_SIZE_BYTES_MAX: usize = 128 << 20;

/// An estimate of a record's size without its keys and values.
const RECORD_SIZE_BYTES: usize = 128;

/// A run waits for a lease with a longer TTL only after a failed keep-alive.
const IDLE_TTL_MAX: Duration = Duration::from_secs(90);

/// A key with which a client holds or awaits a lock.
#[derive(Debug)]
struct Claim {
    key: Bytes,
    lease: i64,
    process: ProcessId,
    requested_at: Duration,
    revision: i64,
}

/// The lock under which a write was sent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLock {
    pub(super) lease: i64,
    /// Whether the write is part of a critical section, which must be fenced. Otherwise it is a
    /// blind write of a leader with a fixed key, which may rely on a timeout below its TTL.
    pub(super) is_critical: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    pub(crate) log: Log,
    size_bytes: usize,
    /// The reason why recording has stopped. Recording stops entirely instead of skipping requests,
    /// because a missing read would be misreported as a mistake of the program.
    pub(super) stopped: Option<&'static str>,
    /// The highest revision that each server has shown to the program.
    shown: BTreeMap<u64, i64>,
    /// The oldest comes first.
    claims: Vec<Claim>,
    /// The patterns of the lock keys that a client has released.
    released: BTreeSet<Vec<u8>>,
    /// The first key that was attached to each lease.
    lease_keys: BTreeMap<i64, Bytes>,
    /// The indexes of the calls whose response was lost, until they are repeated.
    lost: Vec<usize>,
    /// The revision of the last change.
    pub(super) revision: i64,
}

impl Recorder {
    pub(super) fn stop(&mut self, now: Duration, reason: &'static str) {
        if self.stopped.is_none() {
            self.stopped = Some(reason);
            self.log.end = now;
        }
    }

    /// Returns the log for an update, unless recording has stopped.
    pub(super) fn open_log(&mut self) -> Option<&mut Log> {
        self.stopped.is_none().then_some(&mut self.log)
    }

    /// Returns the log for adding a record with `size_bytes` of keys and values.
    fn reserve(&mut self, now: Duration, size_bytes: usize) -> Option<&mut Log> {
        self.size_bytes = self.size_bytes.saturating_add(RECORD_SIZE_BYTES + size_bytes);
        if self.size_bytes > LOG_SIZE_BYTES_MAX {
            self.stop(now, "the request log reached its limit of 128 MiB");
        }
        self.open_log()
    }

    pub(crate) fn add_process(&mut self, now: Duration, process: Process) -> Option<ProcessId> {
        Some(self.reserve(now, 0)?.processes.add(Process { seen_at: now, ..process }))
    }

    pub(super) fn rename(&mut self, id: ProcessId, name: String) {
        self.log.processes.get_mut(id).name = name;
    }

    pub(crate) fn exit(&mut self, now: Duration, id: ProcessId) {
        if let Some(log) = self.open_log() {
            log.processes.get_mut(id).exited_at = Some(now);
        }
    }

    pub(crate) fn show(&mut self, server: u64, revision: i64) {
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
    pub(crate) fn add_call(&mut self, now: Duration, sender: Sender, call: Call) -> usize {
        let index = self.log.calls.len();
        let revision_seen = self.revision_seen();
        let log = &self.log;
        let is_released = |it: &mut Claim| {
            call.releases(&it.key, it.lease) && acts_under(log, sender.process, it.process)
        };
        let released = self.claims.extract_if(.., is_released);
        self.released.extend(released.map(|claim| pattern(&claim.key)));
        let queues = self.queues_in(sender.process, &call);
        if let Some(log) = self.reserve(now, size_bytes(&call)) {
            log.queues.extend(queues);
            log.calls.push(Call { sender, sent_at: now, revision_seen, ..call });
        }
        self.add_write_backs(index);
        index
    }

    /// The directories that `call` shows to be queues of a lock. In etcd's recipe, each contender
    /// names its key after its lease, and reads the directory to find the oldest key.
    fn queues_in(&self, process: ProcessId, call: &Call) -> Vec<Bytes> {
        let own = self.claims.iter().filter(move |claim| claim.process == process);
        let own =
            own.map(|it| (&it.key, it.lease)).chain(call.claim.iter().map(|it| (&it.0, it.1)));
        own.filter_map(|(key, lease)| {
            let ids = [format!("{lease:x}"), lease.to_string()];
            let has_id = ids.iter().any(|id| key.ends_with(id.as_bytes()));
            let lists = |range: &KeyRange| !range.is_single_key() && range.start == directory(key);
            let mut reads = call.reads.iter().filter(|read| lists(&read.range));
            reads
                .any(|it| has_id || it.is_sorted_by_creation)
                .then(|| key.slice_ref(directory(key)))
        })
        .collect()
    }

    /// Updates the recorded call at `index` with `answered`, which includes the response.
    pub(crate) fn answer(&mut self, now: Duration, index: usize, answered: Call) {
        let Some(before) = self.call(index).map(|call| size_bytes(call)) else { return };
        self.reserve(now, size_bytes(&answered).saturating_sub(before));
        let Some(call) = self.call(index) else { return };
        let Call { sender, sent_at, revision_seen, is_delayed_past_expiry, .. } = *call;
        *call = Call { sender, sent_at, revision_seen, is_delayed_past_expiry, ..answered };
        let call = &self.log.calls[index];
        let Some(reply) = call.reply else { return };
        self.lost.extend(reply.is_lost.then_some(index));
        for put in call.puts.iter().filter(|put| put.lease != 0) {
            self.lease_keys.entry(put.lease).or_insert_with(|| put.key.clone());
        }
        // The lock service responds once the lock is held. A failed transaction has comparisons.
        if let Some((key, lease)) = call.claim.clone()
            && (reply.has_written || !call.is_guarded())
        {
            let process = sender.process;
            let revision = reply.revision;
            self.claims.retain(|claim| claim.key != key);
            self.claims.push(Claim { key, lease, process, requested_at: sent_at, revision });
        }
    }

    pub(crate) fn call(&mut self, index: usize) -> Option<&mut Call> {
        self.open_log()?.calls.get_mut(index)
    }

    /// Whether `call` blindly repeats a put whose response was lost. This holds once per loss.
    pub(super) fn take_retry(&mut self, call: &Call) -> bool {
        let is_blind = !call.is_guarded() && matches!(&call.puts[..], [put] if put.lease == 0);
        let calls = &self.log.calls;
        is_blind
            && self
                .lost
                .extract_if(.., |it| calls.get(*it).is_some_and(|it| it.puts == call.puts))
                .next()
                .is_some()
    }

    pub(crate) fn add_watch(&mut self, watch: Watch) -> usize {
        let index = self.log.watches.len();
        let size = watch.range.start.len() + watch.range.end.len();
        let awaits_lock = self.is_lock_wait(watch.sender.process, &watch.range);
        if let Some(log) = self.reserve(watch.sent_at, size) {
            log.watches.push(Watch { awaits_lock, ..watch });
        }
        index
    }

    pub(crate) fn watch(&mut self, index: usize) -> Option<&mut Watch> {
        self.open_log()?.watches.get_mut(index)
    }

    pub(crate) fn end_watch(&mut self, now: Duration, index: usize, end: WatchEnd) {
        if let Some(watch) = self.watch(index) {
            watch.ended.get_or_insert((now, end));
        }
    }

    /// Records events that the watch at `index` sends to the program.
    pub(crate) fn deliver(&mut self, now: Duration, index: usize, events: &[Event]) {
        for pair in events.iter().filter_map(|event| event.kv.as_ref()) {
            if let Some(watch) = self.reserve(now, 0).and_then(|log| log.watches.get_mut(index)) {
                watch.delivered.insert(pair.mod_revision, now);
            }
        }
    }

    /// Records events of the proxy's own watch.
    pub(crate) fn observe(&mut self, now: Duration, events: &[Event]) {
        for (event, pair) in events.iter().filter_map(|it| Some((it, it.kv.as_ref()?))) {
            let is_delete = event.r#type() == EventType::Delete;
            let [key, value] = [&pair.key, &pair.value].map(|it| Bytes::copy_from_slice(it));
            let revision = pair.mod_revision;
            let lease = pair.lease;
            self.revision = revision;
            self.claims.retain(|it| !is_delete || it.key != key || it.revision > revision);
            if let Some(log) = self.reserve(now, key.len() + value.len()) {
                log.changes.push(Change { at: now, revision, key, value, lease, is_delete });
            }
        }
    }

    /// The revision of the first change of a selected key after `revision`.
    pub(super) fn change_after(
        &self,
        revision: i64,
        is_selected: impl Fn(&[u8]) -> bool,
    ) -> Option<i64> {
        let mut changes = self.log.changes_from(revision.saturating_add(1)).iter();
        changes.find(|change| is_selected(&change.key)).map(|change| change.revision)
    }

    /// Records that a fault starts to delay a client, or all. Returns the index of the delay.
    pub(super) fn start_delay(&mut self, now: Duration, process: Option<ProcessId>) -> usize {
        self.log.delays.push(Disturbance { period: now..Duration::MAX, process });
        self.log.delays.len() - 1
    }

    pub(super) fn end_delay(&mut self, now: Duration, index: usize) {
        if let Some(delay) = self.log.delays.get_mut(index) {
            delay.period.end = now;
        }
    }

    pub(crate) fn close(&mut self, now: Duration, connection: u64) {
        if let Some(log) = self.reserve(now, 0) {
            log.closed.insert(connection, now);
        }
    }

    pub(crate) fn grant(&mut self, now: Duration, process: ProcessId, id: i64, ttl_seconds: i64) {
        let ttl = Duration::from_secs(u64::try_from(ttl_seconds).unwrap_or(0).min(1 << 40));
        if let Some(log) = self.reserve(now, 0) {
            let users = BTreeSet::from([process]);
            log.leases.insert(id, Lease { ttl, users, renewed_at: now, ..Lease::default() });
        }
    }

    /// Records the arrival of a keep-alive.
    pub(crate) fn request_renewal(&mut self, now: Duration, sender: Sender, id: i64) {
        let Some(lease) = self.lease(id) else { return };
        lease.users.insert(sender.process);
        let previous = lease.last_request.replace((now, sender)).map(|(at, _)| at);
        // The first keep-alive often follows the grant at once, which shows no interval.
        let interval = now.saturating_sub(lease.renewed_at);
        if previous.map_or(interval > lease.ttl / 10, |at| at <= lease.renewed_at) {
            lease.interval = lease.interval.max(Some(interval));
        }
    }

    /// Records the break of an idle stream as a failed keep-alive, unless its client had already
    /// stopped renewing the lease. The client's next keep-alive never reaches the proxy.
    pub(super) fn interrupt_renewal(&mut self, now: Duration, id: i64) {
        let Some(lease) = self.lease(id) else { return };
        let Some((interval, (sent_at, _))) = lease.interval.zip(lease.last_request) else { return };
        if sent_at <= lease.renewed_at && now <= lease.renewed_at + interval {
            lease.last_request = lease.last_request.map(|(_, sender)| (now, sender));
        }
    }

    /// Records the response to a keep-alive.
    pub(crate) fn renew(&mut self, now: Duration, id: i64, ttl_seconds: i64) {
        let Some(lease) = self.lease(id) else { return };
        if ttl_seconds > 0 {
            lease.renewed_at = now;
        } else {
            lease.rejected.get_or_insert(now..now).end = now;
        }
    }

    pub(crate) fn lease(&mut self, id: i64) -> Option<&mut Lease> {
        self.open_log()?.leases.get_mut(&id)
    }

    /// Returns the lease's TTL, unless the lease is known to have expired.
    pub(super) fn live_ttl(&mut self, id: i64) -> Option<Duration> {
        self.lease(id).filter(|it| !it.is_lost()).map(|it| it.ttl)
    }

    pub(super) fn first_key(&self, lease: i64) -> &[u8] {
        self.lease_keys.get(&lease).map_or(&[], |key| key)
    }

    /// Whether no fault has taken a key's lease yet, and such a lease is still to be renewed.
    pub(super) fn awaits_keep_alive(&self, now: Duration) -> bool {
        let is_taken = |id| self.log.leases.get(id).is_some_and(|it| it.expired_at.is_some());
        if self.lease_keys.keys().any(is_taken) {
            return false;
        }
        let is_live = |it: &Lease| now < it.renewed_at + it.ttl;
        self.has_lease_with_key(is_live)
    }

    /// Whether a lease that its client may have abandoned by `since` has yet to expire.
    pub(super) fn has_idle_lease(&self, since: Duration, now: Duration) -> bool {
        self.has_lease_with_key(|lease| {
            let is_orphan = lease.users.iter().all(|user| self.log.exit(*user).is_some());
            (lease.last_request.is_some() || is_orphan)
                && lease.ttl <= IDLE_TTL_MAX
                && lease.renewed_at < since
                && now.saturating_sub(since) < lease.ttl + RECOVERY_TIME
        })
    }

    /// Whether a selected lease still has its first key.
    fn has_lease_with_key(&self, is_selected: impl Fn(&Lease) -> bool) -> bool {
        let has_key = |id: i64, key: &Bytes| {
            let last = self.log.changes.iter().rfind(|change| change.key == key);
            last.is_some_and(|change| change.lease == id)
        };
        let mut leases = self.lease_keys.iter();
        leases
            .any(|(id, key)| self.log.leases.get(id).is_some_and(&is_selected) && has_key(*id, key))
    }

    /// Whether a recent call has failed or is overdue, so that the program may not have reached its
    /// usual work yet. A request for a lock may wait without limit.
    pub(super) fn is_stalled(&self, now: Duration) -> bool {
        let recent = self.log.calls_since(now.saturating_sub(RESPONSE_TIME_MAX + RECOVERY_TIME));
        let mut overdue = recent.iter().take_while(|call| call.sent_at + RESPONSE_TIME_MAX < now);
        overdue.any(|call| call.reply.is_none() && call.claim.is_none())
    }

    /// The lock that the client of `process` holds, if `call` writes a key that it may protect.
    pub(super) fn held_lock(&self, process: ProcessId, call: &Call) -> Option<HeldLock> {
        if call.claim.is_some() {
            return None;
        }
        let put = call.puts.iter().find(|put| put.lease == 0)?;
        let log = &self.log;
        let (_, claim) = self.claims.iter().enumerate().rfind(|(position, claim)| {
            let is_rival = |it: &Claim| log.lock_name(&it.key) == log.lock_name(&claim.key);
            acts_under(log, process, claim.process)
                && !self.claims[..*position].iter().any(is_rival)
        })?;
        let is_critical = log.lock_name(&claim.key) != claim.key
            || self.released.contains(&pattern(&claim.key))
            || call.is_guarded()
            || (log.calls_of(process, claim.requested_at))
                .any(|it| it.fetches(&put.key) || (it.claim.is_none() && it.fetches(&claim.key)));
        Some(HeldLock { lease: claim.lease, is_critical })
    }
}

fn size_bytes(call: &Call) -> usize {
    let ranges = call.reads.iter().map(|read| &read.range).chain(&call.deletes);
    let ranges = ranges.chain(call.comparisons.iter().map(|comparison| &comparison.range));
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
    fn program_is_stalled_only_while_an_unanswered_call_is_recent() {
        let mut recorder = Recorder::default();
        recorder.add_call(Duration::ZERO, Sender::default(), Call::default());
        let is_stalled = [0, 2, 6].map(|second| recorder.is_stalled(Duration::from_secs(second)));
        assert_eq!(is_stalled, [false, true, false]);
    }

    #[test]
    fn full_log_ends_at_the_first_dropped_record() {
        let put = Put { value: vec![0; 1 << 20].into(), ..Put::default() };
        let mut recorder = Recorder::default();
        for second in 0..200 {
            let call = Call { puts: vec![put.clone()], ..Call::default() };
            recorder.add_call(Duration::from_secs(second), Sender::default(), call);
        }
        assert!(recorder.stopped.is_some());
        assert_eq!((recorder.log.calls.len(), recorder.log.end), (127, Duration::from_secs(127)));
    }
}
