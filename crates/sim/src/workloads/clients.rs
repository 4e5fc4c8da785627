//! The plan's clients, which run the production [`Session`](kvraft_session::Session) and record
//! their operations in the history.
//!
//! The history must account for every revision. A change by anything else, such as another workload
//! or an expired lease, is therefore recorded as an operation of client 0 at the moment of its
//! commit. No client can have observed it earlier, and every later request must.

mod client;
mod draw;
mod leased_keys;
mod operations;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Index, Instant, MemberId, Prng, Ticket};
use kvraft_history::{
    Action, Answer as HistoryAnswer, OpName, Operation, Outcome as HistoryOutcome, Place, Role,
    Seen, Shown,
};
use kvraft_kv::{
    Command, Event as WatchEvent, Query, RequestError, Requester, Response, SESSION_TTL_MS_MIN,
};
use kvraft_replica::{
    ClientRequest, Reply,
    policy::{Admission, replicated_read},
};

use self::{
    client::{Attempt, AttemptResult, Client, Step},
    operations::{WorkloadRequest, shown},
};
use super::{administrator::user_of, count_response};
use crate::{
    checks::round_time,
    model::{Model, is_within},
    network::Endpoint,
    plan::{ClientPlan, Fault},
    types::{ClusterConfig, Counter},
    wording::plain,
    world::{Actor, Caller, NOTICE_MAX, Registration, Sender, Signal, Stage, TICK, World},
};

pub(crate) use draw::draw_clients;
pub(crate) use leased_keys::validate_intent;

pub(super) const REGISTRATION: Registration =
    Registration { create: |world| Some(Box::new(Clients::new(world))), ..Registration::EMPTY };

/// The client id of everything but the plan's clients in a history.
const OTHERS: u64 = 0;

/// The key that stands for all keys that the plan's clients never touch.
const OTHER_KEY: &[u8] = b"other";

/// The time allowed for each remaining operation of a client, in addition to its round trips.
const OPERATION_TIME_MAX: Duration = Duration::from_secs(1);

/// The extra time allowed per operation on a lossy network, in attempt timeouts. Up to one in three
/// forwarded requests or responses is lost, and in a short request queue the lost requests block
/// others until they time out.
const LOST_ATTEMPTS_PER_OPERATION: u32 = 4;

/// Checks a client's settings and operations.
pub(crate) fn validate_client(client: &ClientPlan, config: &ClusterConfig) -> Result<(), String> {
    Client::new(client, config.servers, 0)?;
    client.operations.iter().try_for_each(|it| validate_intent(&it.intent, config))
}

/// An event of a client's process. It waits while the process is paused.
enum ClientEvent {
    Wake,
    Response(u64, AttemptResult),
    Timeout(u64),
}

pub(crate) struct Clients {
    all: BTreeMap<u64, Client>,
    prng: Prng,
    /// The operation of each attempt that has reached a server.
    sent: BTreeMap<(MemberId, Ticket), OpName>,
    /// The number, server and request id of each client's latest attempt to reach a server.
    latest: BTreeMap<u64, (u64, MemberId, Ticket)>,
    /// The deadline of each client's pending attempt, if the fault phase may have lost it.
    lost_until: BTreeMap<u64, Instant>,
    /// The ranges that the clients read or write.
    ranges: BTreeSet<(Bytes, Bytes)>,
}

