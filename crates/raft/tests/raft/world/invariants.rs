//! The invariants that [`World`] checks at every step.

use kvraft_base::{HardState, MemberId, Reader, Writer};
use kvraft_raft::{AppendOutcome, Body, Message, Status};

use super::{Node, World};
use crate::disk::Disk;

impl World {
    /// Checks that the vote or acknowledgement in an outgoing message is durable on the sender's
    /// disk.
    pub(super) fn check_promise(&mut self, message: &Message) {
        let disk = &self.nodes[&message.from].disk;
        let vote = match &message.body {
            Body::VoteRequest { .. } => Some(message.from),
            Body::VoteAnswer { granted: true } => Some(message.to),
            Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } } => {
                assert!(message.term <= disk.hard_state.term, "a response's term is durable");
                assert!(disk.contains(*matched), "acknowledged entries must be durable");
                None
            }
            Body::HeartbeatAnswer { matched, .. } => {
                assert!(disk.contains(*matched), "acknowledged entries must be durable");
                None
            }
            _ => None,
        };
        if let Some(vote) = vote {
            let durable = (disk.hard_state.term, disk.hard_state.vote);
            assert_eq!(durable, (message.term, Some(vote)), "a vote is durable before it is sent");
            let key = (message.from, message.term);
            let before = *self.history.votes.entry(key).or_insert(vote);
            assert_eq!(before, vote, "one vote per server and term, across restarts");
        }
    }

    pub(super) fn check_node(&mut self, id: MemberId) {
        let node = &self.nodes[&id];
        let Some(status) = node.status() else { return };
        if node.installing.is_none() {
            assert_eq!(status.last, node.journal().last(), "the log and the journal differ");
        }
        if self.history.commit_max < status.commit {
            self.history.commit_max = status.commit;
            let journal = node.journal();
            let entry = journal.entries.iter().find(|e| e.index == status.commit).unwrap();
            assert_eq!(entry.term, status.term, "only current-term entries commit by counting");
            let holds = |id| self.nodes[&id].disk.contains(entry.position());
            // Accept a quorum of the old or the new configuration, since this commit may have let
            // the leader append the new one in the same batch of inputs.
            let agreed =
                node.members.is_quorum(holds) || status.membership.members.is_quorum(holds);
            assert!(agreed, "committed entries must be durable on a majority");
        }
        self.check_members(id, &status.membership.members);
        self.check_digest(id, &status);
    }

    /// Checks that `Raft::digest_parts` matches the server's status. Recordings are compared by
    /// that digest.
    fn check_digest(&self, id: MemberId, status: &Status) {
        let raft = self.nodes[&id].raft.as_ref().expect("a server with a status is running");
        let number = |id: Option<MemberId>| id.map_or(0, |id| id.0);
        let HardState { term, vote, commit } = raft.hard_state();
        let parts = [
            term.0,
            number(vote),
            status.role as u64,
            number(status.leader),
            status.last.index.0,
            commit.0,
            status.durable.0,
            status.applied.0,
            raft.deadline().0,
        ];
        assert_eq!(raft.digest_parts(), parts, "the digest must match the state");
    }

    /// Log matching: logs that share a position share everything before it (Raft §5.3).
    pub(crate) fn check_log_matching(&self) {
        let journals: Vec<Disk> = self.nodes.values().map(Node::journal).collect();
        for (at, left) in journals.iter().enumerate() {
            for right in &journals[at + 1..] {
                let mut same = false;
                for entry in left.entries.iter().rev() {
                    let found = right.entries.iter().find(|e| e.index == entry.index);
                    let Some(other) = found else { continue };
                    same |= other.term == entry.term;
                    if same {
                        assert_eq!(entry, other, "log matching");
                    }
                }
            }
        }
    }
}

pub(super) fn check_round_trip(message: &Message) {
    let mut writer = Writer::new();
    message.encode(&mut writer);
    let mut reader = Reader::new(writer.finish());
    assert_eq!(Message::decode(&mut reader).as_ref(), Ok(message));
    assert_eq!(reader.finish(), Ok(()));
}
