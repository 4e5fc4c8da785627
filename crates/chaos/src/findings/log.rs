//! The record of a run: the program's processes and requests, and every change of the store.
//!
//! Invariants:
//! - `calls`, `write_backs` and `watches` are in order of arrival;
//! - `changes` is in order of revision;
//! - `changes` may have holes, so the absence of a change is never evidence of harm.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;

use super::{
    Evidence,
    clients::{ProcessId, Processes},
    keys::{KeyRange, directory},
};

/// The origin and destination of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sender {
    pub(crate) process: ProcessId,
    pub(crate) connection: u64,
    pub(crate) server: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Put {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) lease: i64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Read {
    pub(crate) range: KeyRange,
    /// The requested revision, or 0 for the latest.
    pub(crate) revision: i64,
    pub(crate) extent: Extent,
    pub(crate) is_serializable: bool,
    pub(crate) is_sorted_by_creation: bool,
    /// Whether the response has a key.
    pub(crate) has_found: bool,
}

/// The part of its range that a read returned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Extent {
    #[default]
    All,
    /// The keys up to and including this one. It is empty if the read only counted the keys.
    Until(Bytes),
    /// The keys that a filter or a sort order selected.
    Selection,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Comparison {
    pub(crate) range: KeyRange,
    /// Whether the comparison fails once the key is written again.
    pub(crate) is_exact: bool,
}

/// A request with a single response.
#[derive(Clone, Debug, Default)]
pub(crate) struct Call {
    pub(crate) sender: Sender,
    pub(crate) sent_at: Duration,
    /// The highest revision that any client had received when the request arrived.
    pub(crate) revision_seen: i64,
    pub(crate) text: String,
    pub(crate) reads: Vec<Read>,
    /// The puts of the branch that ran, or of the success branch if there is no response.
    pub(crate) puts: Vec<Put>,
    /// The ranges that the call may delete. For a transaction, this covers both branches.
    pub(crate) deletes: Vec<KeyRange>,
    pub(crate) comparisons: Vec<Comparison>,
    pub(crate) revoked_lease: Option<i64>,
    /// The leased key that the call creates if it does not exist, as all lock recipes do.
    pub(crate) claim: Option<(Bytes, i64)>,
    /// Whether a fault delayed the call until a lock's lease had expired.
    pub(crate) is_delayed_past_expiry: bool,
    /// `None` if the call failed or is pending.
    pub(crate) reply: Option<Reply>,
}

/// The server's successful response to a [`Call`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reply {
    pub(crate) at: Duration,
    pub(crate) revision: i64,
    pub(crate) has_written: bool,
    /// Whether this response was lost, so that the program received an error instead.
    pub(crate) is_lost: bool,
}

impl Call {
    /// The response, if the call changed the store.
    pub(crate) fn applied(&self) -> Option<Reply> {
        self.reply.filter(|reply| reply.has_written)
    }

    /// The first key that the call writes, or else reads. It is empty if there is none.
    pub(crate) fn first_key(&self) -> &[u8] {
        self.keys().next().map_or(&[], |key| key)
    }

