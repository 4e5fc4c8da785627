//! Checks that a server's queues stay within their limits.

use kvraft_base::Index;
use kvraft_kv::{KeyValue, Response, ResponseOp};
use kvraft_replica::{LaneId, NodeIn};

use crate::{
    model::{Effect, Model},
    types::{Counter, Rule},
    world::{Findings, Notice, Observer, World, node_inputs},
};

/// The most that an entry adds to the applied changes besides its records: its rows for leases,
/// users and sessions.
const ENTRY_OVERHEAD_BYTES: usize = 16 << 10;

/// The most that one changed key adds besides its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// The most that one committed entry has added to the applied changes.
    entry_size_bytes_max: usize,
}

impl Observer for Queues {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let (id, lane, outputs) = match *notice {
            Notice::Committed(index) => return self.measure(&world.ledger.model, index),
            Notice::Stepped { id, lane, outputs } => (id, lane, outputs),
            _ => return,
        };
        let Some(lanes) = world.servers.lanes(id) else { return };
        let (what, count, most) = match lane {
            LaneId::Node => {
                ("pending requests", lanes.node.waiting_count(), world.config.waiting_count_max)
            }
            LaneId::Machine => {
                let size = lanes.machine.kv().overlay_size_bytes();
                let most = world.config.overlay_size_bytes_max();
                out.counts.add(Counter::OverlayFull, u64::from(most <= size));
                let most = most + ENTRY_OVERHEAD_BYTES + self.entry_size_bytes_max;
                ("bytes of applied changes that await a checkpoint", size, most)
            }
            // The writes of a batch share one sync, unless a reset separates them. Otherwise the
            // journal's queue grows without bound on a slow disk.
            LaneId::Journal => {
                let syncs = node_inputs(outputs).filter(|it| matches!(it, NodeIn::Durable(_)));
                let resets = node_inputs(outputs).filter(|it| matches!(it, NodeIn::ResetDone(_)));
                ("syncs for one batch of journal writes", syncs.count(), 1 + resets.count())
            }
            LaneId::Table | LaneId::Watch => return,
        };
        if count > most {
            let detail = format!("server {id}: {count} {what} exceed the limit of {most}");
            out.fail(Rule::QueuesAreBounded, detail);
        }
    }
}

impl Queues {
    fn measure(&mut self, model: &Model, index: Index) {
        let before = model.at(Index(index.0 - 1)).expect("it is committed").revision;
        let sizes = model
            .events(before + 1, i64::MAX)
            .map(|it| CHANGE_OVERHEAD_BYTES + it.kv.key.len() + it.kv.value.len());
        let is_stored = |it: &&Effect| it.command.session.is_some();
        let stored = match model.effect(index).filter(is_stored).map(|it| &it.result) {
            Some(Ok(Response::Txn(txn))) => txn.responses.iter().map(size_of_op).sum(),
            Some(Ok(Response::Put(put))) => size_of_pairs(put.prev_kv.as_slice()),
            Some(Ok(Response::DeleteRange(delete))) => size_of_pairs(&delete.prev_kvs),
            _ => 0,
        };
        self.entry_size_bytes_max = self.entry_size_bytes_max.max(sizes.sum::<usize>() + stored);
    }
}

fn size_of_op(response: &ResponseOp) -> usize {
    match response {
        ResponseOp::Range(range) => size_of_pairs(&range.kvs),
        ResponseOp::Put(put) => size_of_pairs(put.prev_kv.as_slice()),
        ResponseOp::DeleteRange(delete) => size_of_pairs(&delete.prev_kvs),
        ResponseOp::Txn(txn) => txn.responses.iter().map(size_of_op).sum(),
    }
}

fn size_of_pairs(pairs: &[KeyValue]) -> usize {
    pairs.iter().map(|it| CHANGE_OVERHEAD_BYTES + it.key.len() + it.value.len()).sum()
}
