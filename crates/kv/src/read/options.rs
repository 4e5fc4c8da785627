//! The size thresholds of reads.

use super::{pair_loader::INLINE_SIZE_BYTES_MAX, range_cursor::PART_SIZE_BYTES};

/// Sizes at which reads change their method. They are local to a member and never affect the
/// state. Only tests and simulations lower them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadOptions {
    /// The encoded size above which a response defers its pairs, unless a session keeps it.
    pub inline_size_bytes_max: usize,
    /// The size at which a [`Query::RangePage`](crate::Query::RangePage) ends.
    pub page_size_bytes: usize,
    /// The memory limit for keys that a `keys_only` range copies from the index. Further keys are
    /// read from their records, which is slower.
    pub heads_size_bytes_max: usize,
    /// The memory of all unfinished queries above which the caller reads large ones one at a time.
    pub gathered_size_bytes_max: usize,
    /// The memory limit for recent metadata changes. The default holds about 40,000 lease changes.
    pub metadata_size_bytes_max: usize,
}

impl Default for ReadOptions {
    fn default() -> Self {
        Self {
            inline_size_bytes_max: INLINE_SIZE_BYTES_MAX,
            page_size_bytes: PART_SIZE_BYTES,
            heads_size_bytes_max: 64 << 20,
            gathered_size_bytes_max: 32 << 20,
            metadata_size_bytes_max: 4 << 20,
        }
    }
}