impl Actor for Clients {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match *signal {
            Signal::Stage(Stage::Faults) => {
                self.all
                    .iter()
                    .for_each(|(id, it)| schedule(world, it.pause(), *id, ClientEvent::Wake));
                self.note_clients(world);
            }
            Signal::Stage(Stage::Quorum) => self.grant_reserves(world),
            Signal::Committed(index) => self.on_committed(world, index),
            Signal::MembersChanged => {
                let members = world.members_in_use();
                self.all.values_mut().for_each(|client| client.repoint(&members, &mut self.prng));
                self.note_clients(world);
            }
            Signal::Asleep(id) => {
                self.all
                    .values_mut()
                    .filter(|it| it.only_reads())
                    .for_each(|it| it.redirect_to(id));
                self.note_clients(world);
            }
            Signal::Fault(_, Fault::ClientCrash { client, down }) => {
                self.crash(world, client, down)
            }
            Signal::Fault(_, Fault::ClientPause { client, lasts }) => {
                if let Some(client) = self.all.get_mut(&client) {
                    world.counts.add(Counter::ClientPauses, 1);
                    client.pause_until(world.now + lasts);
                }
            }
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<&'static str> {
        let is_served = |it: &Client| match world.stage {
            Stage::Quorum => !world.repairs.is_partial && it.contacts_only(&world.repairs.repaired),
            stage => stage == Stage::Recovery,
        };
        self.all
            .values()
            .any(|it| !it.is_done() && is_served(it))
            .then_some("a client is not served")
    }

    /// Clients run concurrently, so the slowest determines the time.
    fn time_needed(&self, world: &World) -> Duration {
        let lost = if world.config.network.loss_ppm > 0 { LOST_ATTEMPTS_PER_OPERATION } else { 0 };
        let for_client = |(id, it): (&u64, &Client)| {
            // A write that is refused for lack of space is retried until the operation times out.
            let is_limited = world.config.quota > 0 || world.config.disk_reserve > 0;
            let refused = if is_limited { it.operation_timeout() } else { Duration::ZERO };
            let for_one =
                OPERATION_TIME_MAX + round_time(world) * 4 + it.timeout() * lost + refused;
            let lost_until = self.lost_until.get(id).copied().unwrap_or_default();
            let paused = it.idle_until().max(lost_until).since(world.now) + it.pauses_left();
            paused + for_one.saturating_mul(u32::try_from(it.left()).unwrap_or(u32::MAX))
        };
        self.all.iter().map(for_client).max().unwrap_or_default()
    }

    fn describe(&self) -> String {
        let waiting = self.all.values().filter(|client| !client.is_done());
        waiting.map(Client::describe).collect::<Vec<_>>().join("; ")
    }
}

fn schedule(world: &mut World, delay: Duration, id: u64, event: ClientEvent) {
    world.later(delay, move |it: &mut Clients, world| it.on_event(world, id, event));
}

impl Clients {
    fn new(world: &World) -> Self {
        let prng = world.root.fork("sessions");
        let plans = world.plan.clients();
        let create = |plan: &ClientPlan| {
            let seed = prng.fork(&format!("client {}", plan.id)).next_u64();
            (
                plan.id,
                Client::new(plan, world.config.servers, seed).expect("the plan was validated"),
            )
        };
        let actions = plans.iter().flat_map(|it| &it.operations).flat_map(|it| it.intent.actions());
        let ranges = actions.map(|action| match action {
            Action::Put { key, .. } => (key, Bytes::new()),
            Action::Range { key, end } | Action::Delete { key, end } => {
                (key, end.unwrap_or_default())
            }
        });
        let all = plans.iter().map(create).collect();
        Self {
            all,
            prng,
            sent: BTreeMap::new(),
            latest: BTreeMap::new(),
            lost_until: BTreeMap::new(),
            ranges: ranges.collect(),
        }
    }

    /// The servers to which clients are pinned.
    pub(crate) fn homes(&self) -> Vec<MemberId> {
        self.all.values().filter_map(Client::pinned_to).collect()
    }

    /// The number of operations that each client has not started.
    pub(crate) fn unstarted_counts(&self) -> BTreeMap<u64, usize> {
        self.all.iter().map(|(id, client)| (*id, client.unstarted_count())).collect()
    }

    fn client(&mut self, id: u64) -> &mut Client {
        self.all.get_mut(&id).expect("the client exists")
    }

