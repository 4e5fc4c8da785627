//! The journal: the log and the hard state, in a sequence of checksummed segments.
//!
//! One [`Write`] becomes one batch, written at once; one sync per turn makes all batches so far
//! durable. Each batch carries the hard state, what it follows, and what was durable before it was
//! written, so that recovery can tell a torn tail (nobody was promised anything) from damage to
//! something acknowledged.
//!
//! Invariants:
//! - a segment is synced before a later one exists; a segment appears whole, by rename;
//! - batches begin at a sector, so writing one never touches the bytes of another;
//! - a file is never shorter than it was when it was last synced, and says how long that is: one
//!   that is shorter has been cut by somebody else;
//! - nothing is appended where something unknown lies: recovery then begins a new segment, whose
//!   header says how much of the earlier ones is the log;
//! - after a failure everything but reading is refused;
//! - a journal whose end is lost is only read, so that every later start sees the loss, too. Only
//!   such a one may be without a segment.
//!
//! What it lacks: the entries in memory (consensus keeps the recent ones), and any repair of
//! its own; a damaged region stays as it is until its segment is released.

mod configurations;
pub(crate) mod layout;
mod new_cluster;
mod newest;
mod recover;
mod release;
mod replay;
mod scan;
mod segment_files;

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::{
    ClusterId, Damage, Disk, DiskError, DiskErrorKind, DiskFile, Entry, HardState, Index, MemberId,
    Members, Position, Term, Write, Writer,
};

use self::configurations::Configurations;
use self::layout::{
    BatchHeader, Parsed, SECTOR, SegmentHeader, SegmentKind, batch_size, encode_batch, parse_batch,
    segment_path, spare_path,
};
pub use self::release::Needs;
use self::segment_files::{FILL_BYTES, create_segment, recycle_segment};
pub(crate) use self::{
    layout::DIR,
    new_cluster::{NewLog, check_log, name_new_cluster_segment},
    recover::{accept_loss, end_lost, list_segments, recover},
    scan::{Part, Scan, scan},
    segment_files::{clear_unused, create_first, refuse_used},
};
use crate::{
    install::clear_mark,
    peers::{Directories, write_peers},
};

/// The log and the hard state of one member. One writer; see the module for its invariants.
#[derive(Debug)]
pub struct Journal {
    disk: Box<dyn Disk>,
    cluster: ClusterId,
    member: MemberId,
    segment_size: u64,
    /// What is kept for others may take so much, in bytes.
    retained_size: u64,
    /// In order; the last is written to.
    segments: Vec<Segment>,
    /// Where the entries are, in order, without gaps, from `released` to `last`.
    runs: VecDeque<Run>,
    /// Released segments to be used again.
    spares: Vec<String>,
    hard_state: HardState,
    /// Sequence of the last batch.
    sequence: u64,
    /// Batches up to this one are durable. Invariant: `synced <= sequence`.
    synced: u64,
    released: Position,
    /// False: what is before `released` was damaged, and may never have been released.
    is_base_released: bool,
    last: Position,
    /// Segments and batches say that the log was durable up to here once; over `last` as long as
    /// damage is not repaired.
    attested: Index,
    configurations: Configurations,
    /// Where the next batch goes in the last segment.
    end: u64,
    /// Size of the last segment's file.
    filled: u64,
    /// What of it is durable.
    filled_durably: u64,
    /// The last batch, and the zeroes behind it. The next one takes the same memory.
    batch: Writer,
    /// The disk is nearly full: nothing is kept that only might be of use.
    is_scarce: bool,
    /// Entries that were acknowledged may be missing at its end, and a vote.
    has_lost_end: bool,
    failure: Option<DiskError>,
}

/// One segment that is kept.
#[derive(Debug)]
struct Segment {
    number: u64,
    file: Box<dyn DiskFile>,
    /// The log's position before it; `None` if its header is not believed or void.
    prev: Option<Position>,
    /// The least index that something in it follows: earlier segments end there at the latest.
    floor: Index,
}

/// Entries `first..=last` of the log, in the batch at `offset`.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: Index,
    last: Index,
    /// Last index in the batch; over `last` where the log was truncated since.
    batch_last: Index,
    /// Term of the entry at `batch_last`.
    batch_last_term: Term,
    segment: u64,
    offset: u64,
    size: u64,
}

impl Journal {
    /// The position just before the first entry.
    #[must_use]
    pub fn released(&self) -> Position {
        self.released
    }

