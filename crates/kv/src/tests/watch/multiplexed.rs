//! Watchers that share streams, checked against a list of all changes. Each action steps the hub
//! only once, so watchers come and go while pages are in flight and revisions are partially read.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::Prng;

use super::{events_of, fixture::Fixture};
use crate::{Event, WatchIn, WatchOptions, WatchRequest, WatchResponse, decode_events};

const STREAM_COUNT: u64 = 3;
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Default)]
struct Client {
    request: WatchRequest,
    received: Vec<Event>,
    /// The highest revision in the header of an event or a progress notification.
    upto: i64,
    is_canceled: bool,
}

#[derive(Default)]
struct Run {
    fixture: Fixture,
    clients: BTreeMap<(u64, i64), Client>,
    unread: BTreeMap<u64, usize>,
    /// Pages that have been read, but have not reached the hub.
    pages: Vec<WatchIn>,
    /// The streams with an unanswered progress request.
    awaiting_progress: Vec<u64>,
}

impl Run {
    fn step(&mut self, inputs: impl IntoIterator<Item = WatchIn>) {
        self.fixture.now = self.fixture.now + Duration::from_millis(30);
        for (stream, response) in self.fixture.step(inputs) {
            *self.unread.entry(stream).or_default() += response.size_bytes();
            self.receive(stream, &response);
        }
    }

    fn receive(&mut self, stream: u64, response: &WatchResponse) {
        let clients = self.clients.range_mut((stream, 0)..(stream + 1, 0));
        for ((_, id), client) in clients.filter(|(_, client)| !client.is_canceled) {
            if response.watch_id == -1 {
                assert!(client.upto <= response.revision, "progress went back");
                client.upto = response.revision;
                self.awaiting_progress.retain(|other| *other != stream);
            } else if response.watch_id == *id || response.also.contains(id) {
                client.is_canceled = response.canceled;
                let events = decode_events(&response.events).unwrap();
                let Some(first) = events.first() else { continue };
                assert!(client.upto < first.kv.mod_revision.0, "an event is late or repeated");
                client.upto = response.revision;
                client.received.extend(events);
            }
        }
    }

    fn read(&mut self, stream: u64) {
        let size_bytes = self.unread.remove(&stream).unwrap_or(0);
        self.step([WatchIn::Sent { stream, size_bytes }]);
    }

    fn serve(&mut self, page_size_bytes: usize) {
        let pages = std::mem::take(&mut self.pages);
        self.step(pages);
        self.pages = self.fixture.read(page_size_bytes);
    }

    fn watch(&mut self, stream: u64, prng: &mut Prng) {
        let revision = self.fixture.machine.kv.revision().0.unsigned_abs();
        let request = WatchRequest {
            key: prng.one_of(&KEYS).into(),
            range_end: prng.one_of(&["", "e", "\0"]).into(),
            start_revision: prng.between(1, revision + 1).cast_signed(),
            watch_id: i64::try_from(self.clients.len()).unwrap() + 1,
            prev_kv: prng.chance(1, 2),
            ..WatchRequest::default()
        };
        let client = Client { request: request.clone(), ..Client::default() };
        self.clients.insert((stream, request.watch_id), client);
        self.step([self.fixture.create(stream, request)]);
    }

    fn act(&mut self, prng: &mut Prng) {
        let stream = prng.below(STREAM_COUNT);
        let revision = self.fixture.machine.kv.revision();
        match prng.below(20) {
            0..4 => self.fixture.put(prng.one_of(&KEYS)),
            4 => drop(self.fixture.machine.run("del a e")),
            5..7 => self.watch(stream, prng),
            7 => self.step([WatchIn::Cancel { stream, watch_id: prng.below(20).cast_signed() }]),
            8 => self.step([WatchIn::Progress { stream, revision }]),
            9..12 => self.read(stream),
            _ => self.serve(prng.one_of(&[1, 500, 1 << 20])),
        }
    }

    /// Runs until every stream with watchers has confirmed the newest revision.
    fn finish(&mut self) {
        // Progress is reported only from a watcher's start revision on.
        self.fixture.put("a");
        let active = self.clients.iter().filter(|(_, client)| !client.is_canceled);
        self.awaiting_progress = active.map(|((stream, _), _)| *stream).collect();
        (0..3).for_each(|_| self.serve(1 << 20));
        let revision = self.fixture.machine.kv.revision();
        self.step((0..STREAM_COUNT).map(|stream| WatchIn::Progress { stream, revision }));
        for _ in 0..1000 {
            if self.awaiting_progress.is_empty() {
                return;
            }
            (0..STREAM_COUNT).for_each(|stream| self.read(stream));
            self.serve(1 << 20);
        }
        panic!("a progress request is never answered");
    }

    fn check(&mut self) {
        let all = events_of(&mut self.fixture.machine);
        for Client { request, received, is_canceled, .. } in self.clients.values() {
            let expected = all.iter().filter(|Event { kv, .. }| {
                let is_range = !request.range_end.is_empty() && request.key < kv.key;
                (is_range || request.key == kv.key) && request.start_revision <= kv.mod_revision.0
            });
            let expected = expected.take(if *is_canceled { received.len() } else { usize::MAX });
            let expected = expected.cloned().map(|event| {
                if request.prev_kv { event } else { Event { prev_kv: None, ..event } }
            });
            assert_eq!(*received, Vec::from_iter(expected), "{request:?}");
        }
    }
}

#[test]
fn watchers_that_share_streams_receive_each_change_once_and_before_its_progress() {
    for seed in 0..60 {
        let options = WatchOptions { stream_size_bytes_max: 600, ..WatchOptions::default() };
        let mut run = Run { fixture: Fixture::new(options), ..Run::default() };
        let mut prng = Prng::new(seed);
        (0..200).for_each(|_| run.act(&mut prng));
        run.finish();
        run.check();
        run.step((0..STREAM_COUNT).map(WatchIn::Close));
        assert_eq!((run.fixture.hub.watcher_count(), run.fixture.hub.behind_count()), (0, 0));
    }
}
