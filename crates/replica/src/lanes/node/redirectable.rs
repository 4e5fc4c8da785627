//! The requests that a cut-off server rejects, so that it can [redirect](crate::policy::redirect)
//! them.
//!
//! Invariant: a request is rejected only while it is a read, or waits for a leader. In both cases it
//! can never take effect.

use std::collections::BTreeSet;

use kvraft_base::Ticket;
use serde::{Deserialize, Serialize};

use super::pending::{PendingRequests, reply};
use crate::messages::{Failure, LaneOutput, Outcome};

/// Finished requests are removed lazily.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RedirectableRequests(BTreeSet<Ticket>);

impl RedirectableRequests {
    pub(super) fn insert(&mut self, pending: &PendingRequests, ticket: Ticket) {
        self.0.insert(ticket);
        if self.0.len() > 2 * pending.count() {
            self.0.retain(|ticket| pending.contains(*ticket));
        }
    }

    /// Rejects the requests that have had no effect.
    pub(super) fn reject(&mut self, pending: &mut PendingRequests, out: &mut Vec<LaneOutput>) {
        for ticket in std::mem::take(&mut self.0) {
            if pending.withdraw(ticket) {
                reply(ticket, Outcome::Failed(Failure::CutOff), out);
            } else if pending.contains(ticket) {
                self.0.insert(ticket);
            }
        }
    }
}