    /// Whether all up to [`Journal::released`] is certainly committed: only that is released, but a
    /// journal whose beginning is damaged begins later.
    pub(crate) fn is_base_committed(&self) -> bool {
        self.is_base_released || self.released.index <= self.hard_state.commit
    }

    /// The last entry, durable or not.
    #[must_use]
    pub fn last(&self) -> Position {
        self.last
    }

    /// The configuration in force at [`Journal::released`], if that is known; names and addresses
    /// may be missing in it.
    #[must_use]
    pub fn base_members(&self) -> Option<&Members> {
        self.configurations.base()
    }

    /// `members` are in force at `index`, as the table says.
    pub(crate) fn learn_members(&mut self, index: Index, members: &Members) {
        if self.released.index <= index {
            self.configurations.learn(index, members);
        }
    }

    /// The hard state as last appended.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The log was durable here up to this index once. Over [`Journal::last`] as long as damage has
    /// not been repaired from peers: then only a log as long lets a truncation lower it again.
    #[must_use]
    pub fn attested(&self) -> Index {
        // What is committed was durable, here or elsewhere: it is owed either way.
        self.attested.max(self.hard_state.commit)
    }

    /// The end of the journal is lost, and with it perhaps a vote. Only with
    /// [`crate::Options::accepts_lost_end`] is such a journal opened, and only to be read.
    #[must_use]
    pub fn has_lost_end(&self) -> bool {
        self.has_lost_end
    }

    /// A part of the log that was durable is not there.
    fn is_incomplete(&self) -> bool {
        self.last.index < self.attested()
    }

    /// Whether what was written at `index` or later is known to be missing: then what came after it
    /// has told the hard state.
    pub(crate) fn misses(&self, index: Index) -> bool {
        self.last.index < self.attested && index <= self.attested
    }

    /// Whether the log has, or begins after, this position.
    pub(crate) fn holds(&self, position: Position) -> Result<bool, Damage> {
        let index = position.index;
        let within = self.released.index <= index && index <= self.last.index;
        Ok(within && self.term_at(index)? == position.term)
    }

    /// The file that is written to.
    pub(crate) fn path(&self) -> String {
        self.segments.last().map_or_else(|| DIR.into(), |active| segment_path(active.number))
    }

    /// Writes one batch. It is durable after the next [`Journal::sync`].
    ///
    /// # Errors
    /// What the disk reports; then the journal refuses all further use.
    ///
    /// # Panics
    /// When the entries do not follow the log, the truncation reaches what is released, or the hard
    /// state goes back.
    pub fn append(&mut self, write: &Write) -> Result<(), DiskError> {
        self.refuse_if_failed("append")?;
        let result = self.try_append(write);
        self.remember_failure(result)
    }

