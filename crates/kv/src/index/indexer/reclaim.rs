//! Decides when to merge all runs in order to drop their dead entries, those of purged records.
//!
//! The merge is due when a third of the index's bytes are dead, so it writes about twice what it
//! frees, or when they exceed [`IndexContext::dead_bytes_max`] or the space for optional work.
//! Purges add to an estimate of the dead bytes, and merges subtract from it.
//!
//! A *trial* is a merge that writes nothing. It measures the dead bytes after a start, because the
//! estimate is not stored, and proves that a merge fits on a disk without room for a full copy.
//!
//! Invariant: at most one such merge completes for each purge.

use super::{
    IndexContext, IndexWork, Indexer, Stage,
    merge::{Merge, MergePlan},
};
use crate::index::runs::total_size_bytes;

/// A merge is due when one in this many bytes of the index is dead.
const DEAD_ONE_IN: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct DeadEntries {
    /// Their estimated size in the runs' blocks.
    pub(super) size_bytes: u64,
    /// Whether `size_bytes` lacks the entries that were purged before the table was opened.
    pub(super) is_incomplete: bool,
    /// The value of `manifest.purged` when the last completed merge of all runs began.
    cleaned: i64,
    trial: Option<Trial>,
}

/// The result of a trial.
#[derive(Debug)]
struct Trial {
    inputs: Vec<u64>,
    purged: i64,
    pages_bytes: u64,
}

impl DeadEntries {
    /// Accounts for a completed merge or trial, whose output has `output_bytes`.
    pub(super) fn on_merged(&mut self, merge: &Merge, output_bytes: u64) {
        if merge.plan.first > 0 {
            self.size_bytes = self.size_bytes.saturating_sub(merge.dropped_bytes);
            return;
        }
        // Only what was purged during the merge remains of the estimate.
        self.size_bytes = self.size_bytes.saturating_sub(merge.dead_bytes_before);
        self.is_incomplete = false;
        if merge.plan.is_trial {
            self.size_bytes += merge.input_bytes.saturating_sub(output_bytes);
            let inputs = merge.inputs.clone();
            let purged = merge.purged;
            self.trial = Some(Trial { inputs, purged, pages_bytes: merge.pages_bytes });
        } else {
            self.cleaned = merge.purged;
        }
    }
}

impl Indexer {
    /// The revision of the last compaction whose records have been removed.
    #[must_use]
    pub fn purged(&self) -> i64 {
        self.manifest.purged
    }

    /// Whether the entries that were purged up to revision `purged` have left the table. Returns
    /// `None` while that work continues, and the free space that it needs if it cannot. For it to
    /// start, [`IndexContext::dead_bytes_max`] must be 0.
    #[must_use]
    pub fn reclaimed(&self, purged: i64, context: IndexContext<'_>) -> Option<Result<(), u64>> {
        if self.has_dead_entries() && self.dead.cleaned < purged {
            let is_blocked = self.merges.is_empty() && self.next_reclaim(context).is_none();
            return is_blocked.then(|| Err(self.merged_bytes_max()));
        }
        // In the middle of a memtable, replaced runs stay until a flush that may lack space.
        let is_deleting = !self.obsolete.is_empty() && self.manifest.indexed == self.boundary;
        (!is_deleting && self.stage != Stage::Opened).then_some(Ok(()))
    }

    pub(super) fn has_dead_entries(&self) -> bool {
        self.manifest.dead_count() > 0 && self.dead.cleaned < self.manifest.purged
    }

    /// The merge of all runs, or its trial, if one is due and can start.
    pub(super) fn next_reclaim(&self, context: IndexContext<'_>) -> Option<MergePlan> {
        if !self.merges.is_empty() || !self.has_dead_entries() {
            return None;
        }
        let share_bytes = total_size_bytes(&self.manifest.runs) / DEAD_ONE_IN;
        let dead_bytes = self.dead_bytes();
        let is_due = dead_bytes >= share_bytes.min(context.dead_bytes_max)
            || dead_bytes >= (context.room_bytes)(IndexWork::Optional);
        let work = IndexWork::Reclaim;
        let needed_bytes = self.merged_bytes_max();
        let is_trial = !is_due || needed_bytes >= (context.room_bytes)(work);

        // Run at most one trial per purge, and only if its result can lead to a merge.
        let is_measured = self.trial().is_some_and(|trial| trial.purged == self.manifest.purged);
        let is_trial_useful = !is_measured && (is_due || self.dead.is_incomplete);
        (!is_trial || is_trial_useful).then_some(MergePlan { first: 0, work, is_trial })
    }

    /// The approximate size of the dead entries.
    /// The estimate omits the inner blocks, which with long keys are up to as large as the leaves.
    /// Within that range, the share of dead entries corrects it.
    fn dead_bytes(&self) -> u64 {
        let dead_count = self.manifest.dead_count();
        let estimate = self.dead.size_bytes;
        let entry_count = dead_count + self.manifest.totals.change_count;
        let entry_bytes = total_size_bytes(&self.manifest.runs) / entry_count.max(1);
        (entry_bytes * dead_count).clamp(estimate, 2 * estimate)
    }

    /// The last trial, if its inputs are still the oldest runs.
    fn trial(&self) -> Option<&Trial> {
        let ids = self.manifest.runs.iter().map(|run| &run.id);
        self.dead.trial.as_ref().filter(|trial| ids.take(trial.inputs.len()).eq(&trial.inputs))
    }

    /// An upper bound on the pages of all runs once they are merged.
    fn merged_bytes_max(&self) -> u64 {
        let (count, bytes) = self.trial().map_or((0, 0), |it| (it.inputs.len(), it.pages_bytes));
        bytes + self.needed_bytes(&self.manifest.runs[count..])
    }
}
