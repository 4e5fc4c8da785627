//! Watchers receive every matching change once and in order, however slowly they read and whatever
//! is checkpointed or compacted in the meantime.

mod large;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Instant, Revision, TableId};
use proptest::prelude::*;

use super::{harness::Machine, random};
use crate::{
    Answer, DeleteRangeRequest, Event, Feed, KeyValue, PutRequest, Query, RangeRequest, Request,
    WatchHub, WatchIn, WatchOptions, WatchOut, WatchRequest, WatchResponse, WorkBudget,
    decode_events, rev_key::RevKey,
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
        let Ok(Answer::Range(mut before)) = full.query(&Query::Range(range)) else {
            panic!("nothing is compacted");
        };
        // Revision 0 would be the newest.
        let prev_kv = before.kvs.pop().filter(|_| 1 < rev.main);
        Event { is_delete: rev.tombstone, kv, prev_kv }
    };
    rows.map(|((_, key), row)| event((key, row))).collect()
}

/// One client's request and the events that it received.
#[derive(Debug)]
struct Client {
    request: WatchRequest,
    /// The first revision that the client expects.
    from: i64,
    heard: Vec<Event>,
    /// The revision up to which the client has received all events.
    upto: i64,
    untaken: usize,
    compacted: Option<i64>,
}

#[derive(Debug)]
struct Run {
    /// Compacted and restarted.
    machine: Machine,
    /// Applies the same entries, but no compactions.
    full: Machine,
    watching: WatchHub,
    wanted: Vec<crate::ChangesWanted>,
    clients: Vec<Client>,
    is_slow: bool,
    now: Instant,
}

/// Longer than the maximum batching delay.
const TURN_TIME: Duration = Duration::from_millis(20);

impl Run {
    fn step(&mut self, mut inbox: Vec<WatchIn>, slice_size_bytes: usize) {
        for _ in 0..10_000 {
            let mut out = Vec::new();
            self.now = self.now + TURN_TIME;
            self.watching.step(self.now, &mut inbox, &mut out);
            for message in out {
                match message {
                    WatchOut::Ask(wanted) => {
                        self.wanted.retain(|other| other.feed != wanted.feed);
                        self.wanted.push(wanted);
                    }
                    WatchOut::Tell { stream, response } => self.hear(stream, &response, &mut inbox),
                    WatchOut::Evict(_) => panic!("the stall timeout is longer than the run"),
                }
            }
            let Machine { kv, memory, .. } = &self.machine;
            self.wanted.retain(|wanted| {
                let mut budget = WorkBudget::of_bytes(slice_size_bytes);
                let changes = kv.changes(memory, wanted, &mut budget).unwrap();
                let is_open = changes.is_none();
                inbox.extend(changes.map(WatchIn::Changes));
                is_open
            });
            if inbox.is_empty() && self.now + TURN_TIME < self.watching.deadline() {
                return;
            }
        }
        panic!("it never ends");
    }

    fn hear(&mut self, stream: u64, response: &WatchResponse, inbox: &mut Vec<WatchIn>) {
        let client = &mut self.clients[usize::try_from(stream).unwrap()];
        if self.is_slow {
            client.untaken += response.size_bytes();
        } else {
            inbox.push(WatchIn::Taken { stream, size_bytes: response.size_bytes() });
        }
        if response.compact_revision != 0 {
            client.compacted = Some(response.compact_revision);
            return;
        }
        let events = decode_events(&response.events).unwrap();
        if let Some(first) = events.first() {
            assert!(client.upto < first.kv.mod_revision.0, "a revision was repeated or split");
            client.upto = response.revision;
        }
        assert!(events.iter().all(|event| event.kv.mod_revision.0 <= client.upto));
        client.heard.extend(events);
    }

    fn watch(&mut self, request: WatchRequest, slice_size_bytes: usize) {
        let revision = self.machine.kv.revision();
        let from =
            if request.start_revision == 0 { revision.0 + 1 } else { request.start_revision };
        let stream = self.clients.len() as u64;
        self.clients.push(Client {
            request: request.clone(),
            from,
            heard: Vec::new(),
            upto: 0,
            untaken: 0,
            compacted: None,
        });
        self.step(vec![WatchIn::Create { stream, request, revision }], slice_size_bytes);
    }