    fn note_clients(&self, world: &mut World) {
        for ClientPlan { id, home, session, .. } in world.plan.clients() {
            let moved = self.all[id].pinned_to().filter(|server| server != home).map(|server| {
                format!("client {id} was moved to server {server} by a membership change or a `sleep` fault")
            });
            world.notes.set(("moved", *id), moved);
            let least = Duration::from_millis(SESSION_TTL_MS_MIN);
            let extended = || {
                format!(
                    "the session of client {id} was extended to the minimum of {}",
                    plain(&least)
                )
            };
            world
                .notes
                .set(("session", *id), session.is_some_and(|ttl| ttl < least).then(extended));
        }
    }

    /// Queues the operations that run only after the fault phase, on repaired servers.
    fn grant_reserves(&mut self, world: &mut World) {
        for (id, client) in &mut self.all {
            if !client.contacts_only(&world.repairs.repaired) {
                let note = || {
                    format!(
                        "client {id} skipped its reserve operations: one of its servers was not repaired"
                    )
                };
                world.notes.set(("reserve", *id), client.has_reserve().then(note));
            } else if let Some(pause) = client.grant() {
                schedule(world, pause, *id, ClientEvent::Wake);
            }
        }
    }

    fn on_event(&mut self, world: &mut World, id: u64, event: ClientEvent) {
        let until = self.all[&id].idle_until();
        match event {
            _ if world.now < until => schedule(world, until.since(world.now), id, event),
            ClientEvent::Wake => self.on_wake(world, id),
            ClientEvent::Response(attempt, result) => self.on_response(world, id, attempt, &result),
            ClientEvent::Timeout(attempt) if self.all[&id].waits_for(attempt) => {
                self.close_stream(world, id, attempt);
                self.on_response(world, id, attempt, &AttemptResult::NoAnswer);
            }
            ClientEvent::Timeout(_) => {}
        }
    }

    fn on_wake(&mut self, world: &mut World, id: u64) {
        let Some(attempt) = self.client(id).wake(world.now, &mut world.history) else { return };
        // The deadline may already have passed if the client was paused.
        let time_left = attempt.deadline.since(world.now);
        schedule(world, time_left, id, ClientEvent::Timeout(attempt.number));
        if world.stage == Stage::Faults {
            self.lost_until.insert(id, attempt.deadline);
        }
        let delay = world.send(Endpoint::Client(id), Endpoint::Server(attempt.server));
        if let Some(recording) = &mut world.recording {
            let what = attempt.request.describe();
            recording.on_request_sent(
                world.now,
                (attempt.name, attempt.number),
                attempt.server,
                what,
                delay.is_none(),
            );
        }
        if let Some(delay) = delay {
            world.later(delay, |it: &mut Self, world| it.on_arrival(world, attempt));
        }
    }

    fn on_arrival(&mut self, world: &mut World, attempt: Attempt) {
        let Attempt { client, number, name, server: id, .. } = attempt;
        let is_open = world.network.is_open(Endpoint::Client(client), Endpoint::Server(id));
        let admission = if is_open { world.admit(id) } else { Admission::Reject };
        let is_awaited = self.all[&client].waits_for(number);
        if is_awaited && matches!(admission, Admission::Wait(_)) {
            return world.later(TICK, |it: &mut Self, world| it.on_arrival(world, attempt));
        }
        let is_lost = admission != Admission::Serve || !world.servers[&id].is_up();
        if let Some(recording) = &mut world.recording {
            recording.on_request_arrived(world.now, id, (client, number), is_lost);
        }
        if is_lost {
            if is_open {
                schedule(
                    world,
                    NOTICE_MAX,
                    client,
                    ClientEvent::Response(number, AttemptResult::NotConnected),
                );
            }
            return;
        }
        let ticket =
            world.ticket(id, move |world, reply| respond(world, id, (client, number), reply));
        world.trace.record(world.now, Some(Endpoint::Client(client)), "request", ticket.0, || {
            let session =
                attempt.session_op.map(|it| format!(", session {} op {}", it.client, it.op));
            let what = attempt.request.describe();
            format!("asks server{id}: {what} (ticket {ticket}{})", session.unwrap_or_default())
        });
        self.sent.insert((id, ticket), name);
        let by = world.identity(id, user_of(client));
        let sender = Sender { user: by.user.clone(), connection: client, ..Sender::default() };
        let request = request_of(world, &attempt, ticket, by);
        let caller = Caller { sender: Some(sender), operation: Some(name) };
        if is_awaited {
            self.latest.insert(client, (number, id, ticket));
            world.submit_untimed(id, ticket, request, caller);
        } else {
            // The client gave up before the request arrived, so only the server's timeout can
            // cancel it.
            world.submit(id, ticket, request, caller);
        }
        world.wake_if_replaced(id);
    }

