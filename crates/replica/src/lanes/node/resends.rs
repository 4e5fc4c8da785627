//! Resends forwarded commands, so that they take effect exactly once across a lost connection or a
//! change of leader. This needs cluster version 12; see [`super::lost_forwards`] for earlier ones.
//!
//! An *attempt* forwards a command to the leader of one term, in one or more copies. A command takes
//! effect at most once, because:
//!
//! 1. Only the leader of the attempt's term appends it, and [only once](super::appended_attempts).
//!    So an attempt creates at most one entry, which has that term.
//! 2. A new attempt begins only if the previous one can never be committed. There are two proofs:
//!    - It had one copy, which was rejected or never sent. With several copies, a rejection proves
//!      nothing about the others, so it only causes a further copy.
//!    - This server has applied an entry of a later term, and has not responded to the command.
//!      Terms never decrease along the log, so it has applied all entries of the attempt's term.
//!      The machine responds to each own command that it applies, so this one is not among them.
//!
//! The second proof needs every entry. An installed snapshot therefore ends all open attempts with
//! an unknown outcome. Otherwise an attempt waits until its client cancels it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Ticket};
use serde::{Deserialize, Serialize};

use super::{
    context::Context,
    pending::{ForwardedTo, LeaderRequest, PendingRequests},
};
use crate::messages::{Attempt, ForwardScope, Frame, LaneOutput, send};

/// The delay before a further copy follows one that was rejected or not sent.
const RESEND_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct OpenAttempt {
    ticket: Ticket,
    to: ForwardedTo,
    is_resent: bool,
}

/// The attempts that may be resent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Resends {
    /// By number, and thus also by term. Finished attempts are removed lazily.
    attempts: BTreeMap<u64, OpenAttempt>,
    /// The numbers of the attempts that get a further copy at `due_at`.
    due: BTreeSet<u64>,
    due_at: Instant,
}

impl Resends {
    pub(super) fn deadline(&self) -> Instant {
        if self.due.is_empty() { Instant::NEVER } else { self.due_at }
    }

    pub(super) fn has_open_attempt(&self, pending: &PendingRequests) -> bool {
        self.attempts
            .values()
            .any(|attempt| pending.forwarded(attempt.ticket, attempt.to).is_some())
    }

    /// Registers an attempt that is about to be sent, and returns its scope.
    pub(super) fn begin(
        &mut self,
        pending: &PendingRequests,
        ticket: Ticket,
        to: ForwardedTo,
    ) -> ForwardScope {
        self.remove_finished(pending);
        self.attempts.insert(to.number, OpenAttempt { ticket, to, is_resent: false });
        self.scope_of(to)
    }

    fn scope_of(&self, to: ForwardedTo) -> ForwardScope {
        let floor = self.attempts.first_key_value().map_or(to.number, |(number, _)| *number);
        ForwardScope { term: to.term, floor }
    }

    /// Takes amortized constant time for each attempt.
    fn remove_finished(&mut self, pending: &PendingRequests) {
        let is_open =
            |attempt: &OpenAttempt| pending.forwarded(attempt.ticket, attempt.to).is_some();
        while let Some(first) = self.attempts.first_entry()
            && !is_open(first.get())
        {
            first.remove();
        }
        if self.attempts.len() > 2 * pending.count() {
            self.attempts.retain(|_, attempt| is_open(attempt));
        }
    }

    /// Schedules a copy of each attempt to `peer`, whose previous connection may have lost it.
    pub(super) fn on_connected(&mut self, now: Instant, peer: MemberId) {
        let to_peer = self.attempts.iter().filter(|(_, attempt)| attempt.to.leader == peer);
        self.due.extend(to_peer.map(|(number, _)| *number));
        self.due_at = now;
    }

    /// Handles a copy that was rejected or not sent. Returns whether it was the only one, so that
    /// the attempt can have no effect.
    pub(super) fn on_copy_failed(&mut self, now: Instant, number: u64) -> bool {
        if !self.attempts.get(&number).is_some_and(|attempt| attempt.is_resent) {
            return true;
        }
        if self.due.is_empty() {
            self.due_at = now + RESEND_INTERVAL;
        }
        self.due.insert(number);
        false
    }

    /// Queues the commands whose term has ended without them for the next leader. Returns whether
    /// there were any.
    pub(super) fn requeue_lost(&mut self, pending: &mut PendingRequests) -> bool {
        let mut has_requeued = false;
        while let Some(first) = self.attempts.first_entry()
            && pending.has_applied_all_of(first.get().to.term)
        {
            let OpenAttempt { ticket, to, .. } = first.remove();
            if let Some(original) = pending.take_forwarded(ticket, to.leader, to.number) {
                pending.park_for_leader(ticket, original);
                has_requeued = true;
            }
        }
        has_requeued
    }

    /// Sends the copies that are due.
    pub(super) fn resend(
        &mut self,
        cx: &Context,
        pending: &mut PendingRequests,
        now: Instant,
        out: &mut Vec<LaneOutput>,
    ) {
        if now < self.deadline() {
            return;
        }
        for number in std::mem::take(&mut self.due) {
            let Some(open) = self.attempts.get_mut(&number) else { continue };
            let OpenAttempt { ticket, to, .. } = *open;
            let Some(request) = pending.forwarded(ticket, to).cloned() else { continue };
            // A reconnect schedules the copy again, and a later term needs a new attempt.
            if cx.unreachable.contains(&to.leader) || cx.raft.hard_state().term != to.term {
                continue;
            }
            open.is_resent = true;
            let kind = pending.select_connection(ticket, &request);
            let LeaderRequest::Command(command) = request else {
                unreachable!("only commands are resent");
            };
            let attempt = Attempt { incarnation: cx.incarnation, ticket, number };
            let frame = Frame::Forward { attempt, scope: Some(self.scope_of(to)), command };
            send(to.leader, kind, &frame, out);
        }
    }
}