    fn take_all(&mut self, slice_size_bytes: usize) {
        self.is_slow = false;
        let taken = self.clients.iter_mut().enumerate().map(|(stream, client)| WatchIn::Taken {
            stream: stream as u64,
            size_bytes: std::mem::take(&mut client.untaken),
        });
        let taken = taken.collect();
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
            let heard = client.heard.clone();
            match client.compacted {
                None => assert_eq!(heard.len(), expected.len(), "{client:?}"),
                Some(_) => assert!(heard.len() <= expected.len(), "{client:?}"),
            }
            for (heard, expected) in heard.into_iter().zip(expected) {
                assert_eq!((heard.is_delete, &heard.kv), (expected.is_delete, &expected.kv));
                // The previous value is unavailable if it was compacted before the event was sent.
                let is_known = heard.prev_kv.is_some();
                assert!(request.prev_kv || !is_known);
                assert!(!is_known || heard.prev_kv == expected.prev_kv);
                let is_lost = expected.kv.mod_revision <= self.machine.kv.compacted();
                let is_wanted = request.prev_kv && expected.prev_kv.is_some();
                assert!(is_known || !is_wanted || is_lost, "{heard:?}");
            }
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Request(Request),
    Watch(WatchRequest),
    Checkpoint(usize),
    Slow,
    RowDecoder,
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
        10 => random::request().prop_map(Step::Request),
        3 => watch().prop_map(Step::Watch),
        2 => (0..2000_usize).prop_map(Step::Checkpoint),
        1 => Just(Step::Slow),
        1 => Just(Step::RowDecoder),
    ]
}