    fn on_response(&mut self, world: &mut World, id: u64, attempt: u64, result: &AttemptResult) {
        if let (Some(recording), AttemptResult::Reply(_)) = (&mut world.recording, result) {
            recording.on_reply_arrived(world.now, id, attempt);
        }
        if self.all[&id].waits_for(attempt) {
            self.lost_until.remove(&id);
        }
        let client = self.client(id);
        match client.on_result(world.now, attempt, result, &mut world.history) {
            Step::Stale => {}
            Step::Retry(at) => {
                world.counts.add(Counter::Repeated, 1);
                schedule(world, at.since(world.now), id, ClientEvent::Wake);
            }
            Step::Ended => {
                if let AttemptResult::Reply(reply) = result {
                    count_response(world, &reply.outcome);
                }
                schedule(world, client.pause(), id, ClientEvent::Wake);
            }
        }
    }

    /// Crashes a client, which closes its connections.
    fn crash(&mut self, world: &mut World, id: u64, down: Duration) {
        let Some(client) = self.all.get_mut(&id) else { return };
        world.counts.add(Counter::ClientCrashes, 1);
        self.lost_until.remove(&id);
        let waited = client.pending_attempt();
        client.crash(world.now, self.prng.next_u64(), &mut world.history);
        client.pause_until(world.now + down);
        if let Some(number) = waited {
            world.counts.add(Counter::ClientCrashesWaiting, 1);
            self.close_stream(world, id, number);
        }
        schedule(world, down, id, ClientEvent::Wake);
    }

    /// Closes the client's stream for an attempt. The server cancels the request as far as possible
    /// when it learns of that, or at its own timeout.
    fn close_stream(&self, world: &mut World, id: u64, number: u64) {
        let Some(&(_, server, ticket)) = self.latest.get(&id).filter(|it| it.0 == number) else {
            return;
        };
        let delay = world.send(Endpoint::Client(id), Endpoint::Server(server));
        world.cancel_after(
            delay.unwrap_or_else(|| world.config.request_time_max()),
            server,
            ticket,
        );
    }

    /// Records in the history where an operation took effect, or what anything else has changed.
    fn on_committed(&self, world: &mut World, index: Index) {
        let model = &world.ledger.model;
        let history = &mut world.history;
        let now = world.now;
        let Some(effect) = model.effect(index).filter(|it| !it.is_duplicate) else { return };
        let origin = effect.command.origin;
        let place = Place { order: index.0, role: Role::Executed };
        if let Some(name) = self.sent.get(&(origin.member, origin.ticket)) {
            let is_compaction = matches!(
                effect.result,
                Ok(Response::Compact(_))
                    | Err(RequestError::Compacted | RequestError::FutureRevision)
            );
            if is_compaction || effect.writes_keys() {
                history.place(now, *name, place);
            }
        } else if world.stage < Stage::Verdict
            && !self.all.is_empty()
            && let Some((operation, seen)) = self.change_of(model, index)
        {
            let name = OpName { client: OTHERS, op: index.0 };
            history.invoke(now, name, operation);
            history.complete(now, name, HistoryOutcome::Ok(seen));
            history.place(now, name, place);
        }
    }

