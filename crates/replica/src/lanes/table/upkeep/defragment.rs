//! A requested defragmentation. Each phase frees space that the next one may need.
//!
//! Invariants:
//! - no phase waits for compactions that arrive after it has begun, so it ends under any load;
//! - a phase without enough space is skipped, and the defragmentation returns its error.

use kvraft_base::{DiskError, Index, Instant};

use super::{index::IndexUpkeep, segments::SegmentUpkeep};
use crate::lanes::table::storage::Storage;

#[derive(Debug, Default)]
pub(super) struct Defragmentation {
    phase: Phase,
    /// The log index of the last compaction that the lane has received.
    last_compaction: Index,
    /// The error of the first phase that failed.
    refusal: Option<DiskError>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    /// Removes the records of the compactions up to this entry.
    Removing {
        upto: Index,
    },
    CleaningSegments,
    /// Drops the index entries that were purged up to this revision.
    MergingIndex {
        purged: i64,
    },
    /// Rewrites the table's file, or has finished.
    #[default]
    Rewriting,
}

impl Defragmentation {
    pub(super) fn on_compaction(&mut self, at: Index) {
        self.last_compaction = self.last_compaction.max(at);
    }

    pub(super) fn start(&mut self) {
        self.phase = Phase::Removing { upto: self.last_compaction };
        self.refusal = None;
    }

    pub(super) fn is_merging_index(&self) -> bool {
        matches!(self.phase, Phase::MergingIndex { .. })
    }

    /// The result of the last request, or `None` while it is in progress.
    pub(super) fn outcome<'a>(&'a self, storage: &'a Storage) -> Option<Result<(), &'a DiskError>> {
        let Phase::Rewriting = self.phase else { return None };
        let rewritten = storage.rewriting.outcome()?;
        Some(self.refusal.as_ref().map_or(rewritten, Err))
    }

    /// Starts the next phase. Returns `None` if the current one has not ended.
    pub(super) fn advance(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        index: &mut IndexUpkeep,
        segments: &mut SegmentUpkeep,
    ) -> Option<()> {
        let (phase, result) = match self.phase {
            Phase::Removing { upto } if !index.has_compacted(upto) => {
                segments.ask(&storage.table);
                (Phase::CleaningSegments, Ok(()))
            }
            Phase::CleaningSegments => {
                let result = segments.outcome()?.map_err(Clone::clone);
                (Phase::MergingIndex { purged: index.indexer().purged() }, result)
            }
            Phase::MergingIndex { purged } => {
                let result = index.reclaimed(storage, now, purged)?;
                storage.rewriting.ask();
                (Phase::Rewriting, result)
            }
            Phase::Removing { .. } | Phase::Rewriting => return None,
        };
        self.phase = phase;
        // Later phases may still free space, so continue, and report the first error at the end.
        if self.refusal.is_none() {
            self.refusal = result.err();
        }
        index.is_defragmenting = self.is_merging_index();
        Some(())
    }
}