    fn try_append(&mut self, write: &Write) -> Result<(), DiskError> {
        self.check_hard_state(write.hard_state);
        let size = batch_size(&write.entries);
        if SECTOR < self.end && self.segment_size_now() < self.end + size {
            self.rotate()?;
        }
        let prev = self.follow(write)?;
        // A leader only truncates what was never committed. But as long as part of the log is
        // missing, what is truncated may be something that the missing part had already replaced.
        let truncates = prev.index < self.last.index && !self.is_incomplete();
        let attested = if truncates { self.attested.min(prev.index) } else { self.attested };
        let entry_count = u32::try_from(write.entries.len()).expect("a batch has few entries");
        let mut header = BatchHeader {
            body_size: 0,
            body_sum: 0,
            sequence: self.sequence + 1,
            synced: self.synced,
            attested,
            hard_state: write.hard_state,
            truncate_from: write.truncate_from,
            prev,
            entry_count,
            file_size: self.filled_durably,
        };
        let active = self.segments.last_mut().expect("segments are never empty");
        encode_batch(active.number, self.end, &mut header, &write.entries, &mut self.batch);
        assert!(self.batch.len() as u64 == size, "the size of a batch is known beforehand");
        // Zeroes ahead of the log, in the same write: later turns then change no file size, which
        // makes their syncs cheaper, and what lies behind the last batch is known.
        if self.filled < self.end + size {
            let step = (self.end + size).next_multiple_of(FILL_BYTES).min(self.segment_size);
            self.filled = step.max(self.end + size);
            let room = usize::try_from(self.filled - self.end).expect("segments fit in memory");
            self.batch.pad_to(room);
        }
        active.file.write_at(self.end, self.batch.as_slice())?;
        if 2 * FILL_BYTES < self.batch.len() as u64 {
            // Memory that only a large batch needs is not kept.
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
        (self.attested, self.hard_state) = (attested, write.hard_state);
        self.sequence += 1;
        self.end += size;
        Ok(())
    }

    fn check_hard_state(&self, next: HardState) {
        let now = self.hard_state;
        assert!(now.term <= next.term, "the term never goes back");
        if now.term == next.term && now.vote.is_some() {
            assert!(now.vote == next.vote, "a vote never changes within its term");
        }
    }

    /// What the entries of `write` follow, checked.
    fn follow(&self, write: &Write) -> Result<Position, DiskError> {
        let prev = match write.truncate_from {
            Some(from) if from <= self.last.index => {
                assert!(self.released.index < from, "what is released cannot be truncated");
                let index = from.prev();
                let term = self.term_at(index).map_err(|damage| disk_error(damage, "truncate"))?;
                Position::new(term, index)
            }
            Some(_) | None => self.last,
        };
        let mut before = prev;
        for entry in &write.entries {
            assert!(entry.index == before.index.next(), "entries follow the log without a gap");
            assert!(before.term <= entry.term, "terms in the log only grow");
            before = entry.position();
        }
        Ok(prev)
    }

    /// Makes everything appended so far durable.
    ///
    /// # Errors
    /// What the disk reports; then nothing is known about what is durable, the journal refuses all
    /// further use, and the process must end.
    pub fn sync(&mut self) -> Result<(), DiskError> {
        self.refuse_if_failed("sync")?;
        let result = self.try_sync();
        self.remember_failure(result)
    }

    fn try_sync(&mut self) -> Result<(), DiskError> {
        if self.synced < self.sequence {
            self.active().file.sync()?;
            self.synced = self.sequence;
            self.filled_durably = self.filled;
            self.attested = self.attested.max(self.last.index);
        }
        Ok(())
    }

    fn active(&self) -> &Segment {
        self.segments.last().expect("segments are never empty")
    }

    /// Begins a new segment after the log as it is.
    fn rotate(&mut self) -> Result<(), DiskError> {
        self.try_sync()?;
        self.go_on_in_new_segment()
    }

    fn go_on_in_new_segment(&mut self) -> Result<(), DiskError> {
        let members = self.configurations.newest().cloned();
        let (prev, attested, hard_state) = (self.last, self.attested, self.hard_state);
        self.begin_segment(SegmentKind::Continue, prev, attested, hard_state, members)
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
            cluster: self.cluster,
            member: self.member,
            segment: number,
            kind,
            prev,
            sequence: self.sequence,
            attested,
            hard_state,
            members,
            file_size: 0,
        };
        let file = match self.spares.pop() {
            Some(spare) => recycle_segment(&*self.disk, header, &spare)?,
            None => create_segment(&*self.disk, header, FILL_BYTES.min(self.segment_size))?,
        };
        newest::write(&*self.disk, number)?;
        self.filled = file.size()?;
        self.filled_durably = self.filled;
        self.end = SECTOR;
        self.segments.push(Segment { number, file, prev: Some(prev), floor: prev.index });
        Ok(())
    }

    /// Forgets the log and begins a new one after `position`, once a snapshot of it is installed;
    /// `members` are in force there, if that is known. Durable when it returns; a crash leaves the
    /// old log or the new one. Ends an install.
    ///
    /// # Errors
    /// What the disk reports; then the journal refuses all further use.
    pub fn reset(
        &mut self,
        position: Position,
        hard_state: HardState,
        members: Option<Members>,
    ) -> Result<(), DiskError> {
        self.refuse_if_failed("reset")?;
        self.check_hard_state(hard_state);
        let result = self.try_reset(position, hard_state, members);
        self.remember_failure(result)
    }

    fn try_reset(
        &mut self,
        position: Position,
        hard_state: HardState,
        members: Option<Members>,
    ) -> Result<(), DiskError> {
        let attested = self.attested_after_reset(position);
        let known = members.clone();
        self.begin_segment(SegmentKind::Reset, position, attested, hard_state, known)?;
        self.forget_log(position, attested, hard_state, members);
        let old = self.segments.len() - 1;
        for segment in self.segments.drain(..old) {
            self.disk.remove(&segment_path(segment.number))?;
        }
        self.disk.sync_dir(DIR)?;
        clear_mark(&*self.disk)
    }

    /// Something outside the journal shows that its end is lost.
    pub(crate) fn set_end_lost(&mut self) {
        self.has_lost_end = true;
    }

