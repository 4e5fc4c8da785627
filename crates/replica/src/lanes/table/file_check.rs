//! Periodically restores the files that another program has deleted or replaced. The scrubber
//! cannot notice those, because it reads through open handles.

use std::time::Duration;

use kvraft_base::Instant;

use super::TableLane;
use crate::{
    integrity::detached::DetachedFiles,
    messages::{Fatal, JournalCheck, JournalIn, LaneOutput, MachineIn, StoredPart},
};

#[derive(Debug)]
pub(super) struct FileCheck {
    interval: Duration,
    pub(super) due_at: Instant,
    pub(super) segments: DetachedFiles,
    pub(super) table: DetachedFiles,
}

impl FileCheck {
    pub(super) fn new(interval: Duration, due_at: Instant) -> Self {
        let (segments, table) = Default::default();
        Self { interval, due_at, segments, table }
    }
}

impl TableLane {
    pub(super) fn check_files(
        &mut self,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        let check = &mut self.repair.files;
        if now < check.due_at {
            return Ok(());
        }
        check.due_at = now + check.interval;
        out.push(LaneOutput::Journal(JournalIn::Check(JournalCheck::Files)));
        check.table.update(StoredPart::Table, Vec::from_iter(self.table.detached_file()), out);
        if check.table.count() > 0 {
            self.rewriting.force();
        }
        check.segments.update(StoredPart::Records, self.table.detached_segments(), out);
        if check.segments.count() > 0 && self.table.restore_segment()? {
            // One segment per step, so that checkpoints proceed in between.
            check.due_at = now;
            // `Checkpointed` makes `MachineLane` drop its view, which frees the detached file.
            out.push(LaneOutput::Machine(MachineIn::Checkpointed(self.table.applied())));
        }
        Ok(())
    }
}
