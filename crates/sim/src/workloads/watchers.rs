//! Clients that watch despite faults. Each resumes on another server when its stream is lost.
//!
//! Their responses are checked against the log: every event arrives once, in order and in whole
//! revisions, and no progress notification precedes the events that it covers.
//!
//! A stream is modelled as a connection: messages arrive in order, and a loss closes it.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, MemberId, Prng, Revision};
use kvraft_kv::{
    Event as WatchEvent, KeyValue, WatchIn, WatchRequest, WatchResponse, decode_events,
};

use crate::network::Endpoint;
use crate::{
    checks::states::States,
    types::{sometimes::Sometimes, violation::Check},
    world::{Event, World, server::LaneIn},
};

/// The first client endpoint number reserved for watchers.
const ENDPOINT_FIRST: u64 = 2_000;
/// The range of intervals at which a watcher checks its stream.
const CHECK_INTERVAL_RANGE: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_millis(500));
/// A watcher switches servers after this many checks without a response.
const SILENT_COUNT_MAX: u32 = 6;

#[derive(Debug)]
pub(crate) enum WatcherEvent {
    /// A watcher checks its stream.
    Wake { watcher: usize },
    /// A watcher's request arrives at its server. The server adds its own current revision to
    /// create and progress requests.
    Request { server: MemberId, incarnation: u64, input: WatchIn },
    /// A response arrives at a watcher.
    Response { watcher: usize, stream: u64, response: WatchResponse },
}

#[derive(Clone, Copy, Debug)]
struct Connection {
    stream: u64,
    server: MemberId,
    incarnation: u64,
    /// Whether the watch requests previous values.
    with_prev: bool,
    /// The arrival time of the last response. Later responses are scheduled after it, to keep them
    /// in order.
    last_arrival: Instant,
    is_lost: bool,
}

#[derive(Debug)]
struct Watcher {
    prng: Prng,
    key: Bytes,
    range_end: Bytes,
    connection: Option<Connection>,
    /// The next expected revision, or `None` before the watch has started.
    next: Option<i64>,
    silent_count: u32,
    /// Whether the watcher consumes responses only at its periodic checks, instead of on arrival.
    is_slow: bool,
    /// The size of the responses that it has not consumed yet, in bytes.
    unconsumed: usize,
}

impl Watcher {
    fn new(id: u64, prng: &Prng) -> Self {
        let mut prng = prng.fork(&format!("watcher {id}"));
        let spans = [("k", "l"), ("k0", ""), ("\0", "\0"), ("k1", "k4")];
        let (key, range_end) = *prng.pick(&spans).expect("the list is not empty");
        let is_slow = prng.chance(1, 4);
        let (key, range_end, connection) = (key.into(), range_end.into(), None);
        Self {
            prng,
            key,
            range_end,
            connection,
            next: None,
            silent_count: 0,
            is_slow,
            unconsumed: 0,
        }
    }

    fn wants(&self, event: &WatchEvent) -> bool {
        let key = &event.kv.key;
        match self.range_end.as_ref() {
            [] => *key == self.key,
            [0] => self.key <= *key,
            end => self.key <= *key && key.as_ref() < end,
        }
    }

    /// Advances the watcher past revisions that were compacted. Fails if the server could have
    /// delivered them.
    fn skip_compacted(&mut self, compacted: i64, states: &States) -> Result<(), String> {
        let newest = states.compacted();
        if self.next.is_none_or(|next| next < compacted) && compacted <= newest {
            self.next = Some(compacted);
            return Ok(());
        }
        let next = self.next;
        Err(format!(
            "wrongly cancelled as compacted at {compacted}; the log is compacted at {newest}, \
             and the next revision is {next:?}"
        ))
    }

    fn lose_connection(&mut self) {
        if let Some(connection) = &mut self.connection {
            connection.is_lost = true;
        }
    }

