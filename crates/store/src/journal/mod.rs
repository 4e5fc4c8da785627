//! The journal: the log and the hard state, in a sequence of checksummed segments.
//!
//! Each [`Write`] becomes one batch, which is written immediately. A single sync makes all batches
//! written so far durable. Each batch records the hard state and the preceding position. It also
//! *attests* the earlier data: it records which batches and entries were already durable when it
//! was written. Recovery uses this to distinguish a torn tail, which was never acknowledged, from
//! damage to acknowledged data. [`tail`] does so for the last batches.
//!
//! Invariants:
//! - a segment is synced before a later one exists, and appears atomically, by rename;
//! - batches are sector-aligned, so writing one never touches the bytes of another;
//! - each header records a durable size of its file that reaches beyond its own batch, and a file
//!   never shrinks. Wherever another program cuts a segment, the last remaining header reveals it;
//! - the journal never appends over unrecognized data: recovery starts a new segment instead, whose
//!   header states how much of the earlier segments belongs to the log;
//! - after a failure, all operations except reads are rejected;
//! - only a read-only journal may have lost its end, or have no segment;
//! - after damage has cost entries, no segment changes before the first write.
//!
//! The journal does not cache entries (consensus keeps the recent ones). A damaged region remains
//! until its segment is released, which [`Journal::verify`] brings forward.

mod bounds;
mod clean_stop;
mod configurations;
mod detached;
pub(crate) mod layout;
mod new_cluster;
mod newest;
mod preallocate;
mod recover;
mod release;
mod replay;
mod scan;
mod segment_files;
mod tail;
mod verify;
mod zero_fill;

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::{
    Damage, Disk, DiskError, DiskErrorKind, DiskFile, Entry, EntryKind, HardState, Index, Members,
    Position, Term, Write, Writer,
};

use self::bounds::Bounds;
use self::configurations::Configurations;
use self::layout::{
    BatchHeader, Parsed, SECTOR, SegmentHeader, SegmentKind, batch_size, encode_batch, parse_batch,
    segment_path,
};
use self::segment_files::{FILL_BYTES, create_segment};
use self::zero_fill::ZeroFill;
pub use self::{
    bounds::LostTail,
    release::{LAGGING_RETENTION_FACTOR, RetentionBounds},
    verify::JournalFindings,
};
pub(crate) use self::{
    layout::DIR,
    new_cluster::{NewLog, check_log, publish_new_cluster_segment},
    recover::{InspectedJournal, Loss, inspect, list_segments},
    scan::{Part, Scan, scan},
    segment_files::{
        check_unused, clear_unused, create_first, find_owner, is_own_name, may_hold_entries,
        publish_first, read_binding, stage_first,
    },
};
use crate::{
    directory::{
        binding::Binding,
        detached::restore_dir,
        install::clear_marker,
        peers::{Directories, write_peers},
        replacement::Replacement,
    },
    error::found,
};

/// The log and the hard state of one member. One writer; see the module for its invariants.
#[derive(Debug)]
pub struct Journal {
    disk: Box<dyn Disk>,
    owner: Binding,
    segment_size: u64,
    /// Maximum size of the old entries that are retained only for lagging followers.
    retained_size: u64,
    /// The segments in order. The last one is active.
    segments: Vec<Segment>,
    /// Locations of the entries from `released` to `last`, in order and without gaps.
    runs: VecDeque<Run>,
    bounds: Bounds,
    /// Whether the active segment is bound, its unwritten part is known to be blank, and its
    /// recorded size reaches beyond its last batch.
    has_current_format: bool,
    hard_state: HardState,
    /// The sequence number of the last batch.
    sequence: u64,
    /// The sequence number of the last durable batch. Invariant: `synced <= sequence`.
    synced: u64,
    released: Position,
    /// Whether the entries up to `released` were released normally. False if they were lost to
    /// damage, in which case they may be uncommitted.
    is_base_released: bool,
    last: Position,
    /// The index up to which the log was once durable, according to segment and batch headers. It
    /// exceeds `last` if entries were lost to damage, until peers have restored them.
    attested: Index,
    configurations: Configurations,
    /// Offset of the next batch in the last segment.
    end: u64,
    /// Size of the last segment's file, including its blank end.
    filled: u64,
    zero_fill: ZeroFill,
    /// The value of `filled` at the last sync.
    durable_file_size: u64,
    /// Size of the batches that were written since the last sync.
    unsynced_size: u64,
    /// Buffer for the last batch and its trailing zeroes. Reused for the next batch.
    batch: Writer,
    /// Whether the disk is nearly full. If so, no entries are retained for lagging followers.
    is_scarce: bool,
    /// Whether acknowledged entries at the tail, and a vote, may be lost.
    has_lost_end: bool,
    is_read_only: bool,
    /// The kind of the segment that will make a loss of entries permanent, until it is written.
    deferred: Option<SegmentKind>,
    /// The newest segment in which [`Journal::verify`] has found damage.
    damaged_segment: Option<u64>,
    failure: Option<DiskError>,
}

