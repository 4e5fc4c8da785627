//! The state machine lane: applies committed entries, replies to clients and prepares checkpoints.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kvraft_base::{Damage, Entry, Index, Instant, MemberId, Position, Ticket};
use kvraft_kv::{
    Applied, ChangesRequest, IndexOptions, Kv, Progress, Query, ReadCursor, ReadOptions, Response,
    StateError, Versions, WorkBudget,
};
use kvraft_store::TableReader;
use serde::{Deserialize, Serialize};

use crate::{
    integrity::comparison::Comparison,
    lanes::machine::{
        operation_counts::OperationCounts,
        table_reads::{Row, TableReads},
    },
    messages::{LaneOutput, MachineIn, NodeIn, Now, Outcome, Reply, TableIn},
};

mod caches;
mod damage;
mod demand;
mod image;
pub(crate) mod operation_counts;
mod prefetch;
mod read_ahead;
pub(crate) mod table_reads;
mod transient;

use damage::Suspended;
use demand::DemandReport;
pub(crate) use image::MachineImage;
use prefetch::Prefetching;
pub use read_ahead::ReadAhead;

/// Size limits and intervals of the state machine lane.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MachineOptions {
    /// The size, in bytes, of the changes held in memory (the overlay) that triggers a checkpoint.
    /// It also limits a checkpoint's size, unless one large entry exceeds it. It is small because a
    /// large commit stalls the journal's fsync on the same disk.
    pub checkpoint_size_bytes: usize,
    /// The time after which in-memory changes are checkpointed even if they are smaller than
    /// `checkpoint_size_bytes`.
    pub checkpoint_interval: Duration,
    /// The size, in bytes, of the changes held in memory (the overlay) above which no more entries
    /// are applied until a checkpoint completes. If one large entry makes a checkpoint exceed
    /// `checkpoint_size_bytes`, the excess does not count towards this limit.
    pub overlay_size_bytes_max: usize,
    /// The bytes that one call of `step` may process, counted separately for queries and for
    /// applying entries. That takes a few milliseconds, so that neither a huge range nor a huge
    /// deletion delays a heartbeat.
    pub slice_size_bytes: usize,
    /// The maximum number of entries applied in one call of `step`, so that heartbeats are not
    /// delayed.
    pub apply_count_max: usize,
    /// The sizes of the key index's parts. A replay does not depend on them.
    #[serde(skip)]
    pub index: IndexOptions,
    /// The size thresholds of reads. Two affect applying entries: a recording stores
    /// `inline_size_bytes_max`, and the keys of a full memtable fit within any
    /// `heads_size_bytes_max` that a memory limit sets.
    #[serde(skip)]
    pub reads: ReadOptions,
}

impl Default for MachineOptions {
    fn default() -> Self {
        Self {
            checkpoint_size_bytes: 8 << 20,
            checkpoint_interval: Duration::from_secs(2),
            overlay_size_bytes_max: 64 << 20,
            slice_size_bytes: 1 << 20,
            apply_count_max: 1024,
            index: IndexOptions::default(),
            reads: ReadOptions::default(),
        }
    }
}

/// The target for the maximum duration of a call of `step` that serves reads. Longer calls would
/// delay heartbeats.
const READING_TIME_MAX: Duration = Duration::from_millis(50);

/// The read budget never shrinks below `slice_size_bytes / SLICE_PARTS`, because a slow call of
/// `step` may have another cause than reads.
const SLICE_PARTS: usize = 8;

/// Writing a small entry takes several times its size in memory, so the number of entries also
/// starts a checkpoint: one entry for this much of `checkpoint_size_bytes`.
const CHECKPOINT_BYTES_PER_ENTRY: u64 = 2 << 10;

/// A checkpoint of fewer entries would save little memory, and cost as many syncs.
const CHECKPOINT_ENTRY_COUNT_MIN: u64 = 4096;

