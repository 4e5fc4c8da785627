//! Pending client requests: waiting for a leader (parked), forwarded, or appended to the log.
//!
//! Invariants:
//! - every tracked request gets exactly one reply, from this module or from the machine;
//! - a forwarded command that [may be resent](super::resends) is abandoned only for a snapshot,
//!   and any other also when its term has ended or a timeout expires;
//! - a request is retried or reported as failed only if it was never appended, or if a committed
//!   entry of another term has overwritten it or one of its predecessors;
//! - all collections are bounded by the server's limits on concurrent requests.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Entry, Index, Instant, MemberId, Position, Term, Ticket, limits};
use kvraft_kv::{Query, Redaction};
use kvraft_raft::{CONTROL_BACKLOG_BYTES_MAX, Change, Membership};
use serde::{Deserialize, Serialize};

use super::{applied_terms::AppliedTerms, lost_forwards::LostForwards};
use crate::messages::{
    ConnectionKind, Failure, LaneOutput, LeaseRequest, Outcome, Reply, changes_size_bytes,
};

/// The maximum number of requests waiting for a leader that one call of `Node::step` retries.
const RETRY_COUNT_MAX: usize = 1000;

/// A request that only the leader can handle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderRequest {
    /// An encoded command.
    Command(Bytes),
    /// A membership change.
    Members(Vec<Change>),
    /// A query for a lease's remaining time, or a keep-alive.
    Lease(LeaseRequest),
}

impl LeaderRequest {
    pub(crate) fn size_bytes(&self) -> usize {
        match self {
            Self::Command(command) => command.len(),
            Self::Members(changes) => changes_size_bytes(changes),
            Self::Lease(_) => 0,
        }
    }

    pub(crate) fn is_command(&self) -> bool {
        matches!(self, Self::Command(_))
    }

    fn redact(&mut self, redaction: Redaction) {
        match self {
            Self::Command(command) => *command = redaction.command(command),
            Self::Members(_) | Self::Lease(_) => {}
        }
    }
}

/// A request that waits for a leader. It is in no log and is not in flight to one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum ParkedRequest {
    LeaderRequest(LeaderRequest),
    Query(Box<Query>),
}

/// A request and its arrival time, retained in case it is rejected and must wait for another
/// leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OriginalRequest {
    pub(crate) request: LeaderRequest,
    pub(crate) arrived: Instant,
}

/// The server that a request was forwarded to, and the term in which it was presumed to lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForwardedTo {
    pub(crate) leader: MemberId,
    pub(crate) term: Term,
    /// The attempt's number.
    pub(crate) number: u64,
    /// Whether the attempt may be [resent](super::resends).
    pub(crate) is_scoped: bool,
}

/// The progress of a request that was proposed locally or forwarded to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// Proposed to the local Raft instance, and not yet accepted or rejected.
    Proposed(OriginalRequest),
    /// A command that this server appended as leader.
    Appended(Position, OriginalRequest),
    /// A membership change that this server appended as leader.
    ChangeAppended(Position),
    /// Forwarded to the leader, which responds only if it rejects or loses the request, or when a
    /// membership change completes.
    Forwarded(ForwardedTo, OriginalRequest),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PendingRequests {
    /// Requests waiting for a leader, with their arrival times. Request ids increase, so the order
    /// is roughly that of arrival.
    parked: BTreeMap<Ticket, (Instant, ParkedRequest)>,
    sent: BTreeMap<Ticket, Stage>,
    /// The `Appended` requests of `sent`, by position. The key includes the term because an index
    /// can be reused in a later term while the first entry's outcome is still unknown.
    appended: BTreeMap<(Index, Term), Ticket>,
    /// Linearizable reads that are waiting for a read index.
    reads: BTreeMap<Ticket, (Instant, Box<Query>)>,
    /// Commands forwarded to a leader that has since been deposed or become unreachable.
    lost_forwards: LostForwards,
    terms: AppliedTerms,
    /// The commands that were forwarded on the control connection and may still be queued there,
    /// with their sizes, oldest first.
    control_backlog: VecDeque<(Ticket, usize)>,
    control_backlog_bytes: usize,
}

pub(crate) fn reply(ticket: Ticket, outcome: Outcome, out: &mut Vec<LaneOutput>) {
    out.push(LaneOutput::Reply(Reply { ticket, outcome, index: Index::ZERO }));
}

impl PendingRequests {
    pub(crate) fn count(&self) -> usize {
        self.parked.len() + self.sent.len() + self.reads.len()
    }

