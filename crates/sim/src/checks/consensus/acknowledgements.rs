//! Checks that a follower acknowledges entries in the turn in which they become durable, and only
//! the snapshot chunks that it has received. Retransmissions hide both mistakes from other checks.
//!
//! Not covered: the entries of a process that is receiving a snapshot, which cancels
//! acknowledgements, and those of a term's first turn, which may come from the previous leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvraft_base::{Index, MemberId, Position, Term};
use kvraft_raft::{AppendOutcome, Body, Message, RoleName};
use kvraft_replica::{LaneId, LaneOutput, NodeIn, SEQ_HELD, TableIn};

use crate::{
    types::Rule,
    world::{Cause, Findings, Notice, Observer, TICK, Turn, World},
};

#[derive(Debug, Default)]
struct Process {
    /// The term of the previous turn, if the server was then a follower with a complete log.
    term: Option<Term>,
    /// The durable index after that turn.
    durable: Index,
    /// The last index of each write that is not acknowledged yet.
    unacknowledged: VecDeque<Index>,
    chunks: BTreeSet<(Position, u64)>,
}

#[derive(Debug, Default)]
pub(crate) struct Acknowledgements(BTreeMap<MemberId, Process>);

impl Observer for Acknowledgements {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let mut fail = |detail: String| {
            out.fail(Rule::AcknowledgementsAreExact, detail);
        };
        match *notice {
            Notice::Turn(turn) => {
                let id = turn.status.id;
                if let Some(index) = self.0.entry(id).or_default().on_turn(world, turn) {
                    fail(format!("server {id} has synced entry {index} without acknowledging it"));
                }
            }
            Notice::Message(&Message {
                from,
                body: Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } },
                ..
            }) => self.0.entry(from).or_default().unacknowledged.retain(|it| *it > matched.index),
            Notice::Stepping(id, LaneId::Table) => {
                for input in world.servers.lanes(id).iter().flat_map(|it| &it.inboxes.table) {
                    if let TableIn::Import { chunk, .. } = input {
                        self.0.entry(id).or_default().chunks.insert((chunk.position, chunk.seq));
                    }
                }
            }
            Notice::Stepped { id, lane: LaneId::Table, outputs } => {
                for output in outputs {
                    if let LaneOutput::Node(NodeIn::ImportTaken { position, seq, .. }) = *output
                        && seq < SEQ_HELD
                        && !self.0.entry(id).or_default().chunks.contains(&(position, seq))
                    {
                        fail(format!("server {id} acknowledges chunk {seq}, which it lacks"));
                    }
                }
            }
            Notice::Ended(id) => drop(self.0.remove(&id)),
            _ => {}
        }
    }
}

impl Process {
    /// Returns an entry that the previous turn should have acknowledged.
    fn on_turn(&mut self, world: &World, Turn { status, writes, .. }: &Turn<'_>) -> Option<Index> {
        let causes = [Cause::Snapshot, Cause::PartialSnapshot, Cause::Damage];
        let is_receiving =
            !self.chunks.is_empty() && world.has_cause(status.id, &causes, world.ago(TICK));
        let is_covered =
            status.role == RoleName::Follower && !status.log_incomplete && !is_receiving;
        let overdue = self.unacknowledged.front().copied().filter(|it| *it <= self.durable);
        if is_covered && self.term == Some(status.term) {
            let ends = writes.iter().filter_map(|write| write.entries.last());
            self.unacknowledged.extend(ends.map(|entry| entry.index));
        } else {
            self.unacknowledged.clear();
        }
        self.term = is_covered.then_some(status.term);
        self.durable = status.durable;
        overdue
    }
}
