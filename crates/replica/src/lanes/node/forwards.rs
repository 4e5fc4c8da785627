//! The leader's tracking of forwarded requests. It records which peer to notify when a command or
//! membership change is rejected, when leadership is lost before the commit, or when a change
//! completes.
//!
//! A timeout alone is not enough: the forwarding server cannot see that a leader that is still
//! connected has stepped down, so its client would wait needlessly.
//!
//! Invariant: this module sends at most one response per forwarding attempt. A request is reported
//! as refused only if it was never appended.

use std::collections::{BTreeMap, VecDeque};

use kvraft_base::{Index, MemberId, Position, Term, Ticket};
use kvraft_raft::{Membership, Refusal};
use serde::{Deserialize, Serialize};

use super::ticket::Proposer;
use crate::messages::{Attempt, ConnectionKind, ForwardRefusal, Frame, LaneOutput, send};

/// The origin of a forwarded request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remote {
    pub(crate) from: MemberId,
    pub(crate) attempt: Attempt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Command,
    Change,
}

/// Pending requests that peers forwarded for their clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Forwards {
    /// Proposed to Raft, and not yet accepted or rejected.
    proposed: BTreeMap<Ticket, (Kind, Remote)>,
    ticket_next: Ticket,
    /// Uncommitted commands in this leader's log, in order. Bounded by Raft's limit on uncommitted
    /// entries.
    appended: VecDeque<(Position, Remote)>,
    /// Unfinished membership changes in this leader's log. Raft admits one at a time.
    changing: Vec<(Position, Remote)>,
}

impl Forwards {
    pub(crate) fn new() -> Self {
        Self {
            proposed: BTreeMap::new(),
            ticket_next: Proposer::Forwarded(0).ticket(),
            appended: VecDeque::new(),
            changing: Vec::new(),
        }
    }

    /// Registers a request that is about to be proposed, and returns its ticket.
    pub(crate) fn on_propose(&mut self, kind: Kind, remote: Remote) -> Ticket {
        let ticket = self.ticket_next;
        self.ticket_next = ticket.next();
        self.proposed.insert(ticket, (kind, remote));
        ticket
    }

    /// Records Raft's result for a request. Returns the origin and the reason if it was rejected.
    pub(crate) fn on_proposed(
        &mut self,
        ticket: Ticket,
        result: Result<Position, Refusal>,
    ) -> Option<(Remote, Refusal)> {
        let (kind, remote) = self.proposed.remove(&ticket)?;
        match (result, kind) {
            (Ok(position), Kind::Command) => {
                let is_in_order = self.appended.back().is_none_or(|(last, _)| *last < position);
                assert!(is_in_order, "forwarded commands are tracked in log order");
                self.appended.push_back((position, remote));
            }
            (Ok(position), Kind::Change) => self.changing.push((position, remote)),
            (Err(refusal), _) => return Some((remote, refusal)),
        }
        None
    }

    /// Drops the commands up to `index`. The forwarding servers learn the results when they apply
    /// them.
    pub(crate) fn on_committed(&mut self, index: Index) {
        while self.appended.pop_front_if(|(position, _)| position.index <= index).is_some() {}
    }

    /// Removes the changes that `membership` completes and returns the responses to send.
    /// `membership` must be committed and not joint. `is_kept` reports whether a position is still
    /// in the log.
    pub(crate) fn take_finished(
        &mut self,
        membership: &Membership,
        is_kept: impl Fn(Position) -> bool,
    ) -> Vec<(MemberId, Frame)> {
        assert!(!membership.is_pending(), "only a committed, final configuration ends a change");
        let over = |(position, _): &mut (Position, Remote)| {
            position.index <= membership.index && is_kept(*position)
        };
        let over = self.changing.extract_if(.., over);
        let frame = |remote: Remote| Frame::ChangeDone {
            attempt: remote.attempt,
            index: membership.index,
            members: (*membership.members).clone(),
        };
        over.map(|(_, remote)| (remote.from, frame(remote))).collect()
    }

    /// Removes the requests appended in earlier terms, whose entries may be overwritten, and
    /// returns a `ForwardLost` frame for each. `term` is the current term, or `None` if this server
    /// is not the leader.
    pub(crate) fn take_lost(&mut self, term: Option<Term>) -> Vec<(MemberId, Frame)> {
        let lost = self.appended.iter().take_while(|(position, _)| Some(position.term) != term);
        let count = lost.count();
        let lost = self.appended.drain(..count);
        let changes = self.changing.extract_if(.., |(position, _)| Some(position.term) != term);
        let lost = lost.chain(changes);
        let frame = |remote: Remote| Frame::ForwardLost { attempt: remote.attempt };
        lost.map(|(_, remote)| (remote.from, frame(remote))).collect()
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
