//! A server's edge: accepts requests, cancels them, and returns their responses.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{MemberId, Ticket};
use kvraft_history::OpName;
use kvraft_kv::{AuthStatus, Command, Origin, Query, Request, Requester};
use kvraft_replica::{ClientRequest, Failure, LaneIn, NodeIn, Outcome, Reply};

use super::scheduling::Sender;
use crate::{
    types::Counter,
    world::{Cause, LANE_DELAY, World, observers::Notice, recording::outcome_line},
};

/// The origin of a request.
#[derive(Debug, Default)]
pub(crate) struct Caller {
    /// The client for fair scheduling. Requests without one bypass the scheduler.
    pub(crate) sender: Option<Sender>,
    /// The request's operation in the history.
    pub(crate) operation: Option<OpName>,
}

/// Wraps a query so that it runs with a server's permissions.
pub(crate) fn as_server(query: Query) -> Query {
    Query::OnBehalfOf { by: Requester::server(), query: Box::new(query) }
}

impl World {
    /// Allocates a request id on a server. `on_end` receives the response, or `None` if the request
    /// is cancelled or the process ends.
    pub(crate) fn ticket(
        &mut self,
        id: MemberId,
        on_end: impl FnOnce(&mut Self, Option<Reply>) + Send + 'static,
    ) -> Ticket {
        let server = self.server(id);
        let ticket = server.ticket_next;
        server.ticket_next = ticket.next();
        server.tickets.insert(ticket, Box::new(on_end));
        ticket
    }

    /// A user's identity according to this server. Anonymous if authentication is disabled.
    pub(crate) fn identity(&self, id: MemberId, user: Bytes) -> Requester {
        let status = self.servers.lanes(id).map(|lanes| lanes.machine.kv().auth_status());
        let identity = |status: AuthStatus| Requester { user, auth_revision: status.revision };
        status.filter(|status| status.enabled).map(identity).unwrap_or_default()
    }

    /// The command that a server builds for a write.
    pub(crate) fn command(
        &self,
        id: MemberId,
        ticket: Ticket,
        request: Request,
        by: Requester,
    ) -> Command {
        let server = &self.servers[&id];
        let origin = Origin { member: id, incarnation: server.incarnation, ticket };
        Command::new(origin, server.clock.wall_ms(self.now), request).by(by)
    }

    /// Proposes a write with the server's own permissions.
    pub(crate) fn propose(&mut self, id: MemberId, ticket: Ticket, request: Request) {
        let command = self.command(id, ticket, request, Requester::server());
        self.submit(id, ticket, ClientRequest::Propose(command.encode()), Caller::default());
    }

    /// Submits a request to a running server as its API layer would, with a timeout.
    pub(crate) fn submit(
        &mut self,
        id: MemberId,
        ticket: Ticket,
        request: ClientRequest,
        caller: Caller,
    ) {
        self.submit_untimed(id, ticket, request, caller);
        self.cancel_after(self.config.request_time_max(), id, ticket);
    }

    /// Submits a request whose client cancels it if necessary.
    pub(crate) fn submit_untimed(
        &mut self,
        id: MemberId,
        ticket: Ticket,
        request: ClientRequest,
        caller: Caller,
    ) {
        self.admit_for_memory((id, ticket), (request, caller), self.now);
    }

    pub(in crate::world) fn submit_admitted(
        &mut self,
        id: MemberId,
        ticket: Ticket,
        request: ClientRequest,
        caller: Caller,
    ) {
        let Caller { sender, operation } = caller;
        self.sample_cause(id, Cause::QueueFull);
        if matches!(request, ClientRequest::Transfer { .. }) {
            self.record_cause(id, Cause::TransferRequested);
        }
        self.publish(&Notice::Request { id, ticket, request: &request, operation });
        self.schedule_request(id, ticket, sender, request);
        // Half of the requests stand for those of etcd's Go client.
        if ticket.0.is_multiple_of(2) {
            self.make_redirectable(id, ticket, operation);
        }
    }

    pub(crate) fn is_pending(&self, id: MemberId, ticket: Ticket) -> bool {
        self.servers[&id].tickets.contains_key(&ticket)
    }

    /// Cancels a request after `delay`, if it is still pending then.
    pub(crate) fn cancel_after(&mut self, delay: Duration, id: MemberId, ticket: Ticket) {
        self.after(delay, move |world| {
            let Some(waiter) = world.server(id).tickets.remove(&ticket) else { return };
            world.counts.add(Counter::Cancelled, 1);
            world.end_scheduled(id, ticket, None);
            world.release_request(id, ticket);
            // The request may have just been sent to `Node`, and must arrive first.
            world.deliver_to(id, LANE_DELAY, LaneIn::Node(NodeIn::Cancel(ticket)));
            waiter(world, None);
        });
    }

    pub(in crate::world) fn on_reply(&mut self, id: MemberId, reply: Reply) {
        self.end_scheduled(id, reply.ticket, Some(&reply.outcome));
        self.send_with_pairs(id, reply);
    }

    pub(in crate::world) fn send_reply(&mut self, id: MemberId, reply: Reply) {
        let hash = reply.ticket.0 ^ reply.index.0 << 20;
        self.trace_server(id, "reply", hash, || {
            format!("ticket {}: {}", reply.ticket, outcome_line(&reply.outcome))
        });
        self.counts
            .add(Counter::Busy, u64::from(matches!(reply.outcome, Outcome::Failed(Failure::Busy))));
        self.publish(&Notice::Reply(id, &reply));
        self.end_request(id, reply);
    }

    /// Passes a response to the client, if that still waits.
    pub(in crate::world) fn end_request(&mut self, id: MemberId, reply: Reply) {
        if let Some(waiter) = self.server(id).tickets.remove(&reply.ticket) {
            self.record_reply_time(id);
            self.release_request(id, reply.ticket);
            self.defer(|world| waiter(world, Some(reply)));
        }
    }
}
