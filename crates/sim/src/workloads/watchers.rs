//! Clients that watch despite faults. Each has one stream with a changing set of watchers, and
//! resumes them on another server when the stream is lost.
//!
//! A stream is modelled as a connection: messages arrive in order, and a loss closes it. The server
//! sends its queued responses together, once the client has consumed the previous ones.

use std::{collections::VecDeque, time::Duration};

use kvraft_base::{Instant, MemberId, Prng, Revision};
use kvraft_kv::{WatchIn, WatchOptions, WatchOutbox, WatchRequest, WatchResponse};
use kvraft_replica::LaneIn;

use super::endpoints;
use crate::{
    checks::{WatchFlushed, round_time},
    model::{Model, is_watched},
    network::Endpoint,
    plan::Milestone,
    types::Counter,
    wording::plain,
    world::{Actor, LANE_DELAY, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| (world.config.watchers > 0).then(|| Box::new(Watchers::new(world)) as _),
    ..Registration::EMPTY
};

/// The range of intervals at which a client checks its stream.
const CHECK_INTERVAL_RANGE: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_millis(500));

/// A client switches servers after this many checks without a response, plus the time that a
/// response needs.
const SILENT_COUNT_MAX: u32 = 6;

const WATCHER_COUNT_MAX: u64 = 5;

/// Overlapping ranges and single keys of the other workloads.
const SPANS: [(&str, &str); 9] = [
    ("\0", "\0"),
    ("k", "l"),
    ("k0", ""),
    ("k1", "k4"),
    ("/", "0"),
    ("/a/", "/a0"),
    ("/a/", "/a/0020"),
    ("/a/0000", ""),
    ("/a/0001", "\0"),
];

#[derive(Debug)]
struct Connection {
    stream: u64,
    server: MemberId,
    incarnation: u64,
    /// The arrival times of the last request and of the last response.
    last_arrivals: [Instant; 2],
    last_response_at: Instant,
    is_lost: bool,
    /// The id of the next watcher, or 0 if the server assigns the ids.
    id_next: i64,
    /// The latest start that a watcher of this stream has asked for.
    start_revision_max: i64,
    /// The server's side of the stream.
    queued: Vec<WatchResponse>,
    outbox: WatchOutbox,
    /// Whether the server may send, and has nothing queued.
    is_idle: bool,
    /// Whether the client has received responses that it has not consumed yet.
    has_unconsumed: bool,
}

#[derive(Debug)]
struct Watch {
    /// The request. Its start is the next expected revision, or 0 before the first response.
    request: WatchRequest,
    /// The id on the current stream, once the server has confirmed it.
    id: Option<i64>,
}

#[derive(Debug)]
struct WatchClient {
    number: usize,
    prng: Prng,
    connection: Option<Connection>,
    /// The watchers, in the order of their requests.
    watches: Vec<Watch>,
    /// Whether the client consumes responses only at its periodic checks, instead of on arrival.
    is_slow: bool,
}

#[derive(Debug)]
struct Watchers {
    all: Vec<WatchClient>,
    stream_count: u64,
}

impl Actor for Watchers {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        match signal {
            Signal::Stage(Stage::Faults) => {
                (0..self.all.len()).for_each(|number| self.on_wake(world, number))
            }
            Signal::Milestone(id, Milestone::Prolong) => self.watch_on(world, *id),
            Signal::Ended(id) => {
                let connections = self.all.iter_mut().filter_map(|it| it.connection.as_mut());
                connections.for_each(|it| it.is_lost |= it.server == *id);
            }
            Signal::Watch(server, stream, response) => {
                let is_owner = |it: &&mut WatchClient| {
                    it.connection.as_ref().is_some_and(|it| {
                        (it.server, it.stream) == (*server, *stream) && !it.is_lost
                    })
                };
                if let Some(client) = self.all.iter_mut().find(is_owner) {
                    client.on_queued(world, response.clone());
                }
            }
            _ => {}
        }
    }

    fn awaits(&self, world: &World) -> Option<&'static str> {
        let is_due = matches!(world.stage, Stage::Recovery | Stage::Service);
        (is_due && self.all.iter().any(|it| it.is_behind(&world.ledger.model)))
            .then_some("a watcher does not catch up")
    }

    /// A slow client may take one response per check.
    fn time_needed(&self, world: &World) -> Duration {
        if self.awaits(world).is_none() {
            return Duration::ZERO;
        }
        let starts =
            self.all.iter().flat_map(|client| &client.watches).map(|it| it.request.start_revision);
        let behind: i64 =
            starts.map(|start| (world.ledger.model.newest().revision - start).max(0)).sum();
        (CHECK_INTERVAL_RANGE.1 + round_time(world))
            .saturating_mul(u32::try_from(behind).unwrap_or(u32::MAX))
    }

    fn describe(&self) -> String {
        plain(&self.all.iter().map(|it| (&it.connection, &it.watches)).collect::<Vec<_>>())
    }
}