/// Applies committed entries in order to the key-value state.
///
/// Invariants:
/// - `kv.applied()` only grows, except when a snapshot is installed;
/// - at most one checkpoint is in progress;
/// - a query is answered only when everything up to its read index is applied;
/// - a turn does a bounded amount of work, and may leave the rest of an entry or query to the next.
#[derive(Debug)]
pub struct MachineLane {
    me: MemberId,
    incarnation: u64,
    options: MachineOptions,
    kv: Kv,
    table: TableReads,
    read_ahead: Option<Box<dyn ReadAhead>>,
    prefetching: Prefetching,
    /// Committed entries not yet applied, because too many changes await a checkpoint or a flush,
    /// or the last call of `step` used up its work budget. The first may be partially applied.
    backlog: VecDeque<Entry>,
    /// Queries waiting for their read index.
    queries: BTreeMap<(Index, Ticket), Box<Query>>,
    /// Queries in progress. They are served round-robin, a limited number of bytes at a time.
    readings: VecDeque<(Ticket, ReadCursor)>,
    /// The bytes that queries may read in one call of `step`. The budget shrinks while a slow disk
    /// makes these calls long, because long calls delay heartbeats.
    reading_size_bytes: usize,
    /// The start time of the last call of `step`, if it left queries unfinished.
    reading_since: Option<Instant>,
    /// Requests from `WatchHub` that are waiting for new key changes, one per watch feed.
    wanted: Vec<ChangesRequest>,
    /// The oldest revision that a prompt watcher needs.
    keep_from: Option<i64>,
    /// The first revision that no checkpoint includes. Without watchers, the changes are kept from
    /// here on, because a watcher's first request may still be on its way.
    uncheckpointed_from: i64,
    /// The checkpoint that the table is writing.
    pending_checkpoint_at: Option<Position>,
    /// The bytes by which the checkpoint in progress exceeds `checkpoint_size_bytes` because of a
    /// single large entry.
    checkpoint_excess_bytes: usize,
    /// The position of the last log entry whose effects are in the table.
    checkpointed_upto: Position,
    /// When the next periodic checkpoint is due. Set while there are in-memory changes to
    /// checkpoint.
    checkpoint_due: Option<Instant>,
    cache_expiry_due: Instant,
    failed: bool,
    /// Whether rows read from the table while applying are retained for a recording.
    is_recorded: bool,
    operation_counts: OperationCounts,
    suspended: Suspended,
    demand: DemandReport,
    /// `None` in a replay.
    comparison: Option<Comparison>,
}

impl MachineLane {
    /// Loads the state from the table, for a build that supports `versions`.
    ///
    /// # Errors
    /// [`StateError`] if the table is damaged or has an unsupported version.
    pub fn new(
        me: MemberId,
        incarnation: u64,
        options: MachineOptions,
        versions: Versions,
        reader: TableReader,
    ) -> Result<Self, StateError> {
        let (mut kv, suspended) = damage::load(&reader, versions)?;
        kv.set_index_options(options.index);
        kv.set_read_options(options.reads);
        let checkpointed_upto = kv.applied();
        Ok(Self {
            demand: DemandReport::new(kv.disk_demand()),
            keep_from: None,
            uncheckpointed_from: kv.revision().0 + 1,
            me,
            incarnation,
            options,
            kv,
            table: TableReads::new(reader),
            read_ahead: None,
            prefetching: Prefetching::default(),
            backlog: VecDeque::new(),
            queries: BTreeMap::new(),
            readings: VecDeque::new(),
            reading_size_bytes: options.slice_size_bytes,
            reading_since: None,
            wanted: Vec::new(),
            pending_checkpoint_at: None,
            checkpoint_excess_bytes: 0,
            checkpointed_upto,
            checkpoint_due: None,
            cache_expiry_due: Instant::ZERO,
            failed: false,
            is_recorded: false,
            operation_counts: OperationCounts::default(),
            suspended,
            comparison: None,
        })
    }

