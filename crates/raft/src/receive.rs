//! Checks the sender and term of a message, and dispatches it to the current role.

use kvraft_base::{Index, MemberId, Term};

use crate::{
    Body, IgnoreReason, Message,
    raft::{Raft, Role, TERM_MAX},
};

impl Raft {
    /// Checks sender and term, then dispatches the message (Raft §5.1).
    pub(crate) fn on_message(&mut self, message: Message) {
        let Message { from, to, term, body } = message;
        if to != self.core.id() {
            return self.core.ignore(from, body.name(), IgnoreReason::WrongReceiver);
        }
        if self.core.awaits_admission {
            return self.core.ignore(from, body.name(), IgnoreReason::NotAdmitted);
        }
        if !self.accepts_sender(from, &body, self.core.term < term) {
            return self.core.ignore(from, body.name(), IgnoreReason::UnknownMember);
        }
        // No real cluster reaches such a term, and adopting it could overflow in later elections.
        if term > TERM_MAX {
            return self.core.ignore(from, body.name(), IgnoreReason::Absurd);
        }
        // Even a message from an old term proves that its sender has reconnected.
        if self.core.down.remove(&from) {
            self.core.connected_at.insert(from, self.core.now);
        }
        self.record_log_report(from, term, &body);
        if self.core.term < term && !self.follow_term(from, term, &body) {
            return;
        }
        if term < self.core.term && !self.answer_stale(from, &body) {
            return;
        }
        self.dispatch(from, body);
    }

    /// Handles a message from a later term. Returns whether it must still be dispatched.
    fn follow_term(&mut self, from: MemberId, term: Term, body: &Body) -> bool {
        match body {
            // A pre-vote must not raise the receiver's term, or a server that returns from a
            // partition would depose the leader.
            Body::PreVoteRequest { .. } | Body::PreVoteAnswer { granted: true, .. } => {}
            Body::VoteRequest { transfer: false, .. } if self.has_leader_other_than(from) => {
                self.core.ignore(from, body.name(), IgnoreReason::HasLeader);
                return false;
            }
            Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::CommitNotice { .. }
            | Body::SnapshotNotice { .. }
            | Body::TimeoutNow => self.become_follower(term, Some(from)),
            // An outdated term may be the only reason for this rejection.
            Body::PreVoteAnswer { .. }
                if matches!(self.role, Role::PreCandidate(_)) && self.core.retries_quickly() =>
            {
                self.lose_election(term);
            }
            Body::PreVoteAnswer { .. }
            | Body::VoteRequest { .. }
            | Body::VoteAnswer { .. }
            | Body::AppendAnswer { .. }
            | Body::HeartbeatAnswer { .. }
            | Body::SnapshotWanted
            | Body::ReadRequest { .. }
            | Body::ReadAnswer { .. } => self.become_follower(term, None),
        }
        true
    }

    /// Handles a message from an earlier term. Returns whether it must still be dispatched.
    fn answer_stale(&mut self, from: MemberId, body: &Body) -> bool {
        match body {
            // Dispatch pre-vote messages even if the sender's term is stale, because they are
            // checked against the proposed term of the campaign. A voter with an old term must be
            // able to grant a pre-vote, or a majority of such voters could never elect a leader.
            Body::PreVoteRequest { .. } | Body::PreVoteAnswer { .. } => return true,
            // Respond to stale requests, so that the sender learns the later term and steps down.
            Body::VoteRequest { .. } => {
                self.core.promise(from, Body::VoteAnswer { granted: false }, Index::ZERO);
            }
            Body::Append { .. } | Body::Heartbeat { .. } | Body::SnapshotNotice { .. } => {
                self.answer_heartbeat(from, 0);
            }
            Body::VoteAnswer { .. }
            | Body::AppendAnswer { .. }
            | Body::HeartbeatAnswer { .. }
            | Body::SnapshotWanted
            | Body::CommitNotice { .. }
            | Body::TimeoutNow
            | Body::ReadRequest { .. }
            | Body::ReadAnswer { .. } => {}
        }
        self.core.ignore(from, body.name(), IgnoreReason::StaleTerm);
        false
    }

    fn dispatch(&mut self, from: MemberId, body: Body) {
        let name = body.name();
        match body {
            Body::PreVoteRequest { campaign, last } => {
                self.on_pre_vote_request(from, campaign, last);
            }
            Body::PreVoteAnswer { campaign, granted } => {
                self.on_pre_vote_answer(from, campaign, granted);
            }
            Body::VoteRequest { last, transfer } => self.on_vote_request(from, last, transfer),
            Body::VoteAnswer { granted } => self.on_vote_answer(from, granted),
            Body::Append { prev, commit, entries } => {
                if self.follow_sender(from, name) {
                    self.on_append(from, prev, commit, entries);
                }
            }
            Body::Heartbeat { round, commit } => {
                if self.follow_sender(from, name) {
                    self.on_leader_commit(commit);
                    self.answer_heartbeat(from, round);
                    self.request_missing_state(from);
                }
            }
            Body::CommitNotice { commit } => {
                if self.follow_sender(from, name) {
                    self.on_leader_commit(commit);
                }
            }
            Body::SnapshotNotice { position } => {
                if self.follow_sender(from, name) {
                    self.on_snapshot_notice(from, position);
                }
            }
            Body::TimeoutNow => {
                if self.follow_sender(from, name) {
                    self.on_timeout_now();
                }
            }
            Body::ReadAnswer { context, index } => self.on_read_answer(from, context, index),
            Body::SnapshotWanted => match &mut self.role {
                Role::Leader(leader) => leader.on_snapshot_wanted(&mut self.core, from),
                Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                    self.core.ignore(from, name, IgnoreReason::WrongRole);
                }
            },
            Body::ReadRequest { context } => match &mut self.role {
                Role::Leader(leader) => leader.on_read_request(&mut self.core, from, context),
                Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                    self.core.send(from, Body::ReadAnswer { context, index: None });
                }
            },
            Body::AppendAnswer { .. } | Body::HeartbeatAnswer { .. } => match &mut self.role {
                Role::Leader(leader) => leader.on_answer(&mut self.core, from, body),
                Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                    self.core.ignore(from, name, IgnoreReason::WrongRole);
                }
            },
        }
    }

    /// Follows the sender of a leader's message in the current term. Returns false if this term has
    /// another leader.
    fn follow_sender(&mut self, from: MemberId, name: &'static str) -> bool {
        if self.leader().is_some_and(|leader| leader != from) {
            self.core.ignore(from, name, IgnoreReason::SecondLeader);
            return false;
        }
        if self.leader().is_none() {
            self.become_follower(self.core.term, Some(from));
        }
        self.core.end_election();
        let Role::Follower(follower) = &mut self.role else {
            unreachable!("another server is the leader, so this server must be a follower")
        };
        follower.record_contact(self.core.now);
        self.core.bind_to_read_lease();
        true
    }
}
