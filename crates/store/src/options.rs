//! The settings of a data directory.

/// Options for a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Size limit at which a journal segment is rotated. At least 4 KiB.
    pub segment_size_bytes: u64,
    /// Size at which a record segment is full. Cleaning one needs up to this much free space.
    pub record_segment_size_bytes: u64,
    /// Size of one write to a record segment. The limits for reading and writing back several
    /// records at once are multiples of it. Only tests lower it, so that small values cross them.
    pub record_buffer_size_bytes: usize,
    /// Maximum size of the journal entries retained only for slightly lagging followers. See
    /// [`Journal::trim`](crate::Journal::trim) for the exception.
    pub retained_size_bytes: u64,
    /// The free space below which the disk counts as nearly full. A part of it is reserved in a
    /// file, which is deleted when the disk fills up, so that operations that reclaim space can
    /// still run. 0 disables the reserve.
    pub reserve_size_bytes: u64,
    /// Approximate size limit for the table's rows, beyond which writes of values are rejected. 0
    /// is unlimited.
    pub quota_size_bytes: u64,
    /// Size in bytes of the cache of records. [`Self::page_cache_bytes`] derives from it.
    pub cache_size_bytes: usize,
    /// Table size in bytes from which every checkpoint records the free pages, so that a restart
    /// after a crash need not scan the table for them.
    pub quick_repair_from_bytes: u64,
    /// Whether to open a journal that has lost its tail. The directory is then only read,
    /// or converted to a new cluster: as a member of the old one it might vote twice.
    pub accepts_lost_end: bool,
    /// Whether to open a table in which damage was detected at runtime. The directory is then only
    /// read, and missing rows go undetected.
    pub accepts_damaged_table: bool,
    /// The table is rewritten when this many bytes of its file, and more than half of it, are
    /// unused.
    pub rewrite_from_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_size_bytes: 64 * 1024 * 1024,
            record_segment_size_bytes: 32 * 1024 * 1024,
            record_buffer_size_bytes: 64 * 1024,
            retained_size_bytes: 64 * 1024 * 1024,
            reserve_size_bytes: 64 * 1024 * 1024,
            quota_size_bytes: 0,
            cache_size_bytes: 64 * 1024 * 1024,
            quick_repair_from_bytes: 16 * 1024 * 1024,
            accepts_lost_end: false,
            accepts_damaged_table: false,
            rewrite_from_bytes: 64 * 1024 * 1024,
        }
    }
}

impl Options {
    /// The size of redb's cache. Unlike the cache of records, it keeps every page that was written,
    /// so any sustained load fills it. The system's page cache holds the same pages.
    #[must_use]
    pub fn page_cache_bytes(&self) -> usize {
        const UNDIVIDED_BYTES_MAX: usize = 8 << 20;
        (self.cache_size_bytes / 8).max(self.cache_size_bytes.min(UNDIVIDED_BYTES_MAX))
    }
}
