//! Holds and redirects the requests that stand for those of etcd's Go client.
//!
//! Each decision is reported as `(MemberId, Attempt, Decision)`. A held request is not served
//! again: once its server recovers, the client gets the failure, and retries.

use kvraft_base::{Instant, MemberId, Ticket};
use kvraft_history::OpName;
use kvraft_replica::{
    LaneIn, NodeIn, Outcome, Reply, Unavailability,
    policy::redirect::{Attempt, CallId, Client, Decision, HOLD_MIN, Reason, redirectable_after},
};

use crate::{
    wording::debug_text,
    world::{LANE_DELAY, World, observers::Notice},
};

impl World {
    /// Lets the core reject a pending request for lack of a leader. The requests of one `operation`
    /// are the attempts of one call.
    pub(super) fn make_redirectable(
        &mut self,
        id: MemberId,
        ticket: Ticket,
        operation: Option<OpName>,
    ) {
        let is_cut_off = self.unavailability(id) == Some(Unavailability::CutOff);
        self.after(redirectable_after(self.config.request_time_max(), is_cut_off), move |world| {
            if world.is_pending(id, ticket) {
                world.publish(&Notice::Redirectable(id, ticket));
                world.deliver_to(id, LANE_DELAY, LaneIn::Node(NodeIn::Redirectable(ticket)));
            }
        });
        let Some(operation) = operation else { return };
        let Some(waiter) = self.server(id).tickets.remove(&ticket) else { return };
        let call = CallId::of_request("", &debug_text(&operation), &[], Instant::NEVER);
        let arrived = self.now;
        let on_end = move |world: &mut Self, reply: Option<Reply>| {
            let decision = reply.as_ref().and_then(|reply| world.decide(id, call, arrived, reply));
            let until = decision.map_or(Instant::ZERO, Decision::at);
            world.hold(id, until, move |world| waiter(world, reply));
        };
        self.server(id).tickets.insert(ticket, Box::new(on_end));
    }

    fn unavailability(&self, id: MemberId) -> Option<Unavailability> {
        self.servers.lanes(id)?.node.unavailability()
    }

    /// Returns `None` if the reply is no reason for a redirect.
    fn decide(
        &mut self,
        id: MemberId,
        call: CallId,
        arrived: Instant,
        reply: &Reply,
    ) -> Option<Decision> {
        let Outcome::Failed(failure) = reply.outcome else { return None };
        let now = self.now;
        let timeout = self.config.request_time_max();
        let lanes = self.servers.lanes_mut(id)?;
        let reason = Reason::of(failure)?.during(lanes.node.stall());
        let age = now.since(arrived);
        let attempt = Attempt { call, client: Client::Go, needs_leader: false, age, reason };
        let decision = lanes.redirector.decide(now, attempt, timeout);
        self.report(&(id, attempt, decision));
        Some(decision)
    }

    /// Calls `release` at `until`, or once the server has recovered or ended.
    fn hold(
        &mut self,
        id: MemberId,
        until: Instant,
        release: impl FnOnce(&mut Self) + Send + 'static,
    ) {
        if self.now >= until || self.unavailability(id).is_none() {
            return release(self);
        }
        self.after(until.since(self.now).min(HOLD_MIN), move |world| {
            world.hold(id, until, release)
        });
    }
}