fn run(steps: Vec<Step>, slice_size_bytes: usize) {
    // Allow only one or two queued responses, so that slow clients fall behind.
    let options = WatchOptions {
        stream_size_bytes_max: 300,
        large_size_bytes: 40,
        large_buffers_size_bytes_max: 100,
        stall_timeout: Duration::from_secs(1_000_000),
        gathering_time: Duration::from_millis(3),
        ..WatchOptions::default()
    };
    let mut run = Run {
        machine: Machine::default(),
        full: Machine::default(),
        watching: WatchHub::new(options),
        wanted: Vec::new(),
        clients: Vec::new(),
        is_slow: false,
        now: Instant::ZERO,
    };
    for step in steps {
        match step {
            Step::Request(request) => {
                // A transaction may be rejected because of a compaction.
                let is_done = run.machine.request(request.clone()).result.is_ok();
                if is_done && !matches!(request, Request::Compact(_)) {
                    run.full.request(request);
                }
                run.step(Vec::new(), slice_size_bytes);
            }
            Step::Watch(request) => run.watch(request, slice_size_bytes),
            Step::Checkpoint(size_bytes) => {
                run.machine.write_checkpoint(size_bytes);
            }
            Step::Slow => run.is_slow = true,
            Step::RowDecoder => run.take_all(slice_size_bytes),
        }
    }
    run.take_all(slice_size_bytes);
    run.check();
    assert_eq!(run.watching.large_buffers_size_bytes(), 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// See the module.
    #[test]
    fn watchers_hear_what_has_happened(
        steps in prop::collection::vec(step(), 1..60),
        slice_size_bytes in prop_oneof![Just(1_usize), Just(10_000), Just(1 << 20)],
    ) {
        run(steps, slice_size_bytes);
    }
}

/// Watchers on one stream with the same interest share one response, and each is notified once.
#[test]
fn watchers_of_a_stream_share_their_events() {
    let mut machine = Machine::default();
    let mut watching = WatchHub::new(WatchOptions::default());
    let create = |start_revision| {
        let (key, range_end) = (Bytes::from_static(b"a"), Bytes::from_static(b"z"));
        let request = WatchRequest { key, range_end, start_revision, ..WatchRequest::default() };
        WatchIn::Create { stream: 7, request, revision: Revision(1) }
    };
    // The last one wants only the second of two changes.
    let mut inbox = vec![create(0), create(0), create(2), create(3)];
    let mut out = Vec::new();
    watching.step(Instant::ZERO, &mut inbox, &mut out);
    let Some(WatchOut::Ask(wanted)) = out.pop() else { panic!("it asks for changes") };
    for value in ["one", "two"] {
        let (key, value) = (Bytes::from_static(b"b"), Bytes::from(value));
        machine.request(Request::Put(PutRequest { key, value, ..PutRequest::default() }));
    }
    let mut budget = WorkBudget::of_bytes(1 << 20);
    let changes = machine.kv.changes(&machine.memory, &wanted, &mut budget).unwrap().unwrap();
    watching.step(Instant::ZERO, &mut vec![WatchIn::Changes(changes)], &mut out);

    let (mut told, mut size_bytes) = (BTreeMap::new(), 0);
    for message in out {
        let WatchOut::Tell { mut response, .. } = message else { continue };
        size_bytes += response.size_bytes();
        let mut parts: Vec<_> = std::iter::from_fn(|| response.split_off(0)).collect();
        parts.push(response);
        for one in parts.into_iter().filter(|one| !one.created) {
            let events = decode_events(&one.events).unwrap();
            assert_eq!(told.insert(one.watch_id, events.len()), None, "each is told once");
        }
    }
    assert_eq!(watching.waiting_size_bytes(), size_bytes);
    assert_eq!(told, BTreeMap::from([(0, 2), (1, 2), (2, 2), (3, 1)]));
}

/// A split response reaches each watcher once, for any part size.
#[test]
fn a_response_is_told_in_parts() {
    for size_bytes in [0, 300, 1000, 1 << 20] {
        let events = Bytes::from_static(b"events");
        let mut rest = WatchResponse { events, also: (1..10).collect(), ..Default::default() };
        let mut parts: Vec<_> = std::iter::from_fn(|| rest.split_off(size_bytes)).collect();
        parts.push(rest);
        assert!(parts.iter().all(|part| part.events == "events"));
        let mut told: Vec<_> = parts.iter().map(|part| part.watch_id).collect();
        told.extend(parts.iter().flat_map(|part| &part.also));
        told.sort_unstable();
        assert_eq!(told, Vec::from_iter(0..10));
    }
}

/// Watched keys count toward the size limit until their watchers are closed.
#[test]
fn watched_keys_are_bounded_in_bytes() {
    let mut watching = WatchHub::new(WatchOptions::default());
    let key = Bytes::from(vec![7; 1 << 20]);
    let mut create = |stream: u64, inputs: Vec<WatchIn>| {
        let request = WatchRequest { key: key.clone(), ..WatchRequest::default() };
        let create = WatchIn::Create { stream, request, revision: Revision(1) };
        let (mut inbox, mut out) = (inputs, Vec::new());
        inbox.push(create);
        watching.step(Instant::ZERO, &mut inbox, &mut out);
        let rejected =
            |it: &WatchOut| matches!(it, WatchOut::Tell { response, .. } if response.canceled);
        !out.iter().any(rejected)
    };
    assert!((0..256).all(|stream| create(stream, Vec::new())));
    assert!(!create(256, Vec::new()));
    assert!(create(257, vec![WatchIn::Close(0)]));
}

/// A client that repeats progress requests while the server is behind gets a notification whenever
/// a requested revision is reached.
#[test]
fn repeated_progress_requests_are_answered() {
    let mut machine = Machine::default();
    let mut watching = WatchHub::new(WatchOptions::default());
    let (key, stream) = (Bytes::from_static(b"k"), 7);
    let put = Request::Put(PutRequest { key: key.clone(), ..PutRequest::default() });
    let request = WatchRequest { key, ..WatchRequest::default() };
    let mut inbox = vec![WatchIn::Create { stream, request, revision: Revision(1) }];
    let (mut out, mut told) = (Vec::new(), Vec::new());
    watching.step(Instant::ZERO, &mut inbox, &mut out);
    machine.request(put.clone());
    for is_asked in [true, true, true, false, false] {
        let asked = out.iter().rev().find_map(|message| match message {
            WatchOut::Ask(wanted) => Some(wanted.clone()),
            WatchOut::Tell { .. } | WatchOut::Evict(_) => None,
        });
        let mut budget = WorkBudget::of_bytes(1 << 20);
        let changes = machine.kv.changes(&machine.memory, &asked.unwrap(), &mut budget).unwrap();
        inbox.extend(changes.map(WatchIn::Changes));
        machine.request(put.clone());
        if is_asked {
            inbox.push(WatchIn::Progress { stream, revision: machine.kv.revision() });
        }
        out.clear();
        watching.step(Instant::ZERO, &mut inbox, &mut out);
        told.extend(out.iter().filter_map(|message| match message {
            WatchOut::Tell { response, .. } if response.watch_id == -1 => Some(response.revision),
            _ => None,
        }));
    }
    assert_eq!(told, [3, 4, 5]);
}

/// About 15 changes.
const PART_SIZE_BYTES: usize = 3000;

/// A store with some history, and a record of the catch-up reads.
struct History {
    machine: Machine,
    watching: WatchHub,
    asked: Option<crate::ChangesWanted>,
    read_count: usize,
}

impl History {
    /// Creates revisions up to and including `last`. A client must consume each response before it
    /// gets the next.
    fn new(last: i64) -> Self {
        let mut machine = Machine::default();
        for _ in 2..=last {
            let key = Bytes::from_static(b"k");
            machine.request(Request::Put(PutRequest { key, ..PutRequest::default() }));
        }
        let options = WatchOptions { stream_size_bytes_max: 1, ..WatchOptions::default() };
        Self { machine, watching: WatchHub::new(options), asked: None, read_count: 0 }
    }

    /// Steps the lane and returns each response's stream, size and revision.
    fn step(&mut self, input: WatchIn) -> Vec<(u64, usize, i64)> {
        let mut out = Vec::new();
        self.watching.step(Instant::ZERO, &mut vec![input], &mut out);
        let told = out.into_iter().filter_map(|message| match message {
            WatchOut::Ask(wanted) => {
                let wanted = Some(wanted).filter(|it| it.feed == Feed::CatchUp);
                self.asked = wanted.or_else(|| self.asked.take());
                None
            }
            WatchOut::Tell { stream, response } => {
                Some((stream, response.size_bytes(), response.revision))
            }
            WatchOut::Evict(_) => panic!("no response is large"),
        });
        told.collect()
    }

    fn watch(&mut self, stream: u64, start_revision: i64) {
        let key = Bytes::from_static(b"k");
        let request = WatchRequest { key, start_revision, ..WatchRequest::default() };
        let revision = self.machine.kv.revision();
        for (stream, size_bytes, _) in self.step(WatchIn::Create { stream, request, revision }) {
            self.step(WatchIn::Taken { stream, size_bytes });
        }
    }

    /// Serves the pending catch-up request, or returns `None` if there is none.
    fn read(&mut self) -> Option<Vec<(u64, usize, i64)>> {
        let (wanted, mut budget) = (self.asked.take()?, WorkBudget::of_bytes(PART_SIZE_BYTES));
        let changes = self.machine.kv.changes(&self.machine.memory, &wanted, &mut budget);
        let changes = changes.unwrap().unwrap();
        self.read_count += changes.found.as_ref().unwrap().changes.len();
        Some(self.step(WatchIn::Changes(changes)))
    }
}

/// History is read once for a slow client, not again for each page that it consumes.
#[test]
fn history_is_read_only_for_who_takes_it() {
    let mut history = History::new(300);
    history.watch(7, 1);
    let mut upto = 0;
    while upto < 300 {
        let mut untaken = Vec::new();
        while let Some(told) = history.read() {
            untaken.extend(told);
        }
        assert!(!untaken.is_empty(), "it goes on after {upto}");
        for (stream, size_bytes, revision) in untaken {
            upto = upto.max(revision);
            history.step(WatchIn::Taken { stream, size_bytes });
        }
    }
    assert!(history.read_count < 600, "{} changes were read", history.read_count);

    history.watch(8, 1);
    history.read().unwrap();
    history.step(WatchIn::Close(8));
    history.read();
    assert!(history.read().is_none(), "nobody is behind any more");
}

/// Kubernetes lists and then watches from that revision. Such a watcher does not wait for one that
/// needs the whole history.
#[test]
fn who_is_slightly_behind_does_not_wait_for_others() {
    let mut history = History::new(300);
    history.watch(7, 1);
    let mut untaken = history.read().unwrap();
    history.watch(8, 299);
    let mut told = Vec::new();
    for _ in 0..3 {
        for (stream, size_bytes, revision) in untaken {
            history.step(WatchIn::Taken { stream, size_bytes });
            told.push((stream, revision));
        }
        untaken = history.read().unwrap();
    }
    assert!(told.contains(&(8, 300)), "{told:?}");
    assert!(told.iter().any(|(stream, _)| *stream == 7), "{told:?}");
}

/// Clients that lost their server resume on another, each from the last event that it saw.
#[test]
fn history_is_read_once_for_many() {
    let mut history = History::new(300);
    for stream in 0..40 {
        // The watchers that are furthest behind do not arrive first.
        history.watch(stream, i64::try_from(stream * 97 % 280 + 2).unwrap());
    }
    while let Some(told) = history.read() {
        for (stream, size_bytes, _) in told {
            history.step(WatchIn::Taken { stream, size_bytes });
        }
    }
    assert!(history.read_count < 3 * 300, "{} changes were read", history.read_count);
}

/// Changes in flight are delivered even if another watcher was created in the meantime.
#[test]
fn who_comes_does_not_hold_others_up() {
    let mut machine = Machine::default();
    let mut watching = WatchHub::new(WatchOptions::default());
    let create = |stream, key: &'static str| {
        let request = WatchRequest { key: key.into(), prev_kv: true, ..WatchRequest::default() };
        WatchIn::Create { stream, request, revision: Revision(1) }
    };
    let (mut inbox, mut out) = (vec![create(1, "one")], Vec::new());
    watching.step(Instant::ZERO, &mut inbox, &mut out);
    for key in ["one", "one", "two", "one"] {
        machine.request(Request::Put(PutRequest { key: key.into(), ..PutRequest::default() }));
    }
    // The first request did not ask for the second key's previous value.
    let mut told = Vec::new();
    for next in [Some(create(2, "two")), None] {
        let Some(WatchOut::Ask(wanted)) = out.pop() else { panic!("it asks for changes") };
        let mut budget = WorkBudget::of_bytes(1 << 20);
        let changes = machine.kv.changes(&machine.memory, &wanted, &mut budget).unwrap().unwrap();
        inbox.extend(next);
        inbox.push(WatchIn::Changes(changes));
        out.clear();
        watching.step(Instant::ZERO, &mut inbox, &mut out);
        for message in &out {
            let WatchOut::Tell { stream, response } = message else { continue };
            let events = decode_events(&response.events).unwrap();
            told.extend(events.iter().map(|event| (*stream, event.kv.mod_revision.0)));
        }
    }
    assert_eq!(told, [(1, 2), (1, 3), (1, 5), (2, 4)]);
}

