//! Membership changes, leadership transfer requests, and this server's own removal.
//!
//! Invariants:
//! - a change is reported as done only when a non-joint configuration at or after its entry is
//!   committed, and that entry is still in the log;
//! - the transport never receives a configuration from before this server became a member;
//! - a removed server lingers briefly before it stops, so that its last messages are sent.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kvraft_base::{Index, Instant, MemberId, Ticket};
use kvraft_raft::{Membership, Refusal};
use serde::{Deserialize, Serialize};

use super::{context::Context, pending::reply};
use crate::messages::{Fatal, LaneOutput, Outcome};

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

    pub(super) fn on_members(
        &mut self,
        cx: &Context,
        now: Instant,
        membership: Membership,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.removed.is_none() && is_removed(cx.me, &membership) {
            self.removed = Some((membership.index, now + REMOVED_LINGER));
        }
        self.publish(cx, membership, out);
    }

    /// Publishes a configuration to the transport. While a joining server catches up, it receives
    /// configurations that predate its addition. These are skipped in favour of the newer one in
    /// its data directory, so that it does not lose contact with the leader.
    fn publish(&mut self, cx: &Context, membership: Membership, out: &mut Vec<LaneOutput>) {
        let first = !std::mem::replace(&mut self.is_reported, true);
        let members = &membership.members;
        if members.contains(cx.me) || cx.me <= members.id_max() {
            out.push(LaneOutput::Members(membership));
        } else if first {
            let members = Arc::new(cx.bootstrap.clone());
            out.push(LaneOutput::Members(Membership {
                index: Index::ZERO,
                members,
                committed: true,
            }));
        }
    }

    /// Emits [`Fatal::Removed`] once, which stops the server.
    pub(super) fn stop_if_removed(
        &mut self,
        cx: &Context,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.removal_deadline(cx.is_leading()) <= now
            && let Some((index, _)) = self.removed
        {
            self.stopping = true;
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
