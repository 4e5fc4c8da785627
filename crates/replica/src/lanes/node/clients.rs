//! Proposes client requests, forwards them to the leader, or queues (parks) them until there is
//! one. Covers requests from local clients and those forwarded by peers.
//!
//! Invariants:
//! - a request is reported as failed only if it is in no log and cannot reach one;
//! - a request is forwarded again only after its last attempt was rejected or never sent;
//! - when the leader changes or is lost, all requests that depended on it are handled in the same
//!   call of `step`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kvraft_base::{Index, Instant, MemberId, Ticket, limits};
use kvraft_kv::Query;
use kvraft_raft::{CHANGES_MAX, Change, ChangeError, Input, Membership, Refusal};

use super::Node;
use crate::{
    lanes::node::{
        forwards::{Kind, Remote},
        pending::{ForwardedTo, LeaderRequest, OriginalRequest, ParkedRequest, reply},
        ticket::Proposer,
    },
    messages::{
        Attempt, ClientRequest, ConnectionKind, Failure, ForwardRefusal, Frame, LaneOutput,
        MachineIn, NotSent, Now, Outcome, send,
    },
};

/// The retry interval for requests that are waiting because no leader is known.
const PARKED_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The retry delay after the presumed leader rejects a request. It gives this server time to learn
/// of the new leader.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Node {
    pub(super) fn on_client(
        &mut self,
        now: Now,
        ticket: Ticket,
        request: ClientRequest,
        out: &mut Vec<LaneOutput>,
    ) {
        assert_eq!(Proposer::of(ticket), Proposer::Client(ticket), "the ticket is reserved");
        if self.options.waiting_count_max <= self.waiting_count() {
            reply(ticket, Outcome::Failed(Failure::Busy), out);
            return;
        }
        let request = match request {
            ClientRequest::Propose(command) => LeaderRequest::Command(command),
            ClientRequest::ChangeMembers(changes) => LeaderRequest::Members(changes),
            ClientRequest::Lease(ask) => LeaderRequest::Lease(ask),
            ClientRequest::Transfer { to } => {
                self.membership_state.on_transfer(ticket);
                let to = to.or_else(|| self.preferred_successor());
                return self.raft.step(now.instant, Input::Transfer { ticket, to });
            }
            ClientRequest::Query { linearizable: false, .. } if self.raft.is_state_missing() => {
                return reply(ticket, Outcome::Failed(Failure::StateMissing), out);
            }
            ClientRequest::Query { query, linearizable: false } => {
                let query = MachineIn::Query { ticket, at: Index::ZERO, query };
                return out.push(LaneOutput::Machine(query));
            }
            ClientRequest::Query { query, linearizable: true } => {
                return self.read(now.instant, ticket, now.instant, query, out);
            }
        };
        self.propose(now, ticket, OriginalRequest { request, arrived: now.instant }, out);
    }

    /// Requests a read index from Raft for a query that was received at `arrived`.
    fn read(
        &mut self,
        now: Instant,
        ticket: Ticket,
        arrived: Instant,
        query: Box<Query>,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.rejects_as_stalled() {
            return reply(ticket, Outcome::Failed(Failure::Stalled), out);
        }
        self.pending.on_read(ticket, arrived, query);
        self.raft.step(now, Input::Read { ticket });
    }

    pub(super) fn propose(
        &mut self,
        now: Now,
        ticket: Ticket,
        original: OriginalRequest,
        out: &mut Vec<LaneOutput>,
    ) {
        if original.request.size_bytes() > self.entry_size_bytes_max() {
            reply(ticket, Outcome::Failed(Failure::TooLarge), out);
            return;
        }
        let input = match &original.request {
            // No peer would decode a request this large.
            LeaderRequest::Members(changes) if changes.len() > CHANGES_MAX => {
                let refusal = Refusal::Change(ChangeError::TooMany(changes.len()));
                reply(ticket, Outcome::Changed(Err(refusal)), out);
                return;
            }
            LeaderRequest::Lease(ask) if self.runs_lease_timers() => {
                let ask = *ask;
                self.pending.on_propose(ticket, original);
                return self.on_lease_request(ticket, ask);
            }
            LeaderRequest::Lease(_) => return self.forward_to_leader(ticket, original, out),
            LeaderRequest::Command(_) if self.rejects_as_stalled() => {
                return reply(ticket, Outcome::Failed(Failure::Stalled), out);
            }
            LeaderRequest::Command(_) if self.is_overloaded() => {
                reply(ticket, Outcome::Failed(Failure::Busy), out);
                return;
            }
            LeaderRequest::Command(command) if self.lacks_room_for(command) => {
                reply(ticket, Outcome::Failed(Failure::NoRoom), out);
                return;
            }
            LeaderRequest::Command(command) => {
                // The command must carry the time at which the leader appends it, and it may have
                // waited for a leader, so update its timestamp. Commands from local clients are
                // always well-formed.
                let stamped = self.is_leading().then(|| kvraft_kv::set_time(command, now.wall_ms));
                let payload = stamped.and_then(Result::ok).unwrap_or_else(|| command.clone());
                let Some(payload) = self.limit_deletion(payload) else {
                    return reply(ticket, Outcome::Failed(Failure::Busy), out);
                };
                self.pending.on_propose(ticket, original);
                return self.propose_command(now.instant, ticket, payload);
            }
            LeaderRequest::Members(changes) => {
                Input::ChangeMembers { ticket, changes: changes.clone() }
            }
        };
        self.pending.on_propose(ticket, original);
        self.raft.step(now.instant, input);
    }

    /// Whether to reject requests because this server is stalled and another server is the leader.
    /// They would only time out here.
    fn rejects_as_stalled(&self) -> bool {
        let is_stalled = self.raft.disk_hangs() || self.is_stepping_aside();
        is_stalled && self.raft.knows_leader() && !self.is_leading()
    }

    fn is_overloaded(&self) -> bool {
        self.options.unapplied_count_max < self.raft.unapplied_count()
    }

    pub(super) fn on_propose_refused(
        &mut self,
        ticket: Ticket,
        refusal: Refusal,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some(original) = self.pending.take_proposed(ticket) else {
            return; // Cancelled in the meantime.
        };
        match refusal {
            Refusal::NotLeader { .. }
            | Refusal::LeaderChanged
            | Refusal::LogIncomplete
            | Refusal::Transferring { .. }
            // A new leader has not committed an entry of its term yet, so a retry can succeed.
            | Refusal::TermNotCommitted => {
                self.forward_to_leader(ticket, original, out);
            }
            Refusal::Busy => reply(ticket, Outcome::Failed(Failure::Busy), out),
            Refusal::TooLarge => reply(ticket, Outcome::Failed(Failure::TooLarge), out),
            Refusal::ChangePending { .. } | Refusal::Change(_) => {
                reply(ticket, Outcome::Changed(Err(refusal)), out);
            }
            Refusal::Unsupported | Refusal::Transfer(_) => {
                unreachable!("Raft never rejects a proposal with `Unsupported` or `Transfer`")
            }
        }
    }

    /// Forwards a request to the leader, or queues it until there is one.
    fn forward_to_leader(
        &mut self,
        ticket: Ticket,
        original: OriginalRequest,
        out: &mut Vec<LaneOutput>,
    ) {
        // Use Raft's current leader, because the leader hint in its rejection may already be stale.
        let (leader, term) = (self.raft.leader(), self.raft.hard_state().term);
        let leader = leader.filter(|id| *id != self.me && !self.unreachable.contains(id));
        let Some(leader) = leader else {
            return self.pending.park_for_leader(ticket, original);
        };
        self.attempt_count += 1;
        let number = self.attempt_count;
        let attempt = Attempt { incarnation: self.incarnation, ticket, number };
        let kind = self.pending.select_connection(ticket, &original.request);
        let frame = match original.request.clone() {
            LeaderRequest::Command(command) => Frame::Forward { attempt, command },
            LeaderRequest::Members(changes) => Frame::ForwardChange { attempt, changes },
            LeaderRequest::Lease(ask) => Frame::ForwardLease { attempt, ask },
        };
        self.pending.on_forward(ticket, ForwardedTo { leader, term, number }, original);
        send(leader, kind, &frame, out);
    }

    pub(super) fn is_leading(&self) -> bool {
        self.raft.leader() == Some(self.me)
    }

    pub(super) fn retry_parked(&mut self, now: Now, out: &mut Vec<LaneOutput>) {
        if !self.pending.has_parked() || now.instant < self.parked_retry_at {
            return;
        }
        self.parked_retry_at = now.instant + PARKED_RETRY_INTERVAL;
        self.pending.expire_parked(now.instant, self.options.parked_time_max, out);
        if !self.raft.knows_leader() {
            return;
        }
        for (ticket, (arrived, parked)) in self.pending.take_parked() {
            match parked {
                ParkedRequest::LeaderRequest(request) => {
                    self.propose(now, ticket, OriginalRequest { request, arrived }, out);
                }
                ParkedRequest::Query(query) => {
                    self.read(now.instant, ticket, arrived, query, out);
                }
            }
        }
    }

    /// The time by which a new leader is expected if the current one has failed.
    pub(super) fn next_leader_by(&self, now: Instant) -> Instant {
        now + self.raft.election_timeout() * 2
    }

    /// Handles all pending requests that depended on the previous leader.
    pub(super) fn on_leader_changed(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        let (leader, term) = self.led_by;
        let until = self.next_leader_by(now);
        self.pending.on_leader_changed(leader, term, until, out);
        let leading = leader.filter(|id| *id == self.me).map(|_| term);
        for (to, frame) in self.forwards.take_lost(leading) {
            send(to, ConnectionKind::Control, &frame, out);
        }
        self.parked_retry_at = Instant::ZERO;
        self.deletion_limits.barrier = self.raft.last().index;
    }

    /// Handles forwarded requests and their responses. Ignores responses to an earlier incarnation.
    pub(super) fn on_forward_frame(
        &mut self,
        now: Now,
        from: MemberId,
        frame: Frame,
        out: &mut Vec<LaneOutput>,
    ) {
        let incarnation = self.incarnation;
        let is_mine = |attempt: &Attempt| attempt.incarnation == incarnation;
        match frame {
            Frame::Forward { attempt, command } => {
                self.on_forward(now, Remote { from, attempt }, &command, out);
            }
            Frame::ForwardChange { attempt, changes } => {
                self.on_forward_change(now, Remote { from, attempt }, changes);
            }
            Frame::ForwardLease { attempt, ask } => {
                self.on_forward_lease(Remote { from, attempt }, ask, out);
            }
            Frame::LeaseResponse { attempt, told } if is_mine(&attempt) => {
                self.on_lease_response(from, attempt, told, out);
            }
            Frame::ChangeDone { attempt, index, members } if is_mine(&attempt) => {
                let members = Arc::new(members);
                let membership = Membership { index, members, committed: true };
                self.on_change_done(from, attempt, membership, out);
            }
            Frame::ForwardRefused { attempt, reason } if is_mine(&attempt) => {
                self.on_forward_refused(now, from, attempt, reason, out);
            }
            Frame::ForwardLost { attempt } if is_mine(&attempt) => {
                let until = self.next_leader_by(now.instant);
                let Attempt { ticket, number, .. } = attempt;
                self.pending.on_forward_lost(ticket, from, number, until, out);
            }
            _ => {}
        }
    }

    /// Proposes a forwarded command, stamped with the leader's clock instead of the peer's.
    pub(super) fn on_forward(
        &mut self,
        now: Now,
        remote: Remote,
        command: &Bytes,
        out: &mut Vec<LaneOutput>,
    ) {
        // Only the leader responds `Busy`; on any other server, Raft gives a more useful reason
        // below. `Busy` also covers low disk space, because the peer may run an older build that
        // cannot decode another reason.
        if self.is_leading() && (self.is_overloaded() || self.lacks_room_for(command)) {
            return refuse_forward(remote, ForwardRefusal::Busy, out);
        }
        // The configured size limit is not checked here: the follower has done so, possibly with
        // newer limits than this member has applied. Raft enforces the hard ceiling.
        let is_oversized = command.len() > limits::ENTRY_SIZE_BYTES_MAX;
        if is_oversized && !self.limit_reports.is_supported {
            return refuse_forward(remote, ForwardRefusal::Busy, out);
        }
        let Ok(payload) = kvraft_kv::set_time(command, now.wall_ms) else {
            return refuse_forward(remote, ForwardRefusal::Malformed, out);
        };
        let Some(payload) = self.limit_deletion(payload) else {
            return refuse_forward(remote, ForwardRefusal::Busy, out);
        };
        let ticket = self.forwards.on_propose(Kind::Command, remote);
        self.propose_command(now.instant, ticket, payload);
    }

    pub(super) fn on_forward_change(&mut self, now: Now, remote: Remote, changes: Vec<Change>) {
        let ticket = self.forwards.on_propose(Kind::Change, remote);
        self.raft.step(now.instant, Input::ChangeMembers { ticket, changes });
    }

    /// Handles the leader's rejection of an attempt, which will never be appended. The request is
    /// either retried or failed permanently.
    pub(super) fn on_forward_refused(
        &mut self,
        now: Now,
        from: MemberId,
        attempt: Attempt,
        reason: ForwardRefusal,
        out: &mut Vec<LaneOutput>,
    ) {
        let ticket = attempt.ticket;
        let Some(original) = self.pending.take_forwarded(ticket, from, attempt.number) else {
            return; // Cancelled or abandoned in the meantime.
        };
        let outcome = match (reason, &original.request) {
            (
                ForwardRefusal::NotLeader { .. }
                | ForwardRefusal::LogIncomplete
                | ForwardRefusal::TermNotCommitted,
                _,
            ) => {
                if self.raft.leader() == Some(from) {
                    self.parked_retry_at = now.instant + REFUSED_RETRY_INTERVAL;
                }
                return self.pending.park_for_leader(ticket, original);
            }
            (ForwardRefusal::Busy, LeaderRequest::Command(command))
                if self.lacks_room_for(command) =>
            {
                Outcome::Failed(Failure::NoRoom)
            }
            (ForwardRefusal::Busy, _) => Outcome::Failed(Failure::Busy),
            (ForwardRefusal::TooLarge, _) => Outcome::Failed(Failure::TooLarge),
            (ForwardRefusal::ChangePending { index }, LeaderRequest::Members(_)) => {
                Outcome::Changed(Err(Refusal::ChangePending { index }))
            }
            (ForwardRefusal::Change(error), LeaderRequest::Members(_)) => {
                Outcome::Changed(Err(Refusal::Change(error)))
            }
            // The request was corrupted in transit despite the checksums, and had no effect.
            (
                ForwardRefusal::Malformed
                | ForwardRefusal::ChangePending { .. }
                | ForwardRefusal::Change(_),
                _,
            ) => Outcome::Failed(Failure::LeaderChanged),
        };
        reply(ticket, outcome, out);
    }

    /// Handles the leader's report that a forwarded membership change is complete.
    pub(super) fn on_change_done(
        &mut self,
        from: MemberId,
        attempt: Attempt,
        membership: Membership,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some(original) = self.pending.take_forwarded(attempt.ticket, from, attempt.number)
        else {
            return; // Cancelled or abandoned in the meantime.
        };
        let outcome = match original.request {
            LeaderRequest::Members(_) => Outcome::Changed(Ok(membership)),
            // A leader sends `ChangeDone` only for membership changes.
            LeaderRequest::Command(_) | LeaderRequest::Lease(_) => {
                Outcome::Unknown(Failure::LeaderChanged)
            }
        };
        reply(attempt.ticket, outcome, out);
    }

    /// Handles a forwarded request that was never sent and so cannot have had any effect.
    pub(super) fn on_undelivered(
        &mut self,
        to: MemberId,
        frame: Bytes,
        why: NotSent,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some(attempt) = Frame::decode(frame).ok().and_then(|frame| frame.attempt()) else {
            return;
        };
        let ticket = attempt.ticket;
        let Some(original) = self.pending.take_forwarded(ticket, to, attempt.number) else {
            return;
        };
        match why {
            NotSent::Full => reply(ticket, Outcome::Failed(Failure::Busy), out),
            NotSent::Closed => self.pending.park_for_leader(ticket, original),
        }
    }
}

/// Converts Raft's rejection into the reason sent to the forwarding peer.
pub(super) fn refusal_for_peer(refusal: Refusal) -> ForwardRefusal {
    match refusal {
        Refusal::NotLeader { leader } => ForwardRefusal::NotLeader { leader },
        Refusal::LeaderChanged | Refusal::Transferring { .. } => {
            ForwardRefusal::NotLeader { leader: None }
        }
        Refusal::Busy => ForwardRefusal::Busy,
        Refusal::TooLarge => ForwardRefusal::TooLarge,
        Refusal::LogIncomplete => ForwardRefusal::LogIncomplete,
        Refusal::ChangePending { index } => ForwardRefusal::ChangePending { index },
        Refusal::TermNotCommitted => ForwardRefusal::TermNotCommitted,
        Refusal::Change(error) => ForwardRefusal::Change(error),
        Refusal::Unsupported | Refusal::Transfer(_) => {
            unreachable!("only commands and membership changes are forwarded")
        }
    }
}

pub(super) fn refuse_forward(remote: Remote, reason: ForwardRefusal, out: &mut Vec<LaneOutput>) {
    let refused = Frame::ForwardRefused { attempt: remote.attempt, reason };
    send(remote.from, ConnectionKind::Control, &refused, out);
}
