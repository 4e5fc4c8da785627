//! A server's edge: accepts requests, cancels them, and returns their responses.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Damage, MemberId, Records, Ticket};
use kvraft_history::OpName;
use kvraft_kv::{
    Answer, AuthStatus, Command, DeferredPairs, INLINE_SIZE_BYTES_MAX, KeyValue, Kv, Origin,
    PutResponse, Query, Request, Requester, Response, ResponseOp, TxnResponse,
};
use kvraft_replica::{ClientRequest, Failure, LaneIn, NodeIn, Outcome, Reply};

use super::{Cause, LANE_DELAY, World, observers::Notice, scheduling::Sender};
use crate::trace::brief;

/// The longest time that a client takes to read the deferred pairs of a response.
const DEFERRED_DELAY_MAX: Duration = Duration::from_millis(500);

/// The coverage counter of responses with deferred pairs.
pub(crate) const DEFERRED: &str = "pairs deferred";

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
        self.server(id).ticket(Box::new(on_end))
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
        let Caller { sender, operation } = caller;
        self.sample_cause(id, Cause::QueueFull);
        if matches!(request, ClientRequest::Transfer { .. }) {
            self.record_cause(id, Cause::TransferRequested);
        }
        self.publish(&Notice::Request { id, ticket, request: &request, operation });
        self.schedule_request(id, ticket, sender, request);
    }

    pub(crate) fn is_pending(&self, id: MemberId, ticket: Ticket) -> bool {
        self.servers[&id].tickets.contains_key(&ticket)
    }

    /// Cancels a request after `delay`, if it is still pending then.
    pub(crate) fn cancel_after(&mut self, delay: Duration, id: MemberId, ticket: Ticket) {
        self.after(delay, move |world| {
            let Some(waiter) = world.server(id).tickets.remove(&ticket) else { return };
            world.sometimes.cancelled += 1;
            world.end_scheduled(id, ticket, None);
            // The request may have just been sent to `Node`, and must arrive first.
            world.deliver_to(id, LANE_DELAY, LaneIn::Node(NodeIn::Cancel(ticket)));
            waiter(world, None);
        });
    }

    pub(super) fn on_reply(&mut self, id: MemberId, mut reply: Reply) {
        self.end_scheduled(id, reply.ticket, Some(&reply.outcome));
        if !visit_pairs(&mut reply.outcome, &mut |_, deferred| deferred.is_some()) {
            return self.send_reply(id, reply);
        }
        // A real server reads these pairs as it sends them, while compactions continue.
        self.counts.add(DEFERRED, 1);
        let incarnation = self.servers[&id].incarnation;
        let delay = self.links.prng.duration(Duration::ZERO, DEFERRED_DELAY_MAX);
        self.after(delay, move |world| {
            let Some(lanes) = world.lanes_of(id, incarnation) else { return };
            let (machine, mut failure) = (&lanes.machine, None);
            let has_failed = visit_pairs(&mut reply.outcome, &mut |pairs, deferred| {
                let loaded = load_pairs(machine.kv(), machine.reader(), pairs, deferred.take());
                loaded.map_err(|damage| failure = damage).is_err()
            });
            if let Some(damage) = &failure {
                world.publish(&Notice::PairsUnreadable(id, damage));
            }
            if !has_failed {
                world.send_reply(id, reply);
            }
        });
    }

    fn send_reply(&mut self, id: MemberId, reply: Reply) {
        let hash = reply.ticket.0 ^ reply.index.0 << 20;
        self.trace_server(id, "reply", hash, || {
            format!("ticket {} {}", reply.ticket, brief(&reply.outcome))
        });
        self.sometimes.busy += u64::from(matches!(reply.outcome, Outcome::Failed(Failure::Busy)));
        self.publish(&Notice::Reply(id, &reply));
        if let Some(waiter) = self.server(id).tickets.remove(&reply.ticket) {
            self.defer(|world| waiter(world, Some(reply)));
        }
    }
}

type Deferred = Option<Box<DeferredPairs>>;

/// Calls `visit` with the inline and the deferred pairs of each part of a response, until it
/// returns true. Returns whether it did.
fn visit_pairs(
    outcome: &mut Outcome,
    visit: &mut dyn FnMut(&mut Vec<KeyValue>, &mut Deferred) -> bool,
) -> bool {
    type Visit<'a> = dyn FnMut(&mut Vec<KeyValue>, &mut Deferred) -> bool + 'a;
    fn of_put(put: &mut PutResponse, visit: &mut Visit<'_>) -> bool {
        let mut pairs = Vec::new();
        let stops = visit(&mut pairs, &mut put.deferred);
        put.prev_kv = pairs.pop().or_else(|| put.prev_kv.take());
        stops
    }
    fn of_txn(txn: &mut TxnResponse, visit: &mut Visit<'_>) -> bool {
        txn.responses.iter_mut().any(|response| match response {
            ResponseOp::Range(range) => visit(&mut range.kvs, &mut range.deferred),
            ResponseOp::Put(put) => of_put(put, visit),
            ResponseOp::DeleteRange(delete) => visit(&mut delete.prev_kvs, &mut delete.deferred),
            ResponseOp::Txn(inner) => of_txn(inner, visit),
        })
    }
    match outcome {
        Outcome::Answered(Ok(Answer::Range(range))) => visit(&mut range.kvs, &mut range.deferred),
        Outcome::Done(Ok(Response::Put(put))) => of_put(put, visit),
        Outcome::Done(Ok(Response::DeleteRange(it))) => visit(&mut it.prev_kvs, &mut it.deferred),
        Outcome::Answered(Ok(Answer::Txn(txn))) | Outcome::Done(Ok(Response::Txn(txn))) => {
            of_txn(txn, visit)
        }
        _ => false,
    }
}

/// Reads deferred pairs into `pairs`. The error is `None` if the server rejects the read, because a
/// snapshot has replaced its state.
pub(crate) fn load_pairs(
    kv: &Kv,
    table: &dyn Records,
    pairs: &mut Vec<KeyValue>,
    mut deferred: Deferred,
) -> Result<(), Option<Damage>> {
    while let Some(batch) =
        deferred.as_mut().and_then(|it| it.next_batch(INLINE_SIZE_BYTES_MAX / 4))
    {
        let (stored, rest) = batch.read_stored(table);
        let rest = as_server(Query::Pairs(rest.unwrap_or_default()));
        let Ok(Answer::Pairs(rest)) = kv.query(table, &rest)? else { return Err(None) };
        pairs.extend(
            stored
                .complete(rest)
                .into_iter()
                .map(|row| KeyValue::decode(row).expect("its checksum matches")),
        );
    }
    Ok(())
}
