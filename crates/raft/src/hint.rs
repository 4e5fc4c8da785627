//! Elections that a coordinator suggests.
//!
//! The coordinator first reports to all servers that it has lost the leader, and then chooses one
//! of them. That server campaigns as soon as its own leader no longer counts as live, and repeats
//! its request for pre-votes until the voters' leader no longer does.
//!
//! Invariants:
//! - a server with a live leader neither campaigns nor grants a vote, whatever hints it receives;
//! - a message from a leader cancels all hints.
//!
//! These rules only decide when a pre-vote is requested or granted, so a false hint is safe.

use kvraft_base::Instant;

use crate::{
    core::Core,
    raft::{Raft, Role},
};

/// How often a chosen server repeats its request for pre-votes, per heartbeat interval.
const REQUESTS_PER_HEARTBEAT: u32 = 4;

/// The leader's last message reaches the voters at slightly different times. So a chosen server
/// waits for this fraction of a heartbeat interval after its own leader has expired.
const SKEW_DIVISOR: u32 = 10;

impl Core {
    /// Whether the coordinator has chosen this server as the next leader.
    pub(crate) fn is_chosen(&self) -> bool {
        self.now < self.chosen_until
    }

    /// Whether a connection that opens or closes may start a campaign.
    pub(crate) fn campaigns_on_connections(&self) -> bool {
        !self.config.defers_to_coordinator || self.is_chosen()
    }

    /// The time at which a chosen server repeats its request for pre-votes.
    pub(crate) fn next_pre_vote_request(&self) -> Instant {
        self.now + self.config.heartbeat_interval / REQUESTS_PER_HEARTBEAT
    }
}

impl Raft {
    pub(crate) fn on_coordinator_lost_leader(&mut self) {
        self.core.has_coordinator_lost_leader = !matches!(self.role, Role::Leader(_));
    }

    /// Makes this server the chosen one for an election timeout. Further hints are ignored
    /// meanwhile, which limits the vote requests that they can cause. So are hints that would
    /// interrupt an election.
    pub(crate) fn on_leader_suspected(&mut self) {
        let is_leading = matches!(self.role, Role::Leader(_));
        if is_leading || self.core.is_chosen() || self.awaits_election(self.core.id()) {
            return;
        }
        let start = self.earliest_campaign();
        self.core.chosen_until = start + self.core.config.election_timeout;
        self.core.fail_over_until = self.core.fail_over_until.max(self.core.chosen_until);
        match &mut self.role {
            Role::Follower(follower) => follower.deadline = follower.deadline.min(start),
            Role::PreCandidate(campaign) => campaign.deadline = campaign.deadline.min(start),
            Role::Candidate(_) | Role::Leader(_) => {}
        }
    }

    /// The time from which neither a live leader, a read lease nor another candidate keeps this
    /// server from campaigning.
    fn earliest_campaign(&self) -> Instant {
        let core = &self.core;
        let start = core.now.max(core.read_lease_bound_until);
        let Role::Follower(follower) = &self.role else { return start };
        let start = start.max(follower.deferred_until.unwrap_or_default());
        let skew = core.config.heartbeat_interval / SKEW_DIVISOR;
        follower.leader_live_until(core).map_or(start, |until| start.max(until + skew))
    }

    /// Repeats a chosen server's request for pre-votes. A new campaign would discard the granted
    /// ones, and might never complete on a slow network.
    pub(crate) fn repeat_pre_vote_requests(&mut self) {
        for voter in self.core.other_voters() {
            self.repeat_vote_request(voter);
        }
        if let Role::PreCandidate(campaign) = &mut self.role {
            campaign.deadline = self.core.next_pre_vote_request();
        }
    }
}