/// A watcher created while a large revision is partially read receives the whole revision, like the
/// others.
#[test]
fn a_large_revision_is_told_as_a_whole() {
    const KEY_COUNT: usize = 40;
    let mut machine = Machine::default();
    let (key, range_end) = (Bytes::from_static(b"k"), Bytes::from_static(b"l"));
    for number in 0..KEY_COUNT {
        let key = format!("k{number}").into();
        machine.request(Request::Put(PutRequest { key, ..PutRequest::default() }));
    }
    let all = DeleteRangeRequest { key: key.clone(), range_end: range_end.clone(), prev_kv: false };
    machine.request(Request::DeleteRange(all));
    let revision = machine.kv.revision();
    let request = WatchRequest {
        key,
        range_end,
        start_revision: revision.0,
        prev_kv: true,
        ..WatchRequest::default()
    };
    let mut watching = WatchHub::new(WatchOptions::default());
    let (mut inbox, mut told) = (Vec::new(), BTreeMap::new());
    for turn in 0..200 {
        if turn < 3 {
            let request = request.clone();
            inbox.push(WatchIn::Create { stream: turn, request, revision });
        }
        let mut out = Vec::new();
        watching.step(Instant::ZERO, &mut inbox, &mut out);
        for message in out {
            match message {
                WatchOut::Ask(wanted) => {
                    let mut budget = WorkBudget::of_bytes(PART_SIZE_BYTES);
                    let changes = machine.kv.changes(&machine.memory, &wanted, &mut budget);
                    inbox.extend(changes.unwrap().map(WatchIn::Changes));
                }
                WatchOut::Tell { stream, response } => {
                    let events = decode_events(&response.events).unwrap();
                    assert!(events.iter().all(|event| event.prev_kv.is_some()));
                    *told.entry(stream).or_default() += events.len();
                }
                WatchOut::Evict(_) => panic!("no response is large"),
            }
        }
    }
    assert_eq!(told, BTreeMap::from([(0, KEY_COUNT), (1, KEY_COUNT), (2, KEY_COUNT)]));
}

