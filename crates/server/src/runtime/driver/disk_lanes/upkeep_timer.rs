//! Times the table's compactions and requested defragmentations, for the metrics.

use std::time::Instant;

use kvraft_base::Index;
use kvraft_replica::{TableIn, TableLane};

use crate::observe::metrics::Operations;

#[derive(Default)]
pub(super) struct UpkeepTimer {
    /// For the compactions in progress: when the first one started, the log index of the last one,
    /// and the total number of records to remove.
    compaction: Option<(Instant, Index, usize)>,
    defragmenting_since: Option<Instant>,
}

impl UpkeepTimer {
    pub(super) fn before_step(&mut self, inputs: &[TableIn], metrics: &Operations) {
        for input in inputs {
            match input {
                TableIn::Remove(removed) => {
                    let (_, index, count) =
                        self.compaction.get_or_insert_with(|| (Instant::now(), Index::ZERO, 0));
                    *index = removed.index();
                    *count += removed.record_count();
                }
                TableIn::Defragment => {
                    self.defragmenting_since.get_or_insert_with(Instant::now);
                    metrics.set_defragmenting(true);
                }
                _ => {}
            }
        }
    }

    pub(super) fn after_step(&mut self, lane: &TableLane, metrics: &Operations) {
        if let Some((began, _, count)) = self.compaction.take_if(|it| lane.is_compacted(it.1)) {
            metrics.on_compacted(count, began.elapsed());
        }
        if let Some(began) = self.defragmenting_since.take_if(|_| lane.defragmented().is_some()) {
            metrics.set_defragmenting(false);
            metrics.on_defragmented(began.elapsed());
        }
    }
}