/// A retained segment.
#[derive(Debug)]
struct Segment {
    number: u64,
    file: Box<dyn DiskFile>,
    /// The log position before the segment, or `None` if its header is damaged or recovery ignored
    /// the segment.
    prev: Option<Position>,
    /// The lowest `prev` index in this segment, as far as damage lets recovery infer it. Entries
    /// above this index in earlier segments are obsolete.
    floor: Index,
}

/// The location on disk of the log entries `first..=last`: the batch at `offset` in `segment`.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: Index,
    last: Index,
    /// Last index in the batch. Exceeds `last` if the log has since been truncated.
    batch_last: Index,
    /// Term of the entry at `batch_last`.
    batch_last_term: Term,
    segment: u64,
    offset: u64,
    size: u64,
}

impl Run {
    /// Verifies the bytes of the batch, and returns its entries that are still in the log.
    fn parse(&self, batch: &Bytes) -> Result<Vec<Entry>, Damage> {
        let lost = |detail: &str| Damage::Lost {
            what: format!("{} at offset {}", segment_path(self.segment), self.offset),
            detail: detail.into(),
        };
        match parse_batch(self.segment, self.offset, batch) {
            Parsed::Batch(header, mut entries) if header.last() == self.batch_last => {
                entries.retain(|entry| entry.index <= self.last);
                if entries.first().map(|entry| entry.index) != Some(self.first) {
                    return Err(lost("a different batch is at this offset"));
                }
                Ok(entries)
            }
            Parsed::Batch(..) => Err(lost("a different batch is at this offset")),
            Parsed::Broken(_, defect) => Err(lost(defect.describe())),
            Parsed::Nothing => Err(lost("batch header checksum mismatch")),
        }
    }
}

impl Journal {
    /// The position just before the first entry.
    #[must_use]
    pub fn released(&self) -> Position {
        self.released
    }

    /// Whether everything up to [`Journal::released`] is certainly committed. Normally it is,
    /// because only committed entries are released. But if the journal's start was lost to damage,
    /// the lost entries may be uncommitted.
    pub(crate) fn is_base_committed(&self) -> bool {
        self.is_base_released || self.released.index <= self.hard_state.commit
    }

    /// The last entry, durable or not.
    #[must_use]
    pub fn last(&self) -> Position {
        self.last
    }

    /// The configuration in effect at [`Journal::released`], if known. It may lack names and
    /// addresses.
    #[must_use]
    pub fn base_members(&self) -> Option<&Members> {
        self.configurations.base()
    }

    /// The configuration in effect at [`Journal::last`], if known.
    pub(crate) fn last_members(&self) -> Option<&Members> {
        self.configurations.newest()
    }

    /// Whether a write may have added a member that is unknown to `members`.
    pub(crate) fn may_exceed(&self, members: &Members) -> bool {
        self.bounds.exceeds(members)
    }

    /// Returns the proof that this log, after a table that holds the entries up to `checkpointed`,
    /// has everything that this server has acknowledged.
    #[must_use]
    pub fn replacement(&self, checkpointed: Index) -> Option<Replacement> {
        if self.is_incomplete() || self.lost_tail().is_some() || self.has_lost_end {
            return None;
        }
        Replacement::by_log(self.released.index, checkpointed)
    }