    /// The log is empty from now on, and begins after `position`. Changes nothing on the disk.
    pub(crate) fn forget_log(
        &mut self,
        position: Position,
        attested: Index,
        hard_state: HardState,
        members: Option<Members>,
    ) {
        self.configurations = Configurations::at(members);
        self.synced = self.sequence;
        (self.released, self.last) = (position, position);
        self.is_base_released = true;
        (self.attested, self.hard_state) = (attested, hard_state);
        self.runs.clear();
    }

    /// What the new log owes. Where the old log had another entry at `position`, all after it was
    /// never committed (Raft §5.3, log matching). Else entries over it may have been acknowledged
    /// and counted: the server must not vote before it has them again.
    fn attested_after_reset(&self, position: Position) -> Index {
        let held = self.released.index < position.index && position.index <= self.last.index;
        let conflicts = held
            && !self.is_incomplete()
            && self.term_at(position.index).is_ok_and(|term| term != position.term);
        if conflicts {
            return position.index;
        }
        // Of a log that is given up as a whole the end was durable, whether attested or not.
        let given_up =
            if position.index < self.released.index { self.last.index } else { Index::ZERO };
        self.attested.max(position.index).max(given_up)
    }

    /// Writes down the data directories of the peers that were met, durably.
    ///
    /// # Errors
    /// What the disk reports; then the journal refuses all further use.
    pub fn remember(&mut self, peers: &Directories) -> Result<(), DiskError> {
        self.refuse_if_failed("remember")?;
        let result = write_peers(&*self.disk, self.cluster, peers);
        self.remember_failure(result)
    }

    /// Entries `first..=last` as long as they follow `prev`, at least one, and no more than
    /// `size_bytes_max` beyond it. `None` when they are released, not there, or follow another.
    ///
    /// # Errors
    /// [`Damage`] when they cannot be read or believed.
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

    /// Term of the entry at `index`, which is at or over `released` and at or below `last`.
    pub(crate) fn term_at(&self, index: Index) -> Result<Term, Damage> {
        if index == self.released.index {
            return Ok(self.released.term);
        }
        if index == self.last.index {
            return Ok(self.last.term);
        }
        let at = self.runs.partition_point(|run| run.last < index);
        let run = self.runs.get(at).filter(|run| run.first <= index);
        let run = run.expect("runs cover the log without gaps");
        if index == run.batch_last {
            return Ok(run.batch_last_term);
        }
        let mut entries = self.read_run(run)?.into_iter();
        let entry = entries.find(|entry| entry.index == index);
        Ok(entry.expect("a run's entries were checked").term)
    }

    /// The live entries of a run, checked.
    fn read_run(&self, run: &Run) -> Result<Vec<Entry>, Damage> {
        let at = self.segments.partition_point(|segment| segment.number < run.segment);
        let segment = &self.segments[at];
        let mut buffer = vec![0; usize::try_from(run.size).expect("batches fit in memory")];
        segment.file.read_at(run.offset, &mut buffer)?;
        let lost = |detail: &str| Damage::Lost {
            what: format!("{} at offset {}", segment_path(run.segment), run.offset),
            detail: detail.into(),
        };
        match parse_batch(run.segment, run.offset, &Bytes::from(buffer)) {
            Parsed::Batch(header, mut entries) if header.last() == run.batch_last => {
                entries.retain(|entry| entry.index <= run.last);
                if entries.first().map(|entry| entry.index) != Some(run.first) {
                    return Err(lost("another batch is in its place"));
                }
                Ok(entries)
            }
            Parsed::Batch(..) => Err(lost("another batch is in its place")),
            Parsed::Broken(_, detail) => Err(lost(detail)),
            Parsed::Nothing => Err(lost("batch header checksum mismatch")),
        }
    }

    fn refuse_if_failed(&self, operation: &'static str) -> Result<(), DiskError> {
        assert!(!self.has_lost_end, "a journal that has lost its end is only read");
        match &self.failure {
            None => Ok(()),
            Some(first) => Err(DiskError {
                kind: DiskErrorKind::Failed,
                operation,
                path: first.path.clone(),
                detail: format!("refused after an earlier failure: {first}"),
            }),
        }
    }

    /// After a failure, the journal refuses all further use.
    fn remember_failure<T>(&mut self, result: Result<T, DiskError>) -> Result<T, DiskError> {
        if let Err(error) = &result {
            self.failure = Some(error.clone());
        }
        result
    }
}

/// Forgets what lies over `index`.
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
