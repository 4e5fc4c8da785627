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
//! are valid. Thus nothing is overwritten, truncated or damaged data is never accepted later, and a
//! crash during recovery changes nothing.

use kvraft_base::{Disk, DiskError, DiskErrorKind, HardState, Position};

use super::{
    DIR, Journal, Part, Scan,
    layout::{
        HeaderFault, SECTOR, SECTOR_BYTES, SegmentHeader, SegmentKind, segment_of_name,
        segment_path,
    },
    newest,
    replay::JournalReplay,
    scan,
};
use crate::{
    directory::{
        identity::{FORMAT_VERSION, Identity},
        unreadable::{has_known_peers, read_around},
    },
    error::OpenError,
    note::Note,
    options::Options,
};

const NO_COPY_ADVICE: &str = "repeated read error, and no other member has these entries; if the \
                              disk does not recover, 'kvraft recover --force-new-cluster' \
                              continues with the remaining data";

/// Opens the journal of a data directory whose table contains all entries up to `covered`.
pub(crate) fn recover(
    disk: &dyn Disk,
    identity: &Identity,
    options: &Options,
    covered: Position,
    notes: &mut Vec<Note>,
) -> Result<Journal, OpenError> {
    let leftovers = match clear_leftovers(disk) {
        Err(error) if error.kind == DiskErrorKind::NotFound => {
            accept_loss(end_lost(DIR, "no such directory"), options, notes)?;
            disk.create_dir(DIR)?;
            disk.sync_dir("")?;
            Vec::new()
        }
        leftovers => leftovers?,
    };
    leftovers.into_iter().for_each(|path| notes.push(Note::LeftoverRemoved { path }));
    // Writes of a killed process may be visible but not yet durable.
    disk.sync_dir(DIR)?;
    let plan = plan(disk, identity)?;
    check_newest(disk, &plan, options, notes)?;
    let mut replay = JournalReplay::new(covered.index);
    let (mut unreadable_segment, mut tail_damage) = (None, None);
    for (at, planned) in plan.iter().enumerate() {
        if !planned.void {
            let newest = at + 1 == plan.len();
            let found = scan(disk, planned.number)?;
            if newest {
                check_size(&found, options, notes)?;
            }
            replay.replay_segment(&found, planned.bound, newest);
            tail_damage = replay.tail_damage.map(|damage| TailDamage::new(&found, damage));
            if !found.bad_sectors.is_empty() {
                unreadable_segment = Some(planned.number);
            }
        }
    }
    replay.finish();
    let mut journal = replay.open_journal(disk, identity, options, &plan)?;
    let judge = |damage| judge_tail(&journal, identity, options, damage, notes);
    let has_lost_tail = tail_damage.map_or(Ok(false), judge)?;
    if let Some(path) = unreadable_segment.map(segment_path)
        && journal.is_incomplete()
        && !options.accepts_lost_end
        && !has_known_peers(disk, identity)?
    {
        return Err(OpenError::Damaged { path, detail: NO_COPY_ADVICE.into() });
    }
    rewrite_unattested(&journal, replay.unattested)?;
    journal.segments.last().map_or(Ok(()), |active| active.file.sync())?;
    if has_lost_tail {
        journal.bounds.mark_lost(disk, journal.hard_state.term.max(covered.term))?;
    }
    replay.needs_segment |= skip_lost_terms(&mut journal)?;
    if journal.lost_tail().is_some() && options.accepts_lost_end {
        accept_loss(end_lost(DIR, "damage at its end is not repaired yet"), options, notes)?;
    }
    journal.has_lost_end = notes.iter().any(|note| matches!(note, Note::EndLost { .. }));
    // Do not add a segment after a lost end: the journal would look intact at the next start.
    if replay.needs_segment && !journal.has_lost_end {
        journal.continue_in_new_segment()?;
    }
    notes.append(&mut replay.notes);
    Ok(journal)
}

/// Damage at the end of the newest segment.
struct TailDamage {
    error: OpenError,
    /// False for data that may become readable again, and for a whole segment.
    is_discardable: bool,
}

impl TailDamage {
    fn new(found: &Scan, (offset, detail): (u64, &str)) -> Self {
        Self {
            error: end_lost(found.path.clone(), format!("{detail} at offset {offset}")),
            is_discardable: !found.has_no_hard_state() && !found.bad_sectors.contains(&offset),
        }
    }
}