    /// The hard state as last appended.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The index up to which the local log was once durable. After damage, it exceeds
    /// [`Journal::last`] until peers have restored the lost entries. A truncation cannot lower it
    /// during that time.
    #[must_use]
    pub fn attested(&self) -> Index {
        // Include the commit index: the log must also regain committed entries that were durable
        // only on a peer.
        self.attested.max(self.hard_state.commit)
    }

    /// Whether the journal has lost its tail, and possibly a vote. Such a journal can be opened
    /// only with [`crate::Options::accepts_lost_end`], and is read-only.
    #[must_use]
    pub fn has_lost_end(&self) -> bool {
        self.has_lost_end
    }

    /// Set from damage to the last batches until an entry of a later term is durable. Consensus
    /// must not rely on this log being complete meanwhile.
    #[must_use]
    pub fn lost_tail(&self) -> Option<LostTail> {
        // A crash may have left the record of a loss that is over.
        let is_over =
            |lost: &LostTail| self.synced == self.sequence && self.last.term > lost.term_max;
        self.bounds.lost_tail().filter(|lost| !is_over(lost))
    }

    /// Whether a part of the log that was once durable is missing.
    fn is_incomplete(&self) -> bool {
        self.last.index < self.attested()
    }

    /// Whether the log contains this position or begins directly after it.
    pub(crate) fn contains(&self, position: Position) -> Result<bool, Damage> {
        let index = position.index;
        let within = self.released.index <= index && index <= self.last.index;
        Ok(within && self.term_at(index)? == position.term)
    }

    /// Path of the active segment.
    pub(crate) fn path(&self) -> String {
        self.segments.last().map_or_else(|| DIR.into(), |active| segment_path(active.number))
    }

    /// Writes one batch. It is durable after the next [`Journal::sync`].
    ///
    /// # Errors
    /// Disk errors, after which the journal rejects all further use.
    ///
    /// # Panics
    /// When the entries do not follow the log, the truncation reaches released entries, or the hard
    /// state regresses.
    pub fn append(&mut self, write: &Write) -> Result<(), DiskError> {
        self.guarded("append", |journal| journal.try_append(write))
    }

    fn try_append(&mut self, write: &Write) -> Result<(), DiskError> {
        let size = batch_size(&write.entries);
        self.prepare_append(write, size)?;
        let prev = self.prev_position(write)?;
        // `attested` is the index up to which the log was once durable. A truncation normally
        // lowers it, since only uncommitted entries are removed. Keep it if part of the log is
        // lost: that part may have held committed entries at those indexes, and they must still be
        // restored.
        let truncates = prev.index < self.last.index && !self.is_incomplete();
        let attested = if truncates { self.attested.min(prev.index) } else { self.attested };
        let entry_count =
            u32::try_from(write.entries.len()).expect("a batch has fewer than 2^32 entries");
        let padded_size = self.preallocate(size)?;
        let mut header = BatchHeader {
            body_size: 0,
            body_sum: 0,
            blank_count: 0,
            sequence: self.sequence + 1,
            synced: self.synced,
            attested,
            hard_state: write.hard_state,
            truncate_from: write.truncate_from,
            prev,
            entry_count,
            file_size: self.durable_file_size,
        };
        let active = self.segments.last_mut().expect("segments are never empty");
        encode_batch(active.number, self.end, &mut header, &write.entries, &mut self.batch);
        assert!(self.batch.len() as u64 == size, "the batch must have its computed size");
        self.batch.pad_to(padded_size);
        active.file.write_at(self.end, self.batch.as_slice())?;
        if 2 * FILL_BYTES < self.batch.len() as u64 {
            // Free the oversized buffer after a large batch.
            self.batch = Writer::new();
        }
        active.floor = active.floor.min(prev.index);
        let run = Run {
            first: prev.index.next(),
            last: header.last(),
            batch_last: header.last(),
            batch_last_term: write.entries.last().map_or(prev.term, |entry| entry.term),
            segment: active.number,
            offset: self.end,
            size,
        };
        truncate_runs(&mut self.runs, prev.index);
        if !write.entries.is_empty() {
            self.runs.push_back(run);
        }
        self.configurations.truncate(prev.index);
        self.configurations.append(&write.entries);
        self.last = write.entries.last().map_or(prev, Entry::position);
        self.attested = attested;
        self.hard_state = write.hard_state;
        self.sequence += 1;
        self.end += size;
        Ok(())
    }

