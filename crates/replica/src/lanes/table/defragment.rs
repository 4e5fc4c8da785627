//! A requested defragmentation. Each phase frees space that the next one may need.
//!
//! Invariants:
//! - no phase waits for compactions that arrive after it has begun, so it ends under any load;
//! - a phase without enough space is skipped, and the defragmentation returns its error.

use kvraft_base::{DiskError, Index, Instant};

use super::TableLane;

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
    pub(super) fn on_compaction(&mut self, at: Option<Index>) {
        self.last_compaction = self.last_compaction.max(at.unwrap_or_default());
    }

    pub(super) fn start(&mut self) {
        (self.phase, self.refusal) = (Phase::Removing { upto: self.last_compaction }, None);
    }

    pub(super) fn is_merging_index(&self) -> bool {
        matches!(self.phase, Phase::MergingIndex { .. })
    }
}

impl TableLane {
    /// The result of [`TableIn::Defragment`](crate::TableIn::Defragment), or `None` while it is in
    /// progress.
    #[must_use]
    pub fn defragmented(&self) -> Option<Result<(), &DiskError>> {
        let Defragmentation { phase: Phase::Rewriting, refusal, .. } = &self.defragmentation else {
            return None;
        };
        let rewritten = self.rewriting.outcome()?;
        Some(refusal.as_ref().map_or(rewritten, Err))
    }

    /// Moves past the phases that are complete.
    pub(super) fn advance_defragmentation(&mut self, now: Instant) {
        while let Some((phase, result)) = self.next_phase(now) {
            let Defragmentation { phase: current, refusal, .. } = &mut self.defragmentation;
            (*current, *refusal) = (phase, refusal.take().or_else(|| result.err()));
        }
    }

    /// Starts the next phase if the current one has ended. Returns it and the ended one's result.
    fn next_phase(&mut self, now: Instant) -> Option<(Phase, Result<(), DiskError>)> {
        match self.defragmentation.phase {
            Phase::Removing { upto } => {
                if self.removing.has_any(upto) || self.indexer.has_compacted(upto) {
                    return None;
                }
                self.segments.ask(&self.table);
                Some((Phase::CleaningSegments, Ok(())))
            }
            Phase::CleaningSegments => {
                let result = self.segments.outcome()?.map_err(Clone::clone);
                Some((Phase::MergingIndex { purged: self.indexer.purged() }, result))
            }
            Phase::MergingIndex { purged } => {
                let result = self.index_reclaimed(now, purged)?;
                self.rewriting.ask();
                Some((Phase::Rewriting, result))
            }
            Phase::Rewriting => None,
        }
    }
}
