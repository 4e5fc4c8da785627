//! Journal recovery: determines which bytes form the log, and how far the log once reached.
//!
//! Segments are replayed in order. A batch is accepted if its checksums match, its sequence number
//! is the next one, and the log ends at its `prev`. If a check fails, the cause is a torn tail,
//! which is truncated, or damage. A missing part that later data attests is always damage. On
//! damage, the log is *stopped*: it takes no entries from later batches, which still supply the
//! hard state and the attested index. It resumes at a batch whose `prev` it contains. If the log
//! remains stopped, recovery drops the suffix that the missing part may have truncated. Otherwise
//! an entry that was replaced long ago could be mistaken for a committed one.
//!
//! Damage to entries that the table covers is harmless: the log then begins after the damage. The
//! caller verifies that this is the right log by checking that it reaches the table's position.
//!
//! A sector that repeatedly fails to read counts as corrupt, but never as torn. Damage after the
//! last valid batch (see [`super::tail`]) may hide votes and acknowledged entries. The journal then
//! records the loss, and continues in a term above all that it can have held.
//!
//! For why torn tails and damage must be distinguished, see Alagappan et al., "Protocol-Aware
//! Recovery for Consensus-Based Storage", FAST 2018.
//!
//! A truncated or stopped log continues in a new segment, whose header states which earlier batches
//! are valid. Thus nothing is overwritten, and a crash during recovery changes nothing. After
//! damage, that segment waits for the first write, which only a peer causes. Until then, putting an
//! intact file back restores the log.

use kvraft_base::{Disk, DiskError, DiskFile, HardState, Index, Members, Position};

use super::{
    DIR, Journal, Scan, clean_stop,
    layout::{
        HeaderFault, SECTOR, SECTOR_BYTES, SegmentHeader, SegmentKind, is_leftover,
        segment_of_name, segment_path,
    },
    newest,
    replay::JournalReplay,
    scan,
};
use crate::{
    directory::{
        binding::Binding,
        identity::{FORMAT_VERSION, Identity},
        replacement::Replacement,
        unreadable::read_around,
    },
    error::{OpenError, found},
    note::Note,
    options::Options,
};

/// The evidence that acknowledged entries may be lost.
#[derive(Clone, Debug)]
pub(crate) struct Loss {
    pub(crate) path: String,
    pub(crate) detail: String,
}

impl Loss {
    fn new(path: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { path: path.into(), detail: detail.into() }
    }
}

/// A journal that was read without changing any file.
#[derive(Debug)]
pub(crate) struct InspectedJournal {
    journal: Journal,
    /// The position of the table, which holds all entries up to it.
    covered: Position,
    /// Evidence that the newest segment is missing, truncated or erased.
    lost_end: Option<Loss>,
    /// Damage after the last valid batch.
    tail_damage: Option<Loss>,
    /// The segments before the newest reset.
    obsolete: Vec<u64>,
    /// Offset in the newest segment of the first batch that no later batch records as durable.
    unattested: Option<u64>,
    needs_segment: bool,
    notes: Vec<Note>,
}

/// Reads the journal of a data directory whose table contains all entries up to `covered`.
pub(crate) fn inspect(
    disk: &dyn Disk,
    identity: &Identity,
    options: &Options,
    covered: Position,
) -> Result<InspectedJournal, OpenError> {
    let (plan, obsolete) = plan(disk, identity)?;
    let mut lost_end = find_missing_segment(disk, &plan)?;
    let newest_number = plan.last().map_or(0, |planned| planned.number);
    let clean_stop = clean_stop::read(disk, identity.directory, newest_number)?;
    let mut replay = JournalReplay::new(covered.index, clean_stop);
    let mut tail_damage = None;
    for (at, planned) in plan.iter().enumerate().filter(|(_, planned)| !planned.void) {
        let is_newest = at + 1 == plan.len();
        let found = scan(disk, planned.number)?;
        replay.replay_segment(&found, planned.bound, is_newest);
        if is_newest {
            lost_end = lost_end.or_else(|| find_truncation(&found));
            let describe = |(offset, detail)| format!("{detail} at offset {offset}");
            tail_damage = replay.tail_damage.map(|it| Loss::new(found.path, describe(it)));
        }
    }
    replay.finish();
    Ok(InspectedJournal {
        journal: replay.open_journal(disk, identity, options, &plan)?,
        covered,
        lost_end,
        tail_damage,
        obsolete,
        unattested: replay.unattested,
        needs_segment: replay.needs_segment,
        notes: replay.notes,
    })
}

impl InspectedJournal {
    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(crate) fn last(&self) -> Position {
        self.journal.last
    }

    /// Whether a vote may be lost, in a term that cannot be bounded.
    pub(crate) fn has_lost_end(&self) -> bool {
        self.lost_end.is_some()
    }

