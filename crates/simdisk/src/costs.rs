//! The latency model and operation counters of a simulated disk.

use kvraft_base::Prng;

/// Operation latencies in virtual time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCosts {
    /// Nanoseconds for any operation.
    pub operation_ns: u64,
    /// Nanoseconds for each KiB read or written.
    pub kib_ns: u64,
    /// Nanoseconds for a sync of a file or a directory, on top of the operation.
    pub sync_ns: u64,
}

impl DiskCosts {
    /// Zero latency.
    pub const FREE: Self = Self { operation_ns: 0, kib_ns: 0, sync_ns: 0 };

    /// Draws the latencies for one run, ranging from a fast SSD to a slow hard disk.
    #[must_use]
    pub fn draw(prng: &mut Prng) -> Self {
        let (sync_low, sync_high) = match prng.below(3) {
            0 => (10_000, 100_000),
            1 => (200_000, 2_000_000),
            _ => (2_000_000, 30_000_000),
        };
        Self {
            operation_ns: prng.between(500, 20_000),
            kib_ns: prng.between(200, 20_000),
            sync_ns: prng.between(sync_low, sync_high),
        }
    }
}

/// Operation counters since the disk was created. Crashes do not reset them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStats {
    /// Reads of file content.
    pub read_count: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Writes of file content.
    pub write_count: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Syncs of files and directories.
    pub sync_count: u64,
    /// Sectors that syncs made durable.
    pub synced_sectors: u64,
    /// Mutating operations, as counted by `SimDisk::set_crash_point`.
    pub change_count: u64,
    /// Power losses.
    pub crash_count: u64,
}
