//! Commands that were forwarded to a leader that has since been deposed or become unreachable,
//! before cluster version 12. From that version on, they are [resent](super::resends).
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

use kvraft_base::{Instant, Ticket};
use serde::{Deserialize, Serialize};

use super::{applied_terms::AppliedTerms, pending::ForwardedTo};

/// Forwarded commands whose outcome can only be learned from the log.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LostForwards {
    /// The commands that are still waiting, oldest first.
    open: VecDeque<LostForward>,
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

    pub(crate) fn deadline(&self) -> Instant {
        self.open.front().map_or(Instant::NEVER, |lost| lost.until)
    }

    /// Removes the oldest command if its deadline has passed or an entry of a later term has been
    /// applied.
    pub(crate) fn take_finished(
        &mut self,
        now: Instant,
        terms: &AppliedTerms,
    ) -> Option<(Ticket, ForwardedTo)> {
        let is_over = |lost: &mut LostForward| terms.is_complete(lost.to.term) || lost.until <= now;
        self.open.pop_front_if(is_over).map(|lost| (lost.ticket, lost.to))
    }
}
