//! Early campaigns: a server without a leader requests pre-votes as soon as a peer connects,
//! instead of at its election timeout.
//!
//! The timeout has two purposes, which other rules serve here:
//!
//! - It protects a working leader. So a voter applies the whole timeout on behalf of a peer that
//!   has just connected: it rejects that peer while its own leader or candidate may be working,
//!   unless the [coordinator](crate::hint) has lost that leader too.
//! - Its random length prevents split votes, but both ends of a connection start at the same time.
//!   So of two pre-candidates with equal logs, the one with the higher id withdraws.
//!
//! These rules only decide when a pre-vote is requested or granted, so safety does not depend on
//! them. If an early campaign fails, the election timeout still applies.

use kvraft_base::{Index, MemberId, Position};

use crate::{
    Body,
    eligibility::Eligibility,
    raft::{Raft, Role},
};

impl Raft {
    /// Handles a new connection. Earlier messages to or from `peer` may be lost, so each role
    /// repeats its pending request.
    pub(crate) fn on_connected(&mut self, peer: MemberId) {
        self.core.down.remove(&peer);
        self.core.connected_at.insert(peer, self.core.now);
        self.prune_peers();
        match &mut self.role {
            Role::Leader(leader) => leader.on_connected(&mut self.core, peer),
            Role::Follower(follower) if follower.leader == Some(peer) => follower.reads.resend(),
            Role::Follower(_) => self.campaign_early(),
            Role::PreCandidate(_) => {
                self.core.begin_early_retries();
                self.repeat_vote_request(peer);
            }
            Role::Candidate(_) => self.repeat_vote_request(peer),
        }
    }

    /// Makes a follower without a leader campaign before its timeout. Does nothing if it has
    /// priority 0 or defers to the coordinator, unless the coordinator has chosen it. Also does
    /// nothing if it is not fully eligible, or awaits the result of an election.
    pub(crate) fn campaign_early(&mut self) {
        let core = &self.core;
        let is_willing = core.config.leader_priority > 0 && core.campaigns_on_connections();
        let may_lead =
            core.eligibility() == Eligibility::Always && (is_willing || core.is_chosen());
        if !may_lead || self.leader().is_some() || self.awaits_election(self.core.id()) {
            return;
        }
        self.core.begin_early_retries();
        self.move_campaign_forward();
    }

    /// Moves a follower's next campaign to now, or to the end of its deferral.
    fn move_campaign_forward(&mut self) {
        if let Role::Follower(follower) = &mut self.role {
            let start = follower.deferred_until.unwrap_or_default().max(self.core.now);
            follower.deadline = follower.deadline.min(start);
        }
    }

    /// Whether `candidate` has just connected, and so may be campaigning early, while this server's
    /// leader or candidate has not yet been silent for an election timeout.
    pub(crate) fn is_premature_pre_vote(&self, candidate: MemberId) -> bool {
        let timeout = self.core.config.election_timeout;
        let connected_at = self.core.connected_at.get(&candidate);
        let is_new = connected_at.is_some_and(|at| self.core.now < *at + timeout);
        let may_have_leader =
            self.follows_other_than(candidate, timeout) && !self.core.has_coordinator_lost_leader;
        is_new && (may_have_leader || self.awaits_election(candidate))
    }

    /// Whether this server has recently voted for a reachable server other than `candidate`, and
    /// does not know the result yet.
    pub(crate) fn awaits_election(&self, candidate: MemberId) -> bool {
        let core = &self.core;
        let Some((vote, voted_at)) = core.vote.zip(core.voted_at) else { return false };
        let is_recent = !core.disk_progress.hard_state_is_durable()
            || core.now < voted_at + core.config.election_timeout;
        is_recent && vote != candidate && !core.down.contains(&vote)
    }

    /// Resolves a conflict with `rival`, whose log ends at `last`, if both are pre-candidates.
    pub(crate) fn on_competing_pre_vote(
        &mut self,
        rival: MemberId,
        last: Position,
        is_granted: bool,
    ) {
        if !matches!(self.role, Role::PreCandidate(_)) {
            return;
        }
        let own = self.core.log.last();
        if last < own {
            // The rival would grant this server's request, so it has probably missed it.
            self.repeat_vote_request(rival);
        } else if is_granted && last == own && rival < self.core.id() {
            // The rival's request precedes its response on the connection, so this server
            // withdraws before it could count that response.
            self.become_follower(self.core.term, None);
            self.defer_to_candidate();
            self.move_campaign_forward();
        }
    }

    /// Sends this server's request for a vote or a pre-vote again, unless `voter` has granted it.
    pub(crate) fn repeat_vote_request(&mut self, voter: MemberId) {
        let (Role::PreCandidate(campaign) | Role::Candidate(campaign)) = &self.role else { return };
        if campaign.votes.get(&voter) == Some(&true) || !self.core.other_voters().contains(&voter) {
            return;
        }
        let last = self.core.log.last();
        if matches!(self.role, Role::PreCandidate(_)) {
            let campaign = self.core.term.next();
            self.core.send(voter, Body::PreVoteRequest { campaign, last });
        } else {
            self.core.promise(voter, Body::VoteRequest { last, transfer: false }, Index::ZERO);
        }
    }
}
