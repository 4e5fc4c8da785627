//! Upper estimates of the disk space that records and their index entries take.
//!
//! Deletion limits are compared with these estimates when an entry is applied, so changing one
//! needs a new cluster version.

/// The space of a tombstone or an index entry, without its key.
const OVERHEAD_BYTES: u64 = 24;

/// The space of `count` tombstones whose keys total `keys_size_bytes`.
pub(crate) fn tombstones(count: u64, keys_size_bytes: u64) -> u64 {
    count * OVERHEAD_BYTES + keys_size_bytes
}

/// The space of `count` index entries. Keys count twice, because a block of long keys may fill only
/// half of its pages.
pub(crate) fn index_entries(count: u64, keys_size_bytes: u64) -> u64 {
    count * OVERHEAD_BYTES + 2 * keys_size_bytes
}

/// The space that deleting `count` keys takes until a compaction.
pub(crate) fn deletions(count: u64, keys_size_bytes: u64) -> u64 {
    tombstones(count, keys_size_bytes) + index_entries(count, keys_size_bytes)
}

/// The space that deleting one key takes until a compaction.
pub(crate) fn deletion(key: &[u8]) -> u64 {
    deletions(1, key.len() as u64)
}