impl Watchers {
    fn new(world: &World) -> Self {
        let client = |(number, _)| {
            let mut prng = world.root.fork(&format!("watcher {number}"));
            let is_slow = prng.chance(1, 4);
            let mut client =
                WatchClient { number, prng, connection: None, watches: Vec::new(), is_slow };
            (0..client.prng.between(1, WATCHER_COUNT_MAX)).for_each(|_| client.add_watch(0));
            client
        };
        Self { all: (0..world.config.watchers).enumerate().map(client).collect(), stream_count: 0 }
    }

    /// Makes the first client create a watcher on this server.
    fn watch_on(&mut self, world: &mut World, server: MemberId) {
        let client = &mut self.all[0];
        match &client.connection {
            Some(open) if open.server == server && !open.is_lost => {
                client.replace_watch(world, open.stream)
            }
            _ => {
                // Only a watcher without a start revision must outlive compactions.
                client.watches.remove(0);
                client.add_watch(0);
                self.stream_count += 1;
                client.connect(world, self.stream_count, &[server]);
            }
        }
    }

    /// Reconnects, or changes the watchers and requests a progress notification.
    fn on_wake(&mut self, world: &mut World, number: usize) {
        let client = &mut self.all[number];
        let (least, most) = CHECK_INTERVAL_RANGE;
        let is_changing = world.stage == Stage::Faults;
        let patience = most * SILENT_COUNT_MAX / 2 + round_time(world);
        let is_usable = |it: &&Connection| {
            !it.is_lost
                && world.now.since(it.last_response_at) < patience
                && is_served(world, it.server)
        };
        let stream = client.connection.as_ref().filter(is_usable).map(|it| it.stream);
        let drops_stream = stream.is_some() && is_changing && client.prng.chance(1, 20);
        match stream {
            Some(stream) if !drops_stream => {
                client.consume(world);
                if is_changing && client.prng.chance(1, 4) {
                    client.replace_watch(world, stream);
                }
                if is_changing && client.prng.chance(1, 30) {
                    client.create_invalid(world, stream);
                }
                if !is_changing || client.prng.chance(1, 2) {
                    client.send(world, WatchIn::Progress { stream, revision: Revision(0) });
                }
            }
            _ => {
                self.stream_count += 1;
                client.connect(world, self.stream_count, &world.servers_in_use());
            }
        }
        let pause = client.prng.duration(least, most);
        world.later(pause, move |it: &mut Self, world| it.on_wake(world, number));
    }
}

/// Whether a server is up. After the faults it must also be a member, because others receive no
/// events.
fn is_served(world: &World, id: MemberId) -> bool {
    world.servers[&id].is_up()
        && (world.stage < Stage::Recovery || world.members_in_use().contains(&id))
}

impl WatchClient {
    fn endpoint(&self) -> Endpoint {
        Endpoint::Client(endpoints::WATCHERS + self.number as u64)
    }

    /// Whether the client still lacks an event or a progress notification. As in etcd, a stream gets
    /// no such notification while one of its watchers starts in the future.
    fn is_behind(&self, model: &Model) -> bool {
        let revision = model.newest().revision;
        let gets_progress =
            self.connection.as_ref().is_none_or(|it| it.start_revision_max <= revision);
        self.watches.iter().map(|it| &it.request).filter(|it| it.start_revision <= revision).any(
            |request| {
                gets_progress
                    || model
                        .events(request.start_revision, revision)
                        .any(|event| is_watched(request, event))
            },
        )
    }