    /// Raises the bounds to cover `write`, and starts a new segment if its `size` bytes need one.
    fn prepare_append(&mut self, write: &Write, size: u64) -> Result<(), DiskError> {
        self.check_hard_state(write.hard_state);
        self.write_deferred_segment()?;
        // The bounds go first, so that they cover this write even if damage later destroys it.
        self.bounds.admit_term(&*self.disk, write.hard_state.term)?;
        let configs = write.entries.iter().filter(|entry| entry.kind == EntryKind::Config);
        for members in configs.filter_map(|entry| Members::decode(entry.payload.clone()).ok()) {
            self.bounds.admit_members(&*self.disk, &members)?;
        }
        // An empty segment accepts a batch of any size, because a new one would fit it no better.
        let is_full = self.end > SECTOR && self.segment_size_limit() < self.end + size;
        if is_full || !self.has_current_format { self.rotate() } else { Ok(()) }
    }

    fn check_hard_state(&self, next: HardState) {
        let now = self.hard_state;
        assert!(now.term <= next.term, "the term must not decrease");
        if now.term == next.term && now.vote.is_some() {
            assert!(now.vote == next.vote, "a vote never changes within its term");
        }
    }

    /// Returns the position that precedes the entries of `write`, and checks that they follow it.
    fn prev_position(&self, write: &Write) -> Result<Position, DiskError> {
        let prev = match write.truncate_from {
            Some(from) if from <= self.last.index => {
                assert!(self.released.index < from, "released entries cannot be truncated");
                let index = from.prev();
                let term = self.term_at(index).map_err(|damage| disk_error(damage, "truncate"))?;
                Position::new(term, index)
            }
            Some(_) | None => self.last,
        };
        check_contiguous(prev, &write.entries);
        Ok(prev)
    }

    /// Makes everything appended so far durable.
    ///
    /// # Errors
    /// Disk errors. It is then unknown what is durable, the journal rejects all further use, and
    /// the process must exit.
    pub fn sync(&mut self) -> Result<(), DiskError> {
        self.guarded("sync", Self::try_sync)
    }

    fn try_sync(&mut self) -> Result<(), DiskError> {
        if self.synced < self.sequence {
            self.active().file.sync()?;
            self.synced = self.sequence;
            self.durable_file_size = self.filled;
            self.unsynced_size = 0;
            // These entries may now be acknowledged. Later batches record that, so that recovery
            // can distinguish their loss from a torn write.
            self.attested = self.attested.max(self.last.index);
            self.bounds.on_durable(&*self.disk, self.last.term)?;
            // An incomplete log may have lost a newer configuration, so it cannot lower the bound.
            if let Some(members) = self.configurations.newest()
                && !self.is_incomplete()
            {
                self.bounds.lower_to(&*self.disk, members)?;
            }
        }
        Ok(())
    }

    fn active(&self) -> &Segment {
        self.segments.last().expect("segments are never empty")
    }

    /// Syncs the active segment and starts a new one at the end of the log.
    fn rotate(&mut self) -> Result<(), DiskError> {
        self.try_sync()?;
        self.continue_in_new_segment()
    }

    fn continue_in_new_segment(&mut self) -> Result<(), DiskError> {
        let members = self.configurations.newest().cloned();
        let prev = self.last;
        let attested = self.attested;
        let hard_state = self.hard_state;
        self.begin_segment(SegmentKind::Continue, prev, attested, hard_state, members)
    }

    fn write_deferred_segment(&mut self) -> Result<(), DiskError> {
        match self.deferred {
            Some(SegmentKind::Continue) => self.continue_in_new_segment(),
            Some(SegmentKind::Reset) => self.write_reset(),
            None => Ok(()),
        }
    }

