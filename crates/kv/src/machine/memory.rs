//! The memory that the state uses, and the release of its caches.

use crate::{
    machine::kv::Kv,
    types::{disk_cost, version::VERSION_DELETION_LIMITS},
};

/// The approximate memory of a session, and of the reference to one of its results.
const SESSION_SIZE_BYTES: usize = 320;
const RESULT_SIZE_BYTES: usize = 32;

/// Too few keys are shorter than this to fill any memory.
const SHORT_KEY_BYTES: u64 = 3;

/// The peak memory of deleting `count` keys in one entry. Each key is copied to the overlay and to
/// a memtable. The third copy covers the flush, and the first slices of a following deletion.
#[must_use]
pub fn deletion_memory(count: u64, keys_size_bytes: u64) -> u64 {
    count * 170 + keys_size_bytes * 3
}

/// The [`Command::deletion_bytes_max`](crate::Command::deletion_bytes_max) that keeps a deletion of
/// at most `key_count` keys within `memory_bytes`.
#[must_use]
pub fn deletion_bytes_within(memory_bytes: u64, key_count: u64) -> u64 {
    let count_max = memory_bytes / deletion_memory(1, SHORT_KEY_BYTES);
    if key_count > count_max {
        // This limit fits keys of any size, and so does the part that a rejection suggests.
        return disk_cost::deletions(count_max, count_max * SHORT_KEY_BYTES);
    }

    // Solve `deletion_memory(key_count, keys_size_bytes) = memory_bytes` for the size of the keys.
    let keys_size_bytes = (memory_bytes - deletion_memory(key_count, 0)) / deletion_memory(0, 1);
    disk_cost::deletions(key_count, keys_size_bytes)
}

/// Estimates of the state's memory, in bytes, without the overlay.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct MemoryUse {
    /// The memtables and the count log.
    pub index: usize,
    /// The cached blocks of the index on disk.
    pub index_cache: usize,
    /// Leases and their keys.
    pub leases: usize,
    /// Client sessions.
    pub sessions: usize,
    /// The additional memory that deleting all leased keys at once would take.
    pub leased_deletion: u64,
}

impl Kv {
    /// Estimates the memory in use. This visits the whole block cache.
    #[must_use]
    pub fn memory_use(&self) -> MemoryUse {
        let stats = self.stats();
        let (leased_count, leased_size_bytes) = self.leases.attached_totals();
        MemoryUse {
            index: self.index.memory_bytes(),
            index_cache: self.index.cache().map_or(0, |cache| cache.size_bytes()),
            leases: self.leases.memory_bytes(),
            sessions: stats.session_count * SESSION_SIZE_BYTES
                + stats.result_count * RESULT_SIZE_BYTES,
            leased_deletion: deletion_memory(leased_count, leased_size_bytes),
        }
    }

    /// The memory that one deletion may take: `room_bytes`, or enough to delete all leased keys.
    /// `None` if no deletion can reach it, or if the cluster version cannot limit deletions.
    #[must_use]
    pub fn deletion_memory_max(&self, room_bytes: u64) -> Option<u64> {
        let (leased_count, leased_size_bytes) = self.leases.attached_totals();
        let leased_bytes = deletion_memory(leased_count, leased_size_bytes);
        // A prefix of leased keys may also have a few others.
        let bytes_max = room_bytes.max(leased_bytes + leased_bytes / 16);
        // Each record contains its key. The margin covers growth until the caller asks again.
        let totals = self.index.totals();
        let is_reachable = deletion_memory(totals.live_count, totals.size_bytes) > bytes_max / 2;
        (is_reachable && self.cluster_version() >= VERSION_DELETION_LIMITS).then_some(bytes_max)
    }

    /// Evicts all but the most recently used blocks of the index.
    pub fn shrink_cache(&self) {
        if let Some(cache) = self.index.cache() {
            cache.shrink();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_admits_exactly_the_deletions_that_fit_into_memory() {
        let memory_bytes = 32 << 20;
        for key_size in [3, 4, 16, 70, 250, 16_000] {
            let is_admitted = |count, counted| {
                let bytes_max = deletion_bytes_within(memory_bytes, counted);
                disk_cost::deletions(count, count * key_size) <= bytes_max
            };
            let fitting_count = memory_bytes / deletion_memory(1, key_size);
            assert!(is_admitted(fitting_count, fitting_count), "{key_size}");
            for counted in [fitting_count + 1, 2 * fitting_count, u64::MAX] {
                assert!(!is_admitted(fitting_count + 1, counted), "{key_size}");
                assert!(is_admitted(fitting_count / 4, counted), "{key_size}");
            }
        }
    }
}
