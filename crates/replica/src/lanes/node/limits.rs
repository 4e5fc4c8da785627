//! Keeps the replicated request limits equal to the highest ones that any member is configured with.
//!
//! The highest value wins to match etcd, where a request that any one member accepts is replicated
//! to all. So the first member that restarts with a higher limit raises it for the cluster, and a
//! member that joins without the setting does not lower it.
//!
//! Followers report their configuration to the leader periodically. A member that has not reported
//! in this term counts as configured with the current limits.
//!
//! Invariants:
//! - nothing is sent or proposed before [`VERSION_LIMITS`], or while all limits are the defaults;
//! - a limit is lowered only after every member has reported a lower one to the current leader;
//! - the leader proposes only after it has applied every earlier change of the limits.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId, Position, Term};
use kvraft_kv::{Request, RequestLimits, VERSION_LIMITS};
use serde::{Deserialize, Serialize};

use super::Node;
use crate::{
    lanes::node::ticket::Proposer,
    messages::{ConnectionKind, Frame, LaneOutput, Now, send},
};

/// The interval between a follower's reports of its limits, and between retries of a rejected
/// proposal. No timer is needed, because every heartbeat causes a call of `Node::step`.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// This member's view of the request limits.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LimitReports {
    /// Whether the cluster version is at least [`VERSION_LIMITS`].
    pub(super) is_supported: bool,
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

    pub(super) fn on_version(&mut self, version: u32) {
        self.is_supported = version >= VERSION_LIMITS;
    }
}

impl Node {
    /// Returns the request limits that this member is configured with.
    #[must_use]
    pub fn configured_limits(&self) -> RequestLimits {
        self.options.request_limits
    }

    /// Records the limits in the applied state.
    pub(crate) fn on_limits(&mut self, limits: RequestLimits) {
        self.limit_reports.current = limits;
    }

    /// Returns the size of the largest command that this member may propose or forward.
    pub(super) fn entry_size_bytes_max(&self) -> usize {
        self.limit_reports.current.entry_size_bytes_max()
    }

    pub(super) fn on_limits_reported(&mut self, from: MemberId, limits: RequestLimits) {
        self.reset_limit_reports();
        if self.is_leading() && self.raft.members().contains(from) {
            self.limit_reports.reported.insert(from, limits);
        }
    }

    /// Handles the result of proposing new request limits. `position` is `None` if Raft rejected
    /// the proposal.
    pub(super) fn on_limits_proposed(&mut self, position: Option<Position>) {
        if let Some(position) = position {
            self.limit_reports.pending_until = position.index;
            self.limit_reports.retry_at = Instant::ZERO;
        }
    }

    /// On a follower, reports its configured request limits to the leader. On the leader, proposes
    /// new limits if needed.
    pub(super) fn tick_limits(&mut self, now: Now, out: &mut Vec<LaneOutput>) {
        self.reset_limit_reports();
        let (configured, reports) = (self.configured_limits(), &self.limit_reports);
        let Some((leader, _)) = reports.leader else { return };
        let is_default = configured == RequestLimits::DEFAULT && reports.current == configured;
        if (is_default && reports.reported.is_empty())
            || now.instant < reports.retry_at
            || !reports.is_supported
        {
            return;
        }
        if leader != self.me {
            self.limit_reports.retry_at = now.instant + RETRY_INTERVAL;
            return send(leader, ConnectionKind::Control, &Frame::Limits(configured), out);
        }
        let Some(limits) = self.limits_to_propose() else { return };
        self.limit_reports.retry_at = now.instant + RETRY_INTERVAL;
        self.propose_as_leader(now, Proposer::Limits, Request::SetLimits(limits));
    }

    /// Discards the collected reports of request limits if the leader or term has changed.
    fn reset_limit_reports(&mut self) {
        let leader = self.raft.leader().map(|leader| (leader, self.raft.hard_state().term));
        if self.limit_reports.leader != leader {
            let LimitReports { is_supported, current, .. } = self.limit_reports;
            let pending_until = self.status().last.index;
            self.limit_reports = LimitReports {
                is_supported,
                current,
                leader,
                pending_until,
                ..LimitReports::default()
            };
        }
    }

    fn limits_to_propose(&self) -> Option<RequestLimits> {
        let reports = &self.limit_reports;
        let of_member = |id: MemberId| match id == self.me {
            true => self.configured_limits(),
            false => reports.reported.get(&id).copied().unwrap_or(reports.current),
        };
        let members = self.raft.members().ids().into_iter();
        let wanted = members.map(of_member).reduce(RequestLimits::max_each)?;
        let is_up_to_date =
            || !self.raft.is_state_missing() && self.status().applied >= reports.pending_until;
        (wanted != reports.current && is_up_to_date()).then_some(wanted)
    }
}