    fn begin_segment(
        &mut self,
        kind: SegmentKind,
        prev: Position,
        attested: Index,
        hard_state: HardState,
        members: Option<Members>,
    ) -> Result<(), DiskError> {
        let number = self.active().number + 1;
        let header = SegmentHeader {
            owner: self.owner,
            segment: number,
            kind,
            prev,
            sequence: self.sequence,
            attested,
            hard_state,
            members,
            file_size: 0,
            is_zeroed: true,
        };
        // Another program may have deleted the directory.
        if self.active().file.is_detached() {
            restore_dir(&*self.disk, DIR)?;
        }
        self.bounds.admit_term(&*self.disk, hard_state.term)?;
        if let Some(members) = &header.members {
            self.bounds.admit_members(&*self.disk, members)?;
        }
        let file = create_segment(&*self.disk, header, self.fill_bytes().min(self.segment_size))?;
        newest::write(&*self.disk, number)?;
        self.filled = file.size()?;
        self.zero_fill = ZeroFill::new(self.filled);
        self.durable_file_size = self.filled;
        self.end = SECTOR;
        self.has_current_format = true;
        self.deferred = None;
        self.segments.push(Segment { number, file, prev: Some(prev), floor: prev.index });
        Ok(())
    }

    /// Discards the log and starts a new one after `position`, which completes the install of a
    /// snapshot at that position. `members` is the configuration there, if known. The reset is
    /// durable on return, and a crash leaves either the old log or the new one.
    ///
    /// # Errors
    /// Disk errors, after which the journal rejects all further use.
    pub fn reset(
        &mut self,
        position: Position,
        hard_state: HardState,
        members: Option<Members>,
    ) -> Result<(), DiskError> {
        self.guarded("reset", |journal| {
            journal.check_hard_state(hard_state);
            journal.restart(position, hard_state, members);
            journal.write_reset()?;
            clear_marker(&*journal.disk)
        })
    }

    /// Empties the log in memory, so that it begins after `position`. The old segments stay until
    /// the next write.
    pub(crate) fn restart(
        &mut self,
        position: Position,
        hard_state: HardState,
        members: Option<Members>,
    ) {
        self.attested = self.attested_after_reset(position);
        self.configurations = Configurations::at(members);
        self.synced = self.sequence;
        self.released = position;
        self.last = position;
        self.is_base_released = true;
        self.hard_state = hard_state;
        self.runs.clear();
        self.deferred = Some(SegmentKind::Reset);
    }

    /// Makes a [`Journal::restart`] durable, and removes the old segments.
    fn write_reset(&mut self) -> Result<(), DiskError> {
        let members = self.configurations.base().cloned();
        self.begin_segment(SegmentKind::Reset, self.last, self.attested, self.hard_state, members)?;
        let old = self.segments.len() - 1;
        for segment in self.segments.drain(..old) {
            found(self.disk.remove(&segment_path(segment.number)))?;
        }
        self.disk.sync_dir(DIR)?;
        self.bounds.on_durable(&*self.disk, self.last.term)
    }

    /// Returns the new [`Journal::attested`] index (how far the log must be restored) after a reset
    /// to `position`. If the old log had a different term at `position.index`, none of its later
    /// entries was ever committed (Raft §5.3, log matching), so they need not be restored.
    /// Otherwise a leader may have counted them towards a commit, and the server must not vote
    /// until it has them again.
    fn attested_after_reset(&self, position: Position) -> Index {
        let held = self.released.index < position.index && position.index <= self.last.index;
        let conflicts = held
            && !self.is_incomplete()
            && self.term_at(position.index).is_ok_and(|term| term != position.term);
        if conflicts {
            return position.index;
        }
        // A reset to before the log's start discards every entry. These entries were all durable,
        // even if no batch header records that yet, so peers must replicate them again.
        let discarded =
            if position.index < self.released.index { self.last.index } else { Index::ZERO };
        self.attested.max(position.index).max(discarded)
    }

    /// Persists the data directory ids of known peers.
    ///
    /// # Errors
    /// Disk errors, after which the journal rejects all further use.
    pub fn remember(&mut self, peers: &Directories) -> Result<(), DiskError> {
        self.guarded("write peers", |journal| write_peers(&*journal.disk, journal.owner, peers))
    }