    fn add_watch(&mut self, start_revision: i64) {
        let (key, range_end) = self.prng.one_of(&SPANS);
        let filter = self.prng.below(8);
        let request = WatchRequest {
            key: key.into(),
            range_end: range_end.into(),
            start_revision,
            watch_id: 0,
            prev_kv: self.prng.chance(1, 2),
            progress_notify: self.prng.chance(1, 3),
            fragment: self.prng.chance(1, 3),
            no_put: filter == 0,
            no_delete: filter == 1,
        };
        // Watchers with equal requests share their responses.
        let request = match self.watches.last() {
            Some(twin) if self.prng.chance(1, 3) => {
                WatchRequest { start_revision, ..twin.request.clone() }
            }
            _ => request,
        };
        self.watches.push(Watch { request, id: None });
    }

    /// Cancels a watcher, and adds one that may start in the past.
    fn replace_watch(&mut self, world: &mut World, stream: u64) {
        let Some(watch_id) = self.prng.pick(&self.watches).and_then(|it| it.id) else { return };
        self.watches.retain(|it| it.id != Some(watch_id));
        self.send(world, WatchIn::Cancel { stream, watch_id });
        let past = world.ledger.model.newest().revision + 1 - self.prng.below(40).cast_signed();
        let start = if self.prng.chance(1, 2) { past.max(1) } else { 0 };
        self.add_watch(start);
        self.create(world, self.watches.len() - 1);
    }

    /// Requests a watcher with an empty range or a negative start.
    fn create_invalid(&mut self, world: &mut World, stream: u64) {
        let (range_end, start_revision) = self.prng.one_of(&[("j", 0), ("k", 0), ("l", -1)]);
        let key = "k".into();
        let range_end = range_end.into();
        let request = WatchRequest { key, range_end, start_revision, ..WatchRequest::default() };
        self.send(world, WatchIn::Create { stream, request, revision: Revision(0) });
    }

    fn connect(&mut self, world: &mut World, stream: u64, servers: &[MemberId]) {
        if let Some(old) = &self.connection {
            self.send(world, WatchIn::Close(old.stream));
        }
        let server = self.prng.pick(servers).copied();
        self.connection = server.filter(|id| is_served(world, *id)).map(|server| Connection {
            stream,
            server,
            incarnation: world.servers[&server].incarnation,
            last_arrivals: [world.now; 2],
            last_response_at: world.now,
            is_lost: false,
            id_next: self.prng.one_of(&[0, 7]),
            start_revision_max: 0,
            queued: Vec::new(),
            outbox: WatchOutbox::new(self.prng.one_of(&[
                300,
                1_000,
                WatchOptions::LARGE_SIZE_BYTES,
            ])),
            is_idle: true,
            has_unconsumed: false,
        });
        (0..self.watches.len()).for_each(|at| self.create(world, at));
    }

    fn create(&mut self, world: &mut World, at: usize) {
        let Some(connection) = &mut self.connection else { return };
        let watch = &mut self.watches[at];
        let stream = connection.stream;
        watch.id = None;
        watch.request.watch_id = connection.id_next;
        connection.start_revision_max =
            connection.start_revision_max.max(watch.request.start_revision);
        connection.id_next += i64::from(connection.id_next > 0);
        world.counts.add(Counter::WatchesResumed, u64::from(watch.request.start_revision > 0));
        let request = watch.request.clone();
        self.send(world, WatchIn::Create { stream, request, revision: Revision(0) });
    }

    /// Reports all responses received so far as consumed.
    fn consume(&mut self, world: &mut World) {
        let Some(Connection { server, has_unconsumed, .. }) = &mut self.connection else { return };
        let server = Endpoint::Server(*server);
        if std::mem::take(has_unconsumed)
            && let Some(delay) = self.transmit(world, self.endpoint(), server)
        {
            self.later(world, delay, Self::flush);
        }
    }

    /// Runs `act` after `delay`, unless the client has another stream by then.
    fn later(
        &self,
        world: &mut World,
        delay: Duration,
        act: impl FnOnce(&mut Self, &mut World) + Send + 'static,
    ) {
        let stream_of = |client: &Self| client.connection.as_ref().map(|it| it.stream);
        let number = self.number;
        let stream = stream_of(self);
        world.later(delay, move |it: &mut Watchers, world| {
            if stream_of(&it.all[number]) == stream {
                act(&mut it.all[number], world);
            }
        });
    }

