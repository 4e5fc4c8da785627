//! Checks the memory of the key index's changes that await a flush.
//!
//! Invariant: it stays below the limit, plus one memtable, plus two entries: the one that overfills
//! that memtable, and the one that reaches the limit. A memtable is at most full, or as large as the
//! server has loaded it.

use std::collections::BTreeMap;

use kvraft_base::{Index, MemberId};
use kvraft_replica::{LaneId, NodeIn};

use crate::{
    model::Model,
    types::{Counter, Rule},
    world::{Findings, Notice, Observer, World, node_inputs},
};

/// The memory of one change, without its key.
const CHANGE_BYTES: usize = 80;

#[derive(Debug, Default)]
pub(crate) struct UnflushedMemory {
    /// The most that one committed change, and one committed entry, add to a memtable.
    change_bytes_max: usize,
    entry_bytes_max: usize,
    /// The memory that each running server had when its index was loaded, or moved to the disk.
    loaded_bytes: BTreeMap<MemberId, usize>,
}

impl Observer for UnflushedMemory {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Committed(index) => self.measure(&world.ledger.model, index),
            Notice::Ended(id) => _ = self.loaded_bytes.remove(&id),
            Notice::Stepped { id, lane: LaneId::Machine, outputs } => {
                // A flush cannot pass a lost record, and entries then continue.
                let is_damaged = world.servers[&id].has_read_bad_record();
                if is_damaged
                    || node_inputs(outputs).any(|it| matches!(it, NodeIn::Reloaded { .. }))
                {
                    self.loaded_bytes.remove(&id);
                }
                self.check(world, id, out);
            }
            _ => {}
        }
    }
}

impl UnflushedMemory {
    fn measure(&mut self, model: &Model, index: Index) {
        let before = model.at(Index(index.0 - 1)).expect("it is committed").revision;
        let sizes = || model.events(before + 1, i64::MAX).map(|it| CHANGE_BYTES + it.kv.key.len());
        self.change_bytes_max = sizes().fold(self.change_bytes_max, usize::max);
        self.entry_bytes_max = self.entry_bytes_max.max(sizes().sum());
    }

    fn check(&mut self, world: &World, id: MemberId, out: &mut Findings) {
        let Some(lanes) = world.servers.lanes(id) else { return };
        let kv = lanes.machine.kv();
        if !kv.is_index_on_disk() || world.config.index_run_changes == 0 {
            return;
        }
        out.counts.add(Counter::EntryWaitedForFlush, u64::from(kv.is_flush_overdue()));
        let size_bytes = kv.unflushed_size_bytes();
        let loaded_bytes = *self.loaded_bytes.entry(id).or_insert(size_bytes);
        let count_max = usize::try_from(world.config.index_run_changes).expect("it is validated");
        let memtable_bytes = loaded_bytes.max(count_max * self.change_bytes_max);
        let most =
            world.config.overlay_size_bytes_max() + memtable_bytes + 2 * self.entry_bytes_max;
        if size_bytes > most {
            let detail = format!(
                "server {id}: {size_bytes} bytes that await a flush exceed the limit of {most}"
            );
            out.fail(Rule::QueuesAreBounded, detail);
        }
    }
}
