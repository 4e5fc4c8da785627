//! Commands that were forwarded to a leader that has since been deposed or become unreachable.
//!
//! The next leader may have these commands in its log. They are then committed, and their clients
//! get normal responses. Waiting is worthwhile because etcd's clients do not retry writes and treat
//! an unknown outcome as an error.
//!
//! Invariant: a command waits only until its deadline, or until the first entry of a later term is
//! applied. After that, no entry of the earlier term can still be committed. The outcome is
//! nevertheless reported as unknown, because the command may still be in flight to a server that
//! becomes leader again.

use std::collections::VecDeque;

use kvraft_base::{Entry, Index, Instant, Term, Ticket};
use serde::{Deserialize, Serialize};

use super::pending::ForwardedTo;

/// Forwarded commands whose outcome can only be learned from the log.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LostForwards {
    /// The commands that are still waiting, oldest first.
    open: VecDeque<LostForward>,
    /// The term of the newest committed entry. `began` is the index of that term's first entry.
    term: Term,
    began: Index,
    applied: Index,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LostForward {
    ticket: Ticket,
    to: ForwardedTo,
    until: Instant,
}

impl LostForwards {
    pub(crate) fn add(&mut self, ticket: Ticket, to: ForwardedTo, until: Instant) {
        self.open.push_back(LostForward { ticket, to, until });
    }

    pub(crate) fn on_committed(&mut self, entries: &[Entry]) {
        if let Some(last) = entries.last().filter(|last| self.term < last.term) {
            let first = entries.iter().find(|entry| entry.term == last.term).unwrap_or(last);
            self.term = last.term;
            self.began = first.index;
        }
    }

    /// The term of the newest committed entry.
    pub(crate) fn committed_term(&self) -> Term {
        self.term
    }

    pub(crate) fn on_applied(&mut self, index: Index) {
        self.applied = index;
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.open.front().map_or(Instant::NEVER, |lost| lost.until)
    }

    /// Removes the oldest command if its deadline has passed or an entry of a later term has been
    /// applied.
    pub(crate) fn take_finished(&mut self, now: Instant) -> Option<(Ticket, ForwardedTo)> {
        let is_over = |lost: &mut LostForward| {
            let is_overtaken = lost.to.term < self.term && self.began <= self.applied;
            is_overtaken || lost.until <= now
        };
        self.open.pop_front_if(is_over).map(|lost| (lost.ticket, lost.to))
    }
}
