//! Rebuilds the log by replaying its segments in order. See `recover` for the rules.

use std::collections::VecDeque;

use kvraft_base::{Disk, Entry, HardState, Index, Position, Term, Writer};

use super::{
    Journal, Part, Run, Scan, Segment,
    bounds::Bounds,
    clean_stop::CleanStop,
    configurations::Configurations,
    layout::{BatchHeader, HeaderFault, SECTOR, SegmentHeader, SegmentKind, segment_path},
    recover::SegmentPlan,
    tail, truncate_runs,
    zero_fill::ZeroFill,
};
use crate::{
    directory::{
        binding::{Binding, UNBOUND},
        identity::Identity,
    },
    error::OpenError,
    note::Note,
    options::Options,
};

/// Damage that stops the replayed log: replay appends no entries until it finds a batch that
/// continues the log.
struct LogStop {
    path: String,
    offset: u64,
    detail: String,
    /// The commit index known before the first missing batch.
    commit: Index,
    /// The last index that the missing batches cannot have changed. They may have replaced any
    /// later entry with a different, committed one.
    trusted: Index,
}

/// The state of the log during segment replay.
#[derive(Default)]
pub(super) struct JournalReplay {
    /// The table covers all entries up to this index.
    covered: Index,
    clean_stop: CleanStop,
    begun: bool,
    /// Whether the entries before the log's start were released normally, rather than lost to
    /// damage. This is assumed if no earlier segment exists. It is false if an earlier segment
    /// exists but its start is unreadable.
    is_base_released: bool,
    released: Position,
    /// Terms of the entries after `released`.
    terms: Vec<Term>,
    configurations: Configurations,
    runs: VecDeque<Run>,
    /// The `number`, `prev` and `floor` fields of each replayed `Segment`.
    segments: Vec<(u64, Option<Position>, Index)>,
    hard_state: HardState,
    attested: Index,
    /// The sequence number of the last batch that is part of the log.
    sequence: u64,
    /// The sequence number of the last batch whose hard state was applied.
    seen: u64,
    /// The index at which the log would end if no entries were missing, according to the last batch
    /// replayed.
    logical_last: Index,
    /// The damage that currently prevents replay from appending entries, if any.
    stop: Option<LogStop>,
    /// Offset of the log's end in the newest segment.
    pub(super) end: u64,
    /// Offset in the newest segment of the first batch that no later batch records as durable.
    pub(super) unattested: Option<u64>,
    /// The offset and description of damage at the end of the newest segment.
    pub(super) tail_damage: Option<(u64, &'static str)>,
    has_current_format: bool,
    pub(super) needs_segment: bool,
    pub(super) notes: Vec<Note>,
}

impl JournalReplay {
    pub(super) fn new(covered: Index, clean_stop: CleanStop) -> Self {
        Self { covered, clean_stop, ..Self::default() }
    }

    pub(super) fn replay_segment(&mut self, found: &Scan, bound: u64, newest: bool) {
        self.end = SECTOR;
        // Sequence numbers may have been reused, so only a header proves that no batch is missing.
        let is_next = self.segments.last().is_some_and(|last| last.0 + 1 == found.segment);
        if found.header.is_err() || !is_next {
            self.distrust_uncommitted();
        }
        match &found.header {
            Ok(header) => {
                self.apply_header(&found.path, header);
                self.segments.push((found.segment, Some(header.prev), header.prev.index));
            }
            Err(HeaderFault::Damaged(detail)) => {
                let header_detail = (*detail).to_owned();
                self.apply_damaged_header(found, bound, newest, header_detail);
                self.segments.push((found.segment, None, Index(u64::MAX)));
            }
            Err(HeaderFault::Newer { .. }) => {
                unreachable!("segments in a newer format were rejected before replay")
            }
        }
        self.apply_batches(found, bound, newest);
        let is_current = |it: &SegmentHeader| it.is_zeroed && it.owner.directory != UNBOUND;
        self.has_current_format =
            found.header.as_ref().is_ok_and(is_current) && found.recorded_size() > self.end;
    }

    fn last(&self) -> Position {
        let index = Index(self.released.index.0 + self.terms.len() as u64);
        Position::new(self.terms.last().copied().unwrap_or(self.released.term), index)
    }

