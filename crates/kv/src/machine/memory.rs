//! The memory that the state uses, and the release of its caches.

use crate::{
    machine::kv::Kv,
    types::{disk_cost, version::VERSION_DELETION_LIMITS},
};

/// The approximate memory of a session, and of the reference to one of its results.
const SESSION_SIZE_BYTES: usize = 320;
const RESULT_SIZE_BYTES: usize = 32;

const SHORT_KEY_BYTES: u64 = 16;

/// The peak memory of deleting `count` keys in one entry. Each key is copied to the overlay, a
/// memtable and a flush.
fn deletion_memory(count: u64, keys_size_bytes: u64) -> u64 {
    count * 170 + keys_size_bytes * 3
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

    /// The [`Command::deletion_bytes_max`](crate::Command::deletion_bytes_max) that keeps deletions
    /// within `memory_bytes`, and still allows deleting all leased keys. `None` if no deletion can
    /// reach it, or if the cluster version has no such limit.
    #[must_use]
    pub fn deletion_bytes_within(&self, memory_bytes: u64) -> Option<u64> {
        // The limit is in disk bytes. Assume short keys, which need the most memory per byte.
        let count_max = memory_bytes / deletion_memory(1, SHORT_KEY_BYTES);
        let fitting_bytes = disk_cost::deletions(count_max, count_max * SHORT_KEY_BYTES);
        let (leased_count, leased_size_bytes) = self.leases.attached_totals();
        let leased_bytes = disk_cost::deletions(leased_count, leased_size_bytes);
        // A prefix of leased keys may also have a few others.
        let bytes_max = fitting_bytes.max(leased_bytes + leased_bytes / 16);
        // Each record contains its key.
        let totals = self.index.totals();
        let is_reachable = disk_cost::deletions(totals.live_count, totals.size_bytes) > bytes_max;
        (is_reachable && self.cluster_version() >= VERSION_DELETION_LIMITS).then_some(bytes_max)
    }

    /// Evicts all but the most recently used blocks of the index.
    pub fn shrink_cache(&self) {
        if let Some(cache) = self.index.cache() {
            cache.shrink();
        }
    }
}
