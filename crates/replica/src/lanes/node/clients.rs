//! Proposes client requests, forwards them to the leader, or queues (parks) them until there is
//! one. Covers requests from local clients and those forwarded by peers.
//!
//! Invariants:
//! - a request is reported as failed only if it is in no log and cannot reach one;
//! - a request gets a new attempt only if its last one [can have no effect](super::resends);
//! - when the leader changes or is lost, all requests that depended on it are handled in the same
//!   call of `step`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kvraft_base::{Entry, Index, Instant, MemberId, Position, Ticket, limits};
use kvraft_kv::{LeaseTime, Query, Redaction, VERSION_RESENDS};
use kvraft_raft::{CHANGES_MAX, Change, ChangeError, Input, Membership, Refusal};
use serde::{Deserialize, Serialize};

use super::{
    admission::Admission,
    appended_attempts::AppendedAttempts,
    context::Context,
    forwards::{Forwards, Kind, Remote, refusal_for_peer, refuse_forward},
    leases::LeaseTimers,
    pending::{ForwardedTo, LeaderRequest, OriginalRequest, ParkedRequest, PendingRequests, reply},
    redirectable::RedirectableRequests,
    resends::Resends,
};
use crate::messages::{
    Attempt, ConnectionKind, Failure, ForwardRefusal, ForwardScope, Frame, LaneOutput, MachineIn,
    NotSent, Now, Outcome, send,
};

/// The retry interval for requests that are waiting because no leader is known.
const PARKED_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The retry delay after the presumed leader rejects a request. It gives this server time to learn
/// of the new leader.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The parts that a request passes on its way into the log.
pub(super) struct RequestPath<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) admission: &'a mut Admission,
    pub(super) leases: &'a mut LeaseTimers,
}

/// The unfinished requests of this server's clients, and of its peers' clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Clients {
    pending: PendingRequests,
    redirectable: RedirectableRequests,
    resends: Resends,
    /// Requests that peers forwarded to this server.
    forwards: Forwards,
    appended_attempts: AppendedAttempts,
    /// The total number of forwarding attempts by this server.
    attempt_count: u64,
    /// An [image](super::image) stores this field separately.
    #[serde(skip)]
    parked_retry_at: Instant,
}

impl Clients {
    pub(super) fn new() -> Self {
        Self {
            pending: PendingRequests::default(),
            redirectable: RedirectableRequests::default(),
            resends: Resends::default(),
            forwards: Forwards::new(),
            appended_attempts: AppendedAttempts::default(),
            attempt_count: 0,
            parked_retry_at: Instant::ZERO,
        }
    }

    /// The number of unfinished requests of this server's clients.
    pub(super) fn count(&self) -> usize {
        self.pending.count()
    }

    pub(super) fn is_forwarding(&self) -> bool {
        self.resends.has_open_attempt(&self.pending)
    }

    pub(super) fn pending_mut(&mut self) -> &mut PendingRequests {
        &mut self.pending
    }

    pub(super) fn parked_retry_at(&self) -> Instant {
        self.parked_retry_at
    }

    pub(super) fn with_parked_retry_at(self, parked_retry_at: Instant) -> Self {
        Self { parked_retry_at, ..self }
    }

    /// Removes client data. All fields are listed so that a new one cannot be overlooked.
    pub(super) fn redact(&mut self, redaction: Redaction) {
        let Self {
            pending,
            redirectable: _,
            resends: _,
            forwards: _,
            appended_attempts: _,
            attempt_count: _,
            parked_retry_at: _,
        } = self;
        pending.redact(redaction);
    }

    pub(super) fn deadline(&self) -> Instant {
        let parked = if self.pending.has_parked() { self.parked_retry_at } else { Instant::NEVER };
        parked.min(self.pending.lost_forward_deadline()).min(self.resends.deadline())
    }

    pub(super) fn on_query(
        &mut self,
        path: &mut RequestPath<'_>,
        now: Instant,
        ticket: Ticket,
        query: Box<Query>,
        is_linearizable: bool,
        out: &mut Vec<LaneOutput>,
    ) {
        if is_linearizable {
            self.read(path, now, ticket, now, query, out);
        } else if path.cx.raft.is_state_missing() {
            reply(ticket, Outcome::Failed(Failure::StateMissing), out);
        } else {
            out.push(LaneOutput::Machine(MachineIn::Query { ticket, at: Index::ZERO, query }));
        }
    }

    /// Passes a query to the machine once Raft has returned its read index.
    pub(super) fn on_read_index(
        &mut self,
        ticket: Ticket,
        result: Result<Index, Refusal>,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some((arrived, query)) = self.pending.take_read(ticket) else {
            return; // Cancelled in the meantime.
        };
        match result {
            Ok(at) => out.push(LaneOutput::Machine(MachineIn::Query { ticket, at, query })),
            // Reads have no side effects, so retrying is always safe.
            Err(_) => self.pending.park(ticket, arrived, ParkedRequest::Query(query)),
        }
    }