/// With many watchers changes are batched, but not while more changes are already available.
#[test]
fn what_is_there_does_not_gather() {
    let mut machine = Machine::default();
    let mut watching = WatchHub::new(WatchOptions::default());
    let key = Bytes::from_static(b"k");
    let request = WatchRequest { key: key.clone(), ..WatchRequest::default() };
    let create = |stream| {
        let request = request.clone();
        WatchIn::Create { stream, request, revision: Revision(1) }
    };
    let (mut inbox, mut out) = ((0..100).map(create).collect(), Vec::new());
    watching.step(Instant::ZERO, &mut inbox, &mut out);
    for _ in 0..40 {
        machine.request(Request::Put(PutRequest { key: key.clone(), ..PutRequest::default() }));
    }
    let mut told = Vec::new();
    while let Some(WatchOut::Ask(wanted)) = out.pop() {
        let mut budget = WorkBudget::of_bytes(PART_SIZE_BYTES);
        let changes = machine.kv.changes(&machine.memory, &wanted, &mut budget).unwrap().unwrap();
        inbox.push(WatchIn::Changes(changes));
        out.clear();
        watching.step(Instant::ZERO, &mut inbox, &mut out);
        told.extend(out.iter().filter_map(|message| match message {
            WatchOut::Tell { stream: 0, response } => Some(response.revision),
            _ => None,
        }));
    }
    assert_eq!(told.last(), Some(&machine.kv.revision().0), "{told:?}");
    assert!(Instant::ZERO < watching.deadline(), "what comes next gathers");
}

/// Deleting many large values costs nothing for watchers of other keys.
#[test]
fn what_keys_were_is_read_for_who_watches_them() {
    let mut machine = Machine::default();
    let mut watching = WatchHub::new(WatchOptions::default());
    let key = Bytes::from_static(b"mine");
    let request = WatchRequest { key: key.clone(), prev_kv: true, ..WatchRequest::default() };
    let mut inbox = vec![WatchIn::Create { stream: 7, request, revision: Revision(1) }];
    let mut out = Vec::new();
    watching.step(Instant::ZERO, &mut inbox, &mut out);
    let Some(WatchOut::Ask(wanted)) = out.pop() else { panic!("it asks for changes") };
    for key in [key.clone(), key, "theirs".into(), "theirs".into()] {
        machine.request(Request::Put(PutRequest { key, ..PutRequest::default() }));
    }
    let mut budget = WorkBudget::of_bytes(1 << 20);
    let changes = machine.kv.changes(&machine.memory, &wanted, &mut budget).unwrap().unwrap();
    let changes = changes.found.unwrap().changes;
    let known: Vec<_> = changes.iter().map(|change| change.prev_kv.is_some()).collect();
    assert_eq!(known, [false, true, false, false]);
}
