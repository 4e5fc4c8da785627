//! A short digest of the results of one turn (one call of `step`), used to verify a replay.
//!
//! The whole state is too large to hash on every turn. Instead, the digest covers values that
//! change with almost every action of a lane. In addition, the machine's whole state is hashed
//! every second, and the replayed state is compared byte for byte with the recorded one at segment
//! boundaries.
//!
//! Invariant: digests exclude payloads, so they stay valid when payloads are omitted or redacted.

use kvraft_base::checksum;
use kvraft_store::RetentionBounds;

use crate::{
    lanes::{machine::MachineLane, node::Node},
    messages::{ConnectionKind, Frame, JournalIn, LaneOutput, MachineIn, Outcome, Reply, TableIn},
};

#[derive(Clone, Copy)]
struct Digest(u64);

impl Digest {
    fn add(&mut self, number: u64) {
        let mixed = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 29);
    }

    fn add_all(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|number| self.add(*number));
    }

    fn finish(self) -> u32 {
        let folded = (self.0 >> 32) ^ (self.0 & u64::from(u32::MAX));
        u32::try_from(folded).expect("the XOR of two 32-bit values fits in a u32")
    }
}

pub(super) fn of_node(node: &Node, outputs: &[LaneOutput]) -> u32 {
    let mut digest = Digest(1);
    digest.add_all(&node.raft().digest_parts());
    digest.add(node.waiting_count() as u64);
    digest.add(node.frames_refused());
    for output in outputs {
        add_output(&mut digest, output);
    }
    digest.finish()
}

/// The digest of `MachineLane`'s state and outputs after a call of `step`. Replies to queries are
/// excluded.
pub(super) fn of_machine(machine: &MachineLane, outputs: &[LaneOutput]) -> u32 {
    let mut digest = Digest(2);
    digest.add_all(&machine.digest_parts());
    for output in outputs {
        match output {
            // Queries and the hash comparison change no state, and are not replayed.
            LaneOutput::Peer { .. }
            | LaneOutput::Reply(Reply {
                outcome: Outcome::Answered(_) | Outcome::Failed(_), ..
            }) => {}
            _ => add_output(&mut digest, output),
        }
    }
    digest.finish()
}

fn add_output(digest: &mut Digest, output: &LaneOutput) {
    match output {
        LaneOutput::Journal(JournalIn::Write(write)) => {
            let last = write.entries.last().map_or(0, |entry| entry.index.0);
            let truncate = write.truncate_from.map_or(0, |index| index.0);
            let hard = write.hard_state;
            let vote = hard.vote.map_or(0, |vote| vote.0);
            let numbers = [1, write.id.0, last, truncate, hard.term.0, vote, hard.commit.0];
            digest.add_all(&numbers);
        }
        LaneOutput::Journal(JournalIn::Release { needs, lagging_match, checkpointed }) => {
            let RetentionBounds { after, useful_after, is_scarce } = needs;
            digest.add_all(&[2, after.0, useful_after.0, u64::from(*is_scarce), checkpointed.0]);
            digest.add_all(&[lagging_match.map_or(u64::MAX, |index| index.0)]);
        }
        LaneOutput::Journal(JournalIn::Reset { position, members: _ }) => {
            digest.add_all(&[3, position.index.0])
        }
        LaneOutput::Journal(JournalIn::Fetch(fetch)) => {
            digest.add_all(&[4, fetch.id, fetch.first.0, fetch.last.0]);
        }
        LaneOutput::Machine(MachineIn::Committed(entries)) => {
            let last = entries.last().map_or(0, |entry| entry.index.0);
            digest.add_all(&[5, entries.len() as u64, last]);
        }
        LaneOutput::Machine(MachineIn::Query { ticket, at, .. }) => {
            digest.add_all(&[6, ticket.0, at.0])
        }
        LaneOutput::Machine(MachineIn::Cancel(ticket)) => digest.add_all(&[7, ticket.0]),
        LaneOutput::Machine(
            MachineIn::Checkpointed(_)
            | MachineIn::Checkpoint
            | MachineIn::MeasureKeys
            | MachineIn::Indexed(_)
            | MachineIn::Prefetched { .. }
            | MachineIn::Moved(_)
            | MachineIn::Changes(_)
            | MachineIn::Reload { .. },
        ) => {
            digest.add(8);
        }
        LaneOutput::Table(TableIn::Commit(pending)) => {
            digest.add_all(&[9, pending.applied().index.0, pending.change_count() as u64]);
        }
        // Not hashed, because a replay cannot reproduce these outputs: it has no table to close or
        // to remove rows from.
        LaneOutput::Table(TableIn::Close(_) | TableIn::Remove(_) | TableIn::Index(_)) => {}
        // Scrubbing, repair and the hash comparison are not replayed either.
        LaneOutput::Table(TableIn::Repair(_))
        | LaneOutput::Journal(JournalIn::Check(_))
        | LaneOutput::Machine(MachineIn::Comparison(_) | MachineIn::LostRecords(_))
        | LaneOutput::Integrity(_) => {}
        LaneOutput::Table(_)
        | LaneOutput::Journal(JournalIn::Demand(_) | JournalIn::TableDamaged(_)) => digest.add(10),
        LaneOutput::Peer { to, kind, frame } => {
            let bulk = u64::from(*kind == ConnectionKind::Bulk);
            let head = checksum(Frame::head(frame));
            digest.add_all(&[11, to.0, bulk, frame.len() as u64, u64::from(head)]);
        }
        LaneOutput::Reply(reply) => {
            digest.add_all(&[12, reply.ticket.0, reply.index.0, outcome(&reply.outcome)]);
        }
        LaneOutput::Members(membership) => {
            digest.add_all(&[13, membership.index.0, u64::from(membership.committed)]);
        }
        LaneOutput::Fatal(_) => digest.add(14),
        LaneOutput::Journal(JournalIn::Remember(ids)) => digest.add_all(&[15, ids.len() as u64]),
        // Not hashed: outputs for the node are recorded as its inputs, and the others affect only
        // watchers and logs.
        LaneOutput::Node(_)
        | LaneOutput::Watch(_)
        | LaneOutput::WatchResponse { .. }
        | LaneOutput::WatchEvicted(..)
        | LaneOutput::Event(_) => {}
    }
}

fn outcome(outcome: &Outcome) -> u64 {
    match outcome {
        Outcome::Done(Ok(_)) => 1,
        Outcome::Done(Err(_)) => 2,
        Outcome::Answered(_) => 3,
        Outcome::Failed(_) => 4,
        Outcome::Unknown(_) => 5,
        Outcome::Changed(_) => 6,
        Outcome::Transferred(_) => 7,
        Outcome::Lease(_) => 8,
    }
}
