//! Keeps the caches at the size of the working set.

use std::time::Duration;

use kvraft_base::Instant;

use super::MachineLane;

/// A cached record is evicted if no read hits it for one whole interval. That includes every
/// overwritten or compacted record. A later read usually finds it in the kernel's page cache.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

impl MachineLane {
    /// Evicts the records that were not read since the last call, and the least recently used
    /// index blocks. Call it repeatedly under memory pressure.
    pub(crate) fn shrink_caches(&self) {
        self.reader().evict_unused();
        self.kv.shrink_cache();
    }

    /// Needs no deadline, because a real server steps this lane with every heartbeat.
    pub(super) fn expire_cached_records(&mut self, now: Instant) {
        if let Some(reader) = self.table.reader()
            && now >= self.cache_expiry_due
        {
            reader.evict_unused();
            self.cache_expiry_due = now + EXPIRY_INTERVAL;
        }
    }
}
