//! Checks that every server's state at every applied index equals the result of replaying the log
//! on an empty store.
//!
//! A reference store applies the committed log again, and never checkpoints, restarts or takes a
//! snapshot. A server that has reached an index must be in the reference store's state at that
//! index, whether it got there by applying entries, loading its table or installing a snapshot.
//!
//! The reference store runs the production state machine, so it does not check responses; `verdict`
//! does that with independent models. This check finds state that is lost across restarts or
//! between servers: sessions, members, clocks, revisions and records.
//!
//! The reference store's key index stays in memory, so it is also the oracle for an index on disk:
//! both must retain the same records, and count the same keys.
//!
//! Invariant: the hash of each index is computed once, and compared with every server that reaches
//! it.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_base::{Damage, Index, LeaseId, MemberId, Records, Revision, RowVisitor, TableId};
use kvraft_kv::{
    AlarmKind, Answer, Applied, AuthAnswer, AuthQuery, ChangesRequest, Cursor, Event, Feed,
    KeyChange, KeyValue, Kv, LeaseTime, Query, RangeRequest, Response, WorkBudget,
};

use crate::{
    checks::{CommittedEntry, space as room},
    types::violation::{Check, Violation},
    workloads::{
        clients::{leased_keys::LeaseEnd, operations::as_server},
        watchers::EventLog,
    },
};

/// An empty table. The reference store keeps everything in memory.
#[derive(Debug)]
pub(crate) struct NoTable;

impl Records for NoTable {
    fn read(&self, _table: TableId, _key: &[u8]) -> Result<Option<Bytes>, Damage> {
        Ok(None)
    }

    fn scan(
        &self,
        _table: TableId,
        _first: &[u8],
        _end: Option<&[u8]>,
        _visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        Ok(())
    }
}

/// Replays the log on an empty store up to an index. Fails if an entry cannot be applied.
pub(crate) fn replayed(agreed: &[CommittedEntry], upto: Index) -> Result<Kv, String> {
    let mut kv = Kv::new();
    for (index, entry) in (1..=upto.0).map(Index).zip(agreed) {
        let applied = kv.apply(&NoTable, &entry.at(index));
        applied.map_err(|error| format!("entry {index} cannot be applied: {error}"))?;
    }
    Ok(kv)
}

/// Checks that a state counts and hashes its records like `replayed`, at the newest revision and at
/// the oldest, and that its leases have the same keys. The state hash covers none of these.
pub(crate) fn compare_answers(kv: &Kv, table: &dyn Records, replayed: &Kv) -> Result<(), String> {
    let all = Bytes::from_static(b"\0");
    let page = |revision| {
        let (key, range_end) = (all.clone(), all.clone());
        Query::Range(RangeRequest { key, range_end, limit: 1, revision, ..Default::default() })
    };
    let queries = [kv.revision(), kv.compacted().max(Revision(1))]
        .map(|revision| [page(revision), Query::HashKv { revision }]);
    let leases = replayed.leases().map(|(lease, _)| Query::Lease { lease });
    for query in queries.into_iter().flatten().chain([Query::Hash]).chain(leases).map(as_server) {
        let (found, expected) = (kv.query(table, &query), replayed.query(&NoTable, &query));
        if found != expected {
            return Err(format!("{query:?} returns {found:?}, but the log gives {expected:?}"));
        }
    }
    Ok(())
}

/// The log, replayed up to the highest index that any server has applied.
#[derive(Debug, Default)]
pub(crate) struct States {
    replayed: Kv,
    /// The state's hash after each entry; index 1 is at slot 0.
    hashes: Vec<u64>,
    /// The digest of the retained records after each entry.
    retained: Vec<Option<u64>>,
    /// The cluster version after each entry.
    versions: Vec<u32>,
    /// The events that watchers should receive.
    events: EventLog,
    /// The maximum estimated table size after any entry.
    table_size_bytes_max: u64,
    /// Lease ends that have not been checked yet.
    ended: Vec<LeaseEnd>,
}