    /// Checks a response against the replayed log.
    fn check(
        &mut self,
        response: &WatchResponse,
        states: &States,
        sometimes: &mut Sometimes,
    ) -> Result<(), String> {
        let received = decode_events(&response.events).map_err(|error| error.to_string())?;
        let from = match self.next {
            Some(next) => next,
            None if response.created => {
                self.next = Some(response.revision + 1);
                return Ok(());
            }
            None => return Err("received a response before the watch was created".to_owned()),
        };
        if response.created || response.revision < from {
            return match received.first() {
                None => Ok(()),
                Some(event) => {
                    Err(format!("received {event:?} again; the next revision is {from}"))
                }
            };
        }
        let mut expected = states.events(from, response.revision)?;
        expected.retain(|event| self.wants(event));
        let with_prev = self.connection.is_some_and(|connection| connection.with_prev);
        let is_right = |(received, expected): (&WatchEvent, &WatchEvent)| {
            let may_lack_prev = !with_prev || received.kv.mod_revision.0 <= states.compacted();
            (received.is_delete, &received.kv) == (expected.is_delete, &expected.kv)
                && match &received.prev_kv {
                    Some(_) => with_prev && received.prev_kv == expected.prev_kv,
                    None => may_lack_prev || expected.prev_kv.is_none(),
                }
        };
        if received.len() != expected.len() || !received.iter().zip(&expected).all(is_right) {
            let upto = response.revision;
            return Err(format!(
                "for revisions {from} to {upto}, received {received:?}, expected {expected:?}"
            ));
        }
        sometimes.watch_events += received.len() as u64;
        sometimes.watch_progress += u64::from(received.is_empty());
        self.next = Some(response.revision + 1);
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct Watchers {
    all: Vec<Watcher>,
    /// The number of streams opened so far.
    stream_count: u64,
}

impl Watchers {
    pub(crate) fn new(count: u64, prng: &Prng) -> Self {
        Self { all: (0..count).map(|id| Watcher::new(id, prng)).collect(), stream_count: 0 }
    }

    fn owner_of(&self, stream: u64) -> Option<usize> {
        self.all.iter().position(|watcher| {
            watcher.connection.is_some_and(|it| it.stream == stream && !it.is_lost)
        })
    }

    /// Whether all watchers have received everything up to and including a revision.
    pub(crate) fn have_received(&self, revision: i64) -> bool {
        self.all.iter().all(|watcher| watcher.next.is_some_and(|next| revision < next))
    }

    /// Describes each watcher's progress, for error messages.
    pub(crate) fn describe(&self) -> String {
        let next = |(id, watcher): (usize, &Watcher)| format!("watcher {id} at {:?}", watcher.next);
        self.all.iter().enumerate().map(next).collect::<Vec<_>>().join(", ")
    }

    /// Closes the streams of a server whose process ended. Unsent responses are lost.
    pub(crate) fn on_server_ended(&mut self, server: MemberId) {
        for watcher in &mut self.all {
            if watcher.connection.is_some_and(|connection| connection.server == server) {
                watcher.lose_connection();
            }
        }
    }
}

fn endpoint(watcher: usize) -> Endpoint {
    Endpoint::Client(ENDPOINT_FIRST + watcher as u64)
}

impl World {
    pub(crate) fn start_watchers(&mut self) {
        for watcher in 0..self.watchers.all.len() {
            self.after(CHECK_INTERVAL_RANGE.0, Event::Watcher(WatcherEvent::Wake { watcher }));
        }
    }

    pub(crate) fn on_watcher_event(&mut self, event: WatcherEvent) {
        match event {
            WatcherEvent::Wake { watcher } => {
                self.check_stream(watcher);
                let (least, most) = CHECK_INTERVAL_RANGE;
                let pause = self.watchers.all[watcher].prng.duration(least, most);
                self.after(pause, Event::Watcher(WatcherEvent::Wake { watcher }));
            }
            WatcherEvent::Request { server, incarnation, mut input } => {
                if let WatchIn::Create { revision, .. } | WatchIn::Progress { revision, .. } =
                    &mut input
                {
                    *revision = self.revision_of(server);
                }
                self.on_deliver(server, incarnation, LaneIn::Watch(input));
            }
            WatcherEvent::Response { watcher, stream, response } => {
                self.on_watcher_response(watcher, stream, &response);
            }
        }
    }

    /// Reconnects, or requests a progress notification.
    fn check_stream(&mut self, watcher: usize) {
        let it = &mut self.watchers.all[watcher];
        it.silent_count += 1;
        let is_over =
            |connection: &Connection| connection.is_lost || it.silent_count > SILENT_COUNT_MAX;
        let moves = it.prng.chance(1, 20);
        match it.connection {
            Some(connection) if !is_over(&connection) && !moves => {
                self.take(watcher);
                let (stream, revision) = (connection.stream, Revision(0));
                self.send_input(watcher, WatchIn::Progress { stream, revision });
            }
            Some(connection) => {
                self.send_input(watcher, WatchIn::Close(connection.stream));
                self.connect_watcher(watcher);
            }
            None => self.connect_watcher(watcher),
        }
    }

    /// Reports all responses received so far as consumed.
    fn take(&mut self, watcher: usize) {
        let it = &mut self.watchers.all[watcher];
        let size_bytes = std::mem::take(&mut it.unconsumed);
        if let Some(Connection { stream, .. }) = it.connection {
            self.send_input(watcher, WatchIn::Sent { stream, size_bytes });
        }
    }

    fn revision_of(&self, server: MemberId) -> Revision {
        let lanes = self.servers[&server].lanes.as_ref();
        lanes.map_or(Revision(0), |lanes| lanes.machine.kv().revision())
    }

    fn connect_watcher(&mut self, watcher: usize) {
        let servers = self.servers_in_use();
        let it = &mut self.watchers.all[watcher];
        it.connection = None;
        (it.silent_count, it.unconsumed) = (0, 0);
        let Some(server) = it.prng.pick(&servers).copied() else { return };
        if !self.servers[&server].is_up() {
            return;
        }
        self.watchers.stream_count += 1;
        let (stream, incarnation) = (self.watchers.stream_count, self.servers[&server].incarnation);
        let it = &mut self.watchers.all[watcher];
        let (last_arrival, with_prev, is_lost) = (self.now, it.prng.chance(1, 2), false);
        it.connection =
            Some(Connection { stream, server, incarnation, with_prev, last_arrival, is_lost });
        self.sometimes.watches_resumed += u64::from(it.next.is_some());
        let request = WatchRequest {
            key: it.key.clone(),
            range_end: it.range_end.clone(),
            start_revision: it.next.unwrap_or(0),
            prev_kv: with_prev,
            ..WatchRequest::default()
        };
        self.send_input(watcher, WatchIn::Create { stream, request, revision: Revision(0) });
    }

    /// Sends a request to the watcher's server. A lost message closes the connection.
    fn send_input(&mut self, watcher: usize, input: WatchIn) {
        let Some(Connection { server, incarnation, .. }) = self.watchers.all[watcher].connection
        else {
            return;
        };
        let arrivals = self.send(endpoint(watcher), Endpoint::Server(server));
        match arrivals.into_iter().min() {
            Some(at) => {
                let event = WatcherEvent::Request { server, incarnation, input };
                self.heap.push(at, Event::Watcher(event));
            }
            None => self.watchers.all[watcher].lose_connection(),
        }
    }

    /// Disconnects the watcher of a stream that its server has evicted.
    pub(crate) fn on_watch_evicted(&mut self, stream: u64) {
        self.sometimes.watches_evicted += 1;
        if let Some(watcher) = self.watchers.owner_of(stream) {
            self.watchers.all[watcher].lose_connection();
        }
    }

    pub(crate) fn send_to_watcher(
        &mut self,
        server: MemberId,
        stream: u64,
        response: WatchResponse,
    ) {
        let Some(watcher) = self.watchers.owner_of(stream) else { return };
        let digest = stream ^ response.revision.cast_unsigned() << 20;
        self.trace_server(server, "watch", digest, || format!("{response:?}"));
        let arrivals = self.send(Endpoint::Server(server), endpoint(watcher));
        let it = &mut self.watchers.all[watcher];
        let Some(at) = arrivals.into_iter().min() else { return it.lose_connection() };
        let connection = it.connection.as_mut().expect("the watcher was found by its connection");
        let at = at.max(connection.last_arrival + Duration::from_nanos(1));
        connection.last_arrival = at;
        let event = WatcherEvent::Response { watcher, stream, response };
        self.heap.push(at, Event::Watcher(event));
    }

    fn on_watcher_response(&mut self, watcher: usize, stream: u64, response: &WatchResponse) {
        let it = &mut self.watchers.all[watcher];
        if it.connection.is_none_or(|connection| connection.stream != stream) {
            return;
        }
        it.silent_count = 0;
        it.unconsumed += response.size_bytes();
        if !it.is_slow {
            self.take(watcher);
        }
        let it = &mut self.watchers.all[watcher];
        let checked = if response.compact_revision != 0 {
            it.skip_compacted(response.compact_revision, &self.states)
        } else if response.canceled {
            Err(format!("the watch was cancelled: {}", response.cancel_reason))
        } else {
            it.check(response, &self.states, &mut self.sometimes)
        };
        // Ignore errors once a server is made to diverge on purpose, because it sends wrong events.
        if let (Err(detail), None) = (checked, &self.divergence) {
            self.checks.fail(Check::WatchIsComplete, format!("watcher {watcher}: {detail}"));
        }
        if response.canceled {
            self.sometimes.watches_compacted += 1;
            self.connect_watcher(watcher);
        }
    }
}

/// Events by revision, as the replayed store has them.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    events: BTreeMap<i64, Vec<WatchEvent>>,
    /// The latest value of each key.
    newest: BTreeMap<Bytes, KeyValue>,
}

impl EventLog {
    /// Adds the events of a revision, and sets the previous value of each.
    pub(crate) fn add(&mut self, revision: i64, mut events: Vec<WatchEvent>) {
        for event in &mut events {
            event.prev_kv = match event.is_delete {
                true => self.newest.remove(&event.kv.key),
                false => self.newest.insert(event.kv.key.clone(), event.kv.clone()),
            };
        }
        self.events.insert(revision, events);
    }

    pub(crate) fn range(&self, from: i64, upto: i64) -> Vec<WatchEvent> {
        if upto < from {
            return Vec::new();
        }
        self.events.range(from..=upto).flat_map(|(_, events)| events.clone()).collect()
    }
}
