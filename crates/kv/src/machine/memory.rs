//! The memory that the state uses, and the release of its caches.

use crate::machine::kv::Kv;

/// The approximate memory of a session, and of the reference to one of its results.
const SESSION_SIZE_BYTES: usize = 320;
const RESULT_SIZE_BYTES: usize = 32;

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
}

impl Kv {
    /// Estimates the memory in use. This visits the whole block cache.
    #[must_use]
    pub fn memory_use(&self) -> MemoryUse {
        let stats = self.stats();
        MemoryUse {
            index: self.index.memory_bytes(),
            index_cache: self.index.cache().map_or(0, |cache| cache.size_bytes()),
            leases: self.leases.memory_bytes(),
            sessions: stats.session_count * SESSION_SIZE_BYTES
                + stats.result_count * RESULT_SIZE_BYTES,
        }
    }

    /// Evicts all but the most recently used blocks of the index.
    pub fn shrink_cache(&self) {
        if let Some(cache) = self.index.cache() {
            cache.shrink();
        }
    }
}
