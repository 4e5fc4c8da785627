//! Watchers receive every matching change once and in order, however slowly they read and whatever
//! is checkpointed or compacted in the meantime.

mod compacted;
mod damaged;
mod deferred;
mod fixture;
mod growth;
mod large;
mod multiplexed;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, Revision, TableId};
use proptest::prelude::*;

use self::fixture::{Fixture, PAGE_SIZE_BYTES, Responses, watch_key};
use super::{
    harness::{Machine, compact},
    random,
};
use crate::{
    Event, Feed, KeyValue, RangeRequest, Request, WatchIn, WatchOptions, WatchRequest,
    WatchResponse, decode_events, types::rev_key::RevKey,
};

/// All events of an uncompacted store, derived from the rows in its table.
fn events_of(full: &mut Machine) -> Vec<Event> {
    while full.write_checkpoint(1 << 20) {}
    let rows = full.memory.0.iter().filter(|((table, _), _)| *table == TableId::Records);
    let event = |(key, row): (&Bytes, &Bytes)| {
        let rev = RevKey::decode(key).unwrap();
        let mut kv = KeyValue::decode(row.clone()).unwrap();
        kv.mod_revision = Revision(rev.main);
        let range = RangeRequest {
            key: kv.key.clone(),
            revision: Revision(rev.main - 1),
            ..RangeRequest::default()
        };
        let mut before = full.range(range);
        // A read at revision 0 would return the newest pair instead of the previous one.
        let prev_kv = if rev.main > 1 { before.kvs.pop() } else { None };
        Event { is_delete: rev.tombstone, kv, prev_kv }
    };
    rows.map(|((_, key), row)| event((key, row))).collect()
}

/// One client's request and the events that it received.
#[derive(Debug, Default)]
struct Client {
    request: WatchRequest,
    /// The first revision that the client expects.
    from: i64,
    received: Vec<Event>,
    /// The revision up to which the client has received all events.
    upto: i64,
    /// The responses of a slow client. Their deferred events are read only when it continues.
    unread: Vec<WatchResponse>,
    compacted: Option<i64>,
}

#[derive(Debug, Default)]
struct Run {
    fixture: Fixture,
    /// A second state machine that applies all entries except compactions, so it has the full
    /// history.
    full: Machine,
    clients: Vec<Client>,
    is_slow: bool,
}

/// The time that passes before each step of the hub. It exceeds `BATCH_DELAY_MAX`.
const TURN_TIME: Duration = Duration::from_millis(20);

impl Run {
    fn step(&mut self, mut inbox: Vec<WatchIn>, slice_size_bytes: usize) {
        for _ in 0..10_000 {
            self.fixture.now = self.fixture.now + TURN_TIME;
            for (stream, response) in self.fixture.step(std::mem::take(&mut inbox)) {
                self.receive(stream, &response, &mut inbox);
            }
            assert!(self.fixture.evicted.is_empty(), "the stall timeout is longer than the run");
            inbox.extend(self.fixture.read(slice_size_bytes));
            if inbox.is_empty() && self.fixture.now + TURN_TIME < self.fixture.hub.deadline() {
                return;
            }
        }
        panic!("the hub never becomes idle");
    }

    fn receive(&mut self, stream: u64, response: &WatchResponse, inbox: &mut Vec<WatchIn>) {
        let client = &mut self.clients[usize::try_from(stream).unwrap()];
        if self.is_slow {
            return client.unread.push(response.clone());
        }
        inbox.push(WatchIn::Sent { stream, size_bytes: response.size_bytes() });
        if response.compact_revision != 0 {
            client.compacted = Some(response.compact_revision);
            return;
        }
        let events = self.fixture.events_of(response);
        if let Some(first) = events.first() {
            assert!(client.upto < first.kv.mod_revision.0, "a revision was repeated or split");
            client.upto = response.revision;
        }
        assert!(events.iter().all(|event| event.kv.mod_revision.0 <= client.upto));
        client.received.extend(events);
    }