    /// Marks the end as lost, based on evidence from outside the journal.
    pub(crate) fn set_end_lost(&mut self, detail: String) {
        self.lost_end.get_or_insert_with(|| Loss::new(self.journal.path(), detail));
    }

    /// The evidence that entries are lost, if there is any.
    pub(crate) fn loss(&self) -> Option<Loss> {
        self.loss_at_end().or_else(|| self.loss_within())
    }

    /// A loss of unknown extent, after the last valid batch.
    fn loss_at_end(&self) -> Option<Loss> {
        let found = self.lost_end.as_ref().or(self.tail_damage.as_ref());
        let recorded = || Loss::new(DIR, "damage at its end is not repaired yet");
        found.cloned().or_else(|| self.journal.lost_tail().map(|_| recorded()))
    }

    fn loss_within(&self) -> Option<Loss> {
        if !self.journal.is_incomplete() {
            return None;
        }
        let last = self.journal.last;
        let attested = self.journal.attested();
        let extent = format!("the log ends at {last}, but was durable up to {attested}");
        Some(match self.notes.iter().rfind(|note| matches!(note, Note::Damaged { .. })) {
            Some(Note::Damaged { path, offset, detail }) => {
                Loss::new(path, format!("{detail} at offset {offset}; {extent}"))
            }
            _ => Loss::new(DIR, extent),
        })
    }

    /// Whether damage explains why the log lacks the committed entry at `position`. The hard state
    /// is then still safe: it was read from later batches, or its term is raised.
    pub(crate) fn has_lost(&self, position: Position) -> bool {
        let Journal { last, attested, .. } = self.journal;
        (last.index < attested && position.index <= attested)
            || self.journal.lost_tail().is_some_and(|lost| position.term <= lost.term_max)
            || self.tail_damage.is_some()
    }

    /// See [`Journal::replacement`].
    pub(crate) fn replacement(&self, checkpointed: Index) -> Option<Replacement> {
        if self.loss().is_some() {
            return None;
        }
        self.journal.replacement(checkpointed)
    }

    /// Records that, according to the table, `members` is in effect at `index` of this log.
    pub(crate) fn learn_members(&mut self, index: Index, members: &Members) {
        self.journal.configurations.learn(index, members);
    }

    /// Returns a journal that rejects writes, so that every later start detects the same losses.
    pub(crate) fn into_read_only(mut self, notes: &mut Vec<Note>) -> Journal {
        if let Some(Loss { path, detail }) = self.loss_at_end() {
            notes.push(Note::EndLost { path, detail });
            self.journal.has_lost_end = true;
        }
        notes.append(&mut self.notes);
        skip_lost_terms(&mut self.journal);
        self.journal.is_read_only = true;
        self.journal
    }

    /// Returns the active segment, ready for the sync that makes the log durable.
    pub(crate) fn prepare_sync(&self, notes: &mut Vec<Note>) -> Result<&dyn DiskFile, DiskError> {
        assert!(self.lost_end.is_none(), "a journal that has lost its tail is read-only");
        let leftovers = clear_leftovers(&*self.journal.disk)?;
        notes.extend(leftovers.into_iter().map(|path| Note::LeftoverRemoved { path }));
        rewrite_unattested(&self.journal, self.unattested)?;
        Ok(&*self.journal.active().file)
    }

    /// Prepares the log for writes. The caller must have synced the file that
    /// [`Self::prepare_sync`] returns, and the journal's directory.
    pub(crate) fn into_writable(mut self, notes: &mut Vec<Note>) -> Result<Journal, DiskError> {
        assert!(self.lost_end.is_none(), "a journal that has lost its tail is read-only");
        let is_damaged = self.loss().is_some();
        let mut journal = self.journal;
        let disk = journal.disk.handle();
        for number in self.obsolete {
            disk.remove(&segment_path(number))?;
        }
        journal.bounds.restore(&*disk)?;
        if self.tail_damage.is_some() {
            journal.bounds.mark_lost(&*disk, journal.hard_state.term.max(self.covered.term))?;
        }
        journal.bounds.on_durable(&*disk, journal.last.term)?;
        let has_skipped = skip_lost_terms(&mut journal);
        if is_damaged && (self.needs_segment || has_skipped) {
            journal.deferred = Some(SegmentKind::Continue);
        } else if self.needs_segment {
            journal.continue_in_new_segment()?;
        }
        notes.append(&mut self.notes);
        Ok(journal)
    }
}

/// Moves the journal past the terms in which it may have lost a vote. Returns whether its hard
/// state has changed. The recorded loss makes the new term durable: each start derives it again.
fn skip_lost_terms(journal: &mut Journal) -> bool {
    let lost = journal.lost_tail().filter(|lost| journal.hard_state.term <= lost.term_max);
    let Some(lost) = lost else { return false };
    journal.hard_state = HardState { term: lost.term_max.next(), vote: None, ..journal.hard_state };
    true
}

