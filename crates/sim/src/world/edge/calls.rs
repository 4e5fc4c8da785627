//! One request of a client over the network, without retries.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_kv::{Command, Query, Request, Requester, SessionOp, VERSION_LEASES};
use kvraft_raft::Change;
use kvraft_replica::{
    ClientRequest, Failure, LaneIn, LeaseRequest, Outcome, TableIn,
    policy::{Admission, Need},
};

use super::{requests::Caller, scheduling::Sender};
use crate::{
    network::Endpoint,
    types::RequestKind,
    wording::brief,
    world::{LANE_DELAY, NOTICE_MAX, Purpose, World, actors::Actor},
};

/// The assumed size of a message from or to a client.
const MESSAGE_SIZE_BYTES: usize = 100;

/// The content of a request.
#[derive(Clone, Debug)]
pub(crate) enum CallRequest {
    Write(Request),
    /// A write in a session, or with a limit that a leader sets when disks are nearly full.
    Command {
        request: Request,
        session: Option<SessionOp>,
        deletion_bytes_max: Option<u64>,
    },
    Read {
        query: Query,
        linearizable: bool,
    },
    Lease(LeaseRequest),
    Members(Vec<Change>),
    /// Transfers leadership to this voter, or to any.
    Transfer(Option<MemberId>),
    /// Starts a defragmentation of the server's table. It has no response.
    Defragment,
}

/// Reports that a client waits for the defragmentation of a server.
pub(crate) struct DefragmentRequested(pub(crate) MemberId);

#[derive(Debug)]
pub(crate) struct Call {
    /// The number of the client's endpoint.
    pub(crate) client: u64,
    pub(crate) server: MemberId,
    /// The user, or `None` for root.
    pub(crate) user: Option<Bytes>,
    pub(crate) ask: CallRequest,
    /// The time after which the client gives up.
    pub(crate) timeout: Duration,
}

impl World {
    /// Sends a small message between a client and a server. Returns its delay, or `None` if the
    /// link is blocked.
    pub(crate) fn send(&mut self, from: Endpoint, to: Endpoint) -> Option<Duration> {
        let prng = self.draws.stream(self.now, Purpose::Frame(from, to));
        let arrivals = self.network.send(self.now, from, to, MESSAGE_SIZE_BYTES, prng);
        arrivals.first().map(|at| at.since(self.now))
    }

    /// Draws the time that a client takes to notice a closed connection.
    pub(crate) fn notice_delay(&mut self, client: u64) -> Duration {
        self.prng(Purpose::Client(client)).duration(Duration::ZERO, NOTICE_MAX)
    }

    /// Sends a request. `on_end` is called exactly once, with `None` if there is no response.
    pub(crate) fn call<A: Actor>(
        &mut self,
        call: Call,
        on_end: impl FnOnce(&mut A, &mut Self, Option<Outcome>) + Send + 'static,
    ) {
        let client = Endpoint::Client(call.client);
        let server = Endpoint::Server(call.server);
        let deadline = self.now + call.timeout;
        let end = move |world: &mut Self, outcome: Option<Outcome>| {
            let (delay, outcome) = match world.send(server, client) {
                Some(delay) => (delay, outcome),
                None => (deadline.since(world.now), None),
            };
            world.later(delay, |actor, world| on_end(actor, world, outcome));
        };
        match self.send(client, server) {
            Some(delay) => self.after(delay, move |world| world.on_call(call, end)),
            None => self.after(call.timeout, |world| end(world, None)),
        }
    }

    fn on_call(
        &mut self,
        call: Call,
        end: impl FnOnce(&mut Self, Option<Outcome>) + Send + 'static,
    ) {
        let id = call.server;
        let ask = &call.ask;
        let version = self.servers.lanes(id).map(|lanes| lanes.machine.kv().cluster_version());
        // In production, the API layer checks that the cluster version has keep-alives.
        let is_served =
            version.is_some_and(|it| it >= VERSION_LEASES || !matches!(ask, CallRequest::Lease(_)));
        let is_rejected =
            matches!(ask, CallRequest::Members(changes) if self.rejects_changes(id, changes));
        let unavailable = Some(Outcome::Failed(Failure::NoLeader));
        if !is_served || is_rejected {
            if let CallRequest::Lease(request) = ask {
                self.count_stateless_pairs(id, RequestKind::of_lease(*request));
            }
            return end(self, unavailable);
        }
        let need = match ask {
            CallRequest::Read { linearizable: false, .. } => Need::Permissions,
            _ => Need::CurrentState,
        };
        let &CallRequest::Lease(lease) = ask else {
            return match self.admit_for(id, need) {
                Admission::Serve => self.serve_call(call, end),
                Admission::Wait(_) | Admission::Reject => end(self, unavailable),
            };
        };
        let renewed = lease.renew.then_some(lease.lease);
        self.check_access(id, call.user.clone(), renewed, move |world, verdict| match verdict {
            Some(Ok(())) => world.serve_call(call, end),
            Some(Err(error)) => end(world, Some(Outcome::Answered(Err(error)))),
            None => end(world, unavailable),
        });
    }

    fn serve_call(
        &mut self,
        call: Call,
        end: impl FnOnce(&mut Self, Option<Outcome>) + Send + 'static,
    ) {
        let Call { client, server: id, user, ask, timeout } = call;
        if matches!(ask, CallRequest::Defragment) {
            self.report(&DefragmentRequested(id));
            self.trace_server(id, "defragment", id.0, String::new);
            self.deliver_to(id, LANE_DELAY, LaneIn::Table(TableIn::Defragment));
            return end(self, None);
        }
        let ticket = self.ticket(id, |world, reply| end(world, reply.map(|it| it.outcome)));
        let node = Some(Endpoint::Client(client));
        self.trace.record(self.now, node, "request", ticket.0, || {
            format!("to s{id} ticket {ticket} {}", brief(&ask))
        });
        let by = user.clone().map_or_else(Requester::server, |user| self.identity(id, user));
        let sender =
            user.map(|_| Sender { user: by.user.clone(), connection: client, ..Sender::default() });
        let request = match ask {
            CallRequest::Write(request) => {
                ClientRequest::Propose(self.command(id, ticket, request, by).encode())
            }
            CallRequest::Command { request, session, deletion_bytes_max } => {
                let command = self.command(id, ticket, request, by);
                ClientRequest::Propose(Command { session, deletion_bytes_max, ..command }.encode())
            }
            CallRequest::Read { query, linearizable } => {
                let query = Box::new(Query::OnBehalfOf { by, query: Box::new(query) });
                ClientRequest::Query { query, linearizable }
            }
            CallRequest::Lease(request) => ClientRequest::Lease(request),
            CallRequest::Members(changes) => ClientRequest::ChangeMembers(changes),
            CallRequest::Transfer(to) => ClientRequest::Transfer { to },
            CallRequest::Defragment => unreachable!("it was delivered above"),
        };
        self.submit_untimed(id, ticket, request, Caller { sender, operation: None });
        self.cancel_after(timeout, id, ticket);
        self.wake_if_replaced(id);
    }
}