    /// Requests a read index from Raft for a query that was received at `arrived`.
    fn read(
        &mut self,
        path: &mut RequestPath<'_>,
        now: Instant,
        ticket: Ticket,
        arrived: Instant,
        query: Box<Query>,
        out: &mut Vec<LaneOutput>,
    ) {
        if path.admission.rejects_as_stalled(path.cx) {
            return reply(ticket, Outcome::Failed(Failure::Stalled), out);
        }
        self.pending.on_read(ticket, arrived, query);
        path.cx.raft.step(now, Input::Read { ticket });
    }

    pub(super) fn propose(
        &mut self,
        path: &mut RequestPath<'_>,
        now: Now,
        ticket: Ticket,
        original: OriginalRequest,
        out: &mut Vec<LaneOutput>,
    ) {
        if original.request.size_bytes() > path.admission.limits.entry_size_bytes_max() {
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
            LeaderRequest::Lease(ask) if path.leases.accepts_requests(path.cx) => {
                let ask = *ask;
                self.pending.on_propose(ticket, original);
                return path.leases.on_request(ticket, ask);
            }
            LeaderRequest::Lease(_) => {
                return self.forward_to_leader(path.cx, path.admission, ticket, original, out);
            }
            LeaderRequest::Command(_) if path.admission.rejects_as_stalled(path.cx) => {
                return reply(ticket, Outcome::Failed(Failure::Stalled), out);
            }
            LeaderRequest::Command(command) if path.admission.is_busy(path.cx, command) => {
                reply(ticket, Outcome::Failed(Failure::Busy), out);
                return;
            }
            LeaderRequest::Command(command) if path.admission.lacks_room_for(path.cx, command) => {
                reply(ticket, Outcome::Failed(Failure::NoRoom), out);
                return;
            }
            LeaderRequest::Command(command) => {
                // The command must carry the time at which the leader appends it, and it may have
                // waited for a leader, so update its timestamp. Commands from local clients are
                // always well-formed.
                let stamped =
                    path.cx.is_leading().then(|| kvraft_kv::set_time(command, now.wall_ms));
                let payload = stamped.and_then(Result::ok).unwrap_or_else(|| command.clone());
                // The retained request shares its memory with the entry.
                let request = LeaderRequest::Command(payload.clone());
                let Some(payload) = path.admission.prepare_proposal(path.cx, payload) else {
                    return reply(ticket, Outcome::Failed(Failure::Busy), out);
                };
                self.pending.on_propose(ticket, OriginalRequest { request, ..original });
                return path.leases.propose_command(path.cx, now.instant, ticket, payload);
            }
            LeaderRequest::Members(changes) => {
                Input::ChangeMembers { ticket, changes: changes.clone() }
            }
        };
        self.pending.on_propose(ticket, original);
        path.cx.raft.step(now.instant, input);
    }

    pub(super) fn on_propose_refused(
        &mut self,
        cx: &Context,
        admission: &Admission,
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
                self.forward_to_leader(cx, admission, ticket, original, out);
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
        cx: &Context,
        admission: &Admission,
        ticket: Ticket,
        original: OriginalRequest,
        out: &mut Vec<LaneOutput>,
    ) {
        // Use Raft's current leader, because the leader hint in its rejection may already be stale.
        let leader = cx.raft.leader();
        let term = cx.raft.hard_state().term;
        let leader = leader.filter(|id| *id != cx.me && !cx.unreachable.contains(id));
        let Some(leader) = leader else {
            return self.pending.park_for_leader(ticket, original);
        };
        self.attempt_count += 1;
        let number = self.attempt_count;
        let attempt = Attempt { incarnation: cx.incarnation, ticket, number };
        let kind = self.pending.select_connection(ticket, &original.request);
        let is_scoped =
            original.request.is_command() && admission.version.current() >= VERSION_RESENDS;
        let to = ForwardedTo { leader, term, number, is_scoped };
        let scope = is_scoped.then(|| self.resends.begin(&self.pending, ticket, to));
        let frame = match original.request.clone() {
            LeaderRequest::Command(command) => Frame::Forward { attempt, scope, command },
            LeaderRequest::Members(changes) => Frame::ForwardChange { attempt, changes },
            LeaderRequest::Lease(ask) => Frame::ForwardLease { attempt, ask },
        };
        self.pending.on_forward(ticket, to, original);
        send(leader, kind, &frame, out);
    }