    /// The keys that the call writes, and then those that it reads. A range contributes its start.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let ranges = self.deletes.iter().chain(self.reads.iter().map(|read| &read.range));
        self.puts.iter().map(|put| &put.key).chain(ranges.map(|range| &range.start))
    }

    pub(crate) fn is_guarded(&self) -> bool {
        !self.comparisons.is_empty()
    }

    /// Whether the call only reads the latest state of its server, which may lag.
    pub(crate) fn is_serializable(&self) -> bool {
        let is_read_only =
            !self.reads.is_empty() && self.puts.is_empty() && self.deletes.is_empty();
        is_read_only && self.reads.iter().all(|read| read.is_serializable && read.revision == 0)
    }

    /// Whether the call reads or compares a range that contains `key`.
    pub(super) fn reveals(&self, key: &[u8]) -> bool {
        self.reads.iter().any(|read| read.range.contains(key))
            || self.comparisons.iter().any(|comparison| comparison.range.contains(key))
    }

    pub(crate) fn puts_key(&self, key: &[u8]) -> bool {
        self.puts.iter().any(|put| put.key == key)
    }

    pub(crate) fn deletes(&self, key: &[u8]) -> bool {
        self.deletes.iter().any(|range| range.contains(key))
    }

    /// Whether the call tries to remove a key that is attached to `lease`.
    pub(crate) fn releases(&self, key: &[u8], lease: i64) -> bool {
        self.revoked_lease == Some(lease) || self.deletes(key)
    }

    /// Whether the call reads exactly this key, and finds it.
    pub(crate) fn fetches(&self, key: &[u8]) -> bool {
        let is_key = |it: &Read| it.range.is_single_key() && it.range.start == key;
        self.reads.iter().any(|read| read.has_found && is_key(read))
    }

    /// The revision of the data that `read` returned.
    pub(super) fn revision_of(&self, read: &Read) -> Option<i64> {
        self.reply.map(|reply| if read.revision > 0 { read.revision } else { reply.revision })
    }

    pub(crate) fn outcome(&self) -> String {
        match self.reply {
            None => "no result".to_owned(),
            Some(Reply { revision, is_lost: true, .. }) => {
                format!("applied at revision {revision}, but the response was lost")
            }
            Some(Reply { revision, at, .. }) if self.is_delayed_past_expiry => {
                format!("delayed until {:.3}s, revision {revision}", at.as_secs_f64())
            }
            Some(Reply { revision, .. }) => format!("revision {revision}"),
        }
    }

    pub(crate) fn evidence(&self, log: &Log) -> Evidence {
        let text = log.describe(self.sender, &self.text, &self.outcome());
        Evidence { at: self.sent_at, text }
    }
}

/// A put of a key that its client has read since it last wrote that key.
#[derive(Clone, Debug)]
pub(crate) struct WriteBack {
    pub(crate) key: Bytes,
    /// The position of the read in [`Log::calls`].
    pub(crate) read_index: usize,
    pub(crate) read_revision: i64,
    /// The position of the put in [`Log::calls`].
    pub(crate) write_index: usize,
    /// Whether the client held a lock when it sent the put.
    pub(crate) is_locked: bool,
    /// Whether a fault delayed the put, so that another client could write first.
    pub(crate) is_delayed: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    pub(crate) sender: Sender,
    pub(crate) sent_at: Duration,
    pub(crate) range: KeyRange,
    /// The requested revision, or 0 for "from now on".
    pub(crate) start_revision: i64,
    pub(crate) omits_puts: bool,
    pub(crate) omits_deletes: bool,
    pub(crate) requires_leader: bool,
    /// Whether the keys belong to a lock that the client has requested.
    pub(crate) awaits_lock: bool,
    /// The time and revision of the response that confirmed the watch.
    pub(crate) created: Option<(Duration, i64)>,
    /// The revisions of the delivered events, each with the time of its delivery.
    pub(crate) delivered: BTreeMap<i64, Duration>,
    pub(crate) ended: Option<(Duration, WatchEnd)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchEnd {
    /// The client ended the watch.
    Cancelled,
    Broken,
    /// The server cancelled the watch, because the history before this revision is compacted.
    Compacted(i64),
}

impl Watch {
    /// The first revision that the watch covers, if known.
    pub(super) fn first_revision(&self) -> Option<i64> {
        let next = self.created.map(|(_, revision)| revision + 1);
        if self.start_revision > 0 { Some(self.start_revision) } else { next }
    }

    pub(super) fn compacted(&self) -> Option<(Duration, i64)> {
        match self.ended? {
            (at, WatchEnd::Compacted(revision)) => Some((at, revision)),
            _ => None,
        }
    }

    /// Whether the change passes the watch's range and filters.
    pub(super) fn selects(&self, change: &Change) -> bool {
        let is_omitted = if change.is_delete { self.omits_deletes } else { self.omits_puts };
        !is_omitted && self.range.contains(&change.key)
    }

    pub(super) fn has_delivered(&self, change: &Change) -> bool {
        self.selects(change) && self.delivered.contains_key(&change.revision)
    }

    pub(super) fn has_delivered_before(&self, change: &Change, time: Duration) -> bool {
        self.selects(change) && self.delivered.get(&change.revision).is_some_and(|at| *at < time)
    }

