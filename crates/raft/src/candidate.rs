//! Elections: requesting, granting and counting votes.
//!
//! An election has two rounds, because a server that cannot win must not raise the term. Otherwise
//! its return from a partition would depose a healthy leader (PreVote; Ongaro 2014, §9.6).
//!
//! Invariants:
//! - a server casts at most one vote per term, and persists it before it is sent or counted;
//! - a vote is granted only to a log that is at least as up-to-date (Raft §5.4.1).

use std::collections::BTreeMap;

use kvraft_base::{Index, Instant, MemberId, Position, Term};
use serde::{Deserialize, Serialize};

use crate::{
    Body, IgnoreReason,
    quorum::{self, Tally},
    raft::{Raft, Role, TERM_MAX},
};

/// The state of a candidate or pre-candidate.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Campaign {
    /// The votes received so far. A candidate's own vote is added once it is durable.
    pub(crate) votes: BTreeMap<MemberId, bool>,
    /// The time at which the campaign restarts.
    pub(crate) deadline: Instant,
}

impl Raft {
    pub(crate) fn request_pre_votes(&mut self) {
        let campaign = self.core.term.next();
        let last = self.core.log.last();
        for peer in self.core.other_voters() {
            self.core.send(peer, Body::PreVoteRequest { campaign, last });
        }
        self.count_vote(self.core.id(), true);
    }

    /// Queues vote requests, which are sent once this server's own vote is durable. `transfer`
    /// marks a leadership transfer, in which voters vote even if they have a live leader.
    pub(crate) fn request_votes(&mut self, transfer: bool) {
        let last = self.core.log.last();
        for peer in self.core.other_voters() {
            self.core.promise(peer, Body::VoteRequest { last, transfer }, Index::ZERO);
        }
    }

    pub(crate) fn on_pre_vote_request(&mut self, from: MemberId, campaign: Term, last: Position) {
        if campaign > TERM_MAX {
            return self.core.ignore(from, "PreVoteRequest", IgnoreReason::Absurd);
        }
        if self.core.awaits_repair() {
            return self.core.ignore(from, "PreVoteRequest", IgnoreReason::LogIncomplete);
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.notify_removed(&self.core, from, last);
        }
        // Apply the rules of a real vote, but change neither term nor vote. Rejecting while the
        // leader is live keeps a rejoining server from deposing it (Ongaro 2014, §9.6).
        let granted = self.core.term < campaign
            && self.core.log.last() <= last
            && self.core.installing.is_none()
            && self.core.covers_lost_tail(last)
            && !self.has_leader_other_than(from)
            && !self.is_premature_pre_vote(from);
        if granted {
            self.defer_to_candidate();
        }
        self.core.promise(from, Body::PreVoteAnswer { campaign, granted }, Index::ZERO);
        self.on_competing_pre_vote(from, last, granted);
        if last < self.core.log.last() {
            self.record_shorter_log();
        }
    }

    pub(crate) fn on_vote_request(&mut self, from: MemberId, last: Position, transfer: bool) {
        // The leader's read lease relies on this server not voting. A transfer is exempt, because
        // the leader itself has started it.
        if self.core.is_bound_by_read_lease() && !transfer {
            return self.core.ignore(from, "VoteRequest", IgnoreReason::HasLeader);
        }
        // A log that has lost acknowledged entries could make an outdated candidate look current.
        if self.core.awaits_repair() {
            return self.core.ignore(from, "VoteRequest", IgnoreReason::LogIncomplete);
        }
        // One vote per term (§5.2), for a log that is at least as up to date (§5.4.1). A repeated
        // request is granted again, because the first response may be lost.
        let free = self.core.vote.is_none() && self.leader().is_none();
        let granted = (free || self.core.vote == Some(from))
            && self.core.log.last() <= last
            && self.core.installing.is_none()
            && self.core.covers_lost_tail(last);
        if granted {
            self.core.set_vote(from);
            self.restart_timer();
        }
        // The response waits until the vote is durable, so that a restart cannot allow a second.
        self.core.promise(from, Body::VoteAnswer { granted }, Index::ZERO);
    }

    pub(crate) fn on_pre_vote_answer(&mut self, from: MemberId, campaign: Term, granted: bool) {
        let is_mine = matches!(self.role, Role::PreCandidate(_));
        if !is_mine || campaign != self.core.term.next() {
            return self.core.ignore(from, "PreVoteAnswer", IgnoreReason::StaleAnswer);
        }
        self.count_vote(from, granted);
    }

    pub(crate) fn on_vote_answer(&mut self, from: MemberId, granted: bool) {
        if !matches!(self.role, Role::Candidate(_)) {
            return self.core.ignore(from, "VoteAnswer", IgnoreReason::StaleAnswer);
        }
        self.count_vote(from, granted);
    }

    /// Counts the candidate's own vote if it is durable.
    pub(crate) fn count_own_vote(&mut self) {
        if self.core.disk_progress.hard_state_is_durable() {
            self.count_vote(self.core.id(), true);
        }
    }

    fn count_vote(&mut self, voter: MemberId, granted: bool) {
        let id = self.core.id();
        let (Role::PreCandidate(campaign) | Role::Candidate(campaign)) = &mut self.role else {
            return;
        };
        // A granted vote is never revoked.
        let answer = campaign.votes.entry(voter).or_insert(granted);
        *answer = *answer || granted;
        if matches!(self.role, Role::Candidate(_))
            && !self.core.disk_progress.hard_state_is_durable()
        {
            return;
        }
        let (Role::PreCandidate(campaign) | Role::Candidate(campaign)) = &self.role else {
            return;
        };
        // A voter that is known to be down counts as a rejection, to avoid waiting for a timeout.
        let tally = quorum::tally(self.core.members(), |member| {
            let is_down = self.core.down.contains(&member) && member != id;
            campaign.votes.get(&member).copied().or_else(|| is_down.then_some(false))
        });
        match (tally, &self.role) {
            (Tally::Won, Role::PreCandidate(_)) => self.become_candidate(false),
            (Tally::Won, Role::Candidate(_)) => self.become_leader(),
            (Tally::Lost, _) => self.lose_election(self.core.term),
            (Tally::Open, _) | (Tally::Won, Role::Follower(_) | Role::Leader(_)) => {}
        }
    }

    /// Ends a campaign, and becomes a follower in `term`.
    pub(crate) fn lose_election(&mut self, term: Term) {
        let retry = self.core.draw_retry();
        self.become_follower(term, None);
        if let Role::Follower(follower) = &mut self.role {
            follower.deadline = self.core.now + retry;
        }
    }
}
