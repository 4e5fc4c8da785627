//! Checks that a leader sends data in bounded portions. Simulated links accept any amount, so no
//! other check notices a missing limit.

use kvraft_raft::{Body, Message};
use kvraft_replica::{LaneId, LaneOutput, NodeIn, TableIn};

use crate::{
    types::Rule,
    world::{Findings, Notice, Observer, World},
};

/// The chunks that a snapshot transfer may send before its first acknowledgement.
pub(crate) const INITIAL_CHUNK_COUNT_MAX: usize = 4;

#[derive(Debug)]
pub(crate) struct FlowControl {
    append_size_bytes_max: usize,
    /// Whether the current step of a `TableLane` only begins a snapshot transfer.
    is_opening: bool,
}

impl FlowControl {
    pub(crate) fn new(world: &World) -> Self {
        Self { append_size_bytes_max: world.append_size_bytes_max(), is_opening: false }
    }
}

impl Observer for FlowControl {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let (id, count, most, what) = match *notice {
            Notice::Message(Message { from, body: Body::Append { entries, .. }, .. }) => {
                // One entry may exceed the limit.
                let size_bytes = entries.iter().rev().skip(1).map(|it| it.payload.len()).sum();
                (*from, size_bytes, self.append_size_bytes_max, "bytes in one Append")
            }
            Notice::Stepping(id, LaneId::Table) => {
                let inputs = world.servers.lanes(id).map(|lanes| &lanes.inboxes.table[..]);
                self.is_opening = matches!(inputs, Some([TableIn::Export { .. }]));
                return;
            }
            Notice::Stepped { id, lane: LaneId::Table, outputs } if self.is_opening => {
                let seqs = outputs.iter().filter_map(|output| match output {
                    LaneOutput::Node(NodeIn::SnapshotChunk { chunk, .. }) => Some(chunk.seq),
                    _ => None,
                });
                // A repair may restart other transfers in the same step.
                let count = seqs.collect::<std::collections::BTreeSet<_>>().len();
                (id, count, INITIAL_CHUNK_COUNT_MAX, "chunks before an acknowledgement")
            }
            _ => return,
        };
        if count > most {
            let detail = format!("server {id} sends {count} {what}; the limit is {most}");
            out.fail(Rule::SendingIsBounded, detail);
        }
    }
}
