//! Scales the default reserve and file sizes to a small disk, such as the tmpfs of a test.
//!
//! The shares depend on the disk's total size, not on its free space, so that a restart on a full
//! disk keeps them.
//!
//! Invariant: a share only lowers a default, and none does from [`SMALL_DISK_BYTES`] on.

/// From this size, the defaults leave about half of the disk for the table.
const SMALL_DISK_BYTES: u64 = 512 << 20;

/// A smaller disk gets the shares of this size. With less, the reserve would not cover the largest
/// request, and record segments would not be aligned to sectors of 4 KiB.
const DISK_BYTES_MIN: u64 = 32 << 20;

/// A use of disk space whose default size follows the size of a small disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DiskShare {
    /// The records behind the unflushed index entries, for which the budget sets space aside.
    IndexedRecords,
    /// The number of those entries.
    IndexedChanges,
    /// The reserve, from which the budget's floors follow.
    Reserve,
    /// A queue of entries that the journal must keep until the table has caught up.
    Backlog,
    /// A segment, the retained entries, the flight recorder, or the unused part of the table.
    File,
    /// A checkpoint, or the uncommitted proposals. The reserve must cover the latter, because no
    /// measurement includes them.
    Batch,
}

/// The total size of a disk, from which each [`DiskShare`] follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSize(u64);

impl DiskSize {
    /// A disk that reports no size. It keeps all defaults.
    pub const UNKNOWN: Self = Self(u64::MAX);

    /// A disk whose used and free space add up to `total_bytes`.
    #[must_use]
    pub fn new(total_bytes: u64) -> Self {
        Self(total_bytes)
    }

    /// Whether the shares apply.
    #[must_use]
    pub fn is_small(self) -> bool {
        self.0 < SMALL_DISK_BYTES
    }

    /// Lowers `default` to its share of a small disk.
    #[must_use]
    pub fn cap(self, default: u64, share: DiskShare) -> u64 {
        if !self.is_small() {
            return default;
        }
        let divisor = match share {
            DiskShare::IndexedRecords => 4,
            DiskShare::Reserve => 8,
            DiskShare::Backlog => 16,
            DiskShare::File => 32,
            DiskShare::Batch => 64,
            DiskShare::IndexedChanges => 4096,
        };
        // Whole mebibytes make each file a whole number of sectors.
        let total_bytes = self.0.max(DISK_BYTES_MIN).next_multiple_of(1 << 20);
        default.min(total_bytes / divisor)
    }
}
