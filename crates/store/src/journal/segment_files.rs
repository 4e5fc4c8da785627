//! Creates segment files. Each is complete and durable before it is renamed into place.

use kvraft_base::{Disk, DiskError, DiskFile, HardState, Position};

use super::{
    clean_stop,
    layout::{
        DIR, SECTOR, SECTOR_BYTES, SegmentHeader, SegmentKind, is_leftover, number_of_name,
        segment_path, temp_path,
    },
    newest,
    recover::{clear_leftovers, list_segments},
    scan::{Part, scan},
};
use crate::{
    directory::{binding::Binding, identity::Identity},
    error::OpenError,
};

/// Durably creates the journal of a directory that has no identity file yet.
pub(crate) fn create_first(
    disk: &dyn Disk,
    identity: &Identity,
    position: Position,
    hard_state: HardState,
) -> Result<(), DiskError> {
    let [segment, newest] = stage_first(disk, identity, position, hard_state)?;
    disk.sync_together(&[&*segment, &*newest], &[])?;
    publish_first(disk)?;
    disk.sync_dir(DIR)
}

/// Writes the files of a new journal, which the caller must sync before [`publish_first`].
pub(crate) fn stage_first(
    disk: &dyn Disk,
    identity: &Identity,
    position: Position,
    hard_state: HardState,
) -> Result<[Box<dyn DiskFile>; 2], DiskError> {
    let header = SegmentHeader {
        owner: Binding::of(identity),
        segment: 1,
        kind: SegmentKind::Reset,
        prev: position,
        sequence: 0,
        attested: position.index,
        hard_state,
        members: identity.founding_members().cloned(),
        file_size: 0,
        is_zeroed: true,
    };
    let segment = write_temp(disk, header, FIRST_BYTES)?;
    let newest = disk.create(&newest::path())?;
    newest.write_at(0, &newest::encode(1))?;
    Ok([segment, newest])
}

/// Renames the first segment into place. The caller must sync the journal's directory.
pub(crate) fn publish_first(disk: &dyn Disk) -> Result<(), DiskError> {
    disk.rename(&temp_path(1), &segment_path(1))
}

/// Removes the leftovers of an interrupted format. [`check_unused`] must have passed.
/// The removal becomes durable with the next first segment.
pub(crate) fn clear_unused(disk: &dyn Disk) -> Result<(), OpenError> {
    clear_leftovers(disk)?;
    for number in list_segments(disk)? {
        disk.remove(&segment_path(number))?;
    }
    Ok(())
}

/// Fails with [`OpenError::InUse`] if anything was written since the journal was created.
pub(crate) fn check_unused(disk: &dyn Disk) -> Result<(), OpenError> {
    for number in list_segments(disk)? {
        let found = scan(disk, number)?;
        let untouched = number == 1 && found.header.is_ok() && found.parts.is_empty();
        if !untouched {
            return Err(OpenError::InUse { path: found.path });
        }
    }
    Ok(())
}

/// False if `segments` are provably those of a journal that has never held an entry.
pub(crate) fn may_hold_entries(disk: &dyn Disk, segments: &[u64]) -> bool {
    let is_blank = |part: &Part| matches!(part, Part::Batch { entries, .. } if entries.is_empty());
    segments != [1]
        || !scan(disk, 1).is_ok_and(|found| {
            found.header.is_ok_and(|header| header.prev == Position::ZERO)
                && found.parts.iter().all(is_blank)
        })
}

/// The owner in the newest intact segment header.
pub(crate) fn find_owner(disk: &dyn Disk) -> Option<Binding> {
    list_segments(disk).ok()?.into_iter().rev().find_map(|number| read_binding(disk, number))
}

/// The owner in a segment's header, if that is intact.
pub(crate) fn read_binding(disk: &dyn Disk, number: u64) -> Option<Binding> {
    let sector = disk.open(&segment_path(number)).ok()?.read_vec(0, SECTOR_BYTES).ok()?;
    Some(SegmentHeader::decode(number, &sector.into()).ok()?.owner)
}

/// Whether the journal creates files with this name.
pub(crate) fn is_own_name(name: &str) -> bool {
    let has_ending = |ending| number_of_name(name, ending).is_some();
    [newest::NAME, clean_stop::NAME].contains(&name)
        || is_leftover(name)
        || [".seg", ".term", ".member", ".lost"].into_iter().any(has_ending)
}

/// Writes a segment to a temporary file, syncs it, and renames it into place.
pub(super) fn create_segment(
    disk: &dyn Disk,
    header: SegmentHeader,
    fill: u64,
) -> Result<Box<dyn DiskFile>, DiskError> {
    let temp = temp_path(header.segment);
    let path = segment_path(header.segment);
    let file = write_temp(disk, header, fill)?;
    file.sync()?;
    disk.rename(&temp, &path)?;
    disk.sync_dir(DIR)?;
    disk.open(&path)
}

fn write_temp(
    disk: &dyn Disk,
    mut header: SegmentHeader,
    fill: u64,
) -> Result<Box<dyn DiskFile>, DiskError> {
    header.file_size = fill.max(SECTOR);
    let mut bytes = header.encode();
    let size = usize::try_from(header.file_size).expect("segments fit in memory");
    // With the zeroes written now, an append changes no file size, which makes its sync cheaper.
    bytes.resize(size, 0);
    let file = disk.create(&temp_path(header.segment))?;
    file.write_at(0, &bytes)?;
    Ok(file)
}

/// Preallocation step: the file grows this far ahead of the log.
pub(super) const FILL_BYTES: u64 = 1024 * 1024;
/// Initial size of a new data directory's first segment, and of a segment on a nearly full disk.
/// It is small to save space, and grows with the first batches.
pub(super) const FIRST_BYTES: u64 = 4096;
