//! Divides a server's free disk space among its uses. No other module compares free space with the
//! disk reserve.
//!
//! Each [`Purpose`] has a *floor*: the space that it must leave free for the purposes before it.
//! The journal ranks above all of them: it writes accepted entries without checking the budget.
//!
//! Invariants:
//! - `a <= b` implies `floor(a) <= floor(b)`, so work that frees space stops after work that uses
//!   it;
//! - the floor of a put covers deleting every key, and reclaiming the space afterwards.

pub(super) mod shares;

use kvraft_kv::DiskDemand;
use kvraft_store::Space;
use serde::{Deserialize, Serialize};

/// Keeps a very large reserve from stopping checkpoints, and with them backups.
const MARGIN_BYTES_MAX: u64 = 64 << 20;

/// The roots and metadata that a commit copies, however little it writes.
const COMMIT_BYTES: u64 = 64 << 10;

/// From this size, the margin in a snapshot's estimated size exceeds the default log window.
const LARGE_SNAPSHOT_BYTES: u64 = 4 << 30;

/// The uses of disk space, most important first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// Writing applied changes to the table, which lets the journal release their entries.
    Checkpoint,
    /// Accepting any entry from the leader, such as a compaction.
    Entry,
    /// Cleaning a segment, dropping dead index entries, or shrinking the table's file.
    Reclaim,
    /// Deleting keys, and flushing the index.
    Deletion,
    /// Receiving a snapshot. It may use the space for deleting the keys that it replaces.
    Snapshot,
    /// Accepting a put although the disk is low, because the quorum does not need this server.
    ReplicatedPut,
    /// Accepting a put, and the index merges that keep up with puts.
    Put,
    /// Migrations, rewrites that free little, and data that only speeds up catching up.
    Optional,
}

/// The settings and measurements from which the space for each [`Purpose`] follows.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SpaceBudget {
    /// The setting `disk-reserve`.
    pub(crate) reserve_bytes: u64,
    /// The free space, including the reserve file; `u64::MAX` if it is unknown.
    pub(crate) free_bytes: u64,
    pub(crate) demand: DiskDemand,
    /// Whether new records go to the table's file, and it has [`Self::spare_pages_bytes`].
    pub(crate) has_free_pages: bool,
}

impl SpaceBudget {
    /// The budget before the first measurement.
    pub(crate) fn new(reserve_bytes: u64) -> Self {
        Self { reserve_bytes, free_bytes: u64::MAX, ..Self::default() }
    }

    /// The space that `purpose` must leave free.
    pub(crate) fn floor(&self, purpose: Purpose) -> u64 {
        let reserve = self.reserve_bytes;
        let pending = self.demand.pending_bytes;
        let (margin, set_aside) = match purpose {
            Purpose::Checkpoint => (self.negligible_bytes().max(COMMIT_BYTES).min(reserve / 16), 0),
            Purpose::Entry => (reserve / 16, 0),
            Purpose::Reclaim => (reserve / 8, 0),
            Purpose::Deletion => (reserve / 8, pending),
            Purpose::Snapshot => (reserve / 2, pending),
            Purpose::ReplicatedPut => (reserve / 2, self.set_aside_bytes()),
            Purpose::Put => (reserve, self.set_aside_bytes()),
            Purpose::Optional => (reserve.saturating_mul(2), self.set_aside_bytes()),
        };
        margin.saturating_add(set_aside)
    }

    /// The space for pending writes, for deleting every key, and for reclaiming their space.
    pub(crate) fn set_aside_bytes(&self) -> u64 {
        let DiskDemand { pending_bytes, deletion_bytes, reclaim_bytes, .. } = self.demand;
        // Cleaning also uses the reserve, whose default covers a whole segment.
        let cleaning_bytes = self.demand.cleaning_bytes.saturating_sub(self.reserve_bytes / 2);
        let freeing_bytes =
            deletion_bytes.saturating_add(reclaim_bytes).saturating_add(cleaning_bytes);
        // A table with free pages puts its tombstones there.
        pending_bytes.saturating_add(if self.has_free_pages { 0 } else { freeing_bytes })
    }

    pub(crate) fn available(&self, purpose: Purpose) -> u64 {
        self.free_bytes.saturating_sub(self.floor(purpose))
    }

    pub(crate) fn fits(&self, purpose: Purpose, size_bytes: u64) -> bool {
        self.floor(purpose).saturating_add(size_bytes) <= self.free_bytes
    }

    pub(crate) fn allows(&self, purpose: Purpose) -> bool {
        self.fits(purpose, 0)
    }

    /// Whether puts have enough space to resume without stopping again at once.
    pub(crate) fn has_headroom(&self) -> bool {
        self.fits(Purpose::Put, self.reserve_bytes / 2)
    }

    /// The size of a change that the margins absorb.
    pub(crate) fn negligible_bytes(&self) -> u64 {
        (self.reserve_bytes / 64).min(MARGIN_BYTES_MAX)
    }

    /// The space for the pages that one removal of compacted records copies. It is a small share,
    /// because the old pages become reusable only a few commits later.
    pub(crate) fn removal_bytes_max(&self) -> u64 {
        self.free_bytes / 8
    }

    /// The free bytes in the table's file minus the reserve. `None` if that is negative, or the
    /// reserve is 0.
    pub(crate) fn spare_pages_bytes(&self, file: Space) -> Option<u64> {
        if self.reserve_bytes == 0 {
            return None;
        }
        file.free_bytes().checked_sub(self.reserve_bytes)
    }