/// Checks that the newest segment exists. If not, the log's tail and possibly a vote are lost.
fn find_missing_segment(disk: &dyn Disk, plan: &[SegmentPlan]) -> Result<Option<Loss>, DiskError> {
    let newest = newest::read(disk)?;
    Ok(match plan.last() {
        Some(last) if newest <= last.number => None,
        None if found(disk.list(DIR))?.is_none() => Some(Loss::new(DIR, "no such directory")),
        None if newest == 0 => Some(Loss::new(DIR, "there is no segment")),
        Some(_) | None => Some(Loss::new(segment_path(newest), "the file is missing")),
    })
}

/// Checks that the newest segment is no shorter than at its last sync. A torn write cannot shrink
/// or erase it.
fn find_truncation(found: &Scan) -> Option<Loss> {
    if found.is_blank {
        return Some(Loss::new(&found.path, "the file was erased"));
    }
    let size = found.recorded_size();
    let detail = format!("the file was truncated from {size} to {} bytes", found.size);
    (size > found.size).then(|| Loss::new(&found.path, detail))
}

/// Forces the batches from `offset` on to disk by writing them again, unchanged. No later batch
/// records them as durable, so they may not be on disk.
///
/// A failed sync in an earlier process may have marked their pages clean in the page cache. Reads
/// then return them although they are not on disk, and another sync would do nothing. Rewriting
/// makes the pages dirty again. The write covers whole sectors with their existing bytes, so it can
/// safely be interrupted anywhere.
fn rewrite_unattested(journal: &Journal, offset: Option<u64>) -> Result<(), DiskError> {
    let Some(offset) = offset else { return Ok(()) };
    let size = usize::try_from(journal.end - offset).expect("segments fit in memory");
    let file = &journal.active().file;
    file.write_at(offset, &file.read_vec(offset, size)?)
}

/// Removes files that an interrupted step left in the journal's directory; returns their paths.
pub(crate) fn clear_leftovers(disk: &dyn Disk) -> Result<Vec<String>, DiskError> {
    let mut removed = Vec::new();
    for name in disk.list(DIR)? {
        if is_leftover(&name) {
            let path = format!("{DIR}/{name}");
            disk.remove(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// Numbers of the segments, in order.
pub(crate) fn list_segments(disk: &dyn Disk) -> Result<Vec<u64>, DiskError> {
    let names = found(disk.list(DIR))?.unwrap_or_default();
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment_of_name(name)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

pub(super) struct SegmentPlan {
    pub(super) number: u64,
    /// Whether the whole segment is ignored, because a later segment's header excludes it.
    void: bool,
    /// The highest valid batch sequence number, according to the headers of later segments. Batches
    /// above it are ignored.
    bound: u64,
}

/// Reads the segment headers to check their owner, find the newest reset, and determine how much of
/// each segment is valid. Also returns the segments before that reset.
fn plan(disk: &dyn Disk, identity: &Identity) -> Result<(Vec<SegmentPlan>, Vec<u64>), OpenError> {
    let mut planned = Vec::new();
    let mut obsolete = Vec::new();
    let mut bound = u64::MAX;
    let mut reset = false;
    // Start with the newest, because each header states the last valid batch before it.
    for number in list_segments(disk)?.into_iter().rev() {
        if reset {
            obsolete.push(number);
            continue;
        }
        let header = read_header(disk, number, identity)?;
        let void = header.as_ref().is_some_and(|header| bound < header.sequence);
        planned.push(SegmentPlan { number, void, bound });
        if let Some(header) = header
            && !void
        {
            bound = bound.min(header.sequence);
            reset = header.kind == SegmentKind::Reset;
        }
    }
    planned.reverse();
    Ok((planned, obsolete))
}

/// Reads a segment header and checks its owner. Returns `None` if the header is damaged.
fn read_header(
    disk: &dyn Disk,
    number: u64,
    identity: &Identity,
) -> Result<Option<SegmentHeader>, OpenError> {
    let path = segment_path(number);
    let file = disk.open(&path)?;
    if file.size()? < SECTOR {
        return Ok(None);
    }
    let sector = read_around(&*file, 0, SECTOR_BYTES)?.bytes;
    let header = match SegmentHeader::decode(number, &sector.into()) {
        Ok(header) => header,
        Err(HeaderFault::Damaged(_)) => return Ok(None),
        Err(HeaderFault::Newer { needed }) => {
            return Err(OpenError::Newer { path, needed, supported: FORMAT_VERSION });
        }
    };
    header.owner.check(&path, Binding::of(identity))?;
    Ok(Some(header))
}
