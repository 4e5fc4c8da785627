//! Limits on how much is read or applied in one call of `step`.
//!
//! The thread that applies entries and serves reads also sends heartbeats. Each large task
//! therefore gets a budget, stops when it is spent, and continues in a later call.

/// The remaining work allowance, in bytes. Visiting a key, reading a record and making a change
/// each have a fixed cost.
#[derive(Clone, Copy, Debug)]
pub struct WorkBudget {
    left: usize,
}

impl WorkBudget {
    /// A budget equivalent to reading `size_bytes`.
    #[must_use]
    pub fn of_bytes(size_bytes: usize) -> Self {
        Self { left: size_bytes }
    }

    /// A budget without a limit.
    pub(crate) const UNLIMITED: Self = Self { left: usize::MAX };

    /// Whether the budget is exhausted.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.left == 0
    }

    /// Splits off a quarter of the remaining budget for one read, so that the reads after it also
    /// get some.
    #[must_use]
    pub fn take_part(&mut self) -> Self {
        self.take_share(SHARE_COUNT_MAX)
    }

    /// Takes `1 / reader_count` of the remaining budget, but at least a quarter.
    #[must_use]
    pub fn take_share(&mut self, reader_count: usize) -> Self {
        let part = self.left.div_ceil(reader_count.clamp(1, SHARE_COUNT_MAX));
        self.left -= part;
        Self { left: part }
    }

    /// Returns the unused rest of a share to this budget.
    pub fn refund(&mut self, part: Self) {
        self.left += part.left;
    }

    pub(crate) fn spend_key(&mut self) {
        self.left = self.left.saturating_sub(KEY_WORK_BYTES);
    }

    pub(crate) fn spend_keys(&mut self, count: usize) {
        self.left = self.left.saturating_sub(count.saturating_mul(KEY_WORK_BYTES));
    }

    /// Charges for reading or writing one entry of a run.
    pub(crate) fn spend_entry(&mut self, key_size_bytes: usize) {
        self.left = self.left.saturating_sub(KEY_WORK_BYTES + key_size_bytes);
    }

    pub(crate) fn spend_lookup(&mut self) {
        self.left = self.left.saturating_sub(LOOKUP_WORK_BYTES);
    }

    /// Charges for a key that a compaction leaves unchanged.
    pub(crate) fn spend_skip(&mut self) {
        self.left = self.left.saturating_sub(SKIP_WORK_BYTES);
    }

    pub(crate) fn spend_record(&mut self, size_bytes: usize) {
        self.left = self.left.saturating_sub(RECORD_WORK_BYTES + size_bytes);
    }

    pub(crate) fn spend_changes(&mut self, count: usize) {
        self.left = self.left.saturating_sub(count.saturating_mul(CHANGE_WORK_BYTES));
    }

    /// Charges for writing a record: the cost of a change plus its bytes.
    pub(crate) fn spend_put(&mut self, size_bytes: usize) {
        self.left = self.left.saturating_sub(CHANGE_WORK_BYTES + size_bytes);
    }
}

/// A budget is split into at most this many shares, so that each is large enough to be useful.
const SHARE_COUNT_MAX: usize = 4;

/// The cost, in bytes, of checking that a key has only one change.
const SKIP_WORK_BYTES: usize = 8;
/// The cost, in bytes, of visiting one key in the index.
const KEY_WORK_BYTES: usize = 64;
/// The cost, in bytes, of one change to the index and the overlay.
const CHANGE_WORK_BYTES: usize = 192;
/// The cost, in bytes, of one search in the index's runs, or of one count.
const LOOKUP_WORK_BYTES: usize = 1024;
/// The fixed cost of finding one record: a lookup in the overlay and the table, which may read a
/// page from the disk.
const RECORD_WORK_BYTES: usize = 4096;