    /// The operation that has the same effect for the plan's clients as the entry at `index`.
    fn change_of(&self, model: &Model, index: Index) -> Option<(Operation, Seen)> {
        let before = model.at(Index(index.0 - 1))?;
        let after = model.at(index)?;
        let seen = |answers| Seen { revision: after.revision, succeeded: true, answers };
        // A compaction at revision 0 removes nothing, and a history starts in that state.
        if after.compacted > before.compacted.max(0) {
            return Some((
                Operation::Compact { revision: after.compacted },
                seen(vec![HistoryAnswer::Compacted]),
            ));
        }
        let is_used =
            |key: &[u8]| self.ranges.iter().any(|(first, end)| is_within(key, first, end));
        let mut events = model.events(before.revision + 1, after.revision).peekable();
        events.peek()?;
        let change = |event: &WatchEvent| match (event.is_delete, shown(&event.kv)) {
            (true, Shown { key, .. }) => {
                (Action::Delete { key, end: None }, HistoryAnswer::Deleted(1))
            }
            (false, Shown { key, value, .. }) => (Action::Put { key, value }, HistoryAnswer::Put),
        };
        let hides_keys = !is_used(OTHER_KEY);
        let (mut then, mut answers): (Vec<_>, Vec<_>) =
            events.filter(|it| !hides_keys || is_used(&it.kv.key)).map(change).unzip();
        if then.is_empty() {
            then.push(Action::Put {
                key: Bytes::from_static(OTHER_KEY),
                value: index.to_string().into(),
            });
            answers.push(HistoryAnswer::Put);
        }
        let operation = match then.len() {
            1 => Operation::One(then.remove(0)),
            _ => Operation::Txn { conditions: Vec::new(), then, otherwise: Vec::new() },
        };
        Some((operation, seen(answers)))
    }
}

/// Sends a server's response to a client. Without one, the client notices its closed stream.
fn respond(world: &mut World, id: MemberId, (client, attempt): (u64, u64), reply: Option<Reply>) {
    let Some(reply) = reply else {
        let delay = world.notice_delay(client);
        return schedule(
            world,
            delay,
            client,
            ClientEvent::Response(attempt, AttemptResult::NoAnswer),
        );
    };
    let delay = world.send(Endpoint::Server(id), Endpoint::Client(client));
    if let Some(recording) = &mut world.recording {
        recording.on_reply_sent(world.now, id, (client, attempt), &reply.outcome, delay.is_none());
    }
    if let Some(delay) = delay {
        schedule(world, delay, client, ClientEvent::Response(attempt, AttemptResult::Reply(reply)));
    }
}

fn request_of(
    world: &mut World,
    attempt: &Attempt,
    ticket: Ticket,
    by: Requester,
) -> ClientRequest {
    if let WorkloadRequest::Do(operation) = &attempt.request
        && !operation.may_write()
    {
        let (query, linearizable) = operations::query(operation);
        if let Query::Range(range) = &query
            && linearizable
            && world.config.replicates_reads
            && let Some(request) = replicated_read(range)
        {
            world.counts.add(Counter::ReadReplicated, 1);
            let command = world.command(attempt.server, ticket, request, by);
            return ClientRequest::Propose(command.encode());
        }
        let query = Box::new(Query::OnBehalfOf { by, query: Box::new(query) });
        return ClientRequest::Query { query, linearizable };
    }
    let mut request = operations::request(&attempt.request);
    operations::pad_values(&mut request, world.config.value_size_bytes);
    if world.config.has_leased_keys() {
        leased_keys::attach(&mut request);
    }
    let command = world.command(attempt.server, ticket, request, by);
    ClientRequest::Propose(Command { session: attempt.session_op, ..command }.encode())
}
