//! Checks the errors that make a client repeat its request on another server.
//!
//! - The request can never take effect: no leader has accepted it, or can still receive it.
//!   `Responses` checks that for commands, against the log.
//! - A cut-off server rejects only the requests of clients that would retry.
//! - A call that keeps returning uses up few attempts: from the third redirect on,
//!   `hold >= age / 3` while `age < request timeout`, and `hold >= request timeout` afterwards.
//! - A call soon gets its next attempt: `hold <= max(age / 3, HOLD_MIN)` within a request timeout
//!   of its very first redirect. No hold lasts two request timeouts.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use kvraft_base::{Instant, MemberId, Ticket};
use kvraft_replica::{
    ClientRequest, Failure, Frame, Outcome,
    policy::redirect::{Attempt, CallId, Decision, HOLD_MIN},
};

use crate::{
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, World},
};

/// The longest time in which the Go client repeats a redirected call on the same server.
const RETURN_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Request {
    is_command: bool,
    is_redirectable: bool,
    /// The numbers of the attempts that were sent to a leader, and not rejected.
    attempts: BTreeSet<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Redirects {
    pending: BTreeMap<(MemberId, Ticket), Request>,
    returning: BTreeMap<(MemberId, CallId), Returns>,
    /// The time of each call's first redirect, however long ago.
    first_redirects: BTreeMap<(MemberId, CallId), Instant>,
}

/// The redirects of one call that have followed each other closely.
#[derive(Clone, Copy, Debug)]
struct Returns {
    first_at: Instant,
    last_at: Instant,
    count: u32,
}

impl Observer for Redirects {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        if let Some(&(id, attempt, decision)) = notice.report::<(MemberId, Attempt, Decision)>()
            && let Some(problem) = self.on_decision(world, (id, attempt.call), decision)
        {
            out.fail(Rule::FailureHasACause, format!("server {id} {problem}"));
        }
        match *notice {
            Notice::Ended(id) => self.returning.retain(|(server, _), _| *server != id),
            Notice::Request { id, ticket, request, .. } => {
                let is_command = matches!(request, ClientRequest::Propose(_));
                self.pending.insert((id, ticket), Request { is_command, ..Request::default() });
            }
            Notice::Redirectable(id, ticket) => {
                self.pending
                    .entry((id, ticket))
                    .and_modify(|request| request.is_redirectable = true);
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
            Notice::Tick => {
                self.pending.retain(|(id, ticket), _| world.is_pending(*id, *ticket));
                self.returning.retain(|_, returns| world.now < returns.last_at + RETURN_TIME);
            }
            _ => {}
        }
    }
}

impl Redirects {
    fn on_decision(
        &mut self,
        world: &World,
        call: (MemberId, CallId),
        decision: Decision,
    ) -> Option<&'static str> {
        let Decision::Redirect(redirect) = decision else {
            return Some("fails a call that its client would repeat");
        };
        let now = world.now;
        let known = self.returning.get(&call).filter(|it| now < it.last_at + RETURN_TIME);
        let (first_at, count) = known.map_or((now, 0), |it| (it.first_at, it.count));
        self.returning.insert(call, Returns { first_at, last_at: redirect.at, count: count + 1 });
        let timeout = world.config.request_time_max();
        let hold = redirect.at.since(now);
        let age = now.since(first_at);
        let hold_min = if age < timeout { age / 3 } else { timeout };
        if count >= 2 && hold < hold_min {
            return Some("uses up the attempts of a call that keeps returning");
        }
        let since_first_redirect = now.since(*self.first_redirects.entry(call).or_insert(now));
        let is_too_long = match since_first_redirect < timeout {
            true => hold > (since_first_redirect / 3).max(HOLD_MIN),
            false => hold >= timeout * 2,
        };
        is_too_long.then_some("holds a call that another server could serve")
    }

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
            Failure::CutOff if !self.is_redirectable => Some("whose client would not retry"),
            Failure::CutOff | Failure::Stalled if !self.is_command && !self.attempts.is_empty() => {
                Some("which a leader may still carry out")
            }
            _ => None,
        }
    }
}
