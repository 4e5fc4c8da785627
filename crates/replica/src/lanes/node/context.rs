//! The state that all parts of the node share: Raft, this server's identity and its settings.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvraft_base::{EntryKind, Instant, MemberId, Members, Term, Ticket};
use kvraft_kv::{Command, Origin, Request};
use kvraft_raft::{Input, Raft};

use super::{options::NodeOptions, ticket::Proposer};
use crate::messages::{ConnectionKind, Frame, LaneOutput, Now, send};

/// A part that takes `&mut Context` may step Raft. Only `Node` changes the other fields.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) options: NodeOptions,
    pub(super) me: MemberId,
    /// Identifies this run of the server.
    pub(super) incarnation: u64,
    pub(super) raft: Raft,
    pub(super) bootstrap: Members,
    /// The leader and term at the end of the last call of `step`.
    pub(super) led_by: (Option<MemberId>, Term),
    /// Known peers (members or the leader) whose connection is closed. No request is forwarded to
    /// them, because it would be lost and its client would wait needlessly.
    pub(super) unreachable: BTreeSet<MemberId>,
}

impl Context {
    pub(super) fn new(
        options: NodeOptions,
        incarnation: u64,
        raft: Raft,
        bootstrap: Members,
    ) -> Self {
        let me = raft.status().id;
        let led_by = (raft.leader(), raft.hard_state().term);
        Self { options, me, incarnation, raft, bootstrap, led_by, unreachable: BTreeSet::new() }
    }

    /// Returns a copy with opaque payloads zeroed.
    pub(super) fn image(&mut self) -> Self {
        Self {
            raft: self.raft.with_blank_payloads(),
            bootstrap: self.bootstrap.clone(),
            unreachable: self.unreachable.clone(),
            ..*self
        }
    }

    pub(super) fn is_leading(&self) -> bool {
        self.raft.leader() == Some(self.me)
    }

    /// Whether a pending membership change removes or demotes this voter.
    pub(super) fn is_outgoing_voter(&self, id: MemberId) -> bool {
        self.raft.members().is_voter(id) && !self.raft.members().voters().contains(&id)
    }

    /// See [`kvraft_store::Identity::founding_members`].
    pub(super) fn founding_members(&self) -> Option<&Members> {
        Some(&self.bootstrap).filter(|members| members.is_voter(self.me))
    }

    /// The time by which a new leader is expected if the current one has failed.
    pub(super) fn next_leader_by(&self, now: Instant) -> Instant {
        now + self.raft.election_timeout() * 2
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.options.unapplied_count_max < self.raft.unapplied_count()
    }

    /// Sends a frame to all other members, and to a leader that is removing itself.
    pub(super) fn broadcast(&self, frame: &Frame, out: &mut Vec<LaneOutput>) {
        let mut ids = self.raft.members().ids();
        ids.extend(self.raft.leader());
        for to in ids.into_iter().filter(|id| *id != self.me) {
            send(to, ConnectionKind::Control, frame, out);
        }
    }

    pub(super) fn propose(&mut self, now: Instant, ticket: Ticket, payload: Bytes) {
        self.raft.step(now, Input::Propose { ticket, kind: EntryKind::Command, payload });
    }

    /// Proposes a command that no client waits for, and that deletes no keys.
    pub(super) fn propose_as_leader(&mut self, now: Now, proposer: Proposer, request: Request) {
        assert!(self.is_leading(), "only the leader proposes versions and limits");
        let command = Command::new(Origin::default(), now.wall_ms, request);
        assert!(!command.is_deletion(), "a deletion must pass admission control");
        self.propose(now.instant, proposer.ticket(), command.encode());
    }
}
