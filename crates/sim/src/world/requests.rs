//! Delivers client requests to servers, and responses back to clients.

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Ticket};
use kvraft_history::OpName;
use kvraft_kv::{Answer, Command, Origin, Query, RangeResponse, Requester, ResponseOp};
use kvraft_replica::{ClientRequest, Failure, NodeIn, Outcome, Reply, policy::Admission};

use super::{Event, LANE_DELAY, NOTICE_MAX, World};
use crate::{
    checks::{
        fair_shares::Sender,
        history::{Evidence, Sent},
    },
    network::Endpoint,
    run::simulation::TICK,
    types::{config::ClusterConfig, violation::Check},
    workloads::clients::{
        client::{Attempt, AttemptResult, Step, answer_of},
        leased_keys, operations as workload,
        operations::WorkloadRequest,
    },
    world::server::{LaneIn, Waiter},
};

impl World {
    pub(super) fn on_client_wake(&mut self, id: u64) {
        let now = self.now;
        let client = self.clients.get_mut(&id).expect("the client exists");
        let Some(attempt) = client.wake(now, &mut self.evidence.history) else { return };
        let event = Event::Timeout { client: id, attempt: attempt.number };
        // The deadline may already have passed if the client was paused.
        self.heap.push(attempt.deadline.max(now), event);
        let arrivals = self.send(Endpoint::Client(id), Endpoint::Server(attempt.server));
        if let Some(recording) = &mut self.recording {
            recording.on_request_sent(self.now, &attempt, arrivals.is_empty());
        }
        for at in arrivals {
            self.heap.push(at, Event::Request(attempt.clone()));
        }
    }

    pub(super) fn on_request(&mut self, attempt: Attempt) {
        let Attempt { client, number, name, server: id, .. } = attempt;
        let is_open = self.network.is_open(Endpoint::Client(client), Endpoint::Server(id));
        let admission = if is_open { self.admit(id) } else { Admission::Reject };
        let is_awaited = self.clients.get(&client).is_some_and(|client| client.waits_for(number));
        if is_awaited && matches!(admission, Admission::Wait(_)) {
            return self.after(TICK, Event::Request(attempt));
        }
        let is_lost = admission != Admission::Serve || !self.servers[&id].is_up();
        if let Some(recording) = &mut self.recording {
            recording.on_request_arrived(self.now, &attempt, is_lost);
        }
        if !is_open {
            return;
        }
        let now = self.now;
        let server = self.server(id);
        let wall_ms = server.clock.wall_ms(now);
        if is_lost {
            let result = AttemptResult::NotConnected;
            self.after(NOTICE_MAX, Event::Response { client, attempt: number, result });
            return;
        }
        let ticket = server.ticket(Waiter::Client(client, number, name));
        let incarnation = server.incarnation;
        let node = Some(Endpoint::Client(client));
        self.trace.record(self.now, node, "request", ticket.0, || {
            format!("to s{id} ticket {ticket} {:?} {:?}", attempt.request, attempt.session_op)
        });
        let origin = Origin { member: id, incarnation, ticket };
        let by = self.identity_of(client, id);
        let request = request_of(&attempt, origin, wall_ms, &by, &self.config);
        let sender = Sender { user: by.user.clone(), connection: client, ..Sender::default() };
        self.evidence.sent.insert((id, incarnation, ticket), Sent { name, by, failed: false });
        self.schedule_request(id, ticket, sender, request);
        self.wake_if_replaced(id);
        if !is_awaited {
            // The client gave up before the request arrived, so only the server's timeout can
            // cancel it.
            self.schedule_edge_timeout(id, incarnation, ticket);
        }
    }

    /// Submits a request to a running server as its API layer would, with a timeout.
    pub(crate) fn submit_request(&mut self, id: MemberId, ticket: Ticket, request: ClientRequest) {
        self.deliver_to(id, LANE_DELAY, LaneIn::Node(NodeIn::Client { ticket, request }));
        self.schedule_edge_timeout(id, self.servers[&id].incarnation, ticket);
    }

    /// Builds a proposal that a server makes with its own permissions.
    pub(crate) fn own_proposal(
        &self,
        id: MemberId,
        ticket: Ticket,
        request: kvraft_kv::Request,
    ) -> ClientRequest {
        let server = &self.servers[&id];
        let origin = Origin { member: id, incarnation: server.incarnation, ticket };
        let command = Command::new(origin, server.clock.wall_ms(self.now), request);
        ClientRequest::Propose(command.by(Requester::server()).encode())
    }

    /// Schedules the server-side request timeout, which cancels a request that is still pending.
    pub(crate) fn schedule_edge_timeout(
        &mut self,
        server: MemberId,
        incarnation: u64,
        ticket: Ticket,
    ) {
        let time_max = self.config.request_time_max();
        self.after(time_max, Event::Cancel { server, incarnation, ticket });
    }