    /// Removes client data from all pending requests.
    pub(crate) fn redact(&mut self, redaction: Redaction) {
        let Self {
            parked,
            sent,
            appended: _,
            reads,
            lost_forwards: _,
            terms: _,
            control_backlog: _,
            control_backlog_bytes: _,
        } = self;
        for (_, request) in parked.values_mut() {
            match request {
                ParkedRequest::LeaderRequest(request) => request.redact(redaction),
                ParkedRequest::Query(query) => redaction.query(query),
            }
        }
        for stage in sent.values_mut() {
            match stage {
                Stage::Proposed(original)
                | Stage::Appended(_, original)
                | Stage::Forwarded(_, original) => original.request.redact(redaction),
                Stage::ChangeAppended(_) => {}
            }
        }
        reads.values_mut().for_each(|(_, query)| redaction.query(query));
    }

    pub(crate) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Queues a request until a leader is known.
    pub(crate) fn park(&mut self, ticket: Ticket, arrived: Instant, request: ParkedRequest) {
        assert!(!self.sent.contains_key(&ticket), "a request that may be in a log is not retried");
        self.parked.insert(ticket, (arrived, request));
    }

    pub(crate) fn park_for_leader(&mut self, ticket: Ticket, original: OriginalRequest) {
        self.park(ticket, original.arrived, ParkedRequest::LeaderRequest(original.request));
    }

    /// Takes a batch of the oldest requests that are waiting for a leader. Retrying all at once
    /// would overload the leader, which would reject them.
    pub(crate) fn take_parked(&mut self) -> BTreeMap<Ticket, (Instant, ParkedRequest)> {
        let rest = self.parked.keys().nth(RETRY_COUNT_MAX).copied();
        let rest = rest.map(|first| self.parked.split_off(&first)).unwrap_or_default();
        std::mem::replace(&mut self.parked, rest)
    }

    /// Fails the requests that are still waiting for a leader `time_max` after their arrival. They
    /// had no effect.
    pub(crate) fn expire_parked(
        &mut self,
        now: Instant,
        time_max: Duration,
        out: &mut Vec<LaneOutput>,
    ) {
        for (ticket, _) in self.parked.extract_if(.., |_, (arrived, _)| *arrived + time_max <= now)
        {
            reply(ticket, Outcome::Failed(Failure::NoLeader), out);
        }
    }

    pub(crate) fn on_propose(&mut self, ticket: Ticket, original: OriginalRequest) {
        let earlier = self.sent.insert(ticket, Stage::Proposed(original));
        assert!(earlier.is_none(), "a request is proposed only after its last attempt has ended");
    }

    pub(crate) fn on_forward(
        &mut self,
        ticket: Ticket,
        to: ForwardedTo,
        original: OriginalRequest,
    ) {
        let earlier = self.sent.insert(ticket, Stage::Forwarded(to, original));
        assert!(earlier.is_none(), "a request is forwarded only after its last attempt has ended");
    }

    /// Selects the connection for a request that is about to be forwarded. Commands use the control
    /// connection only while their backlog is too small to delay heartbeat responses.
    pub(crate) fn select_connection(
        &mut self,
        ticket: Ticket,
        request: &LeaderRequest,
    ) -> ConnectionKind {
        let LeaderRequest::Command(command) = request else { return ConnectionKind::Control };
        let is_finished = |(ticket, _): &mut (Ticket, usize)| !self.sent.contains_key(ticket);
        while let Some((_, size_bytes)) = self.control_backlog.pop_front_if(is_finished) {
            self.control_backlog_bytes -= size_bytes;
        }
        let size_bytes = limits::peer_frame_cost(command.len());
        if self.control_backlog_bytes + size_bytes > CONTROL_BACKLOG_BYTES_MAX {
            return ConnectionKind::Bulk;
        }
        self.control_backlog.push_back((ticket, size_bytes));
        self.control_backlog_bytes += size_bytes;
        ConnectionKind::Control
    }

    /// Records that the local Raft instance appended the request.
    pub(crate) fn on_appended(&mut self, ticket: Ticket, position: Position) {
        // A cancelled request is no longer tracked.
        let Some(stage) = self.sent.get_mut(&ticket) else { return };
        let Stage::Proposed(original) = stage else {
            unreachable!("a request is appended at most once");
        };
        if original.request.is_command() {
            *stage = Stage::Appended(position, original.clone());
            self.appended.insert((position.index, position.term), ticket);
        } else {
            *stage = Stage::ChangeAppended(position);
        }
    }

