//! The state machine's lane: applies what is committed, answers clients, fills checkpoints.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use kvraft_base::{Damage, Entry, Index, Instant, MemberId, Position, Ticket};
use kvraft_kv::{
    Applied, ChangesWanted, Kv, Progress, Query, Reading, Response, StateError, Versions,
    WorkBudget,
};
use kvraft_store::TableReader;
use serde::{Deserialize, Serialize};

use crate::{
    lane_output::{LaneOutput, MachineIn, NodeIn, Now, Outcome, Reply, TableIn},
    operation_counts::OperationCounts,
    table_reads::{Row, TableReads},
};

mod image;
mod read_ahead;

pub(crate) use image::MachineImage;
pub use read_ahead::ReadAhead;

/// Sizes and paces of the machine.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MachineOptions {
    /// A checkpoint is taken when this much has gathered; also its greatest size, in bytes. Small,
    /// since a large commit stalls the journal's fsync on the same disk.
    pub checkpoint_size_bytes: usize,
    /// A smaller one is taken after this long.
    pub checkpoint_interval: Duration,
    /// With more than this not checkpointed yet, in bytes, the machine stops applying until the
    /// table catches up. What one entry takes beyond a checkpoint's size does not count while it is
    /// checkpointed.
    pub overlay_size_bytes_max: usize,
    /// What queries may read in one turn, in bytes, and what applying may be worth beside that: a
    /// few milliseconds, so that neither a huge range nor a huge deletion delays a heartbeat.
    pub slice_size_bytes: usize,
    /// Entries applied in one turn at most, for the same reason.
    pub apply_count_max: usize,
}

impl Default for MachineOptions {
    fn default() -> Self {
        Self {
            checkpoint_size_bytes: 8 << 20,
            checkpoint_interval: Duration::from_secs(2),
            overlay_size_bytes_max: 64 << 20,
            slice_size_bytes: 1 << 20,
            apply_count_max: 1024,
        }
    }
}

/// A turn that reads for clients should take no longer: heartbeats wait for it.
const READING_TIME_MAX: Duration = Duration::from_millis(50);

/// Once all queries together use more memory than this, large ones are read one at a time.
const GATHERED_SIZE_BYTES_MAX: usize = 32 << 20;

/// One part in so many of a slice is read in any case: other work can make turns long, too.
const SLICE_PARTS: usize = 8;

/// Applies committed entries in order to the key-value state.
///
/// Invariants: `kv.applied()` only grows except when a snapshot is installed; at most one
/// checkpoint is under way; a query is answered only when everything up to its read index is
/// applied; one turn does a bounded piece of work, be it in the middle of an entry or a query, and
/// the rest of it in the next.
#[derive(Debug)]
pub struct MachineLane {
    me: MemberId,
    incarnation: u64,
    options: MachineOptions,
    kv: Kv,
    table: TableReads,
    read_ahead: Option<Box<dyn ReadAhead>>,
    /// Committed, not applied yet: the overlay is full, or the turn was. The first one may be half
    /// applied.
    backlog: VecDeque<Entry>,
    /// Waiting for their read index.
    queries: BTreeMap<(Index, Ticket), Box<Query>>,
    /// Being read, a slice each in turn.
    readings: VecDeque<(Ticket, Reading)>,
    /// How much is read for clients in a turn, in bytes: less while the disk makes turns long, since
    /// heartbeats wait for them.
    reading_size_bytes: usize,
    /// When the last turn began, if it has left something to read.
    reading_since: Option<Instant>,
    /// What those who watch wait for; one question for each feed.
    wanted: Vec<ChangesWanted>,
    /// The checkpoint that the table is writing.
    checkpoint_under_way: Option<Position>,
    /// Bytes by which it is larger than a checkpoint should be, since one entry changes that much.
    checkpoint_excess_bytes: usize,
    /// Everything up to here is in the table.
    checkpointed_upto: Position,
    /// When the pace asks for the next checkpoint; set while something is not checkpointed yet.
    checkpoint_due: Option<Instant>,
    failed: bool,
    /// What applying reads from the table is kept for a recording.
    is_recorded: bool,
    operation_counts: OperationCounts,
}