    pub(crate) fn send_reply(&mut self, id: MemberId, reply: Reply) {
        self.end_scheduled(id, reply.ticket, Some(&reply.outcome));
        let incarnation = self.servers[&id].incarnation;
        let Some(waiter) = self.server(id).tickets.remove(&reply.ticket) else {
            // `MachineLane` and `Node` respond independently, so one may report an unknown outcome
            // while the other's response is in flight. Two definite responses are a violation.
            let is_known = !matches!(reply.outcome, Outcome::Unknown(_));
            if is_known && !self.servers[&id].released.contains(&reply.ticket) {
                let detail = format!("server {id} responded twice to ticket {}", reply.ticket);
                self.checks.fail(Check::ExactlyOnce, detail);
            }
            return;
        };
        match waiter {
            Waiter::Client(client, attempt, name) => {
                if let Some(reply) = self.with_deferred_pairs(id, reply) {
                    self.answer_client(id, (client, attempt, name), reply);
                }
            }
            Waiter::Operator(request) => self.answer_operator(id, request, reply),
            Waiter::Holder(holder, number) => self.answer_holder(id, (holder, number), &reply),
            Waiter::Administrator | Waiter::Policy(_) => {
                if let Outcome::Unknown(_) = reply.outcome {
                    self.server(id).released.insert(reply.ticket);
                }
                if let Waiter::Policy(policy) = waiter {
                    self.on_policy_reply(id, policy, &reply);
                }
            }
            Waiter::Machine(machine) => self.on_replacement_reply(machine, id, &reply),
            Waiter::Stop => self.after(LANE_DELAY, Event::Stop { server: id, incarnation }),
        }
    }

    /// Loads the key-value pairs that a large range response defers until it is sent. Returns
    /// `None` if the server cannot read them.
    fn with_deferred_pairs(&self, id: MemberId, mut reply: Reply) -> Option<Reply> {
        let load = |range: &mut RangeResponse| {
            if range.deferred.is_some() {
                workload::load_deferred(&self.servers[&id].lanes.as_ref()?.machine, range).ok()?;
            }
            Some(())
        };
        match &mut reply.outcome {
            Outcome::Answered(Ok(Answer::Range(range))) => load(range)?,
            Outcome::Done(Ok(kvraft_kv::Response::Txn(txn))) => {
                for response in &mut txn.responses {
                    if let ResponseOp::Range(range) = response {
                        load(range)?;
                    }
                }
            }
            _ => {}
        }
        Some(reply)
    }

    fn answer_client(
        &mut self,
        id: MemberId,
        (client, attempt, name): (u64, u64, OpName),
        reply: Reply,
    ) {
        let incarnation = self.servers[&id].incarnation;
        let digest = reply.ticket.0 ^ reply.index.0 << 20;
        self.trace_server(id, "reply", digest, || {
            format!("to c{client} ticket {} {:?}", reply.ticket, reply.outcome)
        });
        match reply.outcome {
            // `MachineLane` may still respond after `Node` has reported an unknown outcome, so
            // remember the request id to permit that second response.
            Outcome::Unknown(_) => _ = self.server(id).released.insert(reply.ticket),
            Outcome::Failed(failure) => {
                self.sometimes.busy += u64::from(failure == Failure::Busy);
                let sent = self.evidence.sent.get_mut(&(id, incarnation, reply.ticket));
                sent.expect("every client request is recorded in `evidence.sent`").failed = true;
            }
            _ => {}
        }
        if self.config.accounts {
            let is_denied = self.evidence.note_denial((id, incarnation, reply.ticket), &reply);
            self.sometimes.denied += u64::from(is_denied);
        }
        self.check_answer(name, &reply);
        self.check_space_rejection(id, name, &reply.outcome);
        let arrivals = self.send(Endpoint::Server(id), Endpoint::Client(client));
        if let Some(recording) = &mut self.recording {
            let is_lost = arrivals.is_empty();
            recording.on_reply_sent(self.now, id, (client, attempt), &reply.outcome, is_lost);
        }
        for at in arrivals {
            let result = AttemptResult::Reply(reply.clone());
            self.heap.push(at, Event::Response { client, attempt, result });
        }
    }

    /// Checks that all retries of a write with a sequence number get the same response, from any
    /// server.
    fn check_answer(&mut self, name: OpName, reply: &Reply) {
        let is_opening =
            matches!(reply.outcome, Outcome::Done(Ok(kvraft_kv::Response::SessionOpened { .. })));
        let Some(answer) = answer_of(reply).filter(|_| !is_opening) else { return };
        if let Err(detail) = self.evidence.on_answer(name, answer) {
            self.checks.fail(Check::ExactlyOnce, detail);
        }
    }

