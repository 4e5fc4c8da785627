//! Suspends the work that needs a damaged record, until the table lane has repaired it.
//!
//! Other work continues. Suspended work is retried after every change to the table, and
//! periodically, because a read can also fail only once.
//!
//! Invariants:
//! - an entry is never skipped or failed, since its result must be the same on every member;
//! - a query or a watch stream fails after a short wait, so that its client can use another server;
//! - until the state is loaded, no entry is applied and no query is answered.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Damage, Index, Instant, Records, RowVisitor, TableId, Ticket};
use kvraft_kv::{
    ChangesError, ChangesRequest, ChangesResponse, Feed, Kv, Progress, ReadCursor, StateError,
    Versions, WorkBudget,
};
use kvraft_store::{TableReader, is_record_damage};

use super::MachineLane;
use crate::{
    integrity::{IntegrityOptions, comparison::Comparison},
    messages::{Failure, IntegrityEvent, LaneOutput, Outcome, RepairIn, Reply, TableIn},
};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The work that waits for a repair.
#[derive(Debug, Default)]
pub(super) struct Suspended {
    options: IntegrityOptions,
    /// Whether the state was loaded without its keys, because a record was damaged when the server
    /// started.
    pub(super) is_loading: bool,
    /// When to retry applying the first entry of the backlog. This timer is separate from that of
    /// queries: a replay omits queries, but must retry entries at the same times as the recording.
    pub(super) apply_at: Option<Instant>,
    /// The applied index and the time at which the last suspended entry first failed.
    entry_since: Option<(Index, Instant)>,
    /// The table keys of the records that have no known copy.
    lost: Vec<Bytes>,
    /// When to retry `queries` and `feeds`.
    retry_at: Option<Instant>,
    queries: Vec<(Ticket, ReadCursor)>,
    feeds: Vec<ChangesRequest>,
    /// When each unanswered query, and each watch feed's request, first hit a damaged record.
    queries_since: BTreeMap<Ticket, Instant>,
    feeds_since: Vec<(ChangesRequest, Instant)>,
}

impl Suspended {
    pub(super) fn deadline(&self) -> Instant {
        self.apply_at.into_iter().chain(self.retry_at).min().unwrap_or(Instant::NEVER)
    }

    /// Makes all retries due, because the table has changed.
    pub(super) fn retry_now(&mut self) {
        self.apply_at = None;
        if self.retry_at.is_some() {
            self.retry_at = Some(Instant::ZERO);
        }
    }

    pub(super) fn cancel(&mut self, cancelled: &BTreeSet<Ticket>) {
        self.queries.retain(|(ticket, _)| !cancelled.contains(ticket));
    }

    /// Drops a feed's request, because a newer one replaces it.
    pub(super) fn supersede(&mut self, feed: Feed) {
        self.feeds.retain(|wanted| wanted.feed != feed);
        self.feeds_since.retain(|(wanted, _)| wanted.feed != feed);
    }
}

/// Loads the state. If a damaged record prevents that, returns the state without its keys. That is
/// enough for consensus to start, so that peers can supply the record.
pub(super) fn load(
    reader: &TableReader,
    versions: Versions,
) -> Result<(Kv, Suspended), StateError> {
    match Kv::load(reader, versions) {
        Err(StateError::Damage(damage)) if is_record_damage(&damage) => Ok((
            Kv::load(&WithoutKeys(reader), versions)?,
            Suspended { is_loading: true, ..Suspended::default() },
        )),
        loaded => Ok((loaded?, Suspended::default())),
    }
}

/// A table reader that hides all key-value records, so that the rest of the state can be loaded
/// although a record is damaged.
struct WithoutKeys<'a>(&'a TableReader);

impl Records for WithoutKeys<'_> {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        if table == TableId::Records { Ok(None) } else { self.0.read(table, key) }
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        if table == TableId::Records { Ok(()) } else { self.0.scan(table, first, end, visit) }
    }
}

impl MachineLane {
    /// Enables the hash comparison, and sets the timeouts for suspended work.
    pub(crate) fn start_comparison(&mut self, options: IntegrityOptions, now: Instant) {
        self.suspended.options = options;
        self.comparison = Some(Comparison::new(self.me, options, now));
    }

