//! Membership changes, leadership transfer requests, and this server's own removal.
//!
//! Invariants:
//! - a change is reported as done only when a non-joint configuration at or after its entry is
//!   committed, and that entry is still in the log;
//! - the transport never receives a configuration from before this server became a member;
//! - a removed server lingers briefly before it stops, so that its last messages are sent.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kvraft_base::{Index, Instant, MemberId, Position, Ticket};
use kvraft_raft::{Input, Membership, Refusal};
use serde::{Deserialize, Serialize};

use super::Node;
use crate::{
    lanes::node::pending::reply,
    messages::{ConnectionKind, Fatal, LaneOutput, Outcome, send},
};

/// How long a server keeps running after it learns of its removal, so that its last replies and
/// peer messages are delivered.
const REMOVED_LINGER: Duration = Duration::from_secs(1);

/// Pending leadership transfers and this server's own removal.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct MembershipState {
    /// Requests waiting for a leadership transfer to finish.
    transfers: BTreeSet<Ticket>,
    /// The index of this server's removal, and the time at which it may stop.
    removed: Option<(Index, Instant)>,
    /// Whether the transport has received a configuration.
    is_reported: bool,
    /// Whether `Fatal::Removed` has been emitted to stop the server.
    stopping: bool,
}

impl MembershipState {
    pub(super) fn count(&self) -> usize {
        self.transfers.len()
    }

    pub(super) fn on_transfer(&mut self, ticket: Ticket) {
        self.transfers.insert(ticket);
    }

    pub(super) fn on_transferred(
        &mut self,
        ticket: Ticket,
        result: Result<MemberId, Refusal>,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.transfers.remove(&ticket) {
            reply(ticket, Outcome::Transferred(result), out);
        }
    }

    /// Cancels a request. Returns whether it was pending here.
    pub(super) fn cancel(&mut self, ticket: Ticket) -> bool {
        self.transfers.remove(&ticket)
    }

    /// When a removed server should stop. A leader has no deadline, because it must first transfer
    /// leadership. `Node::step` runs anyway when that transfer ends.
    pub(super) fn removal_deadline(&self, leads: bool) -> Instant {
        match self.removed {
            Some((_, at)) if !leads && !self.stopping => at,
            Some(_) | None => Instant::NEVER,
        }
    }
}

impl Node {
    pub(super) fn on_disconnected(
        &mut self,
        now: Instant,
        peer: MemberId,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.raft.knows(peer) {
            self.unreachable.insert(peer);
        }
        self.pending.on_disconnected(peer, self.next_leader_by(now), out);
        self.version_rounds.on_disconnected(peer);
        self.greetings.on_disconnected(peer);
        self.placement.on_disconnected(peer);
        self.raft.step(now, Input::Disconnected { peer });
    }

    pub(super) fn on_members(
        &mut self,
        now: Instant,
        membership: Membership,
        out: &mut Vec<LaneOutput>,
    ) {
        if !membership.is_pending() {
            let is_kept =
                |position: Position| self.raft.term_at(position.index) == Some(position.term);
            self.pending.on_members(&membership, is_kept, out);
            for (to, frame) in self.forwards.take_finished(&membership, is_kept) {
                send(to, ConnectionKind::Control, &frame, out);
            }
        }
        if self.membership_state.removed.is_none() && is_removed(self.me, &membership) {
            self.membership_state.removed = Some((membership.index, now + REMOVED_LINGER));
        }
        let raft = &self.raft;
        self.unreachable.retain(|peer| raft.knows(*peer));
        self.tell_members(membership, out);
    }

    /// Publishes a configuration to the transport. While a joining server catches up, it receives
    /// configurations that predate its addition. These are skipped in favour of the newer one in
    /// its data directory, so that it does not lose contact with the leader.
    fn tell_members(&mut self, membership: Membership, out: &mut Vec<LaneOutput>) {
        let first = !std::mem::replace(&mut self.membership_state.is_reported, true);
        let members = &membership.members;
        if members.contains(self.me) || self.me <= members.id_max() {
            out.push(LaneOutput::Members(membership));
        } else if first {
            let members = Arc::new(self.bootstrap.clone());
            out.push(LaneOutput::Members(Membership {
                index: Index::ZERO,
                members,
                committed: true,
            }));
        }
    }

    /// Emits [`Fatal::Removed`] once, which stops the server.
    pub(super) fn stop_if_removed(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        if self.membership_state.removal_deadline(self.is_leading()) <= now
            && let Some((index, _)) = self.membership_state.removed
        {
            self.membership_state.stopping = true;
            out.push(LaneOutput::Fatal(Fatal::Removed { index }));
        }
    }
}

/// Whether `me` has been removed permanently. A configuration that predates this server's addition
/// also lacks it, but is recognized by `id_max < me`, because ids are never reused.
fn is_removed(me: MemberId, membership: &Membership) -> bool {
    let members = &membership.members;
    !membership.is_pending() && !members.contains(me) && me <= members.id_max()
}