impl States {
    /// Checks a server that has applied the log up to `kv.applied()`. Fails if its state differs
    /// from the replayed state.
    pub(crate) fn check(
        &mut self,
        server: MemberId,
        kv: &Kv,
        agreed: &[CommittedEntry],
    ) -> Result<(), Violation> {
        let wrong = |detail: &str| {
            Err(Violation::new(Check::StateIsReplayed, format!("server {server}: {detail}")))
        };
        let applied = kv.applied();
        let Some(slot) = applied.index.0.checked_sub(1) else { return Ok(()) };
        if let Err(detail) = self.replay(applied.index, agreed) {
            return wrong(&detail);
        }
        let slot = usize::try_from(slot).expect("the log fits in memory");
        let (version, found) = (self.versions[slot], kv.cluster_version());
        if version != found {
            let detail = format!(
                "server {server} has cluster version {found} at {applied}, expected {version}"
            );
            return Err(Violation::new(Check::VersionsAreSupported, detail));
        }
        if kv.retained_digest().is_some_and(|found| Some(found) != self.retained[slot]) {
            let stats = kv.stats();
            return wrong(&format!(
                "the indexed records at {applied} differ from the log's; {stats:?}"
            ));
        }
        let expected = self.hashes[slot];
        let found = kv.state_hash();
        if expected == found {
            return Ok(());
        }
        wrong(&format!(
            "the state hash at {applied} is {found:016x}, but replaying the log gives \
             {expected:016x}; {:?}",
            kv.stats()
        ))
    }

    /// Checks that an up-to-date server with an index on disk answers like the replayed state.
    pub(crate) fn check_index(&self, kv: &Kv, table: &dyn Records) -> Result<(), String> {
        if !kv.is_index_on_disk() || kv.applied() != self.replayed.applied() {
            return Ok(());
        }
        compare_answers(kv, table, &self.replayed)
    }

    fn note_events(&mut self, revision: i64) -> Result<(), String> {
        let from = Cursor::at(revision);
        let wanted = ChangesRequest { feed: Feed::Live, from, with_prev: Arc::default() };
        let mut budget = WorkBudget::of_bytes(usize::MAX);
        let changes = self.replayed.changes(&NoTable, &wanted, &mut budget);
        let changes =
            changes.map_err(|damage| damage.to_string())?.expect("the budget is unlimited");
        let found = changes.found.map_err(|error| format!("cannot read the changes: {error:?}"))?;
        let event = |change: KeyChange| {
            let kv = KeyValue::decode(change.kv).map_err(|error| error.to_string())?;
            Ok(Event { is_delete: change.is_delete, kv, prev_kv: None })
        };
        let events = found.changes.into_iter().map(event).collect::<Result<_, String>>()?;
        self.events.add(revision, events);
        Ok(())
    }

    /// The events of the revisions `from..=upto`. Fails if no server has reached `upto` yet.
    pub(crate) fn events(&self, from: i64, upto: i64) -> Result<Vec<Event>, String> {
        if self.revision() < upto {
            return Err(format!("no server has reached revision {upto} yet"));
        }
        Ok(self.events.range(from, upto))
    }

    /// The newest revision that any server has reached.
    pub(crate) fn revision(&self) -> i64 {
        self.replayed.revision().0
    }

    /// The latest compaction that any server has applied, or 0 if there is none.
    pub(crate) fn compacted(&self) -> i64 {
        self.replayed.compacted().0
    }

    pub(crate) fn has_corrupt_alarm(&self) -> bool {
        self.replayed.alarms().any(|alarm| alarm.kind == AlarmKind::Corrupt)
    }

    pub(crate) fn has_authentication(&self) -> bool {
        self.replayed.auth_status().enabled
    }

    pub(crate) fn user_count(&self) -> u64 {
        match self.replayed.query(&NoTable, &as_server(Query::Auth(AuthQuery::Users))) {
            Ok(Ok(Answer::Auth { answer: AuthAnswer::Names(names), .. })) => names.len() as u64,
            other => unreachable!("listing users reads only memory and cannot fail: {other:?}"),
        }
    }