    /// The time until which an event is deferred because its client is paused.
    pub(super) fn idle_until(&self, event: &Event) -> Option<Instant> {
        let (Event::ClientWake { client }
        | Event::Response { client, .. }
        | Event::Timeout { client, .. }) = event
        else {
            return None;
        };
        let until = self.clients.get(client)?.idle_until();
        (self.now < until).then_some(until)
    }

    pub(crate) fn pause_client(&mut self, id: u64, lasts: Duration) {
        let until = self.now + lasts;
        if let Some(client) = self.clients.get_mut(&id) {
            self.sometimes.client_pauses += 1;
            client.pause_until(until);
        }
    }

    /// Crashes a client, which closes its connections.
    pub(crate) fn crash_client(&mut self, id: u64, down: Duration) {
        let Some(client) = self.clients.get_mut(&id) else { return };
        self.sometimes.client_crashes += 1;
        let waited = client.pending_attempt();
        let seed = self.processes.next_client_seed();
        client.crash(self.now, seed, &mut self.evidence.history);
        client.pause_until(self.now + down);
        if let Some(number) = waited {
            self.sometimes.client_crashes_waiting += 1;
            self.close_stream(id, number);
        }
        self.after(down, Event::ClientWake { client: id });
    }

    pub(super) fn on_timeout(&mut self, id: u64, number: u64) {
        let waits = self.clients.get(&id).is_some_and(|client| client.waits_for(number));
        if !waits {
            return;
        }
        self.close_stream(id, number);
        self.on_response(id, number, &AttemptResult::NoAnswer);
    }

    /// Closes the client's stream for an attempt. If the server receives the close message, it
    /// cancels the request as far as possible.
    fn close_stream(&mut self, id: u64, number: u64) {
        let waited = self.servers.values().find_map(|server| {
            let is_it = |waiter: &Waiter| {
                matches!(waiter, Waiter::Client(client, n, _) if (*client, *n) == (id, number))
            };
            let found = server.tickets.iter().find(|(_, waiter)| is_it(waiter));
            found.map(|(ticket, _)| (server.id, server.incarnation, *ticket))
        });
        if let Some((server, incarnation, ticket)) = waited {
            let ends = (Endpoint::Client(id), Endpoint::Server(server));
            let arrivals = self.network.send(self.now, ends.0, ends.1, 0, &mut self.links.prng);
            if arrivals.is_empty() {
                self.schedule_edge_timeout(server, incarnation, ticket);
            }
            for at in arrivals {
                self.heap.push(at, Event::Cancel { server, incarnation, ticket });
            }
        }
    }

    pub(super) fn on_cancel(&mut self, id: MemberId, incarnation: u64, ticket: Ticket) {
        let server = self.server(id);
        if server.incarnation == incarnation && server.tickets.remove(&ticket).is_some() {
            server.released.insert(ticket);
            self.sometimes.cancelled += 1;
            self.end_scheduled(id, ticket, None);
            let cancel = LaneIn::Node(NodeIn::Cancel(ticket));
            if self.greedy.is_some() {
                // The scheduler may have just sent the request to `Node` with a delay. Delay the
                // cancellation equally, so that it cannot arrive first.
                self.deliver_to(id, LANE_DELAY, cancel);
            } else {
                self.on_deliver(id, incarnation, cancel);
            }
        }
    }

    pub(super) fn on_response(&mut self, id: u64, attempt: u64, result: &AttemptResult) {
        let now = self.now;
        if let (Some(recording), AttemptResult::Reply(_)) = (&mut self.recording, result) {
            recording.on_reply_arrived(now, id, attempt);
        }
        let client = self.clients.get_mut(&id).expect("the client exists");
        let Evidence { history, opened, .. } = &mut self.evidence;
        match client.on_result(now, attempt, result, history, opened) {
            Step::Stale => {}
            Step::Retry(at) => {
                self.sometimes.repeated += 1;
                self.heap.push(at.max(now), Event::ClientWake { client: id });
            }
            Step::Ended => {
                let pause = client.pause();
                self.after(pause, Event::ClientWake { client: id });
            }
        }
    }
}

fn request_of(
    attempt: &Attempt,
    origin: Origin,
    wall_ms: u64,
    by: &Requester,
    config: &ClusterConfig,
) -> ClientRequest {
    if let WorkloadRequest::Do(operation) = &attempt.request
        && !operation.may_write()
    {
        let (query, linearizable) = workload::query(operation);
        let mut query = Box::new(query);
        if *by != Requester::default() {
            query = Box::new(Query::OnBehalfOf { by: by.clone(), query });
        }
        return ClientRequest::Query { query, linearizable };
    }
    let mut request = workload::request(&attempt.request);
    workload::pad_values(&mut request, config.value_size_bytes);
    if config.has_leased_keys() {
        leased_keys::attach(&mut request);
    }
    let mut command = Command::new(origin, wall_ms, request).by(by.clone());
    command.session = attempt.session_op;
    ClientRequest::Propose(command.encode())
}
