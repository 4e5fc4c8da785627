//! Checks the errors that make a client repeat its request on another server.
//!
//! - The request can never take effect: no leader has accepted it, or can still receive it.
//!   `Responses` checks that for commands, against the log.
//! - A cut-off server rejects only the requests of clients that would retry.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{MemberId, Ticket};
use kvraft_replica::{ClientRequest, Failure, Frame, Outcome};

use crate::{
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, World},
};

#[derive(Debug, Default)]
struct Request {
    is_command: bool,
    is_movable: bool,
    /// The numbers of the attempts that were sent to a leader, and not rejected.
    attempts: BTreeSet<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Redirects {
    pending: BTreeMap<(MemberId, Ticket), Request>,
}

impl Observer for Redirects {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match *notice {
            Notice::Request { id, ticket, request, .. } => {
                let is_command = matches!(request, ClientRequest::Propose(_));
                self.pending.insert((id, ticket), Request { is_command, ..Request::default() });
            }
            Notice::Movable(id, ticket) => {
                self.pending.entry((id, ticket)).and_modify(|request| request.is_movable = true);
            }
            Notice::FrameSent { from, to, frame, result: Ok(()), .. } => {
                self.on_frame(from, to, frame, out);
            }
            Notice::Reply(id, reply) => {
                let Some(request) = self.pending.remove(&(id, reply.ticket)) else { return };
                let Outcome::Failed(failure) = reply.outcome else { return };
                if let Some(problem) = request.problem_with(failure, out) {
                    let failure = plain(&failure);
                    let ticket = reply.ticket;
                    let detail = format!("server {id} returned {failure} for ticket {ticket}");
                    out.fail(Rule::FailureHasACause, format!("{detail}, {problem}"));
                }
            }
            Notice::Tick => self.pending.retain(|(id, ticket), _| world.is_pending(*id, *ticket)),
            _ => {}
        }
    }
}

impl Redirects {
    fn on_frame(&mut self, from: MemberId, to: MemberId, frame: &Frame, out: &mut Findings) {
        if let Frame::ForwardRefused { attempt, .. } = frame {
            if let Some(request) = self.pending.get_mut(&(to, attempt.ticket)) {
                request.attempts.remove(&attempt.number);
            }
        } else if let Some(attempt) = frame.attempt()
            && let Some(request) = self.pending.get_mut(&(from, attempt.ticket))
        {
            let is_first_copy = request.attempts.insert(attempt.number);
            out.counts.add_if(Counter::ForwardedCommandResent, !is_first_copy);
        }
    }
}

impl Request {
    fn problem_with(&self, failure: Failure, out: &mut Findings) -> Option<&'static str> {
        out.counts.add_if(Counter::RejectedByCutOffServer, failure == Failure::CutOff);
        match failure {
            Failure::CutOff if !self.is_movable => Some("whose client would not retry"),
            Failure::CutOff | Failure::Stalled if !self.is_command && !self.attempts.is_empty() => {
                Some("which a leader may still carry out")
            }
            _ => None,
        }
    }
}