    pub(crate) fn text(&self) -> String {
        match (self.start_revision, self.first_revision()) {
            (0, Some(first)) => format!("watch {} without a revision, so from {first}", self.range),
            (0, None) => format!("watch {} without a revision", self.range),
            (start, _) => format!("watch {} from revision {start}", self.range),
        }
    }

    pub(crate) fn outcome(&self) -> String {
        match self.ended {
            Some((_, WatchEnd::Compacted(at))) => format!("compacted up to revision {at}"),
            Some((at, WatchEnd::Broken)) => format!("broken at {:.3}s", at.as_secs_f64()),
            Some((at, WatchEnd::Cancelled)) => format!("cancelled at {:.3}s", at.as_secs_f64()),
            None if self.created.is_some() => "created".to_owned(),
            None => "no result".to_owned(),
        }
    }

    pub(crate) fn evidence(&self, log: &Log) -> Evidence {
        let text = log.describe(self.sender, &self.text(), &self.outcome());
        Evidence { at: self.sent_at, text }
    }
}

/// A change of the store, as seen by the proxy's own watch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Change {
    pub(crate) at: Duration,
    pub(crate) revision: i64,
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) lease: i64,
    pub(crate) is_delete: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Lease {
    pub(crate) ttl: Duration,
    /// The processes that granted or renewed the lease.
    pub(crate) users: BTreeSet<ProcessId>,
    /// The time of the grant or of the last successful keep-alive.
    pub(crate) renewed_at: Duration,
    /// The longest time from a successful keep-alive to the next keep-alive.
    pub(crate) interval: Option<Duration>,
    /// The arrival time and the sender of the last keep-alive.
    pub(crate) last_request: Option<(Duration, Sender)>,
    /// The time at which a fault found the lease expired, or revoked it.
    pub(crate) expired_at: Option<Duration>,
    /// The times of the first and the last keep-alive response with TTL 0.
    pub(crate) rejected: Option<Range<Duration>>,
}

impl Lease {
    /// Whether a fault or a keep-alive has found the lease expired.
    pub(crate) fn is_lost(&self) -> bool {
        self.expired_at.is_some() || self.rejected.is_some()
    }

    /// The time from which the client could know that the lease had expired: a keep-alive
    /// returned TTL 0, or a whole TTL had passed without a renewal.
    pub(crate) fn known_lost_at(&self) -> Duration {
        let deadline = self.renewed_at + self.ttl;
        self.rejected.as_ref().map_or(deadline, |rejected| rejected.start.min(deadline))
    }
}

/// A period in which a fault may have blocked a client. An open one ends at `Duration::MAX`.
#[derive(Clone, Debug)]
pub(crate) struct Disturbance {
    pub(crate) period: Range<Duration>,
    /// `None` if all clients are affected.
    pub(crate) process: Option<ProcessId>,
}

/// A period in which a server could reach its clients, but not its peers.
#[derive(Clone, Debug)]
pub(crate) struct CutOff {
    pub(crate) server: u64,
    /// The store's revision at the start.
    pub(crate) revision: i64,
    /// An open period ends at `Duration::MAX`.
    pub(crate) period: Range<Duration>,
}

impl CutOff {
    /// Whether the watch was open on the server meanwhile. The watches of lock recipes are exempt.
    pub(crate) fn affects(&self, watch: &Watch) -> bool {
        watch.sender.server == self.server
            && !watch.awaits_lock
            && watch.created.is_some_and(|(at, _)| at < self.period.end)
            && watch.ended.is_none_or(|(at, _)| at > self.period.start)
    }
}

/// The way in which the recording ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LogEnd {
    /// The program was still running.
    #[default]
    Interrupted,
    Succeeded,
    /// The command or the user's check failed.
    Failed,
}

#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) processes: Processes,
    pub(crate) calls: Vec<Call>,
    pub(crate) write_backs: Vec<WriteBack>,
    pub(crate) watches: Vec<Watch>,
    pub(crate) changes: Vec<Change>,
    pub(crate) leases: BTreeMap<i64, Lease>,
    /// The directories in which the oldest key holds a lock, and the others wait for it.
    pub(crate) queues: BTreeSet<Bytes>,
    /// The revisions at which faults compacted the history.
    pub(crate) compactions: BTreeSet<i64>,
    /// The first range whose watch a fault disturbed while none of its keys changed.
    pub(crate) idle_range: Option<KeyRange>,
    /// The times at which programs closed gRPC connections, by connection.
    pub(crate) closed: BTreeMap<u64, Duration>,
    /// The periods in which request faults delayed requests.
    pub(crate) delays: Vec<Disturbance>,
    /// The periods with a cluster fault.
    pub(crate) outages: Vec<Range<Duration>>,
    pub(crate) cut_offs: Vec<CutOff>,
    /// Whether the cluster refused the proxy's own watch.
    pub(crate) is_blind: bool,
    pub(crate) end: Duration,
    pub(crate) ending: LogEnd,
}