    /// A lease's granted and remaining TTL according to the log.
    pub(crate) fn lease(&self, lease: LeaseId) -> Option<LeaseTime> {
        self.replayed.lease(lease)
    }

    pub(crate) fn lease_count(&self) -> usize {
        self.replayed.stats().lease_count
    }

    /// An upper bound on the current table size.
    pub(crate) fn table_size_bytes(&self) -> u64 {
        room::table_size_bytes_max(&self.replayed.stats())
    }

    /// An upper bound on the table size at any time so far.
    pub(crate) fn table_size_bytes_max(&self) -> u64 {
        self.table_size_bytes_max
    }

    /// Returns the leases that have ended since the last call.
    pub(crate) fn take_ended(&mut self) -> Vec<LeaseEnd> {
        std::mem::take(&mut self.ended)
    }

    fn replay(&mut self, upto: Index, agreed: &[CommittedEntry]) -> Result<(), String> {
        while self.replayed.applied().index < upto {
            let index = self.replayed.applied().index.next();
            let Some(agreed) = agreed.get(self.hashes.len()) else {
                return Err(format!("applied index {upto}, but entry {index} is not committed"));
            };
            let entry = agreed.at(index);
            let before = self.replayed.revision().0;
            let applied = self.replayed.apply(&NoTable, &entry);
            let applied =
                applied.map_err(|error| format!("entry {index} cannot be applied: {error}"))?;
            if before < self.replayed.revision().0 {
                self.note_events(before + 1)?;
            }
            if let Some(Applied { result: Ok(Response::LeasesTended { leases, .. }), .. }) = applied
            {
                let is_gone = |lease: &LeaseId| self.replayed.lease(*lease).is_none();
                let leases: Vec<LeaseId> = leases.into_iter().filter(is_gone).collect();
                if !leases.is_empty() {
                    let revision = self.replayed.revision().0;
                    let events = self.events.range(before + 1, revision);
                    let deleted = events.into_iter().map(|event| event.kv.key).collect();
                    self.ended.push(LeaseEnd { index, leases, revision, deleted });
                }
            }
            self.table_size_bytes_max = self.table_size_bytes_max.max(self.table_size_bytes());
            self.hashes.push(self.replayed.state_hash());
            self.retained.push(self.replayed.retained_digest());
            self.versions.push(self.replayed.cluster_version());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::{Entry, EntryKind, Term};
    use kvraft_kv::{Command, Origin, PutRequest, Request};

    use super::*;

    fn put(index: u64, value: &'static [u8]) -> Entry {
        let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(value));
        let put = PutRequest { key, value, ..PutRequest::default() };
        let command = Command::new(Origin::default(), 1, Request::Put(put));
        Entry::new(Term(1), Index(index), EntryKind::Command, command.encode())
    }

    /// Applies `applied` on a server, and checks each state against `log`.
    fn check(states: &mut States, applied: &[Entry], log: &[Entry]) -> Result<(), Violation> {
        let log: Vec<CommittedEntry> =
            log.iter().map(|entry| CommittedEntry::new(entry, Term(1))).collect();
        let mut kv = Kv::new();
        applied.iter().try_for_each(|entry| {
            kv.apply(&NoTable, entry).unwrap();
            states.check(MemberId(1), &kv, &log)
        })
    }

    /// Equal states pass repeatedly, and a server that applied a different entry is detected.
    #[test]
    fn diverged_state_is_detected() {
        let (log, other) = ([put(1, b"a"), put(2, b"b")], [put(1, b"a"), put(2, b"c")]);
        let mut states = States::default();
        assert_eq!(check(&mut states, &log, &log), Ok(()));
        assert_eq!(check(&mut states, &log[..1], &log), Ok(()));
        let violation = check(&mut states, &other, &log).unwrap_err();
        assert_eq!(violation.check, Check::StateIsReplayed);
    }

    #[test]
    fn applied_uncommitted_entry_is_detected() {
        let log = [put(1, b"a"), put(2, b"b")];
        let violation = check(&mut States::default(), &log, &log[..1]).unwrap_err();
        assert!(violation.detail.contains("entry 2 is not committed"), "{violation}");
    }
}