    /// The key-value state, for status and checkers.
    #[must_use]
    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    /// The highest read index that a query waits for, or 0.
    pub(crate) fn awaited_index(&self) -> Index {
        self.queries.last_key_value().map_or(Index::ZERO, |((index, _), _)| *index)
    }

    /// The counts of operations since the lane started.
    #[must_use]
    pub fn operation_counts(&self) -> OperationCounts {
        self.operation_counts
    }

    /// Read access to the table.
    ///
    /// # Panics
    /// In a replay, which has no table.
    #[must_use]
    pub fn reader(&self) -> &TableReader {
        self.table.reader().expect("only a replay has no table")
    }

    /// The time at which the lane must be stepped even without input. It is due immediately if the
    /// last call of `step` left work unfinished.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        if self.failed {
            return Instant::NEVER;
        }
        if self.is_loading() {
            return self.suspended.deadline();
        }
        let revision = self.kv.watchable_revision();
        let has_changes = self.wanted.iter().any(|wanted| wanted.from.revision <= revision);
        // A query may wait for an unfinished entry, which itself waits for a flush or a repair.
        let can_read = self.readings.iter().any(|(_, reading)| self.kv.can_read(reading));
        let has_work = self.can_apply() || can_read || self.kv.has_removed();
        let has_work = has_work || self.kv.is_expanding() || self.kv.is_tracking_lost_records();
        if has_work || has_changes || self.demand.is_measuring || self.kv.has_index_requests() {
            return Instant::ZERO;
        }
        // Only one checkpoint is written at a time, and its completion arrives as an input.
        let checkpoint =
            if self.pending_checkpoint_at.is_none() { self.checkpoint_due } else { None };
        let comparison = self.comparison.as_ref().map(Comparison::deadline);
        let deadlines = [checkpoint, comparison, self.kv.pin_deadline()];
        deadlines.into_iter().flatten().fold(self.suspended.deadline(), Instant::min)
    }

    /// Processes all inputs in `inbox` as one batch.
    pub fn step(&mut self, now: Now, inbox: &mut Vec<MachineIn>, out: &mut Vec<LaneOutput>) {
        if self.failed {
            inbox.clear();
            return;
        }
        if let Err(error) = self.turn(now, inbox, out) {
            self.failed = true;
            if let StateError::Damage(damage) = &error
                && let Some(reader) = self.table.reader()
            {
                reader.mark_damaged(damage);
            }
            out.push(LaneOutput::Fatal(error.into()));
        }
    }

    fn turn(
        &mut self,
        now: Now,
        inbox: &mut Vec<MachineIn>,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), StateError> {
        // Collect all cancellations first, so that the query queues are scanned only once.
        let mut cancelled = BTreeSet::new();
        for input in inbox.drain(..) {
            self.handle(input, &mut cancelled, out);
        }
        if !cancelled.is_empty() {
            self.queries.retain(|(_, waiting), _| !cancelled.contains(waiting));
            self.readings.retain(|(reading, _)| !cancelled.contains(reading));
            self.suspended.cancel(&cancelled);
        }
        self.resume(now.instant);
        if self.is_loading() {
            self.wait_for_state(now.instant, out);
            return Ok(());
        }
        let auth_before = self.kv.auth_status();
        self.keep_watched_changes(now.instant);
        self.apply_backlog(now.instant, out)?;
        if !self.backlog.is_empty() && self.kv.is_flush_overdue() {
            self.expedite_flush();
        }
        let auth = self.kv.auth_status();
        if auth.enabled && auth != auth_before {
            // The journal records a commit only with its next write. Without a checkpoint, a
            // restart without a quorum would leave this change undecided, and permissions unknown.
            self.checkpoint_due = Some(Instant::ZERO);
        }
        self.track_lost_records(out)?;
        // `TableLane` must receive the list of compacted records before the checkpoint that
        // contains the compaction.
        let removed = self.kv.take_removed().into_iter();
        out.extend(removed.map(|removed| LaneOutput::Table(TableIn::Remove(removed))));
        let requests = self.kv.take_index_requests().into_iter().map(Box::new);
        out.extend(requests.map(|request| LaneOutput::Table(TableIn::Index(request))));
        self.begin_readings();
        self.start_prefetch();
        self.pace_reading(now.instant);
        self.read_ahead().or_else(|damage| damage::report(damage, false, out))?;
        self.continue_reads(now.instant, out)?;
        self.send_changes(now.instant, out)?;
        self.compare_hashes(now.instant, out)?;
        self.reading_since = if self.readings.is_empty() { None } else { Some(now.instant) };
        self.checkpoint(now.instant, out);
        self.keep_watched_changes(now.instant);
        self.expire_cached_records(now.instant);
        Ok(())
    }

    fn keep_watched_changes(&mut self, now: Instant) {
        self.kv.keep_changes_from(self.keep_from.unwrap_or(self.uncheckpointed_from), now);
    }

    /// Hurries the flush that the next entry waits for, and the checkpoint that the flush needs.
    fn expedite_flush(&mut self) {
        self.kv.expedite_flush();
        self.checkpoint_due = Some(Instant::ZERO);
    }

    fn handle(
        &mut self,
        input: MachineIn,
        cancelled: &mut BTreeSet<Ticket>,
        out: &mut Vec<LaneOutput>,
    ) {
        match input {
            MachineIn::Committed(entries) => self.backlog.extend(entries),
            MachineIn::Query { ticket, at, query } => {
                self.queries.insert((at, ticket), query);
            }
            MachineIn::Cancel(ticket) => {
                cancelled.insert(ticket);
            }
            MachineIn::Changes(wanted) => {
                self.wanted.retain(|other| other.feed != wanted.feed);
                self.suspended.supersede(wanted.feed);
                self.keep_from = wanted.keep_from;
                self.wanted.push(wanted);
            }
            MachineIn::Checkpointed(position) => self.on_checkpointed(position),
            MachineIn::Checkpoint => self.checkpoint_due = Some(Instant::ZERO),
            MachineIn::MeasureKeys => self.demand.is_measuring = true,
            MachineIn::Indexed(update) => {
                self.table.refresh();
                self.kv.on_index_update(*update);
            }
            MachineIn::Prefetched { has_missed } => self.on_prefetched(has_missed),
            MachineIn::Moved(reader) => self.read_from(reader, out),
            MachineIn::Comparison(input) => {
                // The hashes of a state that lacks its keys would differ from everyone else's.
                let kv = if self.suspended.is_loading { None } else { Some(&self.kv) };
                if let Some(comparison) = &mut self.comparison {
                    comparison.handle(input, kv, out);
                }
            }
            MachineIn::LostRecords(row_keys) => self.on_lost_records(row_keys),
            MachineIn::Reload { reader, kv } => self.reload(reader, *kv, out),
        }
    }

    fn on_checkpointed(&mut self, position: Position) {
        // Drop the old view, because the space of removed rows is freed only once no view
        // references them.
        self.table.refresh();
        self.suspended.retry_now();
        if self.pending_checkpoint_at != Some(position) {
            return; // The checkpoint belongs to a table that a snapshot has replaced.
        }
        self.pending_checkpoint_at = None;
        self.checkpoint_excess_bytes = 0;
        self.checkpointed_upto = position;
        self.kv.on_checkpointed(position);
    }

    fn read_from(&mut self, reader: TableReader, out: &mut Vec<LaneOutput>) {
        let old = self.table.replace(reader);
        out.extend(old.map(|old| LaneOutput::Table(TableIn::Close(old))));
    }

    fn reload(&mut self, reader: TableReader, mut kv: Kv, out: &mut Vec<LaneOutput>) {
        kv.set_index_options(self.options.index);
        kv.set_read_options(self.options.reads);
        assert!(
            self.kv.applied().index <= kv.applied().index,
            "a snapshot is never older than the state"
        );
        self.hand_over_lost_records(&mut kv);
        let position = kv.applied();
        self.suspended.retry_now();
        if let Some(comparison) = &mut self.comparison {
            comparison.abandon();
        }
        if std::mem::take(&mut self.suspended.is_loading) && position == self.kv.applied() {
            // This is the server's own state, now loadable after a repair. Unlike a snapshot, it
            // leaves the backlog and the checkpoint state valid.
            self.kv = kv;
            return self.read_from(reader, out);
        }
        if kv.limits() != self.kv.limits() {
            out.push(LaneOutput::Node(NodeIn::Limits(kv.limits())));
        }
        self.kv = kv;
        self.read_from(reader, out);
        self.pending_checkpoint_at = None;
        self.checkpoint_excess_bytes = 0;
        self.checkpointed_upto = position;
        self.checkpoint_due = None;
        self.uncheckpointed_from = self.kv.revision().0 + 1;
        self.backlog.clear();
        // Partial query results are from the old state, so each query starts over when it is next
        // served.
        for (_, reading) in &mut self.readings {
            reading.restart();
        }
        let members = self.kv.members().cloned();
        out.push(self.version_output());
        let leases = self.kv.leases().map(|(lease, time)| (lease, Some(time))).collect();
        out.push(LaneOutput::Node(NodeIn::Leases { all: true, leases }));
        out.push(LaneOutput::Node(NodeIn::Reloaded { position, members }));
    }

    fn can_apply(&self) -> bool {
        // Do not count the excess size of a checkpoint that holds one huge entry. Otherwise that
        // checkpoint would block the following entries.
        let size_bytes = self.kv.overlay_size_bytes().saturating_sub(self.checkpoint_excess_bytes);
        let has_room = size_bytes < self.options.overlay_size_bytes_max;
        let is_waiting = self.backlog.is_empty() || self.suspended.apply_at.is_some();
        let may_proceed = (has_room && self.is_prefetched()) || self.kv.is_applying();
        !is_waiting && may_proceed && !self.kv.is_flush_overdue()
    }

    fn apply_backlog(&mut self, now: Instant, out: &mut Vec<LaneOutput>) -> Result<(), StateError> {
        assert!(!self.is_loading(), "no entry is applied until the state is loaded");
        let before = self.kv.applied().index;
        let version = self.kv.cluster_version();
        let limits = self.kv.limits();
        let mut answered = Vec::new();
        let mut leases = Vec::new();
        self.table.set_recording(self.is_recorded && !self.kv.is_index_on_disk());
        let mut budget = WorkBudget::of_bytes(self.options.slice_size_bytes);
        for _ in 0..self.options.apply_count_max {
            if budget.is_spent() || !self.can_apply() {
                break;
            }
            let Some(entry) = self.backlog.front() else {
                break;
            };
            // Skip entries that an installed snapshot already contains.
            if self.kv.applied().index < entry.index {
                let progress = self.kv.apply_within(&self.table, entry, &mut budget);
                match progress.or_else(|error| self.suspend_entry(now, error, out))? {
                    Progress::Unfinished => break,
                    Progress::Done(None) => {}
                    Progress::Done(Some(applied)) => {
                        let changed = applied.result.as_ref().map_or(&[][..], Response::leases);
                        leases.extend(changed.iter().map(|lease| (*lease, self.kv.lease(*lease))));
                        if let Ok(response) = &applied.result
                            && !applied.duplicate
                        {
                            self.operation_counts.add_response(response);
                        }
                        self.reply(applied, &mut answered, out);
                    }
                }
                if let Some(comparison) = &mut self.comparison {
                    comparison.on_applied(&self.kv);
                }
            }
            self.backlog.pop_front();
            self.note_misses();
        }
        self.table.set_recording(false);
        // This runs even if the overlay is full, because checkpoints wait for it.
        let has_expanded = self.expand_deletion()?;
        self.report_demand(out)?;
        if !leases.is_empty() {
            out.push(LaneOutput::Node(NodeIn::Leases { all: false, leases }));
        }
        // Report new limits to `Node` before the applied index, so that a leader never acts on
        // outdated limits.
        if limits != self.kv.limits() {
            out.push(LaneOutput::Node(NodeIn::Limits(self.kv.limits())));
        }
        let index = self.kv.applied().index;
        assert!(before <= index, "the applied index never decreases");
        let is_continuing = self.kv.is_applying() && self.can_apply();
        if before < index || is_continuing || has_expanded {
            out.push(LaneOutput::Node(NodeIn::Applied { index, answered }));
        }
        if version < self.kv.cluster_version() {
            out.push(self.version_output());
        }
        Ok(())
    }

    /// Continues the expansion of a large deletion. Returns false if there is none.
    fn expand_deletion(&mut self) -> Result<bool, Damage> {
        if !self.kv.is_expanding() {
            return Ok(false);
        }
        // A write needs several turns, so each of them expands only a part of a slice.
        let mut budget = WorkBudget::of_bytes(self.options.slice_size_bytes).take_part();
        self.kv.expand_deletion(&self.table, &mut budget)?;
        if let Some(comparison) = &mut self.comparison {
            comparison.on_applied(&self.kv);
        }
        Ok(true)
    }

    fn version_output(&self) -> LaneOutput {
        let version = self.kv.cluster_version();
        let founding = self.kv.founding();
        LaneOutput::Node(NodeIn::Version { version, founding })
    }

    fn reply(&self, applied: Applied, answered: &mut Vec<Ticket>, out: &mut Vec<LaneOutput>) {
        let origin = applied.origin;
        if origin.member != self.me || origin.incarnation != self.incarnation {
            return;
        }
        answered.push(origin.ticket);
        out.push(LaneOutput::Reply(Reply {
            ticket: origin.ticket,
            outcome: Outcome::Done(applied.result),
            index: applied.position.index,
        }));
    }

    /// Starts the queries whose read index has been applied.
    fn begin_readings(&mut self) {
        let applied = self.kv.applied().index;
        while let Some(first) = self.queries.first_entry() {
            let (at, ticket) = *first.key();
            if applied < at {
                break;
            }
            let query = first.remove();
            self.begin_reading(ticket, query);
        }
    }

    fn pace_reading(&mut self, now: Instant) {
        let Some(since) = self.reading_since else { return };
        let size_bytes = if READING_TIME_MAX < now.since(since) {
            self.reading_size_bytes / 2
        } else {
            self.reading_size_bytes * 2
        };
        let size_bytes_max = self.options.slice_size_bytes;
        self.reading_size_bytes =
            size_bytes.clamp(size_bytes_max.div_ceil(SLICE_PARTS), size_bytes_max);
    }

    /// Continues the queries in progress, giving each a share of the read budget for this call of
    /// `step`. While the buffered results exceed the memory limit, only small queries and the first
    /// large one proceed.
    fn continue_reads(&mut self, now: Instant, out: &mut Vec<LaneOutput>) -> Result<(), Damage> {
        assert!(!self.is_loading(), "no query is answered until the state is loaded");
        let mut budget = WorkBudget::of_bytes(self.reading_size_bytes);
        let is_full = self.gathered_size_bytes() > self.options.reads.gathered_size_bytes_max;
        let mut is_turn_of_small = false;
        while !budget.is_spent() {
            // Alternate, so that neither the small queries nor the large one can starve.
            is_turn_of_small = is_full && !is_turn_of_small;
            let Some((ticket, mut reading)) = self.next_reading(is_turn_of_small) else {
                break;
            };
            let mut part = budget.take_part();
            let answer = self.kv.read_within(&self.table, &mut reading, &mut part);
            budget.refund(part);
            let answer = match answer {
                Ok(answer) => answer,
                Err(damage) => {
                    // A peer may have an intact copy of the record, so the query waits for the
                    // repair.
                    damage::report(damage, false, out)?;
                    self.suspend_query(now, (ticket, reading), out);
                    continue;
                }
            };
            if let Some(answer) = answer {
                if let Ok(answer) = &answer {
                    self.operation_counts.add_answer(answer);
                }
                let outcome = Outcome::Answered(answer);
                out.push(LaneOutput::Reply(Reply { ticket, outcome, index: reading.index() }));
            } else if self.gathered_size_bytes() > self.options.reads.gathered_size_bytes_max {
                // Finishing one query frees its memory, whereas rotating would let all of them
                // grow.
                self.readings.push_front((ticket, reading));
            } else {
                self.readings.push_back((ticket, reading));
            }
        }
        Ok(())
    }

    /// Sends new changes, if any, to the watch feeds.
    fn send_changes(&mut self, now: Instant, out: &mut Vec<LaneOutput>) -> Result<(), Damage> {
        let mut budget = WorkBudget::of_bytes(self.reading_size_bytes);
        for wanted in std::mem::take(&mut self.wanted) {
            let mut part = budget.take_part();
            match self.kv.changes(&self.table, &wanted, &mut part) {
                Ok(Some(changes)) => out.push(LaneOutput::Watch(changes)),
                Ok(None) => self.wanted.push(wanted),
                Err(damage) => {
                    damage::report(damage, false, out)?;
                    self.suspend_feed(now, wanted, out);
                }
            }
        }
        Ok(())
    }

    /// Takes the first query that can proceed, skipping those that wait for a compaction. If
    /// `is_turn_of_small` is set, prefers a small query.
    fn next_reading(&mut self, is_turn_of_small: bool) -> Option<(Ticket, ReadCursor)> {
        let mut ready =
            self.readings.iter().enumerate().filter(|(_, (_, reading))| self.kv.can_read(reading));
        // Search for a small query only when necessary, because there may be thousands of large
        // queries.
        let small = if is_turn_of_small {
            ready.clone().find(|(_, (_, reading))| reading.is_small())
        } else {
            None
        };
        let (place, _) = small.or_else(|| ready.next())?;
        self.readings.remove(place)
    }

    /// The bytes buffered by queries in progress.
    fn gathered_size_bytes(&self) -> usize {
        self.readings.iter().map(|(_, reading)| reading.size_bytes()).sum()
    }

    fn has_full_checkpoint(&self) -> bool {
        let size_bytes_max = self.options.checkpoint_size_bytes;
        let count_max = size_bytes_max as u64 / CHECKPOINT_BYTES_PER_ENTRY;
        let count = self.kv.applied().index.0 - self.checkpointed_upto.index.0;
        self.kv.overlay_size_bytes() >= size_bytes_max
            || count >= count_max.max(CHECKPOINT_ENTRY_COUNT_MIN)
    }

    fn checkpoint(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        if self.pending_checkpoint_at.is_some() || self.kv.is_expanding() {
            return;
        }
        if self.kv.applied() == self.checkpointed_upto {
            self.checkpoint_due = None;
            return;
        }
        // The interval starts with the first unsaved entry, so later entries cannot postpone it.
        let due = *self.checkpoint_due.get_or_insert(now + self.options.checkpoint_interval);
        if now < due && !self.has_full_checkpoint() {
            return;
        }
        self.checkpoint_due = None;
        if let Some(pending) = self.kv.pending_checkpoint(self.options.checkpoint_size_bytes) {
            self.pending_checkpoint_at = Some(pending.applied());
            self.uncheckpointed_from = pending.revision() + 1;
            let size_bytes_max = self.options.checkpoint_size_bytes;
            self.checkpoint_excess_bytes = pending.size_bytes().saturating_sub(size_bytes_max);
            let index = pending.applied().index;
            let size_bytes = pending.size_bytes() as u64;
            assert!(self.checkpointed_upto.index <= index, "checkpoints are written in log order");
            assert!(index <= self.kv.applied().index, "a checkpoint holds only applied entries");
            out.push(LaneOutput::Table(TableIn::Commit(pending)));
            out.push(LaneOutput::Node(NodeIn::CheckpointStarted { index, size_bytes }));
        }
    }
}