    /// Ends the requests that have waited too long, and retries those that wait for a leader.
    pub(super) fn tick(&mut self, path: &mut RequestPath<'_>, now: Now, out: &mut Vec<LaneOutput>) {
        self.pending.end_lost_forwards(now.instant, out);
        if self.resends.requeue_lost(&mut self.pending) {
            self.retry_parked();
        }
        self.resends.resend(path.cx, &mut self.pending, now.instant, out);
        if path.admission.health.is_cut_off() {
            self.redirectable.reject(&mut self.pending, out);
        }
        if !self.pending.has_parked() || now.instant < self.parked_retry_at {
            return;
        }
        self.parked_retry_at = now.instant + PARKED_RETRY_INTERVAL;
        self.pending.expire_parked(now.instant, path.cx.options.parked_time_max, out);
        if !path.cx.raft.knows_leader() {
            return;
        }
        for (ticket, (arrived, parked)) in self.pending.take_parked() {
            match parked {
                ParkedRequest::LeaderRequest(request) => {
                    self.propose(path, now, ticket, OriginalRequest { request, arrived }, out);
                }
                ParkedRequest::Query(query) => {
                    self.read(path, now.instant, ticket, arrived, query, out);
                }
            }
        }
    }

    /// Handles all pending requests that depended on the previous leader.
    pub(super) fn on_leader_changed(
        &mut self,
        cx: &Context,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        let (leader, term) = cx.led_by;
        let until = cx.next_leader_by(now);
        self.pending.on_leader_changed(leader, term, until, out);
        let leading = if leader == Some(cx.me) { Some(term) } else { None };
        for (to, frame) in self.forwards.take_lost(leading) {
            send(to, ConnectionKind::Control, &frame, out);
        }
        self.retry_parked();
    }

    pub(super) fn on_redirectable(&mut self, ticket: Ticket) {
        self.redirectable.insert(&self.pending, ticket);
    }

    pub(super) fn on_connected(&mut self, now: Instant, peer: MemberId) {
        self.resends.on_connected(now, peer);
        self.retry_parked();
    }

    /// Makes the next tick retry the requests that wait for a leader.
    fn retry_parked(&mut self) {
        self.parked_retry_at = Instant::ZERO;
    }

    /// Handles forwarded requests and their responses. Ignores responses to an earlier incarnation.
    pub(super) fn on_forward_frame(
        &mut self,
        path: &mut RequestPath<'_>,
        now: Now,
        from: MemberId,
        frame: Frame,
        out: &mut Vec<LaneOutput>,
    ) {
        let incarnation = path.cx.incarnation;
        let is_mine = |attempt: &Attempt| attempt.incarnation == incarnation;
        match frame {
            Frame::Forward { attempt, scope: None, command } => {
                self.on_forward(path, now, Remote { from, attempt }, &command, out);
            }
            Frame::Forward { attempt, scope: Some(scope), command } => {
                self.on_scoped_forward(path, now, Remote { from, attempt }, scope, &command, out);
            }
            Frame::ForwardChange { attempt, changes } => {
                self.on_forward_change(path.cx, now, Remote { from, attempt }, changes);
            }
            Frame::ForwardLease { attempt, ask } => {
                path.leases.on_forward(path.cx, Remote { from, attempt }, ask, out);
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
                self.on_forward_refused(path, now, from, attempt, reason, out);
            }
            Frame::ForwardLost { attempt } if is_mine(&attempt) => {
                let until = path.cx.next_leader_by(now.instant);
                let Attempt { ticket, number, .. } = attempt;
                self.pending.on_forward_lost(ticket, from, number, until, out);
            }
            _ => {}
        }
    }

    /// Proposes a forwarded command, unless it is for another term or is already in the log.
    fn on_scoped_forward(
        &mut self,
        path: &mut RequestPath<'_>,
        now: Now,
        remote: Remote,
        scope: ForwardScope,
        command: &Bytes,
        out: &mut Vec<LaneOutput>,
    ) {
        if !path.cx.is_leading() || path.cx.raft.hard_state().term != scope.term {
            let leader = path.cx.raft.leader();
            return refuse_forward(remote, ForwardRefusal::NotLeader { leader }, out);
        }
        if self.appended_attempts.is_duplicate(remote, scope) {
            return;
        }
        let last = path.cx.raft.last().index;
        self.on_forward(path, now, remote, command, out);
        if path.cx.raft.last().index > last {
            self.appended_attempts.on_appended(remote);
        }
    }