    fn apply_header(&mut self, path: &str, header: &SegmentHeader) {
        // A reset makes all earlier segments obsolete, including any damage in them.
        if !self.begun || header.kind == SegmentKind::Reset {
            self.begun = true;
            self.is_base_released = header.kind == SegmentKind::Reset || self.segments.is_empty();
            self.released = header.prev;
            self.terms.clear();
            self.configurations = Configurations::at(header.members.clone());
            self.runs.clear();
            self.sequence = header.sequence;
            self.stop = None;
        } else {
            if self.seen < header.sequence {
                let detail = format!("{} earlier batches are missing", header.sequence - self.seen);
                self.on_gap(path, 0, detail);
            }
            if self.follow(path, 0, header.prev) {
                self.sequence = header.sequence;
                if let Some(members) = &header.members {
                    self.configurations.learn(header.prev.index, members);
                }
            }
        }
        // Term and vote count even if the log has a gap. Forgetting them could allow a second vote.
        self.seen = header.sequence;
        self.hard_state = header.hard_state;
        self.attested = header.attested;
        self.logical_last = header.prev.index;
    }

    /// Handles a segment with a damaged header. Its batches are still usable, although the first
    /// may be missing.
    fn apply_damaged_header(&mut self, found: &Scan, bound: u64, newest: bool, detail: String) {
        let first = found.parts.iter().find_map(|part| match part {
            Part::Batch { header, .. } if header.sequence <= bound => Some(header),
            Part::Batch { .. } | Part::Broken { .. } | Part::Unknown { .. } => None,
        });
        if let Some(first) = first {
            // The segment may reuse the sequence numbers of discarded batches. Its own batches
            // hold the latest vote, so they must not be skipped as stale.
            self.seen = first.sequence - 1;
            if !self.begun {
                self.begun = true;
                self.released = first.prev;
                self.sequence = self.seen;
            }
        }
        self.needs_segment |= newest;
        self.notes.push(Note::Damaged { path: found.path.clone(), offset: 0, detail });
    }

    fn apply_batches(&mut self, found: &Scan, bound: u64, newest: bool) {
        let Scan { segment, ref path, ref parts, .. } = *found;
        // The highest sequence number that any batch, even after a gap, records as durable. In an
        // older segment, every batch was durable.
        let synced = if newest { last_synced(parts) } else { u64::MAX };
        let mut anomaly: Option<(u64, String)> = None;
        let mut is_torn = false;
        for part in parts {
            match *part {
                Part::Batch { offset, header, ref entries } => {
                    // Skip batches that were already replayed, or that a later segment has
                    // superseded.
                    if header.sequence <= self.seen || bound < header.sequence {
                        continue;
                    }
                    if self.seen + 1 < header.sequence {
                        // Unsynced writes can reach the disk in any order. The gap proves damage
                        // only if the missing batch is known to have been durable.
                        if synced <= self.seen {
                            anomaly.get_or_insert_with(|| {
                                (offset, "the preceding batch is missing".into())
                            });
                            is_torn = true;
                            break;
                        }
                        let (at, detail) = anomaly
                            .take()
                            .unwrap_or_else(|| (self.end, "batches are missing".to_owned()));
                        self.on_gap(path, at, detail);
                    }
                    // The sequence continues here, so the preceding bytes were not a torn end of
                    // the log.
                    anomaly = None;
                    is_torn = false;
                    if synced < header.sequence {
                        self.unattested.get_or_insert(offset);
                    }
                    self.apply_batch(segment, path, offset, header, entries);
                }
                Part::Broken { offset, header, defect } if self.seen < header.sequence => {
                    anomaly.get_or_insert_with(|| (offset, defect.describe().into()));
                    is_torn = true;
                }
                Part::Broken { .. } => {}
                Part::Unknown { offset, size } => {
                    anomaly
                        .get_or_insert_with(|| (offset, format!("{size} bytes are unrecognized")));
                }
            }
        }
        // Only the newest segment can have been interrupted by a crash.
        if bound != u64::MAX || !newest {
            return;
        }
        self.tail_damage = tail::find_damage(found, self.end, self.seen, self.clean_stop.end);
        // Unlike after a crash, the extent of the loss is known, so the log must be restored that
        // far even if no peer has it.
        if self.end < self.clean_stop.end {
            self.attested = self.attested.max(self.clean_stop.last);
        }
        // New batches go to a new segment, so that they never mix with the leftover bytes.
        self.needs_segment |= anomaly.is_some();
        if let Some((offset, detail)) = self.tail_damage.filter(|(offset, _)| *offset > 0) {
            self.notes.push(Note::Damaged { path: path.clone(), offset, detail: detail.into() });
        } else if let Some((offset, detail)) = anomaly
            && is_torn
        {
            self.notes.push(Note::TornTail { path: path.clone(), offset, detail });
        }
    }