    /// Whether [`MachineLane::kv`] lacks its keys until damaged records are repaired.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.suspended.is_loading
    }

    pub(super) fn on_lost_records(&mut self, row_keys: Vec<Bytes>) {
        self.kv.set_lost_records(&row_keys);
        self.suspended.lost = row_keys;
    }

    /// Passes the lost records on to a state that is about to replace the current one.
    pub(super) fn hand_over_lost_records(&self, kv: &mut Kv) {
        if !self.suspended.lost.is_empty() || self.kv.is_tracking_lost_records() {
            kv.set_lost_records(&self.suspended.lost);
        }
    }

    /// Reports the keys of the lost records, once they are found and whenever they change.
    pub(super) fn track_lost_records(
        &mut self,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), StateError> {
        let mut budget = WorkBudget::of_bytes(self.reading_size_bytes);
        let lost = self.kv.track_lost_records(&self.table, &mut budget)?;
        out.extend(lost.map(|lost| IntegrityEvent::Lost(lost).into()));
        Ok(())
    }

    /// Requeues the suspended work whose retry time has come.
    pub(super) fn resume(&mut self, now: Instant) {
        let it = &mut self.suspended;
        it.apply_at.take_if(|at| *at <= now);
        if it.retry_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        self.readings.extend(it.queries.drain(..));
        self.wanted.append(&mut it.feeds);
        let unanswered: BTreeSet<_> = self.readings.iter().map(|(ticket, _)| ticket).collect();
        it.queries_since.retain(|ticket, _| unanswered.contains(ticket));
    }

    /// Suspends applying if a damaged record caused the error, and returns any other error.
    pub(super) fn suspend_entry(
        &mut self,
        now: Instant,
        error: StateError,
        out: &mut Vec<LaneOutput>,
    ) -> Result<Progress, StateError> {
        let StateError::Damage(damage) = error else { return Err(error) };
        // In a replay, a read that originally failed appears as a missing recorded row. That is not
        // real damage, so do not report it.
        let is_replayed = self.table.reader().is_none();
        if !is_replayed {
            report(damage.clone(), true, out)?;
            let it = &mut self.suspended;
            let applied = self.kv.applied().index;
            it.entry_since.take_if(|(index, _)| *index != applied);
            let (_, since) = *it.entry_since.get_or_insert((applied, now));
            if now >= since + it.options.query_timeout() {
                out.push(LaneOutput::Table(TableIn::Repair(RepairIn::EntryStuck(damage))));
            }
        }
        self.suspended.apply_at = Some(now + RETRY_INTERVAL);
        Ok(Progress::Unfinished)
    }

    /// Suspends a query that needs a damaged record, or fails it if it has waited long enough.
    pub(super) fn suspend_query(
        &mut self,
        now: Instant,
        (ticket, mut reading): (Ticket, ReadCursor),
        out: &mut Vec<LaneOutput>,
    ) {
        let it = &mut self.suspended;
        let since = *it.queries_since.entry(ticket).or_insert(now);
        it.retry_at.get_or_insert(now + RETRY_INTERVAL);
        if now < since + it.options.query_timeout() {
            reading.restart();
            it.queries.push((ticket, reading));
        } else {
            let outcome = Outcome::Failed(Failure::Damaged);
            out.push(LaneOutput::Reply(Reply { ticket, outcome, index: Index::ZERO }));
        }
    }

    /// Suspends a feed that needs a damaged record. Once it has waited as long as a query may,
    /// reports the damage to `WatchHub`, which ends the affected streams.
    pub(super) fn suspend_feed(
        &mut self,
        now: Instant,
        wanted: ChangesRequest,
        out: &mut Vec<LaneOutput>,
    ) {
        let it = &mut self.suspended;
        let since = it.feeds_since.iter().find(|(known, _)| *known == wanted).map(|(_, at)| *at);
        if since.is_none() {
            it.feeds_since.push((wanted.clone(), now));
        }
        if now < since.unwrap_or(now) + it.options.query_timeout() {
            it.retry_at.get_or_insert(now + RETRY_INTERVAL);
            it.feeds.push(wanted);
        } else {
            let found = Err(ChangesError::Damaged { newest: self.kv.revision() });
            out.push(LaneOutput::Watch(ChangesResponse { wanted, found }));
        }
    }

    /// Suspends all queries that are ready to run. Used in `step` while the key-value state is not
    /// loaded.
    pub(super) fn wait_for_state(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        self.begin_readings();
        for reading in std::mem::take(&mut self.readings) {
            self.suspend_query(now, reading, out);
        }
    }

    pub(super) fn compare_hashes(
        &mut self,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Damage> {
        let Some(comparison) = &mut self.comparison else { return Ok(()) };
        comparison
            .tick(now, &self.kv, &self.table, out)
            .or_else(|damage| report(damage, false, out))
    }
}

/// Notifies the table lane of a damaged record. Any other damage is returned, because it is fatal.
pub(super) fn report(
    damage: Damage,
    is_blocking: bool,
    out: &mut Vec<LaneOutput>,
) -> Result<(), Damage> {
    if !is_record_damage(&damage) {
        return Err(damage);
    }
    out.push(LaneOutput::Table(TableIn::Repair(RepairIn::ReadFailed { is_blocking })));
    Ok(())
}
