//! Read-only dump of a journal for operators, including its damaged regions.

use kvraft_base::{Disk, DiskError, Entry, HardState, Index, Position};

use crate::{
    directory::identity,
    error::OpenError,
    journal::{
        self, Part, Scan,
        layout::{HeaderFault, segment_path},
    },
};

/// An item found in a journal, or a segment that has disappeared. Items are in file order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DumpItem {
    /// The start of a segment.
    Segment {
        /// Path of its file.
        path: String,
        /// Size of its file in bytes.
        size_bytes: u64,
        /// The log position before the segment.
        prev: Position,
        /// Whether the segment resets the log.
        reset: bool,
        /// Hard state as of its creation.
        hard_state: HardState,
        /// The index up to which the log was durable at its creation.
        attested: Index,
    },
    /// The start of a batch. Its entries follow.
    Batch {
        /// Path of its segment.
        path: String,
        /// Offset in the segment.
        offset: u64,
        /// Sequence number of the batch.
        sequence: u64,
        /// Hard state as of this batch.
        hard_state: HardState,
        /// The index from which the log was truncated before the entries were appended.
        truncate_from: Option<Index>,
        /// The position that precedes the entries.
        prev: Position,
        /// The index up to which the log was durable before this batch.
        attested: Index,
        /// Number of entries that follow.
        entry_count: u32,
    },
    /// An entry.
    Entry {
        /// Path of its segment.
        path: String,
        /// Offset of its batch in the segment.
        offset: u64,
        /// The entry itself.
        entry: Entry,
    },
    /// Invalid bytes: torn, corrupt, or stale data in a file that an older build reused.
    Unreadable {
        /// Path of the segment.
        path: String,
        /// Offset in the segment.
        offset: u64,
        /// Minimum size of the region in bytes.
        size_bytes: u64,
        /// Description of the problem.
        detail: String,
    },
    /// A segment that a running server released during the dump. The server no longer needs this
    /// segment or any earlier one.
    Released {
        /// Path of its file.
        path: String,
    },
}

/// Visits every item in the journal of a data directory, without modifying anything.
///
/// # Errors
/// [`OpenError`] if this is not a kvraft data directory or the disk fails. Journal damage is not an
/// error here.
pub fn dump(disk: &dyn Disk, visit: &mut dyn FnMut(DumpItem)) -> Result<(), OpenError> {
    identity::read_identity(disk)?;
    for number in journal::list_segments(disk)? {
        let scanned = journal::scan(disk, number);
        // A server truncates a segment after removing it, so even a successful scan may be partial.
        if is_released(disk, number)? {
            visit(DumpItem::Released { path: segment_path(number) });
            continue;
        }
        let found = scanned?;
        dump_header(&found, visit);
        for part in found.parts {
            dump_part(&found.path, part, visit);
        }
    }
    Ok(())
}

/// Whether the segment has been removed, and the journal continues in a newer one.
fn is_released(disk: &dyn Disk, number: u64) -> Result<bool, DiskError> {
    let segments = journal::list_segments(disk)?;
    Ok(!segments.contains(&number) && segments.last().is_some_and(|newest| *newest > number))
}

fn dump_header(found: &Scan, visit: &mut dyn FnMut(DumpItem)) {
    let path = found.path.clone();
    let detail = match &found.header {
        Ok(header) => {
            return visit(DumpItem::Segment {
                path,
                size_bytes: found.size,
                prev: header.prev,
                reset: header.kind == journal::layout::SegmentKind::Reset,
                hard_state: header.hard_state,
                attested: header.attested,
            });
        }
        Err(HeaderFault::Damaged(detail)) => (*detail).to_owned(),
        Err(HeaderFault::Newer { needed }) => format!("requires format version {needed}"),
    };
    visit(DumpItem::Unreadable { path, offset: 0, size_bytes: journal::layout::SECTOR, detail });
}

fn dump_part(path: &str, part: Part, visit: &mut dyn FnMut(DumpItem)) {
    match part {
        Part::Batch { offset, header, entries } => {
            visit(DumpItem::Batch {
                path: path.into(),
                offset,
                sequence: header.sequence,
                hard_state: header.hard_state,
                truncate_from: header.truncate_from,
                prev: header.prev,
                attested: header.attested,
                entry_count: header.entry_count,
            });
            for entry in entries {
                visit(DumpItem::Entry { path: path.into(), offset, entry });
            }
        }
        Part::Broken { offset, header, defect } => visit(DumpItem::Unreadable {
            path: path.into(),
            offset,
            size_bytes: header.padded_size(),
            detail: format!("batch {}: {}", header.sequence, defect.describe()),
        }),
        Part::Unknown { offset, size } => visit(DumpItem::Unreadable {
            path: path.into(),
            offset,
            size_bytes: size,
            detail: "neither a batch nor zeroes".into(),
        }),
    }
}
