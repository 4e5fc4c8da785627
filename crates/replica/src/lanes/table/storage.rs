//! The table and its disk, which all parts of the lane share.
//!
//! Invariant: [`Storage::on_written`] follows every write to the table.

use kvraft_base::{Disk, DiskError, DiskErrorKind, Index, Instant};
use kvraft_kv::{DiskDemand, Versions};
use kvraft_store::{Options, Replacement, SetAside, Table, TableError, make_room, reserved_bytes};

use super::rewriting::RewriteScheduler;
use crate::{
    budget::{Purpose, SpaceBudget},
    messages::{Fatal, LaneOutput, MachineIn, NodeIn},
};

#[derive(Debug)]
pub(super) struct Storage {
    /// A handle to the disk that cannot use the reserve file.
    pub(super) disk: Box<dyn Disk>,
    pub(super) options: Options,
    /// The cluster versions that this build can load.
    pub(super) versions: Versions,
    pub(super) table: Table,
    /// Whether the table ends before the log begins. It may be an old copy that lists only a part
    /// of the record segments, so upkeep must not change them.
    pub(super) awaits_snapshot: bool,
    /// The proof that the log, after this table, has lost no entry.
    pub(super) log_replacement: Option<Replacement>,
    /// The damaged tables that earlier starts have kept.
    pub(super) set_aside: SetAside,
    /// The copy of the table's file, which must follow every write.
    pub(super) rewriting: RewriteScheduler,
    pub(super) demand: DiskDemand,
    /// The space in use that merges of the index have added, and will free when they delete their
    /// inputs. It does not count towards the quota.
    pub(super) merge_bytes: u64,
    /// The space of the compacted revision's tombstones. It does not count towards the quota
    /// either.
    pub(super) tombstones_bytes: u64,
    /// The last reports to the node.
    was_over_quota: bool,
    had_free_pages: bool,
}

impl Storage {
    pub(super) fn new(
        disk: Box<dyn Disk>,
        options: Options,
        versions: Versions,
        table: Table,
    ) -> Self {
        let mut storage = Self {
            awaits_snapshot: false,
            log_replacement: None,
            // Files that cannot be listed stay, which is harmless.
            set_aside: SetAside::list(&*disk).unwrap_or_default(),
            disk,
            options,
            versions,
            table,
            rewriting: RewriteScheduler::default(),
            demand: DiskDemand::default(),
            tombstones_bytes: 0,
            merge_bytes: 0,
            was_over_quota: false,
            had_free_pages: false,
        };
        storage.was_over_quota = storage.is_over_quota();
        storage.had_free_pages = storage.has_free_pages();
        storage
    }

    /// The last entry whose effects are in the table.
    pub(super) fn checkpointed(&self) -> Index {
        self.table.applied().index
    }

    /// The proof that the table and the log hold everything, so that no other file is needed.
    pub(super) fn replacement(&self) -> Option<Replacement> {
        let replacement = self.log_replacement?;
        if self.table.has_all_segments() { Some(replacement) } else { None }
    }

    /// Once damaged tables are replaced, removes all but the last, and that one if space is short.
    pub(super) fn remove_replaced_tables(&mut self) -> Result<(), DiskError> {
        if self.set_aside.is_empty() {
            return Ok(());
        }
        let is_short = !self.budget().allows(Purpose::Optional);
        if !is_short && !self.set_aside.has_older() {
            return Ok(());
        }
        match self.replacement() {
            Some(proof) if is_short => self.set_aside.remove_all(&*self.disk, proof),
            Some(proof) => self.set_aside.remove_older(&*self.disk, proof),
            None => Ok(()),
        }
    }

    /// The space that the damaged tables take.
    pub(super) fn damaged_bytes(&self) -> u64 {
        self.set_aside.size_bytes(&*self.disk)
    }

    /// Whether a snapshot of `table_bytes` fits in place of the damaged tables.
    pub(super) fn fits_without_damaged(&self, table_bytes: u64) -> bool {
        self.budget().fits_snapshot_after(self.damaged_bytes(), table_bytes)
    }

    /// The budget without its free space, which takes system calls to measure.
    pub(super) fn unmeasured_budget(&self) -> SpaceBudget {
        let demand = self.demand;
        let has_free_pages = self.has_free_pages();
        SpaceBudget { demand, has_free_pages, ..SpaceBudget::new(self.options.reserve_size_bytes) }
    }