    /// Proposes a forwarded command, stamped with the leader's clock instead of the peer's.
    fn on_forward(
        &mut self,
        path: &mut RequestPath<'_>,
        now: Now,
        remote: Remote,
        command: &Bytes,
        out: &mut Vec<LaneOutput>,
    ) {
        // Only the leader responds `Busy`; on any other server, Raft gives a more useful reason
        // below. `Busy` also covers low disk space, because the peer may run an older build that
        // cannot decode another reason.
        if path.cx.is_leading()
            && (path.admission.is_busy(path.cx, command)
                || path.admission.lacks_room_for(path.cx, command))
        {
            return refuse_forward(remote, ForwardRefusal::Busy, out);
        }
        // The configured size limit is not checked here: the follower has done so, possibly with
        // newer limits than this member has applied. Raft enforces the hard ceiling.
        let is_oversized = command.len() > limits::ENTRY_SIZE_BYTES_MAX;
        if is_oversized && !path.admission.limits.is_supported() {
            return refuse_forward(remote, ForwardRefusal::Busy, out);
        }
        let Ok(payload) = kvraft_kv::set_time(command, now.wall_ms) else {
            return refuse_forward(remote, ForwardRefusal::Malformed, out);
        };
        let Some(payload) = path.admission.prepare_proposal(path.cx, payload) else {
            return refuse_forward(remote, ForwardRefusal::Busy, out);
        };
        let ticket = self.forwards.on_propose(Kind::Command, remote);
        path.leases.propose_command(path.cx, now.instant, ticket, payload);
    }

    fn on_forward_change(
        &mut self,
        cx: &mut Context,
        now: Now,
        remote: Remote,
        changes: Vec<Change>,
    ) {
        let ticket = self.forwards.on_propose(Kind::Change, remote);
        cx.raft.step(now.instant, Input::ChangeMembers { ticket, changes });
    }

    /// Handles the leader's rejection of a frame. The request is either retried or failed
    /// permanently.
    fn on_forward_refused(
        &mut self,
        path: &mut RequestPath<'_>,
        now: Now,
        from: MemberId,
        attempt: Attempt,
        reason: ForwardRefusal,
        out: &mut Vec<LaneOutput>,
    ) {
        if !self.resends.on_copy_failed(now.instant, attempt.number) {
            return;
        }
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
                if path.cx.raft.leader() == Some(from) {
                    self.parked_retry_at = now.instant + REFUSED_RETRY_INTERVAL;
                }
                return self.pending.park_for_leader(ticket, original);
            }
            (ForwardRefusal::Busy, LeaderRequest::Command(command))
                if path.admission.lacks_room_for(path.cx, command) =>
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
    fn on_change_done(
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

    /// Handles a frame with a forwarded request that was never sent.
    pub(super) fn on_undelivered(
        &mut self,
        now: Instant,
        to: MemberId,
        frame: Bytes,
        why: NotSent,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some(attempt) = Frame::decode(frame).ok().and_then(|frame| frame.attempt()) else {
            return;
        };
        if !self.resends.on_copy_failed(now, attempt.number) {
            return;
        }
        let ticket = attempt.ticket;
        let Some(original) = self.pending.take_forwarded(ticket, to, attempt.number) else {
            return;
        };
        match why {
            NotSent::Full => reply(ticket, Outcome::Failed(Failure::Busy), out),
            NotSent::Closed => self.pending.park_for_leader(ticket, original),
        }
    }

    /// Handles the leader's response to a forwarded lease request.
    fn on_lease_response(
        &mut self,
        from: MemberId,
        attempt: Attempt,
        told: Option<LeaseTime>,
        out: &mut Vec<LaneOutput>,
    ) {
        let original = self.pending.take_forwarded(attempt.ticket, from, attempt.number);
        if let Some(OriginalRequest { request: LeaderRequest::Lease(_), .. }) = original {
            reply(attempt.ticket, Outcome::Lease(told), out);
        }
    }

    pub(super) fn on_forward_proposed(
        &mut self,
        ticket: Ticket,
        result: Result<Position, Refusal>,
        out: &mut Vec<LaneOutput>,
    ) {
        if let Some((remote, refusal)) = self.forwards.on_proposed(ticket, result) {
            refuse_forward(remote, refusal_for_peer(refusal), out);
        }
    }

    pub(super) fn on_committed(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };
        self.forwards.on_committed(last.index);
        self.pending.on_committed(entries);
    }

    /// Responds to the membership changes that `membership` completes.
    pub(super) fn on_members(
        &mut self,
        cx: &Context,
        membership: &Membership,
        out: &mut Vec<LaneOutput>,
    ) {
        if !membership.is_pending() {
            let is_kept =
                |position: Position| cx.raft.term_at(position.index) == Some(position.term);
            self.pending.on_members(membership, is_kept, out);
            for (to, frame) in self.forwards.take_finished(membership, is_kept) {
                send(to, ConnectionKind::Control, &frame, out);
            }
        }
    }
}
