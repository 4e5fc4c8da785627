//! Distinguishes a torn write from damage at the end of the journal, where no later batch attests
//! the data.
//!
//! A batch is written over zeroes, and a disk writes each sector completely or not at all. So a
//! torn batch has more blank sectors than its header states, or lacks its header or its end. It was
//! never acknowledged, and neither was any batch after it. Every other defect is damage.
//!
//! After a crash, damage that zeroes a whole sector cannot be distinguished from a torn write. After
//! a [clean stop](super::clean_stop) it can. On a disk that tears sectors, a torn write may count
//! as damage, which loses nothing.
//!
//! Treating every invalid last batch as acknowledged would leave a bare quorum without a leader
//! after a power loss, and a commit record would need a second sync. The cost of relying on zeroes
//! is that journal files cannot be reused.
//!
//! The result of zeroes that pass for a torn write depends on the other members:
//! - if every member that had the writes has the zeroes, the writes are lost;
//! - if the leader has kept running, the member exits, and must be replaced;
//! - if the next leader has the writes, it replicates them again;
//! - if the member forms a quorum with members that never had the writes, the cluster continues
//!   without them. A member that has committed them exits when it returns.

use super::{
    Part, Scan,
    layout::{Defect, SECTOR},
};

/// Returns the offset and a description of any damage at the end of the newest segment. The valid
/// batches end at offset `end`, with the number `sequence`. At the last clean stop, they ended at
/// `stopped_end`.
pub(super) fn find_damage(
    found: &Scan,
    end: u64,
    sequence: u64,
    stopped_end: u64,
) -> Option<(u64, &'static str)> {
    if let Some(offset) = found.bad_sectors.iter().find(|offset| **offset >= end) {
        return Some((*offset, "repeated read error"));
    }
    if found.has_no_hard_state() {
        return Some((0, "the header is damaged, and no valid batch follows"));
    }
    if found.parts.iter().filter_map(Part::header).any(|header| header.synced > sequence) {
        return Some((end, "a durable batch is missing"));
    }
    if end < stopped_end {
        return Some((end, "a batch that was durable at the last stop is damaged or missing"));
    }
    // In a file that an older build has reused, a torn write leaves stale data.
    if found.header.as_ref().is_ok_and(|header| !header.is_zeroed) {
        return None;
    }
    found.parts.iter().find_map(|part| match *part {
        Part::Broken { offset, defect, .. } if offset == end && defect != Defect::Torn => {
            Some((end, defect.describe()))
        }
        Part::Unknown { offset, .. } if offset == end && end + SECTOR <= found.size => {
            Some((end, "batch header checksum mismatch"))
        }
        Part::Batch { .. } | Part::Broken { .. } | Part::Unknown { .. } => None,
    })
}
