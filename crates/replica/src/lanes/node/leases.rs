//! Lease timers, which only the leader runs.
//!
//! Each keep-alive restores a lease's full TTL. Keep-alives are not logged, so the next leader
//! restarts every timer. To ensure that abandoned leases still expire, the leader logs a lease's
//! remaining time whenever half of it has elapsed, and the next leader resumes from there. Before
//! it responds to a keep-alive for such a lease, the leader logs the full TTL again.
//!
//! Example: a 60 s lease is granted and never kept alive. After 30 s the log records "30 s left",
//! and after 45 s "15 s left". A leader elected at that point expires the lease 15 s later.
//!
//! The replicated clock cannot time leases: it advances only with writes, and keep-alives are too
//! frequent to log. The cost is that a leader change can extend a lease.
//!
//! Invariants:
//! - only a leader that has applied an entry of its own term runs timers: a majority has confirmed
//!   it, and an earlier leader can no longer expire a lease;
//! - a keep-alive is answered only after a majority confirms that this server still leads. The next
//!   leader starts its timers later, so the lease lasts at least as long as promised;
//! - a lease is extended by twice the bound on clock drift;
//! - no entry about a lease follows an unapplied revocation and a new grant of its id. An entry
//!   names only the id, so it would affect the new lease.
//!
//! A leader that is unaware of being deposed therefore neither expires leases nor answers
//! keep-alives.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Index, Instant, LeaseId, Term, Ticket};
use kvraft_kv::{Command, LeaseTime, Origin, Request};
use kvraft_raft::Input;
use serde::{Deserialize, Serialize};

use super::{
    admission::Admission,
    context::Context,
    deletions::Decision,
    forwards::{Remote, refuse_forward},
    pending::{PendingRequests, reply},
    ticket::Proposer,
};
use crate::messages::{
    ConnectionKind, ForwardRefusal, Frame, LaneOutput, LeaseRequest, Now, Outcome, send,
};

/// A lease's remaining time is logged only if it exceeds this.
const LEFT_MIN: Duration = Duration::from_secs(1);
/// The maximum number of leases expired in one batch. Each expiry gets its own entry and revision
/// to keep revisions small: a lease can have many keys, and a revision's events cannot be split
/// across watch responses.
const ENDED_COUNT_MAX: usize = 1000;
/// The maximum number of leases whose remaining time one entry records.
const LEFT_COUNT_MAX: usize = 4000;
/// The delay before a rejected proposal is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The rejection sent to peers while this server does not lead. It needs no leader hint, because
/// peers learn the leader through Raft.
const NOT_LEADING: ForwardRefusal = ForwardRefusal::NotLeader { leader: None };

/// The origin of a lease request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Requester {
    Client(Ticket),
    Peer(Remote),
}

