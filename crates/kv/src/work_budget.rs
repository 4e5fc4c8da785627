//! How much may be read or applied at a time.
//!
//! Why: the thread that applies entries and reads for clients sends heartbeats, too. So each large
//! piece of work gets a budget, stops when that is spent, and goes on in a later turn.

/// What is left of it, in bytes; walking a key, reading a record and making a change cost a flat
/// rate.
#[derive(Clone, Copy, Debug)]
pub struct WorkBudget {
    left: usize,
}

impl WorkBudget {
    /// Work that is worth as much as reading so many bytes.
    #[must_use]
    pub fn of_bytes(size_bytes: usize) -> Self {
        Self { left: size_bytes }
    }

    /// No bound.
    pub(crate) const UNLIMITED: Self = Self { left: usize::MAX };

    /// Whether nothing is left.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.left == 0
    }

    /// A quarter of what is left, so that one reader leaves something to the next.
    #[must_use]
    pub fn take_part(&mut self) -> Self {
        self.take_share(SHARE_COUNT_MAX)
    }

    /// Takes `1 / reader_count` of what is left, but at least a quarter.
    #[must_use]
    pub fn take_share(&mut self, reader_count: usize) -> Self {
        let part = self.left.div_ceil(reader_count.clamp(1, SHARE_COUNT_MAX));
        self.left -= part;
        Self { left: part }
    }

    /// What is left of a part goes back.
    pub fn give_back(&mut self, part: Self) {
        self.left += part.left;
    }

    pub(crate) fn spend_key(&mut self) {
        self.left = self.left.saturating_sub(KEY_WORK_BYTES);
    }

    /// A key that a compaction leaves as it is.
    pub(crate) fn spend_glance(&mut self) {
        self.left = self.left.saturating_sub(GLANCE_WORK_BYTES);
    }

    pub(crate) fn spend_record(&mut self, size_bytes: usize) {
        self.left = self.left.saturating_sub(RECORD_WORK_BYTES + size_bytes);
    }

    pub(crate) fn spend_changes(&mut self, count: usize) {
        self.left = self.left.saturating_sub(count.saturating_mul(CHANGE_WORK_BYTES));
    }

    /// Writing a record costs as much as a change, and its bytes.
    pub(crate) fn spend_put(&mut self, size_bytes: usize) {
        self.left = self.left.saturating_sub(CHANGE_WORK_BYTES + size_bytes);
    }
}

/// More readers than this do not make a share smaller: each must be large enough to be useful.
const SHARE_COUNT_MAX: usize = 4;

/// What seeing that a key has one change costs, as bytes.
const GLANCE_WORK_BYTES: usize = 8;
/// What walking one key of the index costs, as bytes.
const KEY_WORK_BYTES: usize = 64;
/// What one change of the index and its place in the overlay cost, as bytes.
const CHANGE_WORK_BYTES: usize = 192;
/// What finding one record costs beside its bytes: a descent in overlay and table, which may have
/// to read a page from the disk.
const RECORD_WORK_BYTES: usize = 4096;
