//! Role transitions.
//!
//! They all pass through here, so that pending reads are rejected and timers are redrawn exactly
//! once.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Instant, MemberId, Term, Ticket};

use crate::{
    Event, Refusal,
    candidate::Campaign,
    eligibility::Eligibility,
    follower::Follower,
    leader::Leader,
    raft::{Raft, Role},
    reads::Reader,
};

impl Raft {
    pub(crate) fn fire_deadlines(&mut self) {
        let now = self.core.now;
        if self.core.transfer.as_ref().is_some_and(|transfer| transfer.deadline <= now) {
            self.fail_transfer();
        }
        match &self.role {
            Role::Leader(leader) if leader.quorum_deadline(&self.core) <= now => {
                self.core.event(Event::QuorumLost { term: self.core.term });
                self.become_follower(self.core.term, None);
            }
            Role::Leader(leader) if leader.is_heartbeat_due(&self.core) => {
                if self.decides_to_step_down() {
                    self.become_follower(self.core.term, None);
                }
            }
            Role::Follower(follower)
                if follower.deadline <= now && self.core.is_bound_by_read_lease() =>
            {
                let deadline = self.core.read_lease_bound_until + self.core.draw_jitter();
                if let Role::Follower(follower) = &mut self.role {
                    follower.deadline = deadline;
                }
            }
            Role::Follower(follower) if follower.deadline <= now => {
                let is_leaderless = follower.leader.is_none();
                let is_asked = follower.is_ahead;
                if self.decides_to_campaign(is_leaderless, is_asked) {
                    return self.become_pre_candidate();
                }
                self.core.survey_logs();
                if !is_leaderless {
                    self.become_follower(self.core.term, None);
                }
                self.restart_timer();
            }
            Role::Candidate(campaign)
                if campaign.deadline <= now && !self.core.disk_progress.hard_state_is_durable() =>
            {
                // The vote requests are still unsent, and a later term would only delay them.
                self.delay_election(self.core.config.heartbeat_interval);
            }
            Role::PreCandidate(campaign) if campaign.deadline <= now && self.core.is_chosen() => {
                self.repeat_pre_vote_requests();
            }
            Role::PreCandidate(campaign) | Role::Candidate(campaign)
                if campaign.deadline <= now =>
            {
                if self.core.eligibility() == Eligibility::Always {
                    return self.become_pre_candidate();
                }
                // A server that may campaign only conditionally (see `Eligibility`) does not retry
                // at once. It becomes a follower, and decides again at its next timeout.
                self.become_follower(self.core.term, None);
                self.restart_timer();
            }
            Role::Leader(_) | Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// Becomes a follower in `term`. `leader` is `None` if the leader is unknown.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<MemberId>) {
        let same = term == self.core.term && leader.is_some() && self.leader() == leader;
        assert!(!same, "already following this leader; a reset would lose the match index");
        if self.core.term < term {
            self.core.set_term(term);
        }
        let timeout = self.core.draw_timeout();
        let mut follower = Follower::new(leader, self.core.now, timeout);
        if leader.is_none()
            && let Some(deadline) = self.election_deadline()
        {
            // Keep the earlier election deadline: a new term without a leader must not postpone
            // this server's own campaign.
            follower.deadline = follower.deadline.min(deadline.max(self.core.now));
        }
        self.transition(Role::Follower(follower));
        self.core.event(Event::BecameFollower { term, leader });
        if leader.is_some() {
            self.end_transfer(leader);
        }
    }

    fn election_deadline(&self) -> Option<Instant> {
        match &self.role {
            Role::Follower(follower) => Some(follower.deadline),
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => Some(campaign.deadline),
            Role::Leader(_) => None,
        }
    }

    /// Postpones the next campaign of a candidate, or of a follower without a leader.
    pub(crate) fn delay_election(&mut self, delay: Duration) {
        let deadline = match &mut self.role {
            Role::Follower(Follower { leader: None, deadline, .. })
            | Role::Candidate(Campaign { deadline, .. }) => deadline,
            Role::Follower(_) | Role::PreCandidate(_) | Role::Leader(_) => return,
        };
        *deadline = (*deadline).max(self.core.now) + delay;
    }

    /// Starts a pre-vote. Changes neither term nor vote.
    pub(crate) fn become_pre_candidate(&mut self) {
        let eligibility = self.core.eligibility();
        assert!(eligibility != Eligibility::Never, "an ineligible server must not pre-vote");
        let mut campaign = self.new_campaign();
        if self.core.is_chosen() {
            campaign.deadline = self.core.next_pre_vote_request();
        }
        self.transition(Role::PreCandidate(campaign));
        self.core.event(Event::BecamePreCandidate { term: self.core.term });
        self.request_pre_votes();
    }

    /// Starts an election in the next term, after a successful pre-vote or for a leadership
    /// transfer.
    pub(crate) fn become_candidate(&mut self, transfer: bool) {
        let eligibility = self.core.eligibility();
        assert!(eligibility != Eligibility::Never, "an ineligible server must not campaign");
        assert!(
            !transfer || eligibility == Eligibility::Always,
            "a leadership transfer requires a target with `Eligibility::Always`"
        );
        assert!(
            transfer || !self.core.is_bound_by_read_lease(),
            "an election must wait until the read lease expires"
        );
        let mut campaign = self.new_campaign();
        if self.core.vote == Some(self.core.id()) {
            // This server's last campaign may have timed out while slow voters were syncing.
            campaign.deadline = campaign.deadline + self.core.config.election_timeout;
        }
        self.core.set_term(self.core.term.next());
        self.core.set_vote(self.core.id());
        self.transition(Role::Candidate(campaign));
        self.core.event(Event::BecameCandidate { term: self.core.term });
        self.request_votes(transfer);
    }

    fn new_campaign(&mut self) -> Campaign {
        let timeout = self.core.draw_campaign();
        Campaign { votes: BTreeMap::new(), deadline: self.core.now + timeout }
    }

    pub(crate) fn become_leader(&mut self) {
        assert!(matches!(self.role, Role::Candidate(_)), "only a candidate wins an election");
        assert!(self.core.vote == Some(self.core.id()), "a leader must have voted for itself");
        assert!(
            self.core.disk_progress.hard_state_is_durable(),
            "a leader's vote for itself must be durable"
        );
        let leader = Leader::new(&self.core);
        self.transition(Role::Leader(leader));
        self.core.end_election();
        self.core.event(Event::BecameLeader { term: self.core.term });
        self.end_transfer(Some(self.core.id()));
        if let Role::Leader(leader) = &mut self.role {
            leader.begin(&mut self.core);
        }
    }

    /// Replaces the role, and rejects the old role's pending reads.
    fn transition(&mut self, role: Role) {
        let tickets: Vec<Ticket> = match std::mem::replace(&mut self.role, role) {
            Role::Follower(mut follower) => follower.reads.take_all(),
            Role::PreCandidate(_) | Role::Candidate(_) => Vec::new(),
            Role::Leader(leader) => {
                let local = |reader| match reader {
                    Reader::Local(ticket) => Some(ticket),
                    Reader::Remote { .. } => None,
                };
                leader.reads.into_readers().filter_map(local).collect()
            }
        };
        let refused = tickets.into_iter().map(|ticket| (ticket, Err(Refusal::LeaderChanged)));
        self.core.outbox.reads.extend(refused);
    }
}