    /// Reads the entries `first..=last`, which must follow `prev`. Returns at least one entry, and
    /// further ones only within `size_bytes_max`. Returns `None` if they are released, are absent,
    /// or do not follow `prev`.
    ///
    /// # Errors
    /// [`Damage`] when the entries are unreadable or corrupt.
    pub fn read(
        &self,
        prev: Position,
        first: Index,
        last: Index,
        size_bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, Damage> {
        let known = self.released.index <= prev.index && last <= self.last.index;
        if !known || last < first || first != prev.index.next() {
            return Ok(None);
        }
        // The log may have been truncated and rewritten since the caller chose `prev`.
        if self.term_at(prev.index)? != prev.term {
            return Ok(None);
        }
        let mut found: Vec<Entry> = Vec::new();
        let mut size = 0;
        let at = self.runs.partition_point(|run| run.last < first);
        for run in self.runs.range(at..).take_while(|run| run.first <= last) {
            for entry in self.read_run(run)? {
                if entry.index < first || last < entry.index {
                    continue;
                }
                size += entry.size_bytes();
                if !found.is_empty() && size_bytes_max < size {
                    return Ok(Some(found));
                }
                found.push(entry);
            }
        }
        Ok(Some(found))
    }

    /// Term of the entry at `index`, where `released <= index <= last`.
    pub(crate) fn term_at(&self, index: Index) -> Result<Term, Damage> {
        if index == self.released.index {
            return Ok(self.released.term);
        }
        if index == self.last.index {
            return Ok(self.last.term);
        }
        let at = self.runs.partition_point(|run| run.last < index);
        let run = self.runs.get(at).filter(|run| run.first <= index);
        let run = run.expect("`runs` must locate every entry of the log");
        // Only the terms inside a batch require a read from disk.
        if index == run.batch_last {
            return Ok(run.batch_last_term);
        }
        let mut entries = self.read_run(run)?.into_iter();
        let entry = entries.find(|entry| entry.index == index);
        Ok(entry.expect("`read_run` returns all of `run.first..=run.last`").term)
    }

    /// Reads and verifies the batch that `run` points to. Returns its entries, except those
    /// truncated since.
    fn read_run(&self, run: &Run) -> Result<Vec<Entry>, Damage> {
        let at = self.segments.partition_point(|segment| segment.number < run.segment);
        let segment = &self.segments[at];
        let size = usize::try_from(run.size).expect("batches fit in memory");
        run.parse(&segment.file.read_vec(run.offset, size)?.into())
    }

    /// Runs a modification, unless an earlier one has failed.
    fn guarded<T>(
        &mut self,
        operation: &'static str,
        run: impl FnOnce(&mut Self) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        assert!(!self.is_read_only, "an offline command never writes to the journal");
        if let Some(first) = &self.failure {
            let detail = format!("refused after an earlier failure: {first}");
            let kind = DiskErrorKind::Failed;
            let path = first.path.clone();
            return Err(DiskError { kind, operation, path, detail });
        }
        run(self).inspect_err(|error| self.failure = Some(error.clone()))
    }
}

/// Asserts that `entries` continue a log that ends at `last`. Returns the new end.
fn check_contiguous(mut last: Position, entries: &[Entry]) -> Position {
    for entry in entries {
        assert!(entry.index == last.index.next(), "log indexes must be contiguous");
        assert!(last.term <= entry.term, "log terms must not decrease");
        last = entry.position();
    }
    last
}

/// Drops all entries after `index` from `runs`.
fn truncate_runs(runs: &mut VecDeque<Run>, index: Index) {
    while runs.back().is_some_and(|run| index < run.first) {
        runs.pop_back();
    }
    if let Some(run) = runs.back_mut() {
        run.last = run.last.min(index);
    }
}

fn disk_error(damage: Damage, operation: &'static str) -> DiskError {
    match damage {
        Damage::Disk(error) => error,
        Damage::Lost { what, detail } => {
            DiskError { kind: DiskErrorKind::Failed, operation, path: what, detail }
        }
    }
}