    /// Replies to the changes that `membership` completes. `membership` must be committed and not
    /// joint. `is_kept` reports whether a position is still in the log.
    pub(crate) fn on_members(
        &mut self,
        membership: &Membership,
        is_kept: impl Fn(Position) -> bool,
        out: &mut Vec<LaneOutput>,
    ) {
        assert!(!membership.is_pending(), "only a committed, final configuration ends a change");
        let over = |stage: &Stage| match stage {
            Stage::ChangeAppended(position) => {
                position.index <= membership.index && is_kept(*position)
            }
            Stage::Proposed(_) | Stage::Appended(..) | Stage::Forwarded(..) => false,
        };
        for (ticket, _) in self.sent.extract_if(.., |_, stage| over(stage)) {
            reply(ticket, Outcome::Changed(Ok(membership.clone())), out);
        }
    }

    /// Removes a request that was passed to Raft or the lease timers and is not in the log. Returns
    /// `None` if it was cancelled.
    pub(crate) fn take_proposed(&mut self, ticket: Ticket) -> Option<OriginalRequest> {
        match self.sent.remove(&ticket)? {
            Stage::Proposed(original) => Some(original),
            Stage::Appended(..) | Stage::ChangeAppended(_) | Stage::Forwarded(..) => {
                unreachable!("only a proposed request can be taken back")
            }
        }
    }

    /// The request with this ticket, if `to` is its open attempt.
    pub(crate) fn forwarded(&self, ticket: Ticket, to: ForwardedTo) -> Option<&LeaderRequest> {
        match self.sent.get(&ticket)? {
            Stage::Forwarded(current, original) if *current == to => Some(&original.request),
            _ => None,
        }
    }

    /// Whether the machine has replied to every request that has or can get a committed entry in
    /// `term`.
    pub(crate) fn has_applied_all_of(&self, term: Term) -> bool {
        self.terms.is_complete(term)
    }

    /// Removes a forwarded request whose attempt had no effect and never will. Returns `None` if
    /// the attempt is not the current one or the request was cancelled.
    pub(crate) fn take_forwarded(
        &mut self,
        ticket: Ticket,
        leader: MemberId,
        number: u64,
    ) -> Option<OriginalRequest> {
        let Some(Stage::Forwarded(to, _)) = self.sent.get(&ticket) else { return None };
        if to.leader != leader || to.number != number {
            return None;
        }
        match self.sent.remove(&ticket) {
            Some(Stage::Forwarded(_, original)) => Some(original),
            _ => None,
        }
    }

    pub(crate) fn on_read(&mut self, ticket: Ticket, arrived: Instant, query: Box<Query>) {
        self.reads.insert(ticket, (arrived, query));
    }

    pub(crate) fn take_read(&mut self, ticket: Ticket) -> Option<(Instant, Box<Query>)> {
        self.reads.remove(&ticket)
    }

    /// Records that the machine has applied up to `index` and replied to `tickets`.
    pub(crate) fn on_applied(&mut self, index: Index, tickets: &[Ticket]) {
        self.terms.on_applied(index);
        for ticket in tickets {
            if let Some(Stage::Appended(position, _)) = self.sent.remove(ticket) {
                self.appended.remove(&(position.index, position.term));
            }
        }
    }

    /// Handles committed entries. A request that was appended at the same index in another term is
    /// permanently overwritten, and waits for the next leader. So does one of an earlier term at a
    /// later index, because the terms in a log never decrease.
    pub(crate) fn on_committed(&mut self, entries: &[Entry]) {
        assert!(self.appended.len() <= self.sent.len(), "a finished request leaves no position");
        let mut term = self.terms.committed_term();
        self.terms.on_committed(entries);
        if self.appended.is_empty() {
            return;
        }
        for entry in entries {
            self.appended.remove(&(entry.index, entry.term));
            // Visit the later indexes only once per term.
            let is_new_term = std::mem::replace(&mut term, entry.term) < entry.term;
            let last = if is_new_term { Index(u64::MAX) } else { entry.index };
            let others = (entry.index, Term::ZERO)..=(last, Term(u64::MAX));
            let is_lost =
                |&(index, term): &(Index, Term)| index == entry.index || term < entry.term;
            for (_, ticket) in self.appended.extract_if(others, |at, _| is_lost(at)) {
                let Some(Stage::Appended(_, original)) = self.sent.remove(&ticket) else {
                    unreachable!("only an appended request has a position");
                };
                let request = ParkedRequest::LeaderRequest(original.request);
                self.parked.insert(ticket, (original.arrived, request));
            }
        }
    }

    /// Handles a snapshot that replaced the log up to `last`. The outcomes of those entries are
    /// unknown, and any forwarded command may be among them. No entry of an earlier term can follow.
    pub(crate) fn on_snapshot(&mut self, last: Position, out: &mut Vec<LaneOutput>) {
        self.abandon(out, |stage| match stage {
            Stage::Appended(position, _) | Stage::ChangeAppended(position) => {
                position.index <= last.index || position.term < last.term
            }
            Stage::Forwarded(..) => true,
            Stage::Proposed(_) => false,
        });
    }