    pub(super) fn budget(&self) -> SpaceBudget {
        let free_bytes = match self.disk.free_bytes() {
            Ok(u64::MAX) | Err(_) => u64::MAX,
            Ok(free_bytes) => free_bytes.saturating_add(reserved_bytes(&*self.disk)),
        };
        SpaceBudget { free_bytes, ..self.unmeasured_budget() }
    }

    /// The budget, if a commit of `size_bytes` must count the pages that it copies. It is `None`
    /// without a reserve, or if all pages would fit beside the reserve file.
    pub(super) fn tight_budget(&self, size_bytes: u64) -> Option<SpaceBudget> {
        if self.options.reserve_size_bytes == 0 {
            return None;
        }
        let budget = self.budget();
        let is_ample = budget.fits(Purpose::Optional, size_bytes + self.table.copied_bytes_max());
        if is_ample { None } else { Some(budget) }
    }

    /// Returns whether a commit of `size_bytes` may start, and removes the reserve file if it needs
    /// that space. Without a reserve, every commit starts.
    pub(super) fn admit_commit(&self, size_bytes: u64) -> Result<bool, TableError> {
        if self.options.reserve_size_bytes == 0 {
            return Ok(true);
        }
        let budget = self.budget();
        let fits = budget.fits(Purpose::Checkpoint, size_bytes);
        if fits {
            make_room(&*self.disk, size_bytes + budget.floor(Purpose::Checkpoint))?;
        }
        Ok(fits)
    }

    /// Checks that a copy of the table's file fits.
    pub(super) fn check_copy(&self, purpose: Purpose) -> Result<(), DiskError> {
        let budget = self.budget();
        let size_bytes = self.table.file_space().in_use_bytes;
        if budget.fits(purpose, size_bytes) {
            Ok(())
        } else {
            Err(no_space_to_copy(&budget, purpose, size_bytes))
        }
    }

    pub(super) fn quota_used_bytes(&self) -> u64 {
        self.table.space().in_use_bytes.saturating_sub(self.merge_bytes + self.tombstones_bytes)
    }

    /// The bytes that remain of the quota, or `None` if it is exceeded.
    pub(super) fn quota_left_bytes(&self) -> Option<u64> {
        match self.options.quota_size_bytes {
            0 => Some(u64::MAX),
            quota => quota.checked_sub(self.quota_used_bytes()),
        }
    }

    pub(super) fn is_over_quota(&self) -> bool {
        self.quota_left_bytes().is_none()
    }

    /// Whether new records go to the table's file, and its free pages add up to at least the disk
    /// reserve.
    pub(super) fn has_free_pages(&self) -> bool {
        let uses_pages = !self.table.has_segments() || self.table.is_migrating();
        let budget = SpaceBudget::new(self.options.reserve_size_bytes);
        uses_pages && budget.spare_pages_bytes(self.table.file_space()).is_some()
    }

    /// Makes `MachineLane` drop its view of the table, which frees old pages and files.
    pub(super) fn release_view(&self, out: &mut Vec<LaneOutput>) {
        out.push(LaneOutput::Machine(MachineIn::Checkpointed(self.table.applied())));
    }

    /// Reports changes in the table's space, and mirrors the write into any rewrite in progress.
    pub(super) fn on_written(
        &mut self,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        self.report_space(out);
        Ok(self.rewriting.follow(now, &mut self.table)?)
    }

    /// Notifies the node when the table's quota or free space status changes.
    pub(super) fn report_space(&mut self, out: &mut Vec<LaneOutput>) {
        let is_over = self.is_over_quota();
        if self.was_over_quota != is_over {
            self.was_over_quota = is_over;
            out.push(LaneOutput::Node(NodeIn::OverQuota(is_over)));
        }
        let has_free_pages = self.has_free_pages();
        if self.had_free_pages != has_free_pages {
            self.had_free_pages = has_free_pages;
            out.push(LaneOutput::Node(NodeIn::TableRoom(has_free_pages)));
        }
    }
}

pub(super) fn no_space_to_copy(
    budget: &SpaceBudget,
    purpose: Purpose,
    size_bytes: u64,
) -> DiskError {
    let free = budget.free_bytes;
    let needed = budget.floor(purpose).saturating_add(size_bytes);
    let detail = format!("no space for a second table: {free} bytes are free, {needed} are needed");
    DiskError { kind: DiskErrorKind::Full, operation: "copy", path: "table".to_owned(), detail }
}