impl Log {
    pub(crate) fn describe(&self, sender: Sender, request: &str, outcome: &str) -> String {
        let client = self.processes.label(sender.process);
        format!("{client}: {request} on server {}: {outcome}", sender.server)
    }

    pub(crate) fn calls_since(&self, time: Duration) -> &[Call] {
        &self.calls[self.calls.partition_point(|call| call.sent_at < time)..]
    }

    /// The calls since `time` of the client that `process` belongs to.
    pub(crate) fn calls_of(
        &self,
        process: ProcessId,
        time: Duration,
    ) -> impl DoubleEndedIterator<Item = &Call> + Clone {
        let calls = self.calls_since(time).iter();
        calls.filter(move |call| self.processes.is_same_client(process, call.sender.process))
    }

    /// The watches since `time` of the client that `process` belongs to.
    pub(crate) fn watches_of(
        &self,
        process: ProcessId,
        time: Duration,
    ) -> impl Iterator<Item = &Watch> {
        let watches = self.watches[self.watches.partition_point(|it| it.sent_at < time)..].iter();
        watches.filter(move |watch| self.processes.is_same_client(process, watch.sender.process))
    }

    /// The call that created each revision.
    pub(super) fn writers(&self) -> BTreeMap<i64, &Call> {
        self.calls.iter().filter_map(|call| Some((call.applied()?.revision, call))).collect()
    }

    pub(crate) fn changes_from(&self, revision: i64) -> &[Change] {
        &self.changes[self.changes.partition_point(|change| change.revision < revision)..]
    }

    /// The time at which the client of `process` exited, if it did.
    pub(crate) fn exit(&self, process: ProcessId) -> Option<Duration> {
        self.processes.get(self.processes.owner(process)).exited_at
    }

    /// The time at which the client of `sender` exited or closed that gRPC connection, if it did.
    /// A close does not count if the process only reconnected. In a test suite, a later request
    /// may belong to another test, so there it must follow a failed one.
    pub(super) fn departure(&self, sender: Sender) -> Option<Duration> {
        let owner = self.processes.owner(sender.process);
        let is_reconnect = |at: Duration| {
            let last = self.calls_of(owner, Duration::ZERO).rfind(|call| call.sent_at < at);
            let has_failed = last.is_some_and(|call| call.reply.is_none_or(|it| it.is_lost));
            (has_failed || self.ending == LogEnd::Interrupted)
                && self.calls_of(owner, at).next().is_some()
        };
        if owner != sender.process {
            return self.exit(owner);
        }
        let closed = self.closed.get(&sender.connection);
        let closed = closed.copied().filter(|at| !is_reconnect(*at));
        closed.into_iter().chain(self.exit(owner)).min()
    }

    /// The longest continuous part of `period` in which no fault blocked the client of `process`.
    pub(super) fn undisturbed(&self, process: ProcessId, period: Range<Duration>) -> Duration {
        let affects = |other| self.processes.is_same_client(process, other);
        let delays = self.delays.iter().filter(|it| it.process.is_none_or(affects));
        let mut faults: Vec<_> = delays.map(|it| &it.period).chain(&self.outages).collect();
        faults.sort_by_key(|fault| fault.start);
        let mut start = period.start;
        let mut longest = Duration::ZERO;
        for fault in faults {
            longest = longest.max(fault.start.min(period.end).saturating_sub(start));
            start = start.max(fault.end);
        }
        longest.max(period.end.saturating_sub(start))
    }

    /// The name of the lock that a claim of `key` competes for.
    pub(crate) fn lock_name<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        if self.queues.contains(directory(key)) { directory(key) } else { key }
    }
}
