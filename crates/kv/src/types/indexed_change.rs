//! The reference to a record that the index stores, and that a response holds until it is sent.

use kvraft_base::{checksum, mix};
use serde::{Deserialize, Serialize};

use crate::types::rev_key::RevKey;

/// One change to one key, with the expected size and checksum of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexedChange {
    /// The change's revision and sub-revision.
    pub(crate) rev: RevKey,
    /// Size of the record's value in the table.
    pub(crate) size_bytes: u32,
    /// CRC-32C of the record's value in the table.
    pub(crate) checksum: u32,
}

impl IndexedChange {
    /// Whether `row` is the intact record of this change.
    pub(crate) fn matches(&self, row: &[u8]) -> bool {
        row.len() as u64 == u64::from(self.size_bytes) && checksum(row) == self.checksum
    }

    /// A per-change digest. These are summed, so the total does not depend on the order of changes.
    pub(crate) fn digest(&self) -> u64 {
        let place = u64::from(self.rev.sub) << 1 | u64::from(self.rev.tombstone);
        let row = u64::from(self.size_bytes) << 32 | u64::from(self.checksum);
        mix(mix(mix(self.rev.main.cast_unsigned()) ^ place) ^ row)
    }
}