type PendingRequest = (Requester, LeaseRequest);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct LeaseTimer {
    /// The TTL and remaining time according to the log.
    time: LeaseTime,
    /// The expiry time. This and the following fields are valid only on the leader.
    deadline: Instant,
    /// When the leader must next log the lease's remaining time, or expire it.
    due: Instant,
    /// Whether a logged or proposed entry records less than the full TTL.
    is_shortened: bool,
    /// Whether the lease's expiry has been proposed.
    is_ending: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LeaseTimers {
    drift_ppm_max: u32,
    timers: BTreeMap<LeaseId, LeaseTimer>,
    /// The term in which this leader runs the timers.
    term: Option<Term>,
    due: BTreeSet<(Instant, LeaseId)>,
    /// Requests received in the current call of `step`, or by a new leader before its timers run.
    requests: Vec<PendingRequest>,
    /// Requests waiting for a majority to confirm that this server still leads.
    confirming: BTreeMap<Ticket, Vec<PendingRequest>>,
    /// Confirmed requests, waiting for the machine to apply their read index.
    confirmed: BTreeMap<(Index, Ticket), Vec<PendingRequest>>,
    /// Keep-alives waiting for the log to restore the full TTL.
    renewing: BTreeMap<LeaseId, Vec<Requester>>,
    /// The leases with an unapplied revocation from this term: its index, and whether a grant of the
    /// same id follows it.
    revoking: BTreeMap<LeaseId, (Index, bool)>,
    /// For each proposal that Raft has not yet accepted or rejected, the leases that it affects.
    proposed: VecDeque<Vec<LeaseId>>,
    /// The last appended lease entry, until it is applied. No new entry is proposed before then.
    last_entry: Option<Index>,
    /// The earliest time for the next proposal.
    retry_at: Instant,
    applied: Index,
    ticket_next: Ticket,
}

impl LeaseTimers {
    pub(super) fn new(drift_ppm_max: u32) -> Self {
        let ticket_next = Proposer::LeaseConfirmation(0).ticket();
        Self { drift_ppm_max, ticket_next, ..Self::default() }
    }

    /// The next deadline, or `NEVER` while expiries wait for deletion limits. A limit report or a
    /// heartbeat then triggers the next step.
    pub(super) fn deadline(&self, deletions: Decision) -> Instant {
        if deletions == Decision::Wait || self.has_pending_entry() || self.term.is_none() {
            return Instant::NEVER;
        }
        let due = self.due.first().map_or(Instant::NEVER, |(due, _)| *due);
        if self.renewing.is_empty() { due.max(self.retry_at) } else { self.retry_at }
    }

    /// Whether unapplied entries may replace this lease with a new one.
    fn is_replaced(&self, lease: LeaseId) -> bool {
        self.revoking.get(&lease).is_some_and(|(_, is_granted)| *is_granted)
    }

    fn has_pending_entry(&self) -> bool {
        !self.proposed.is_empty() || self.last_entry.is_some()
    }

    /// Adds the drift allowance to `left_ms`, so that at least `left_ms` elapses on every other
    /// clock during the returned duration.
    fn span(&self, left_ms: u64) -> Duration {
        let drift_ms = u128::from(left_ms) * 2 * u128::from(self.drift_ppm_max) / 1_000_000;
        Duration::from_millis(left_ms.saturating_add(u64::try_from(drift_ms).unwrap_or(u64::MAX)))
    }

    /// The inverse of [`Self::span`]. The time reported to clients excludes the drift allowance.
    fn left_ms(&self, span: Duration) -> u64 {
        let million = 1_000_000;
        let left_ms = span.as_millis() * million;
        let left_ms = left_ms.div_ceil(million + 2 * u128::from(self.drift_ppm_max));
        u64::try_from(left_ms).unwrap_or(u64::MAX)
    }

    /// Extends a lease to `left_ms` from now, unless it already has more time.
    fn extend(&mut self, now: Instant, lease: LeaseId, left_ms: u64) {
        let deadline = now + self.span(left_ms);
        let Some(timer) = self.timers.get_mut(&lease) else { return };
        timer.deadline = timer.deadline.max(deadline);
        self.schedule(now, lease);
    }

    /// Schedules the next check of a lease: after half of its remaining time, or at its expiry.
    fn schedule(&mut self, now: Instant, lease: LeaseId) {
        assert!(self.is_running(), "only a confirmed leader runs timers");
        let timer = self.timers.get_mut(&lease).expect("a scheduled lease has a timer");
        self.due.remove(&(timer.due, lease));
        let half = timer.deadline.since(now) / 2;
        timer.due = if half > LEFT_MIN { now + half } else { timer.deadline };
        self.due.insert((timer.due, lease));
    }

    fn remove(&mut self, lease: LeaseId) {
        if let Some(timer) = self.timers.remove(&lease) {
            self.due.remove(&(timer.due, lease));
        }
    }

    /// Records an applied change to a lease. `None` means that the lease is gone.
    fn record(&mut self, now: Instant, lease: LeaseId, time: Option<LeaseTime>) {
        let Some(time) = time else { return self.remove(lease) };
        let never = Instant::ZERO;
        let timer = self.timers.entry(lease).or_insert(LeaseTimer {
            time,
            deadline: never,
            due: never,
            is_shortened: false,
            is_ending: false,
        });
        timer.time = time;
        if timer.is_ending {
            // The expiry exceeded the deletion limit. Without a pause, retries would fill the log.
            self.retry_at = now + RETRY_INTERVAL;
        }
        timer.is_shortened = !time.is_full();
        if self.term.is_some() {
            self.extend(now, lease, time.left_ms);
        }
    }

    fn begin(&mut self, now: Instant, term: Term) {
        self.term = Some(term);
        let leases: Vec<(LeaseId, u64)> =
            self.timers.iter().map(|(id, timer)| (*id, timer.time.left_ms)).collect();
        for (lease, left_ms) in leases {
            self.extend(now, lease, left_ms);
        }
    }

    /// Stops the timers, and returns the requests that depend on their term.
    fn end(&mut self) -> Vec<PendingRequest> {
        self.term = None;
        self.proposed.clear();
        self.last_entry = None;
        self.due.clear();
        for timer in self.timers.values_mut() {
            timer.is_shortened = !timer.time.is_full();
            timer.deadline = Instant::ZERO;
            timer.due = Instant::ZERO;
            timer.is_ending = false;
        }
        let renewing =
            std::mem::take(&mut self.renewing).into_iter().flat_map(|(lease, requesters)| {
                requesters
                    .into_iter()
                    .map(move |requester| (requester, LeaseRequest { lease, renew: true }))
            });
        let confirming = std::mem::take(&mut self.confirming).into_values();
        let confirmed = std::mem::take(&mut self.confirmed).into_values();
        confirming.chain(confirmed).flatten().chain(renewing).collect()
    }

    /// Answers a lease request from the current state. Returns `None` if a log entry is needed
    /// first.
    fn answer(&mut self, now: Instant, request: PendingRequest) -> Option<Option<LeaseTime>> {
        let (requester, LeaseRequest { lease, renew }) = request;
        let Some(timer) = self.timers.get(&lease).copied() else { return Some(None) };
        // The proposed expiry may still commit, so a renewal could not be honoured.
        if renew && timer.is_ending {
            return Some(None);
        }
        // The log holds a shorter remaining time, which the next leader would use. The full TTL
        // must be committed before it is promised to the client.
        if renew && timer.is_shortened {
            self.renewing.entry(lease).or_default().push(requester);
            return None;
        }
        if renew {
            self.extend(now, lease, LeaseTime::full(timer.time.ttl_s).left_ms);
        }
        let left_ms = self.left_ms(self.timers[&lease].deadline.since(now));
        let left_ms = left_ms.min(LeaseTime::full(timer.time.ttl_s).left_ms);
        Some(Some(LeaseTime { ttl_s: timer.time.ttl_s, left_ms }))
    }

    /// Returns the lease entries to propose now, with at most `ended_count_max` expiries.
    fn next_entries(&mut self, now: Instant, ended_count_max: usize) -> Vec<Request> {
        assert!(self.is_running(), "only a confirmed leader expires leases");
        assert!(!self.has_pending_entry(), "the previous lease entries are applied first");
        assert!(self.due.len() <= self.timers.len(), "a lease is scheduled at most once");
        let (postponed, renewed): (Vec<LeaseId>, Vec<LeaseId>) =
            self.renewing.keys().take(LEFT_COUNT_MAX).partition(|it| self.is_replaced(**it));
        if !postponed.is_empty() {
            self.retry_at = now + RETRY_INTERVAL;
        }
        let full = |lease: &LeaseId| {
            let timer = self.timers.get(lease)?;
            Some((*lease, LeaseTime::full(timer.time.ttl_s).left_ms))
        };
        let mut left: Vec<(LeaseId, u64)> = renewed.iter().filter_map(full).collect();
        let mut ended = Vec::new();
        while let Some(&(due, lease)) = self.due.first().filter(|(due, _)| *due <= now) {
            if ended.len() == ended_count_max || left.len() == LEFT_COUNT_MAX {
                break;
            }
            self.due.remove(&(due, lease));
            let is_replaced = self.is_replaced(lease);
            let timer = self.timers.get_mut(&lease).expect("a scheduled lease has a timer");
            // A pending entry will change this lease, so decide only after it has been applied.
            if self.renewing.contains_key(&lease) || is_replaced {
                timer.due = timer.deadline.max(now + RETRY_INTERVAL);
                self.due.insert((timer.due, lease));
            } else if timer.deadline <= now {
                timer.is_ending = true;
                ended.push(lease);
            } else {
                timer.is_shortened = true;
                // Omit the drift allowance, which applying the entry adds again.
                let span = timer.deadline.since(now);
                left.push((lease, self.left_ms(span)));
                self.schedule(now, lease);
            }
        }
        let mut entries = Vec::new();
        if !left.is_empty() {
            self.proposed.push_back(left.iter().map(|(lease, _)| *lease).collect());
            entries.push(Request::TendLeases { left, ended: Vec::new() });
        }
        for lease in ended {
            self.proposed.push_back(vec![lease]);
            entries.push(Request::TendLeases { left: Vec::new(), ended: vec![lease] });
        }
        entries
    }

    /// Handles the result of the oldest pending lease proposal. `at` is its log index, or `None` if
    /// it was rejected.
    pub(super) fn on_entry(&mut self, now: Instant, at: Option<Index>) {
        // The queue is empty if the timers were stopped in the meantime.
        let Some(leases) = self.proposed.pop_front() else { return };
        if at.is_some() {
            self.last_entry = at;
            return;
        }
        self.retry_at = now + RETRY_INTERVAL;
        for lease in leases {
            let Some(timer) = self.timers.get_mut(&lease) else { continue };
            self.due.remove(&(timer.due, lease));
            timer.is_ending = false;
            timer.due = self.retry_at;
            self.due.insert((timer.due, lease));
        }
    }
}

impl LeaseTimers {
    pub(super) fn load(&mut self, leases: impl IntoIterator<Item = (LeaseId, LeaseTime)>) {
        for (lease, time) in leases {
            self.record(Instant::ZERO, lease, Some(time));
        }
    }

    /// Proposes a client's command, and notes if it revokes a lease or grants it again.
    pub(super) fn propose_command(
        &mut self,
        cx: &mut Context,
        now: Instant,
        ticket: Ticket,
        payload: Bytes,
    ) {
        let index = cx.raft.last().index.next();
        cx.propose(now, ticket, payload.clone());
        if cx.raft.last().index < index || !kvraft_kv::is_lease_change(&payload) {
            return;
        }
        let revoking = &mut self.revoking;
        match Command::decode(payload).map(|command| command.request) {
            Ok(Request::RevokeLease { lease }) => revoking.entry(lease).or_default().0 = index,
            Ok(Request::GrantLease { lease, .. }) => {
                _ = revoking.entry(lease).and_modify(|it| it.1 = true)
            }
            _ => {}
        }
    }

    fn is_running(&self) -> bool {
        self.term.is_some()
    }

    /// Whether this server answers lease requests. A new leader queues them until its timers run.
    pub(super) fn accepts_requests(&self, cx: &Context) -> bool {
        self.is_running() || (cx.is_leading() && self.requests.len() < cx.options.waiting_count_max)
    }

    /// Queues a local client's lease request. Call only if [`Self::accepts_requests`].
    pub(super) fn on_request(&mut self, ticket: Ticket, ask: LeaseRequest) {
        self.requests.push((Requester::Client(ticket), ask));
    }

    pub(super) fn on_forward(
        &mut self,
        cx: &Context,
        remote: Remote,
        ask: LeaseRequest,
        out: &mut Vec<LaneOutput>,
    ) {
        if self.accepts_requests(cx) {
            self.requests.push((Requester::Peer(remote), ask));
        } else {
            refuse_forward(remote, NOT_LEADING, out);
        }
    }

    /// Handles applied lease changes. If `all` is set, the state was replaced and `leases` is
    /// complete.
    pub(super) fn on_changed(
        &mut self,
        pending: &mut PendingRequests,
        now: Instant,
        all: bool,
        leases: Vec<(LeaseId, Option<LeaseTime>)>,
        out: &mut Vec<LaneOutput>,
    ) {
        if all {
            self.timers.clear();
            self.due.clear();
        }
        for (lease, time) in leases {
            self.record(now, lease, time);
            if time.is_some_and(|time| !time.is_full()) {
                continue;
            }
            for requester in self.renewing.remove(&lease).unwrap_or_default() {
                respond(pending, requester, time, out);
            }
        }
    }

    /// Answers the confirmed lease requests whose read index is now applied.
    pub(super) fn on_applied(
        &mut self,
        pending: &mut PendingRequests,
        now: Instant,
        index: Index,
        out: &mut Vec<LaneOutput>,
    ) {
        self.applied = index;
        self.last_entry = self.last_entry.filter(|at| index < *at);
        while let Some(first) = self.confirmed.first_entry() {
            if index < first.key().0 {
                break;
            }
            let requests = first.remove();
            self.answer_all(pending, now, requests, out);
        }
    }

    fn answer_all(
        &mut self,
        pending: &mut PendingRequests,
        now: Instant,
        requests: Vec<PendingRequest>,
        out: &mut Vec<LaneOutput>,
    ) {
        assert!(self.is_running(), "only a confirmed leader answers lease requests");
        for request in requests {
            if let Some(told) = self.answer(now, request) {
                respond(pending, request.0, told, out);
            }
        }
    }

    /// Handles the result of a leadership confirmation.
    pub(super) fn on_confirmed(
        &mut self,
        pending: &mut PendingRequests,
        now: Now,
        ticket: Ticket,
        at: Option<Index>,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some(requests) = self.confirming.remove(&ticket) else { return };
        match at {
            Some(at) if at <= self.applied => self.answer_all(pending, now.instant, requests, out),
            Some(at) => {
                // Answer keep-alives without waiting for the read index, since the lease could
                // expire while a large entry is applied. Keep-alives for a missing, expiring or
                // revoked lease must wait, because an unapplied entry decides whether it exists.
                let is_ready = |(_, ask): &PendingRequest| {
                    let timer = self.timers.get(&ask.lease);
                    let is_revoked = self.revoking.contains_key(&ask.lease);
                    ask.renew && !is_revoked && timer.is_some_and(|timer| !timer.is_ending)
                };
                let (ready, waiting) = requests.into_iter().partition(is_ready);
                self.answer_all(pending, now.instant, ready, out);
                self.confirmed.insert((at, ticket), waiting);
            }
            None => requeue(pending, requests, out),
        }
    }

    /// Starts or stops the timers, requests leadership confirmation, and proposes expiries and
    /// remaining times.
    pub(super) fn tick(
        &mut self,
        cx: &mut Context,
        admission: &mut Admission,
        pending: &mut PendingRequests,
        now: Now,
        out: &mut Vec<LaneOutput>,
    ) {
        let term = cx.raft.hard_state().term;
        self.revoking.retain(|_, (at, _)| self.applied < *at && cx.raft.term_at(*at) == Some(term));
        // Once an entry of this term is applied, so are all entries of earlier leaders.
        let is_confirmed = cx.is_leading() && cx.raft.term_at(self.applied) == Some(term);
        let term = is_confirmed.then_some(term);
        if self.term != term {
            let requests = self.end();
            if let Some(term) = term {
                self.begin(now.instant, term);
            }
            requeue(pending, requests, out);
        }
        if !cx.is_leading() {
            requeue(pending, std::mem::take(&mut self.requests), out);
        }
        if term.is_none() {
            assert!(self.due.is_empty(), "timers stop with the leadership");
            assert!(
                self.confirming.is_empty() && self.confirmed.is_empty() && self.renewing.is_empty(),
                "no lease request is in progress on a server without timers"
            );
            return;
        }
        assert!(cx.is_leading(), "only a leader runs timers");
        assert_eq!(cx.raft.term_at(self.applied), self.term, "earlier terms are applied first");
        // A deposed leader must not renew leases. One read confirms the leadership for all requests
        // that have arrived so far.
        if !self.requests.is_empty() {
            let ticket = self.ticket_next;
            self.ticket_next = ticket.next();
            self.confirming.insert(ticket, std::mem::take(&mut self.requests));
            cx.raft.step(now.instant, Input::Read { ticket });
        }
        if self.has_pending_entry() || now.instant < self.retry_at {
            return;
        }
        // Each expiry deletes its lease's keys. A deletion limit budgets the disk space for only
        // one deletion, so leases then expire one at a time.
        let ended_count_max = match admission.decide_deletion(cx) {
            Decision::Unlimited => ENDED_COUNT_MAX,
            Decision::Limited(_) => 1,
            Decision::Wait => 0,
        };
        for request in self.next_entries(now.instant, ended_count_max) {
            let payload = Command::new(Origin::default(), now.wall_ms, request).encode();
            let payload = admission.prepare_proposal(cx, payload);
            let payload = payload.expect("no lease expires while deletions wait");
            cx.propose(now.instant, Proposer::Leases.ticket(), payload);
        }
    }
}

fn respond(
    pending: &mut PendingRequests,
    requester: Requester,
    told: Option<LeaseTime>,
    out: &mut Vec<LaneOutput>,
) {
    match requester {
        Requester::Client(ticket) => {
            // The request may have been cancelled in the meantime.
            if pending.take_proposed(ticket).is_some() {
                reply(ticket, Outcome::Lease(told), out);
            }
        }
        Requester::Peer(Remote { from, attempt }) => {
            send(from, ConnectionKind::Control, &Frame::LeaseResponse { attempt, told }, out);
        }
    }
}

/// Requeues local lease requests for the next leader, and rejects forwarded ones.
fn requeue(
    pending: &mut PendingRequests,
    requests: Vec<PendingRequest>,
    out: &mut Vec<LaneOutput>,
) {
    for (requester, _) in requests {
        match requester {
            Requester::Client(ticket) => {
                if let Some(original) = pending.take_proposed(ticket) {
                    pending.park_for_leader(ticket, original);
                }
            }
            Requester::Peer(remote) => refuse_forward(remote, NOT_LEADING, out),
        }
    }
}