    fn apply_batch(
        &mut self,
        segment: u64,
        path: &str,
        offset: u64,
        header: BatchHeader,
        entries: &[Entry],
    ) {
        if self.follow(path, offset, header.prev) {
            self.sequence = header.sequence;
            self.terms.extend(entries.iter().map(|entry| entry.term));
            self.configurations.append(entries);
            if let Some(last) = entries.last() {
                self.runs.push_back(Run {
                    first: header.prev.index.next(),
                    last: last.index,
                    batch_last: last.index,
                    batch_last_term: last.term,
                    segment,
                    offset,
                    size: header.padded_size(),
                });
            }
        }
        if let Some((_, _, floor)) = self.segments.last_mut() {
            *floor = (*floor).min(header.prev.index);
        }
        // As in `apply_header`, the hard state counts even if the entries could not be appended.
        self.seen = header.sequence;
        self.hard_state = header.hard_state;
        self.attested = header.attested;
        self.logical_last = header.last();
        self.end = offset + header.padded_size();
    }

    /// Prepares the log for entries that follow `prev`, and returns whether they can be appended.
    /// If the log contains `prev`, it is truncated there, and any `LogStop` is cleared. If only the
    /// table covers `prev`, the log restarts there. Otherwise a `LogStop` is recorded, and entries
    /// known to be obsolete are dropped.
    fn follow(&mut self, path: &str, offset: u64, prev: Position) -> bool {
        let last = self.last();
        let has = |log: &Self| prev.index <= last.index && log.term_at(prev.index) == prev.term;
        if prev.index < self.released.index || (prev.index <= self.covered && !has(self)) {
            self.rebase(prev);
            return true;
        }
        if last.index < prev.index {
            self.stop_log(
                path,
                offset,
                format!("the preceding entry should be {prev}, but the log ends at {last}"),
            );
            self.trust_term(prev.term);
            return false;
        }
        if self.term_at(prev.index) != prev.term {
            self.stop_log(path, offset, format!("the preceding entry {prev} is not in the log"));
            // A lost batch has replaced the entry at `prev.index`, and so all entries after it.
            self.truncate(prev.index.prev().max(self.released.index));
            self.trust_term(prev.term);
            return false;
        }
        self.truncate(prev.index);
        self.resume_log();
        true
    }

    /// Restarts the log after `prev`. The earlier entries are not needed, for one of two reasons.
    /// Either the table covers them, or a crash interrupted their release. In the second case, a
    /// later batch may truncate the log to a point before the first remaining segment.
    fn rebase(&mut self, prev: Position) {
        self.released = prev;
        self.terms.clear();
        self.configurations = Configurations::default();
        self.runs.clear();
        self.resume_log();
    }

    /// Lets replay append entries again after damage, and reports that damage as a `Note`.
    fn resume_log(&mut self) {
        if let Some(LogStop { path, offset, detail, .. }) = self.stop.take() {
            self.notes.push(Note::Damaged { path, offset, detail });
        }
    }

    fn term_at(&self, index: Index) -> Term {
        match usize::try_from(index.0 - self.released.index.0) {
            Ok(0) | Err(_) => self.released.term,
            Ok(at) => self.terms[at - 1],
        }
    }

    fn truncate(&mut self, index: Index) {
        let kept = usize::try_from(index.0 - self.released.index.0)
            .expect("the entry count fits in usize");
        self.terms.truncate(kept);
        self.configurations.truncate(index);
        truncate_runs(&mut self.runs, index);
    }

    fn stop_log(&mut self, path: &str, offset: u64, detail: String) {
        let commit = self.hard_state.commit;
        let path = path.into();
        let trusted = commit;
        self.stop.get_or_insert(LogStop { path, offset, detail, commit, trusted });
    }

