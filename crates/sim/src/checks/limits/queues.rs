//! Checks that a server's queues stay within their limits.

use kvraft_base::Index;
use kvraft_kv::{KeyValue, Response, ResponseOp};
use kvraft_replica::{LaneId, LaneOutput, NodeIn};

use crate::{
    model::{Effect, Model},
    types::Check,
    world::{Findings, Notice, Observer, World},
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
        let checked = match lane {
            LaneId::Node => bounded(
                "pending requests",
                lanes.node.waiting_count(),
                world.config.waiting_count_max,
            ),
            LaneId::Machine => {
                let (size, most) = (
                    lanes.machine.kv().overlay_size_bytes(),
                    world.config.overlay_size_bytes_max(),
                );
                out.sometimes.overlay_full += u64::from(most <= size);
                let most = most + ENTRY_OVERHEAD_BYTES + self.entry_size_bytes_max;
                bounded("bytes of applied changes that await a checkpoint", size, most)
            }
            LaneId::Journal => check_group_commit(outputs),
            LaneId::Table | LaneId::Watch => Ok(()),
        };
        if let Err(detail) = checked {
            out.fail(Check::QueuesAreBounded, format!("server {id}: {detail}"));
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

/// Checks that the writes of a batch shared one sync, unless a reset separated them. Otherwise the
/// journal's queue grows without bound on a slow disk.
fn check_group_commit(outputs: &[LaneOutput]) -> Result<(), String> {
    let is_sync = |it: &&LaneOutput| matches!(it, LaneOutput::Node(NodeIn::Durable(_)));
    let is_reset = |it: &&LaneOutput| matches!(it, LaneOutput::Node(NodeIn::ResetDone(_)));
    let most = 1 + outputs.iter().filter(is_reset).count();
    bounded("syncs for one batch of journal writes", outputs.iter().filter(is_sync).count(), most)
}

fn bounded(what: &str, count: usize, most: usize) -> Result<(), String> {
    if count <= most { Ok(()) } else { Err(format!("{count} {what} exceed the limit of {most}")) }
}

#[cfg(test)]
mod tests {
    use super::bounded;

    #[test]
    fn queue_over_its_limit_is_detected() {
        assert_eq!(bounded("requests", 2, 2), Ok(()));
        assert_eq!(bounded("requests", 3, 2), Err("3 requests exceed the limit of 2".to_owned()));
    }
}
