//! Periodically restores the files that another program has deleted or replaced. The scrubber
//! cannot notice those, because it reads through open handles.

use std::time::Duration;

use kvraft_base::Instant;

use super::Storage;
use crate::{
    integrity::detached::DetachedFiles,
    messages::{Fatal, JournalCheck, JournalIn, LaneOutput, StoredPart},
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
        Self {
            interval,
            due_at,
            segments: DetachedFiles::default(),
            table: DetachedFiles::default(),
        }
    }

    pub(super) fn run(
        &mut self,
        storage: &mut Storage,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) -> Result<(), Fatal> {
        if now < self.due_at {
            return Ok(());
        }
        self.due_at = now + self.interval;
        out.push(LaneOutput::Journal(JournalIn::Check(JournalCheck::Files)));
        self.table.update(StoredPart::Table, Vec::from_iter(storage.table.detached_file()), out);
        if self.table.count() > 0 {
            storage.rewriting.force();
        }
        self.segments.update(StoredPart::Records, storage.table.detached_segments(), out);
        if self.segments.count() > 0 && storage.table.restore_segment()? {
            // One segment per step, so that checkpoints proceed in between.
            self.due_at = now;
            storage.release_view(out);
        }
        Ok(())
    }
}