    /// Handles missing batches, which may have truncated any uncommitted entry.
    fn on_gap(&mut self, path: &str, offset: u64, detail: String) {
        self.stop_log(path, offset, detail);
        self.distrust_uncommitted();
    }

    /// If the log is stopped, limits its trusted part to the committed entries.
    fn distrust_uncommitted(&mut self) {
        if let Some(stop) = &mut self.stop {
            stop.trusted = stop.trusted.min(self.hard_state.commit).max(stop.commit);
        }
    }

    /// After a gap, keeps the log up to its last entry of `term`. Call this when a batch after the
    /// gap has a `prev` of that term. A leader never overwrites its own entries, so the missing
    /// batches cannot have replaced the earlier entries of `term` (Raft §5.3).
    fn trust_term(&mut self, term: Term) {
        let after = self.terms.iter().rev().take_while(|other| term < **other).count();
        let index = Index(self.released.index.0 + (self.terms.len() - after) as u64);
        if self.released.index < index
            && self.term_at(index) == term
            && let Some(stop) = &mut self.stop
        {
            stop.trusted = stop.trusted.max(index);
        }
    }

    /// Ends the replay: drops the entries that missing batches may have replaced, and determines
    /// how far the log was once durable.
    pub(super) fn finish(&mut self) {
        if let Some(LogStop { path, offset, detail, trusted, .. }) = self.stop.take() {
            self.truncate(trusted.clamp(self.released.index, self.last().index));
            // Count the last batch's entries as once durable too, because this server may have
            // acknowledged them.
            self.attested = self.attested.max(self.logical_last);
            self.needs_segment = true;
            self.notes.push(Note::Damaged { path, offset, detail });
        }
        self.lower_floors();
        let last = self.last();
        let attested = self.attested.max(self.hard_state.commit);
        if last.index < attested {
            self.notes.push(Note::LogIncomplete { last, attested });
        }
    }

    /// Accounts for truncations whose batches are lost to damage. If the entry before a segment was
    /// replaced, the log must never begin at that segment.
    fn lower_floors(&mut self) {
        let mut segments = std::mem::take(&mut self.segments);
        let indexes = self.released.index..=self.last().index;
        for (_, prev, floor) in &mut segments {
            if let Some(prev) = prev.filter(|it| indexes.contains(&it.index))
                && self.term_at(prev.index) != prev.term
            {
                *floor = (*floor).min(prev.index.prev());
            }
        }
        self.segments = segments;
    }

    pub(super) fn open_journal(
        &mut self,
        disk: &dyn Disk,
        identity: &Identity,
        options: &Options,
        plan: &[SegmentPlan],
    ) -> Result<Journal, OpenError> {
        let mut segments = Vec::new();
        for planned in plan {
            let known = self.segments.iter().find(|(number, ..)| *number == planned.number);
            let (prev, floor) =
                known.map_or((None, Index(u64::MAX)), |(_, prev, floor)| (*prev, *floor));
            let file = disk.open(&segment_path(planned.number))?;
            segments.push(Segment { number: planned.number, file, prev, floor });
        }
        let filled = segments.last().map_or(Ok(0), |segment| segment.file.size())?;
        let last = self.last();
        Ok(Journal {
            disk: disk.handle(),
            owner: Binding::of(identity),
            segment_size: options.segment_size_bytes,
            retained_size: options.retained_size_bytes,
            segments,
            runs: std::mem::take(&mut self.runs),
            bounds: Bounds::read(disk, identity)?,
            has_current_format: self.has_current_format,
            damaged_segment: None,
            hard_state: self.hard_state,
            sequence: self.sequence,
            synced: self.sequence,
            released: self.released,
            is_base_released: self.is_base_released,
            last,
            attested: self.attested,
            configurations: std::mem::take(&mut self.configurations),
            end: self.end,
            filled,
            // The whole size counts as durable, because the file is synced before anything is
            // appended.
            durable_file_size: filled,
            unsynced_size: 0,
            zero_fill: ZeroFill::new(filled),
            batch: Writer::new(),
            is_scarce: false,
            has_lost_end: false,
            is_read_only: false,
            deferred: None,
            failure: None,
        })
    }
}

/// The highest sequence number that the batches in `parts` record as durable.
fn last_synced(parts: &[Part]) -> u64 {
    parts.iter().filter_map(Part::header).map(|header| header.synced).max().unwrap_or(0)
}