    fn watch(&mut self, request: WatchRequest, slice_size_bytes: usize) {
        let revision = self.fixture.machine.kv.revision();
        let from =
            if request.start_revision == 0 { revision.0 + 1 } else { request.start_revision };
        let stream = self.clients.len() as u64;
        self.clients.push(Client { request: request.clone(), from, ..Client::default() });
        self.step(vec![WatchIn::Create { stream, request, revision }], slice_size_bytes);
    }

    fn read_all(&mut self, slice_size_bytes: usize) {
        self.is_slow = false;
        let mut taken = Vec::new();
        for number in 0..self.clients.len() {
            for response in std::mem::take(&mut self.clients[number].unread) {
                self.receive(number as u64, &response, &mut taken);
            }
        }
        self.step(taken, slice_size_bytes);
    }

    fn check(&mut self) {
        let all = events_of(&mut self.full);
        for client in &self.clients {
            let request = &client.request;
            let wants = |event: &&Event| {
                let key = &event.kv.key;
                let is_inside = match request.range_end.as_ref() {
                    [] => key == &request.key,
                    [0] => request.key <= key,
                    end => request.key <= key && key.as_ref() < end,
                };
                let is_filtered = if event.is_delete { request.no_delete } else { request.no_put };
                client.from <= event.kv.mod_revision.0 && is_inside && !is_filtered
            };
            let expected: Vec<Event> = all.iter().filter(wants).cloned().collect();
            let received = client.received.clone();
            // No client stalls for long, so a watcher that began up to date misses nothing.
            let is_prompt = request.start_revision == 0;
            assert!(!is_prompt || client.compacted.is_none(), "{client:?}");
            match client.compacted {
                None => assert_eq!(received.len(), expected.len(), "{client:?}"),
                Some(_) => assert!(received.len() <= expected.len(), "{client:?}"),
            }
            for (received, expected) in received.into_iter().zip(expected) {
                assert_eq!((received.is_delete, &received.kv), (expected.is_delete, &expected.kv));
                // The previous value is unavailable if it was compacted before the event was sent.
                let is_known = received.prev_kv.is_some();
                assert!(request.prev_kv || !is_known);
                assert!(!is_known || received.prev_kv == expected.prev_kv);
                let is_compacted = expected.kv.mod_revision <= self.fixture.machine.kv.compacted();
                let is_lost = is_compacted && !is_prompt;
                let is_wanted = request.prev_kv && expected.prev_kv.is_some();
                assert!(is_known || !is_wanted || is_lost, "{received:?}");
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// The flag is false if the hub has no time to read the changes before the next step.
    Request(Request, bool),
    Compact,
    Watch(WatchRequest),
    Checkpoint(usize),
    Slow,
    Read,
}

fn watch() -> impl Strategy<Value = WatchRequest> {
    let end = prop_oneof![Just(""), Just("\0"), Just("c"), Just("z")];
    let flags = (prop::bool::ANY, prop::bool::weighted(0.2), prop::bool::weighted(0.2));
    ("[abcd]", end, prop_oneof![Just(0), 1..20_i64], flags).prop_map(
        |(key, range_end, start_revision, (prev_kv, no_put, no_delete))| WatchRequest {
            key: key.into(),
            range_end: Bytes::from_static(range_end.as_bytes()),
            start_revision,
            prev_kv,
            no_put,
            no_delete,
            ..WatchRequest::default()
        },
    )
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => (random::request(), prop::bool::ANY).prop_map(|(it, is_read)| Step::Request(it, is_read)),
        2 => Just(Step::Compact),
        3 => watch().prop_map(Step::Watch),
        2 => (0..2000_usize).prop_map(Step::Checkpoint),
        1 => Just(Step::Slow),
        1 => Just(Step::Read),
    ]
}

fn run(steps: Vec<Step>, slice_size_bytes: usize) {
    // Allow only one or two queued responses, so that slow clients fall behind.
    let options = WatchOptions {
        stream_size_bytes_max: 300,
        large_size_bytes: 40,
        revision_size_bytes_max: 0,
        large_buffers_size_bytes_max: 100,
        stall_timeout: Duration::from_secs(1_000_000),
        batch_delay: Duration::from_millis(3),
        ..WatchOptions::default()
    };
    let mut run = Run { fixture: Fixture::new(options), ..Run::default() };
    for step in steps {
        match step {
            Step::Request(request, is_read) => {
                // A transaction may be rejected because of a compaction.
                let is_done = run.fixture.machine.request(request.clone()).result.is_ok();
                if is_done && !matches!(request, Request::Compact(_)) {
                    run.full.request(request);
                }
                if is_read {
                    run.step(Vec::new(), slice_size_bytes);
                }
            }
            Step::Compact => {
                let machine = &mut run.fixture.machine;
                machine.request(compact(machine.kv.revision()));
                while machine.write_checkpoint(usize::MAX) {}
            }
            Step::Watch(request) => run.watch(request, slice_size_bytes),
            Step::Checkpoint(size_bytes) => {
                run.fixture.machine.write_checkpoint(size_bytes);
            }
            Step::Slow => run.is_slow = true,
            Step::Read => run.read_all(slice_size_bytes),
        }
    }
    run.read_all(slice_size_bytes);
    run.check();
    assert_eq!(run.fixture.hub.large_buffers_size_bytes(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn watchers_receive_each_change_once_and_in_order(
        steps in prop::collection::vec(step(), 1..60),
        slice_size_bytes in prop_oneof![Just(1_usize), Just(10_000), Just(1 << 20)],
    ) {
        run(steps, slice_size_bytes);
    }
}

/// Watchers on one stream with the same interest share one response, and each is notified once.
#[test]
fn watchers_of_a_stream_share_their_events() {
    let mut fixture = Fixture::default();
    // The puts below get revisions 2 and 3, so the last watcher must receive only the second.
    let inputs = [0, 0, 2, 3].map(|start_revision| {
        fixture.create(7, WatchRequest { range_end: "z".into(), start_revision, ..watch_key("a") })
    });
    let mut responses = fixture.step(inputs);
    (0..2).for_each(|_| fixture.put("b"));
    responses.extend(fixture.serve(1 << 20));

    let mut counts = BTreeMap::new();
    let mut size_bytes = 0;
    for (_, response) in responses {
        size_bytes += response.size_bytes();
        for part in split(response, 0).into_iter().filter(|part| !part.created) {
            let events = decode_events(&part.events).unwrap();
            assert_eq!(counts.insert(part.watch_id, events.len()), None, "duplicate response");
        }
    }
    assert_eq!(fixture.hub.waiting_size_bytes(), size_bytes);
    assert_eq!(counts, BTreeMap::from([(0, 2), (1, 2), (2, 2), (3, 1)]));
}

fn split(mut response: WatchResponse, size_bytes: usize) -> Vec<WatchResponse> {
    let mut parts: Vec<_> = std::iter::from_fn(|| response.split_off(size_bytes)).collect();
    parts.push(response);
    parts
}

#[test]
fn split_response_reaches_each_watcher_once() {
    for size_bytes in [0, 300, 1000, 1 << 20] {
        let events = "events".into();
        let also = (1..10).collect();
        let parts = split(WatchResponse { events, also, ..Default::default() }, size_bytes);
        assert!(parts.iter().all(|part| part.events == "events"));
        let mut ids: Vec<_> = parts.iter().map(|part| part.watch_id).collect();
        ids.extend(parts.iter().flat_map(|part| &part.also));
        ids.sort_unstable();
        assert_eq!(ids, Vec::from_iter(0..10));
    }
}

/// Watched keys count toward the size limit until their watchers are closed.
#[test]
fn watched_keys_are_bounded_in_bytes() {
    let request = WatchRequest { key: vec![7; 1 << 20].into(), ..WatchRequest::default() };
    let is_accepted = |fixture: &mut Fixture, stream| {
        let responses = fixture.step([fixture.create(stream, request.clone())]);
        !responses[0].1.canceled
    };
    let mut fixture = Fixture::default();
    assert!((0..256).all(|stream| is_accepted(&mut fixture, stream)));
    assert!(!is_accepted(&mut fixture, 256));
    fixture.step([WatchIn::Close(0)]);
    assert!(is_accepted(&mut fixture, 257));
}

/// A client that repeats progress requests while the server is behind gets a notification whenever
/// a requested revision is reached.
#[test]
fn repeated_progress_requests_are_answered() {
    let mut fixture = Fixture::default();
    let mut responses = Vec::new();
    fixture.step([fixture.create(7, watch_key("k"))]);
    fixture.put("k");
    for is_requested in [true, true, true, false, false] {
        let mut inputs = fixture.read(1 << 20);
        fixture.put("k");
        let revision = fixture.machine.kv.revision();
        inputs.extend(is_requested.then_some(WatchIn::Progress { stream: 7, revision }));
        responses.extend(fixture.step(inputs));
    }
    responses.retain(|(_, response)| response.watch_id == -1);
    assert_eq!(revisions(&responses, 7), [3, 4, 5]);
}

/// The header revisions of one stream's responses.
fn revisions(responses: &Responses, stream: u64) -> Vec<i64> {
    responses.iter().filter(|(id, _)| *id == stream).map(|(_, it)| it.revision).collect()
}

/// All events, each with its stream.
fn events(responses: &Responses) -> Vec<(u64, Event)> {
    let events = responses.iter().flat_map(|(stream, response)| {
        decode_events(&response.events).unwrap().into_iter().map(|event| (*stream, event))
    });
    events.collect()
}

impl Fixture {
    /// A store at revision 300. A client must read each response before it gets the next.
    fn with_history() -> Self {
        let options = WatchOptions { stream_size_bytes_max: 1, ..WatchOptions::default() };
        let mut fixture = Self::new(options);
        (2..=300).for_each(|_| fixture.put("k"));
        fixture
    }

    fn watch_from(&mut self, stream: u64, start_revision: i64) {
        let request = WatchRequest { start_revision, ..watch_key("k") };
        let created = self.step([self.create(stream, request)]);
        self.acknowledge(&created);
    }

    /// Reports that the clients have read these responses.
    fn acknowledge(&mut self, responses: &Responses) {
        for (stream, response) in responses {
            self.step([WatchIn::Sent { stream: *stream, size_bytes: response.size_bytes() }]);
        }
    }

    /// Serves the pending catch-up request, or returns `None` if there is none.
    fn serve_history(&mut self) -> Option<Responses> {
        self.requests.retain(|request| request.feed == Feed::CatchUp);
        let pages = self.read(PAGE_SIZE_BYTES);
        (!pages.is_empty()).then(|| self.step(pages))
    }
}

/// History is read once for a slow client, not again for each page that it consumes.
#[test]
fn history_is_not_reread_for_a_slow_client() {
    let mut fixture = Fixture::with_history();
    fixture.watch_from(7, 1);
    let mut upto = 0;
    while upto < 300 {
        let unread: Responses = std::iter::from_fn(|| fixture.serve_history()).flatten().collect();
        upto = revisions(&unread, 7).pop().expect("the watcher makes progress");
        fixture.acknowledge(&unread);
    }
    assert!(fixture.read_count < 600, "{} changes were read", fixture.read_count);

    fixture.watch_from(8, 1);
    fixture.serve_history().unwrap();
    fixture.step([WatchIn::Close(8)]);
    fixture.serve_history();
    assert!(fixture.serve_history().is_none(), "history is read without a lagging watcher");
}

/// Kubernetes lists and then watches from that revision. Such a watcher does not wait for one that
/// needs the whole history.
#[test]
fn slightly_lagging_watcher_does_not_wait_for_others() {
    let mut fixture = Fixture::with_history();
    fixture.watch_from(7, 1);
    let mut unread = fixture.serve_history().unwrap();
    fixture.watch_from(8, 299);
    let mut received = Vec::new();
    for _ in 0..3 {
        fixture.acknowledge(&unread);
        received.append(&mut unread);
        unread = fixture.serve_history().unwrap();
    }
    assert!(revisions(&received, 8).contains(&300), "{received:?}");
    assert!(!revisions(&received, 7).is_empty(), "{received:?}");
}

/// Clients that lost their server resume on another, each from the last event that it saw.
#[test]
fn lagging_watchers_share_one_history_scan() {
    let mut fixture = Fixture::with_history();
    for stream in 0..40 {
        // Scatter the start revisions, so that the watchers are not created in revision order.
        fixture.watch_from(stream, i64::try_from(stream * 97 % 280 + 2).unwrap());
    }
    while let Some(responses) = fixture.serve_history() {
        fixture.acknowledge(&responses);
    }
    assert!(fixture.read_count < 3 * 300, "{} changes were read", fixture.read_count);
}

#[test]
fn new_watcher_does_not_delay_changes_in_flight() {
    let mut fixture = Fixture::default();
    let [first, second] = [(1, "one"), (2, "two")].map(|(stream, key)| {
        fixture.create(stream, WatchRequest { prev_kv: true, ..watch_key(key) })
    });
    fixture.step([first]);
    ["one", "one", "two", "one"].into_iter().for_each(|key| fixture.put(key));

    // This page is read before the second watcher exists, so it lacks the previous value of that
    // watcher's key.
    let page = fixture.read(1 << 20);
    let mut responses = fixture.step([second].into_iter().chain(page));
    responses.extend(fixture.serve(1 << 20));
    let received = events(&responses).into_iter().map(|(id, event)| (id, event.kv.mod_revision.0));
    assert_eq!(Vec::from_iter(received), [(1, 2), (1, 3), (1, 5), (2, 4)]);
}

/// With many watchers changes are batched, but not while more changes are already available.
#[test]
fn backlog_is_delivered_without_batching_delay() {
    let mut fixture = Fixture::default();
    let inputs: Vec<_> = (0..100).map(|stream| fixture.create(stream, watch_key("k"))).collect();
    fixture.step(inputs);
    (0..40).for_each(|_| fixture.put("k"));

    let responses: Responses = (0..40).flat_map(|_| fixture.serve(PAGE_SIZE_BYTES)).collect();
    assert_eq!(revisions(&responses, 0).pop(), Some(fixture.machine.kv.revision().0));
    assert!(fixture.requests.is_empty(), "later changes are batched");
    assert!(fixture.hub.deadline() > Instant::ZERO);
}

/// Deleting many large values costs nothing for watchers of other keys.
#[test]
fn previous_values_are_read_only_for_watched_keys() {
    let mut fixture = Fixture::default();
    fixture.step([fixture.create(7, WatchRequest { prev_kv: true, ..watch_key("mine") })]);
    ["mine", "mine", "theirs", "theirs"].into_iter().for_each(|key| fixture.put(key));

    let Some(WatchIn::Changes(page)) = fixture.read(1 << 20).pop() else { panic!("no changes") };
    let changes = page.found.unwrap().changes;
    let has_prev: Vec<_> = changes.iter().map(|change| change.prev_kv.is_some()).collect();
    assert_eq!(has_prev, [false, true, false, false]);
}

/// The hub must not visit a stalled client's watchers in every step.
#[test]
fn stalled_watchers_are_suspended_and_miss_nothing() {
    let mut fixture = Fixture::new(WatchOptions { stream_size_bytes_max: 1, ..Default::default() });
    let mut unread = fixture.step([(); 3].map(|()| fixture.create(7, watch_key("k"))));
    for _ in 0..3 {
        fixture.put("k");
        fixture.serve(PAGE_SIZE_BYTES);
        fixture.now = fixture.now + Duration::from_secs(1);
    }
    assert_eq!((fixture.hub.behind_count(), fixture.hub.active_behind_count()), (3, 0));
    unread.extend(fixture.step([WatchIn::Cancel { stream: 7, watch_id: 0 }]));
    assert_eq!(fixture.hub.behind_count(), 2);

    fixture.acknowledge(&unread);
    let responses = fixture.serve(PAGE_SIZE_BYTES);
    let received = events(&responses).into_iter().map(|(_, event)| event.kv.mod_revision.0);
    assert_eq!(received.collect::<Vec<_>>(), [2, 3, 4]);
    assert_eq!((responses[0].1.watch_id, &responses[0].1.also[..]), (1, &[2][..]));
    assert_eq!(fixture.hub.behind_count(), 0);
}
