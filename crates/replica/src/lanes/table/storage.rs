//! The table and its disk, which all parts of the lane share.
//!
//! Invariant: [`Storage::on_written`] follows every write to the table.

use kvraft_base::{Disk, Index, Instant};
use kvraft_kv::Versions;
use kvraft_store::{Options, Table, TableError, make_room};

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
    /// The copy of the table's file, which must follow every write.
    pub(super) rewriting: RewriteScheduler,
    /// The free space that is set aside for deletions.
    pub(super) set_aside_bytes: u64,
    /// The space in use that merges of the index have added, and will free when they delete their
    /// inputs. It does not count towards the quota.
    pub(super) merge_bytes: u64,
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
            disk,
            options,
            versions,
            table,
            rewriting: RewriteScheduler::default(),
            set_aside_bytes: 0,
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

    pub(super) fn floor(&self, purpose: Purpose) -> u64 {
        let reserve_bytes = self.options.reserve_size_bytes;
        SpaceBudget { reserve_bytes, deletion_bytes: self.set_aside_bytes }.floor(purpose)
    }

    pub(super) fn has_room_for(&self, size_bytes: u64) -> Result<bool, TableError> {
        Ok(self.options.reserve_size_bytes == 0 || make_room(&*self.disk, size_bytes)?)
    }

    /// The bytes that remain of the quota, or `None` if it is exceeded.
    pub(super) fn quota_left_bytes(&self) -> Option<u64> {
        match self.options.quota_size_bytes {
            0 => Some(u64::MAX),
            quota => {
                quota.checked_sub(self.table.space().in_use_bytes.saturating_sub(self.merge_bytes))
            }
        }
    }

    pub(super) fn is_over_quota(&self) -> bool {
        self.quota_left_bytes().is_none()
    }

    /// Whether new records go to the table's file, and its free pages add up to at least the disk
    /// reserve.
    pub(super) fn has_free_pages(&self) -> bool {
        let uses_pages = !self.table.has_segments() || self.table.is_migrating();
        let reserve = self.options.reserve_size_bytes;
        uses_pages && reserve > 0 && self.table.file_space().free_bytes() >= reserve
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
        Ok(self.rewriting.follow(now, self.table.take_changes())?)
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
