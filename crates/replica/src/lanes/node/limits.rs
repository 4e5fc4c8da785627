//! Keeps the replicated request limits equal to the highest ones that any member is configured with.
//!
//! The highest value wins to match etcd, where a request that any one member accepts is replicated
//! to all. So the first member that restarts with a higher limit raises it for the cluster, and a
//! member that joins without the setting does not lower it.
//!
//! Followers report their configuration to the leader periodically. A member that has not reported
//! in this term counts as configured with the current limits.
//!
//! The limits are replicated because members must agree on which transactions are valid.
//!
//! Invariants:
//! - nothing is sent or proposed before [`VERSION_LIMITS`], or while all limits are the defaults;
//! - a limit is lowered only after every member has reported a lower one to the current leader;
//! - the leader proposes only after it has applied every earlier change of the limits.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId, Position, Term};
use kvraft_kv::{Request, RequestLimits, VERSION_LIMITS};
use serde::{Deserialize, Serialize};

use super::{context::Context, ticket::Proposer};
use crate::messages::{ConnectionKind, Frame, LaneOutput, Now, send};

/// The interval between a follower's reports of its limits, and between retries of a rejected
/// proposal. No timer is needed, because every heartbeat causes a call of `Node::step`.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// This member's view of the request limits.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LimitReports {
    /// Whether the cluster version is at least [`VERSION_LIMITS`].
    is_supported: bool,
    /// The limits in the applied state.
    current: RequestLimits,
    /// The leader and term to which the other fields refer.
    leader: Option<(MemberId, Term)>,
    /// The configured limits of each follower; empty unless this member leads.
    reported: BTreeMap<MemberId, RequestLimits>,
    /// The index of the last entry that may change the limits. The leader proposes no new limits
    /// until it has applied this entry.
    pending_until: Index,
    /// Earliest time of the next report or proposal.
    retry_at: Instant,
}

impl LimitReports {
    pub(super) fn new(version: u32) -> Self {
        Self { is_supported: version >= VERSION_LIMITS, ..Self::default() }
    }

    pub(super) fn is_supported(&self) -> bool {
        self.is_supported
    }

    pub(super) fn on_version(&mut self, version: u32) {
        self.is_supported = version >= VERSION_LIMITS;
    }
}

impl LimitReports {
    pub(super) fn on_applied(&mut self, limits: RequestLimits) {
        self.current = limits;
    }

    /// Returns the size of the largest command that this member may propose or forward.
    pub(super) fn entry_size_bytes_max(&self) -> usize {
        self.current.entry_size_bytes_max()
    }

    pub(super) fn on_reported(&mut self, cx: &Context, from: MemberId, limits: RequestLimits) {
        self.observe_leader(cx);
        if cx.is_leading() && cx.raft.members().contains(from) {
            self.reported.insert(from, limits);
        }
    }

    /// Handles the result of proposing new request limits. `position` is `None` if Raft rejected
    /// the proposal.
    pub(super) fn on_proposed(&mut self, position: Option<Position>) {
        if let Some(position) = position {
            self.pending_until = position.index;
            self.retry_at = Instant::ZERO;
        }
    }

    /// On a follower, reports its configured request limits to the leader. On the leader, proposes
    /// new limits if needed.
    pub(super) fn tick(&mut self, cx: &mut Context, now: Now, out: &mut Vec<LaneOutput>) {
        self.observe_leader(cx);
        let configured = cx.options.request_limits;
        let Some((leader, _)) = self.leader else { return };
        // A cluster with default settings needs neither reports nor log entries.
        let is_default = configured == RequestLimits::DEFAULT && self.current == configured;
        if (is_default && self.reported.is_empty())
            || now.instant < self.retry_at
            || !self.is_supported
        {
            return;
        }
        if leader != cx.me {
            assert!(self.reported.is_empty(), "reported limits do not outlive the leadership");
            self.retry_at = now.instant + RETRY_INTERVAL;
            return send(leader, ConnectionKind::Control, &Frame::Limits(configured), out);
        }
        let Some(limits) = self.limits_to_propose(cx) else { return };
        self.retry_at = now.instant + RETRY_INTERVAL;
        cx.propose_as_leader(now, Proposer::Limits, Request::SetLimits(limits));
    }

    /// Discards the collected reports of request limits if the leader or term has changed.
    fn observe_leader(&mut self, cx: &Context) {
        let leader = cx.raft.leader().map(|leader| (leader, cx.raft.hard_state().term));
        if self.leader != leader {
            let Self { is_supported, current, .. } = *self;
            let pending_until = cx.raft.status().last.index;
            *self = Self { is_supported, current, leader, pending_until, ..Self::default() };
        }
    }

    fn limits_to_propose(&self, cx: &Context) -> Option<RequestLimits> {
        assert!(self.is_supported, "limits are proposed only if every member can apply them");
        let of_member = |id: MemberId| {
            if id == cx.me {
                cx.options.request_limits
            } else {
                // A member that has not reported may rely on the current limits.
                self.reported.get(&id).copied().unwrap_or(self.current)
            }
        };
        let members = cx.raft.members().ids().into_iter();
        let wanted = members.map(of_member).reduce(RequestLimits::max_each)?;
        // `current` is stale while an entry that may change it is not yet applied.
        let is_up_to_date =
            || !cx.raft.is_state_missing() && cx.raft.status().applied >= self.pending_until;
        (wanted != self.current && is_up_to_date()).then_some(wanted)
    }
}