    /// Handles a closed connection. Requests forwarded to that peer may or may not have arrived.
    pub(crate) fn on_disconnected(
        &mut self,
        peer: MemberId,
        until: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        self.track_lost(until, |to| to.leader == peer);
        self.abandon(out, |stage| match stage {
            Stage::Forwarded(to, original) => to.leader == peer && !original.request.is_command(),
            Stage::Proposed(_) | Stage::Appended(..) | Stage::ChangeAppended(_) => false,
        });
    }

    /// Handles a change of leader or term. Earlier forwarded requests may be in a log that is about
    /// to be overwritten. Commands keep waiting, because the log may reveal their outcome. Other
    /// forwarded requests, and unfinished membership changes that this server appended, end as
    /// unknown.
    pub(crate) fn on_leader_changed(
        &mut self,
        leader: Option<MemberId>,
        term: Term,
        until: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        let is_past = |to: &ForwardedTo| Some(to.leader) != leader || to.term != term;
        self.track_lost(until, is_past);
        self.abandon(out, |stage| match stage {
            Stage::Forwarded(to, original) => is_past(to) && !original.request.is_command(),
            // Abandon the change if this server no longer leads in the term in which it appended
            // it.
            Stage::ChangeAppended(position) => position.term != term || leader.is_none(),
            Stage::Proposed(_) | Stage::Appended(..) => false,
        });
    }

    /// Marks the forwarded commands that match `is_lost` as lost. They wait until `until` for the
    /// log to reveal their outcome.
    fn track_lost(&mut self, until: Instant, is_lost: impl Fn(&ForwardedTo) -> bool) {
        for (ticket, stage) in &self.sent {
            if let Stage::Forwarded(to, original) = stage
                && original.request.is_command()
                && !to.is_scoped
                && is_lost(to)
            {
                self.lost_forwards.add(*ticket, *to, until);
            }
        }
    }

    pub(crate) fn lost_forward_deadline(&self) -> Instant {
        self.lost_forwards.deadline()
    }

    /// Replies "unknown" to the lost commands whose outcome the log did not reveal.
    pub(crate) fn end_lost_forwards(&mut self, now: Instant, out: &mut Vec<LaneOutput>) {
        while let Some((ticket, to)) = self.lost_forwards.take_finished(now, &self.terms) {
            if self.forwarded(ticket, to).is_some() {
                self.sent.remove(&ticket);
                reply(ticket, Outcome::Unknown(Failure::LeaderChanged), out);
            }
        }
    }

    /// Replies "unknown" to all requests that match `lost`.
    fn abandon(&mut self, out: &mut Vec<LaneOutput>, lost: impl Fn(&Stage) -> bool) {
        for (ticket, stage) in self.sent.extract_if(.., |_, stage| lost(stage)) {
            if let Stage::Appended(position, _) = stage {
                self.appended.remove(&(position.index, position.term));
            }
            reply(ticket, Outcome::Unknown(Failure::LeaderChanged), out);
        }
    }

    /// Handles a report that the leader which appended a request was deposed. A command keeps
    /// waiting, because the log may reveal its outcome. Any other request ends as unknown.
    pub(crate) fn on_forward_lost(
        &mut self,
        ticket: Ticket,
        from: MemberId,
        number: u64,
        until: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        let Some(Stage::Forwarded(to, original)) = self.sent.get(&ticket) else { return };
        if (to.leader, to.number) != (from, number) || to.is_scoped {
            return;
        }
        if original.request.is_command() {
            self.lost_forwards.add(ticket, *to, until);
        } else {
            self.sent.remove(&ticket);
            reply(ticket, Outcome::Unknown(Failure::LeaderChanged), out);
        }
    }

    /// Cancels a request. Returns whether it was pending here.
    pub(crate) fn cancel(&mut self, ticket: Ticket) -> bool {
        let stage = self.sent.remove(&ticket);
        if let Some(Stage::Appended(position, _)) = &stage {
            self.appended.remove(&(position.index, position.term));
        }
        stage.is_some() || self.withdraw(ticket)
    }

    /// Removes a request if it is a read or waits for a leader. Returns whether it was.
    pub(crate) fn withdraw(&mut self, ticket: Ticket) -> bool {
        self.reads.remove(&ticket).is_some() || self.parked.remove(&ticket).is_some()
    }

    pub(crate) fn contains(&self, ticket: Ticket) -> bool {
        self.sent.contains_key(&ticket)
            || self.reads.contains_key(&ticket)
            || self.parked.contains_key(&ticket)
    }
}