    /// Sends a message in one direction of the connection. Returns its delay, unless it is lost.
    fn transmit(&mut self, world: &mut World, from: Endpoint, to: Endpoint) -> Option<Duration> {
        let delay = world.send(from, to);
        let connection = self.connection.as_mut()?;
        connection.is_lost |= delay.is_none();
        let last = &mut connection.last_arrivals[usize::from(from.is_server())];
        *last = (world.now + delay?).max(*last);
        Some(last.since(world.now))
    }

    fn send(&mut self, world: &mut World, mut input: WatchIn) {
        let Some(&Connection { server, incarnation, .. }) = self.connection.as_ref() else {
            return;
        };
        let Some(delay) = self.transmit(world, self.endpoint(), Endpoint::Server(server)) else {
            return;
        };
        world.after(delay, move |world| {
            // The server adds its own current revision to these requests.
            if let WatchIn::Create { revision, .. } | WatchIn::Progress { revision, .. } =
                &mut input
            {
                *revision = world
                    .servers
                    .lanes(server)
                    .map_or(Revision(0), |it| it.machine.kv().revision());
            }
            world.on_deliver(server, incarnation, LaneIn::Watch(input));
        });
    }

    /// Queues a response of the server's hub. `None` evicts the stream.
    fn on_queued(&mut self, world: &mut World, response: Option<WatchResponse>) {
        let Some(connection) = &mut self.connection else { return };
        let Some(response) = response else { return connection.is_lost = true };
        connection.queued.push(response);
        if std::mem::take(&mut connection.is_idle) {
            self.later(world, LANE_DELAY, Self::flush);
        }
    }

    /// Sends the queued responses through the production code that merges and splits them.
    fn flush(&mut self, world: &mut World) {
        let Some(it) = self.connection.as_mut().filter(|it| !it.is_lost) else { return };
        if it.queued.is_empty() {
            return it.is_idle = true;
        }
        let stream = it.stream;
        let server = it.server;
        let queued = std::mem::take(&mut it.queued);
        let mut backlog = VecDeque::from(queued.clone());
        let mut reported_bytes = Vec::new();
        let next = || it.outbox.next(&mut backlog, &mut |size| reported_bytes.push(size));
        let sent = std::iter::from_fn(next).collect();
        let flushed = WatchFlushed { queued, sent, reported_bytes };
        world.report(&flushed);
        for size_bytes in flushed.reported_bytes {
            world.deliver_to(
                server,
                LANE_DELAY,
                LaneIn::Watch(WatchIn::Sent { stream, size_bytes }),
            );
        }
        if let Some(delay) = self.transmit(world, Endpoint::Server(server), self.endpoint()) {
            self.later(world, delay, move |client, world| {
                client.on_responses(world, &flushed.sent)
            });
        }
    }

    fn on_responses(&mut self, world: &mut World, responses: &[WatchResponse]) {
        let Some(connection) = &mut self.connection else { return };
        connection.last_response_at = world.now;
        connection.has_unconsumed = true;
        if !self.is_slow {
            self.consume(world);
        }
        responses.iter().for_each(|response| self.on_response(world, response));
    }

    fn on_response(&mut self, world: &mut World, response: &WatchResponse) {
        if response.created && response.canceled {
            return;
        }
        if response.created
            && let Some(watch) = self.watches.iter_mut().find(|it| it.id.is_none())
        {
            watch.id = Some(response.watch_id);
            if watch.request.start_revision == 0 {
                watch.request.start_revision = response.revision + 1;
            }
        }
        let is_meant = |it: &Watch| {
            it.id.is_some_and(|id| {
                [id, -1].contains(&response.watch_id) || response.also.contains(&id)
            })
        };
        if response.canceled {
            let Some(at) = self.watches.iter().position(is_meant) else { return };
            let mut watch = self.watches.remove(at);
            watch.request.start_revision = response.compact_revision;
            self.watches.push(watch);
            self.create(world, self.watches.len() - 1);
        } else if !response.created && !response.fragment {
            for Watch { request, .. } in self.watches.iter_mut().filter(|it| is_meant(it)) {
                request.start_revision = request.start_revision.max(response.revision + 1);
            }
        }
    }
}