impl MachineLane {
    /// A machine on the state that the table holds, for a build that knows `versions`.
    ///
    /// # Errors
    /// [`StateError`] when the table cannot be believed, or is of a version that is not known.
    pub fn new(
        me: MemberId,
        incarnation: u64,
        options: MachineOptions,
        versions: Versions,
        reader: TableReader,
    ) -> Result<Self, StateError> {
        let kv = Kv::load(&reader, versions)?;
        let checkpointed_upto = kv.applied();
        Ok(Self {
            me,
            incarnation,
            options,
            kv,
            table: TableReads::new(reader),
            read_ahead: None,
            backlog: VecDeque::new(),
            queries: BTreeMap::new(),
            readings: VecDeque::new(),
            reading_size_bytes: options.slice_size_bytes,
            reading_since: None,
            wanted: Vec::new(),
            checkpoint_under_way: None,
            checkpoint_excess_bytes: 0,
            checkpointed_upto,
            checkpoint_due: None,
            failed: false,
            is_recorded: false,
            operation_counts: OperationCounts::default(),
        })
    }

    /// The key-value state, for status and checkers.
    #[must_use]
    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    /// What it has done since it began.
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
        self.table.reader().expect("only a replay is without a table")
    }

    /// When to step again without input: at once, while work of the last turn is left over.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        if self.failed {
            return Instant::NEVER;
        }
        let revision = self.kv.revision().0;
        let has_changes = self.wanted.iter().any(|wanted| wanted.from.revision <= revision);
        let has_work = self.can_apply() || !self.readings.is_empty() || self.kv.has_removed();
        if has_work || has_changes {
            return Instant::ZERO;
        }
        match (self.checkpoint_under_way, self.checkpoint_due) {
            (None, Some(due)) => due,
            (None | Some(_), None | Some(_)) => Instant::NEVER,
        }
    }

    /// One turn over everything that has arrived.
    pub fn step(&mut self, now: Now, inbox: &mut Vec<MachineIn>, out: &mut Vec<LaneOutput>) {
        if self.failed {
            inbox.clear();
            return;
        }
        if let Err(error) = self.turn(now, inbox, out) {
            self.failed = true;
            if let (StateError::Damage(damage), Some(reader)) = (&error, self.table.reader()) {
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
        // Those of one turn together: many clients that give up at once cost one look at the rest.
        let mut cancelled = BTreeSet::new();
        for input in inbox.drain(..) {
            self.handle(input, &mut cancelled, out);
        }
        if !cancelled.is_empty() {
            self.queries.retain(|(_, waiting), _| !cancelled.contains(waiting));
            self.readings.retain(|(reading, _)| !cancelled.contains(reading));
        }
        self.apply_backlog(out)?;
        // Before the checkpoint that has their compaction.
        let removed = self.kv.take_removed().into_iter();
        out.extend(removed.map(|removed| LaneOutput::Table(TableIn::Remove(removed))));
        self.begin_readings();
        self.pace_reading(now.instant);
        self.read_ahead()?;
        self.read_on(out)?;
        self.tell_changes(out)?;
        self.reading_since = Some(now.instant).filter(|_| !self.readings.is_empty());
        self.checkpoint(now.instant, out);
        Ok(())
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
                self.wanted.push(wanted);
            }
            MachineIn::Checkpointed(position) => self.on_checkpointed(position),
            MachineIn::Checkpoint => self.checkpoint_due = Some(Instant::ZERO),
            MachineIn::Moved(reader) => self.read_from(reader, out),
            MachineIn::Reload { reader, kv } => self.reload(reader, *kv, out),
        }
    }

    fn on_checkpointed(&mut self, position: Position) {
        // The room of what the table has removed is free once nobody reads it.
        self.table.refresh();
        if self.checkpoint_under_way != Some(position) {
            return; // Of a table that an installed snapshot has replaced.
        }
        (self.checkpoint_under_way, self.checkpoint_excess_bytes) = (None, 0);
        self.checkpointed_upto = position;
        self.kv.on_checkpointed(position);
    }

    fn read_from(&mut self, reader: TableReader, out: &mut Vec<LaneOutput>) {
        let old = self.table.replace(reader);
        out.extend(old.map(|old| LaneOutput::Table(TableIn::Close(old))));
    }

    fn reload(&mut self, reader: TableReader, kv: Kv, out: &mut Vec<LaneOutput>) {
        assert!(
            self.kv.applied().index <= kv.applied().index,
            "a snapshot never takes the state back"
        );
        let position = kv.applied();
        if kv.limits() != self.kv.limits() {
            out.push(LaneOutput::Node(NodeIn::Limits(kv.limits())));
        }
        self.kv = kv;
        self.read_from(reader, out);
        (self.checkpoint_under_way, self.checkpoint_excess_bytes) = (None, 0);
        self.checkpointed_upto = position;
        self.checkpoint_due = None;
        self.backlog.clear();
        // What the queries under way had found is of the old state: their next slice begins anew.
        for (_, reading) in &mut self.readings {
            reading.begin_again();
        }
        let members = self.kv.members().cloned();
        out.push(self.version_news());
        let leases = self.kv.leases().map(|(lease, time)| (lease, Some(time))).collect();
        out.push(LaneOutput::Node(NodeIn::Leases { all: true, leases }));
        out.push(LaneOutput::Node(NodeIn::Reloaded { position, members }));
    }

    fn can_apply(&self) -> bool {
        // A huge entry that is being checkpointed must not keep the next ones waiting for that.
        let size_bytes = self.kv.overlay_size_bytes().saturating_sub(self.checkpoint_excess_bytes);
        let has_room = size_bytes < self.options.overlay_size_bytes_max;
        !self.backlog.is_empty() && (has_room || self.kv.is_applying())
    }

    fn apply_backlog(&mut self, out: &mut Vec<LaneOutput>) -> Result<(), StateError> {
        let before = self.kv.applied().index;
        let (version, limits) = (self.kv.cluster_version(), self.kv.limits());
        let (mut answered, mut leases) = (Vec::new(), Vec::new());
        self.table.set_recording(self.is_recorded);
        let mut budget = WorkBudget::of_bytes(self.options.slice_size_bytes);
        for _ in 0..self.options.apply_count_max {
            if budget.is_spent() || !self.can_apply() {
                break;
            }
            let Some(entry) = self.backlog.front() else {
                break;
            };
            // Else it is contained in an installed snapshot.
            if self.kv.applied().index < entry.index {
                match self.kv.apply_within(&self.table, entry, &mut budget)? {
                    Progress::Unfinished => break,
                    Progress::Done(None) => {}
                    Progress::Done(Some(applied)) => {
                        let changed = applied.result.as_ref().map_or(&[][..], Response::leases);
                        leases.extend(changed.iter().map(|lease| (*lease, self.kv.lease(*lease))));
                        if let (Ok(response), false) = (&applied.result, applied.duplicate) {
                            self.operation_counts.add_response(response);
                        }
                        self.reply(applied, &mut answered, out);
                    }
                }
            }
            self.backlog.pop_front();
        }
        self.table.set_recording(false);
        if !leases.is_empty() {
            out.push(LaneOutput::Node(NodeIn::Leases { all: false, leases }));
        }
        // Sent before the applied index, so that a leader never acts on outdated limits.
        if limits != self.kv.limits() {
            out.push(LaneOutput::Node(NodeIn::Limits(self.kv.limits())));
        }
        let index = self.kv.applied().index;
        if before < index || self.kv.is_applying() {
            out.push(LaneOutput::Node(NodeIn::Applied { index, answered }));
        }
        if version < self.kv.cluster_version() {
            out.push(self.version_news());
        }
        Ok(())
    }

    fn version_news(&self) -> LaneOutput {
        let (version, founding) = (self.kv.cluster_version(), self.kv.founding());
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

    /// Takes up the queries whose read index is applied.
    fn begin_readings(&mut self) {
        let applied = self.kv.applied().index;
        while let Some(first) = self.queries.first_entry() {
            let (at, ticket) = *first.key();
            if applied < at {
                break;
            }
            self.readings.push_back((ticket, Reading::new(first.remove())));
        }
    }

    fn pace_reading(&mut self, now: Instant) {
        let Some(since) = self.reading_since else { return };
        let size_bytes = match READING_TIME_MAX < now.since(since) {
            true => self.reading_size_bytes / 2,
            false => self.reading_size_bytes * 2,
        };
        let size_bytes_max = self.options.slice_size_bytes;
        self.reading_size_bytes =
            size_bytes.clamp(size_bytes_max.div_ceil(SLICE_PARTS), size_bytes_max);
    }

    /// Reads a turn's worth, each query a part of it. When what they hold together is over the
    /// bound, the first large one goes on until it is answered, and small ones beside it.
    fn read_on(&mut self, out: &mut Vec<LaneOutput>) -> Result<(), Damage> {
        let mut budget = WorkBudget::of_bytes(self.reading_size_bytes);
        let is_full = self.gathered_size_bytes() > GATHERED_SIZE_BYTES_MAX;
        let mut is_turn_of_small = false;
        while !budget.is_spent() {
            is_turn_of_small = is_full && !is_turn_of_small;
            let Some((ticket, mut reading)) = self.next_reading(is_turn_of_small) else {
                break;
            };
            let mut part = budget.take_part();
            let answer = self.kv.read_within(&self.table, &mut reading, &mut part)?;
            budget.give_back(part);
            if let Some(answer) = answer {
                if let Ok(answer) = &answer {
                    self.operation_counts.add_answer(answer);
                }
                let outcome = Outcome::Answered(answer);
                out.push(LaneOutput::Reply(Reply { ticket, outcome, index: reading.index() }));
            } else if self.gathered_size_bytes() > GATHERED_SIZE_BYTES_MAX {
                self.readings.push_front((ticket, reading));
            } else {
                self.readings.push_back((ticket, reading));
            }
        }
        Ok(())
    }

    /// Answers who watches, if there is anything new.
    fn tell_changes(&mut self, out: &mut Vec<LaneOutput>) -> Result<(), Damage> {
        let mut budget = WorkBudget::of_bytes(self.reading_size_bytes);
        for wanted in std::mem::take(&mut self.wanted) {
            let mut part = budget.take_part();
            match self.kv.changes(&self.table, &wanted, &mut part)? {
                Some(changes) => out.push(LaneOutput::Watch(changes)),
                None => self.wanted.push(wanted),
            }
        }
        Ok(())
    }

    /// The first query that can be read now: some have to wait for a compaction.
    fn next_reading(&mut self, is_turn_of_small: bool) -> Option<(Ticket, Reading)> {
        let mut ready =
            self.readings.iter().enumerate().filter(|(_, (_, reading))| self.kv.can_read(reading));
        // Looked for only then: there may be thousands that are not.
        let small = if is_turn_of_small {
            ready.clone().find(|(_, (_, reading))| reading.is_small())
        } else {
            None
        };
        let (place, _) = small.or_else(|| ready.next())?;
        self.readings.remove(place)
    }

    /// Bytes that the queries under way hold.
    fn gathered_size_bytes(&self) -> usize {
        self.readings.iter().map(|(_, reading)| reading.size_bytes()).sum()
    }

    fn checkpoint(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        if self.checkpoint_under_way.is_some() {
            return;
        }
        if self.kv.applied() == self.checkpointed_upto {
            self.checkpoint_due = None;
            return;
        }
        let due = *self.checkpoint_due.get_or_insert(now + self.options.checkpoint_interval);
        let full = self.options.checkpoint_size_bytes <= self.kv.overlay_size_bytes();
        if now < due && !full {
            return;
        }
        self.checkpoint_due = None;
        if let Some(pending) = self.kv.pending_checkpoint(self.options.checkpoint_size_bytes) {
            self.checkpoint_under_way = Some(pending.applied());
            let size_bytes_max = self.options.checkpoint_size_bytes;
            self.checkpoint_excess_bytes = pending.size_bytes().saturating_sub(size_bytes_max);
            let (index, size_bytes) = (pending.applied().index, pending.size_bytes() as u64);
            out.push(LaneOutput::Table(TableIn::Commit(pending)));
            out.push(LaneOutput::Node(NodeIn::CheckpointStarted { index, size_bytes }));
        }
    }
}
