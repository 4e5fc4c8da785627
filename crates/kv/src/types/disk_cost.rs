//! Upper estimates of the disk space that records and their index entries take.
//!
//! Deletion limits are compared with these estimates when an entry is applied, so changing
//! [`deletions`] needs a new cluster version.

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

/// Blocks of keys up to this size nearly fill their pages.
const SHORT_KEY_BYTES_MAX: u64 = 256;

/// The space that reclaiming a deleted key takes, in addition to [`deletion`].
///
/// The index entry is written three times before its space returns to the disk: by a flush, by a
/// merge, and by a rewrite of the table. A deletion's estimate includes the flush.
pub(crate) fn reclaiming(key: &[u8]) -> u64 {
    let size_bytes = key.len() as u64;
    let estimate = index_entries(1, size_bytes);
    let entry =
        if size_bytes > SHORT_KEY_BYTES_MAX { estimate } else { OVERHEAD_BYTES + size_bytes };
    3 * entry - estimate
}

/// The most that a put of `key` adds to the state's demand.
pub(crate) fn put(key: &[u8]) -> u64 {
    index_entries(1, key.len() as u64) + deletion(key) + reclaiming(key)
}