    /// The purpose of a rewrite that copies `copied_bytes` and frees `gain_bytes`.
    pub(crate) fn rewrite_purpose(&self, copied_bytes: u64, gain_bytes: u64) -> Purpose {
        let is_worthwhile = gain_bytes >= (copied_bytes / 4).max(self.floor(Purpose::Entry));
        if !is_worthwhile {
            Purpose::Optional
        } else if self.has_free_pages && copied_bytes > self.reserve_bytes {
            // Puts can use the free pages as they are, so a long copy must leave them their floor.
            Purpose::ReplicatedPut
        } else {
            Purpose::Reclaim
        }
    }

    /// The maximum size, including the space that it sets aside, of a table that replaces one of
    /// `table_bytes` and still allows puts.
    pub(crate) fn replacement_bytes(&self, table_bytes: u64) -> u64 {
        self.free_bytes.saturating_add(table_bytes).saturating_sub(self.reserve_bytes)
    }

    /// Whether a snapshot of `table_bytes` fits once `freed_bytes` are deleted, beside the log that
    /// [`Self::allows_log_before_snapshot`] admits meanwhile.
    pub(crate) fn fits_snapshot_after(&self, freed_bytes: u64, table_bytes: u64) -> bool {
        let after = Self { free_bytes: self.free_bytes.saturating_add(freed_bytes), ..*self };
        after.fits(Purpose::Snapshot, table_bytes.saturating_add(self.reserve_bytes / 4))
    }

    /// The size of the entries that fit. Each takes its size in the journal, and up to twice that
    /// in the table. Without a reserve, there is no limit.
    pub(crate) fn entries_bytes_max(&self) -> u64 {
        if self.reserve_bytes == 0 { u64::MAX } else { self.available(Purpose::Entry) / 3 }
    }

    /// The size of the entries that a follower may accept from one Append. It is 0 below the floor
    /// for entries.
    ///
    /// Above that floor, it is half of the free space, because the journal and the table each need
    /// a copy. A lower limit could block a put that the leader has admitted, and all later entries.
    pub(crate) fn append_bytes_max(&self) -> u64 {
        if self.reserve_bytes == 0 {
            u64::MAX
        } else if !self.allows(Purpose::Entry) {
            0
        } else if self.has_free_pages {
            // The table's copy takes no further space.
            self.available(Purpose::Entry).max(self.free_bytes / 2)
        } else {
            self.free_bytes / 2
        }
    }

    /// Whether the free space must be measured again, once `unsampled_bytes` of entries have been
    /// written. With little free space, every write needs a sample, because a stale sample could
    /// admit an entry that does not fit.
    pub(crate) fn needs_sample(&self, unsampled_bytes: u64) -> bool {
        let has_little_space = self.free_bytes < self.reserve_bytes / 2;
        unsampled_bytes > if has_little_space { 0 } else { self.floor(Purpose::Entry) }
    }

    /// The smallest reserve file has `reserve / 4` bytes, and unsynced entries may use half of it.
    /// The rest is for the last request, and for the entries since the last sample. Without a
    /// reserve, there is no limit.
    pub(crate) fn unsynced_bytes_max(&self) -> u64 {
        if self.reserve_bytes == 0 { u64::MAX } else { self.reserve_bytes / 8 }
    }

    /// Whether a log of `log_bytes` may grow while its server awaits a snapshot of unknown size.
    /// A quarter of the reserve fits beside any table that [`Self::replacement_bytes`] allows.
    pub(crate) fn allows_log_before_snapshot(&self, log_bytes: u64) -> bool {
        self.reserve_bytes == 0
            || log_bytes < self.reserve_bytes / 4
            || self.fits(Purpose::Snapshot, LARGE_SNAPSHOT_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Prng;

    use super::{Purpose::*, *};

    fn budgets() -> impl Iterator<Item = SpaceBudget> {
        let mut prng = Prng::new(1);
        let mut size = move || prng.below(1 << 40) >> prng.below(41);
        (0..1_000).map(move |_| {
            let mut demand = DiskDemand::new(size(), size(), 0);
            demand.reclaim_bytes = size();
            demand.cleaning_bytes = size();
            SpaceBudget { reserve_bytes: size(), free_bytes: size(), demand, has_free_pages: false }
        })
    }

    #[test]
    fn floors_follow_the_order_of_the_purposes() {
        let all = [Checkpoint, Entry, Reclaim, Deletion, Snapshot, ReplicatedPut, Put, Optional];
        assert!(all.is_sorted());
        for budget in budgets().chain([SpaceBudget::new(u64::MAX)]) {
            assert!(all.map(|purpose| budget.floor(purpose)).is_sorted(), "{budget:?}");
        }
    }

    #[test]
    fn deleting_and_reclaiming_fit_after_the_last_put() {
        for budget in budgets() {
            let mut budget = SpaceBudget { free_bytes: budget.floor(Put), ..budget };
            let demand = budget.demand;
            assert!(budget.fits(Deletion, demand.deletion_bytes), "{budget:?}");
            budget.free_bytes -= demand.pending_bytes + demand.deletion_bytes;
            assert!(
                budget.fits(Reclaim, demand.reclaim_bytes + demand.cleaning_bytes),
                "{budget:?}"
            );
        }
    }

    #[test]
    fn log_before_a_snapshot_is_limited_only_on_a_small_disk_with_a_reserve() {
        let allows = |(reserve, free_bytes, log_bytes)| {
            SpaceBudget { free_bytes, ..SpaceBudget::new(reserve) }
                .allows_log_before_snapshot(log_bytes)
        };
        let cases = [(100, 999, 24), (100, 999, 25), (100, 5 << 30, 25), (0, 999, 25)];
        assert_eq!(cases.map(allows), [true, false, true, true]);
    }

    #[test]
    fn demand_covers_a_whole_record_segment() {
        let segment_bytes = kvraft_store::Options::default().record_segment_size_bytes;
        assert_eq!(DiskDemand::CLEANING_BYTES_MAX, segment_bytes);
    }
}