/// Returns whether the loss must be recorded, because peers may rely on the lost writes. Fails if
/// no other member can have a copy, unless the damaged data is discardable.
fn judge_tail(
    journal: &Journal,
    identity: &Identity,
    options: &Options,
    damage: TailDamage,
    notes: &mut Vec<Note>,
) -> Result<bool, OpenError> {
    if notes.iter().any(|note| matches!(note, Note::EndLost { .. })) {
        return Ok(false);
    }
    let has_had_peers = has_known_peers(&*journal.disk, identity)?;
    let may_have_copy = has_had_peers && !is_last_member(journal);
    if options.accepts_lost_end || !(may_have_copy || damage.is_discardable) {
        return accept_loss(damage.error, options, notes).map(|()| false);
    }
    Ok(has_had_peers)
}

/// Whether the log ends without other members, and no lost write can have added one.
fn is_last_member(journal: &Journal) -> bool {
    journal.configurations.newest().is_some_and(|members| {
        members.ids().into_iter().eq([journal.member]) && !journal.bounds.exceeds(members)
    })
}

/// Moves a durable journal past the terms in which it may have lost a vote. Returns whether its
/// hard state has changed.
fn skip_lost_terms(journal: &mut Journal) -> Result<bool, DiskError> {
    journal.bounds.on_durable(&*journal.disk, journal.last.term)?;
    let lost = journal.lost_tail().filter(|lost| journal.hard_state.term <= lost.term_max);
    let Some(lost) = lost else { return Ok(false) };
    journal.hard_state = HardState { term: lost.term_max.next(), vote: None, ..journal.hard_state };
    Ok(true)
}

/// Checks that the newest segment exists. If not, the log's tail and possibly a vote are lost.
fn check_newest(
    disk: &dyn Disk,
    plan: &[SegmentPlan],
    options: &Options,
    notes: &mut Vec<Note>,
) -> Result<(), OpenError> {
    let newest = newest::read(disk)?;
    let error = match plan.last() {
        Some(last) if newest <= last.number => return Ok(()),
        None if newest == 0 => end_lost(DIR, "there is no segment"),
        Some(_) | None => end_lost(segment_path(newest), "the file is missing"),
    };
    accept_loss(error, options, notes)
}

/// Checks that the newest segment is no shorter than at its last sync. A torn write cannot shrink
/// or erase it.
fn check_size(found: &Scan, options: &Options, notes: &mut Vec<Note>) -> Result<(), OpenError> {
    if found.is_blank {
        return accept_loss(end_lost(found.path.clone(), "the file was erased"), options, notes);
    }
    let of_header = found.header.as_ref().map_or(SECTOR, |header| header.file_size);
    let of_batches = found.parts.iter().filter_map(Part::header).map(|header| header.file_size);
    let size = of_batches.max().unwrap_or(0).max(of_header);
    if size <= found.size {
        return Ok(());
    }
    let detail = format!("the file was truncated from {size} to {} bytes", found.size);
    accept_loss(end_lost(found.path.clone(), detail), options, notes)
}

pub(crate) fn end_lost(path: impl Into<String>, detail: impl Into<String>) -> OpenError {
    OpenError::HardStateLost { path: path.into(), detail: detail.into() }
}

/// Turns a lost journal tail into a note if `options` accepts the loss. Otherwise returns the
/// error.
pub(crate) fn accept_loss(
    error: OpenError,
    options: &Options,
    notes: &mut Vec<Note>,
) -> Result<(), OpenError> {
    match error {
        OpenError::HardStateLost { path, detail } if options.accepts_lost_end => {
            notes.push(Note::EndLost { path, detail });
            Ok(())
        }
        error => Err(error),
    }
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
        if [".new", ".old", ".refound"].iter().any(|ending| name.ends_with(ending)) {
            let path = format!("{DIR}/{name}");
            disk.remove(&path)?;
            removed.push(path);
        }
    }
    Ok(removed)
}

/// Numbers of the segments, in order.
pub(crate) fn list_segments(disk: &dyn Disk) -> Result<Vec<u64>, DiskError> {
    let names = disk.list(DIR)?;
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
/// each segment is valid.
fn plan(disk: &dyn Disk, identity: &Identity) -> Result<Vec<SegmentPlan>, OpenError> {
    let mut planned = Vec::new();
    let mut bound = u64::MAX;
    let mut reset = false;
    for number in list_segments(disk)?.into_iter().rev() {
        if reset {
            disk.remove(&segment_path(number))?;
            continue;
        }
        let header = read_header(disk, number, identity)?;
        let void = header.as_ref().is_some_and(|header| bound < header.sequence);
        planned.push(SegmentPlan { number, void, bound });
        if let Some(header) = header.filter(|_| !void) {
            bound = bound.min(header.sequence);
            reset = header.kind == SegmentKind::Reset;
        }
    }
    planned.reverse();
    Ok(planned)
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
    let expected = (identity.cluster, identity.member);
    crate::directory::identity::check_owner(&path, (header.cluster, header.member), expected)?;
    Ok(Some(header))
}
