//! Large responses stay within their memory limit, and stalled streams cannot block other streams.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::Instant;

use super::fixture::{Fixture, watch_key};
use crate::{
    WatchIn, WatchOptions, WatchRequest,
    tests::{deferred::compact_all, harness::put},
};

const VALUE_SIZE_BYTES: usize = 100_000;
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// A store whose memory limit allows two large buffers.
struct Store {
    fixture: Fixture,
    /// The size and events of each stream's unread responses.
    unread: BTreeMap<u64, Vec<(usize, Bytes)>>,
}

impl Store {
    fn new() -> Self {
        let options = WatchOptions {
            large_buffers_size_bytes_max: 2 * VALUE_SIZE_BYTES,
            stall_timeout: STALL_TIMEOUT,
            batch_delay: Duration::ZERO,
            ..WatchOptions::default()
        };
        Self { fixture: Fixture::new(options), unread: BTreeMap::new() }
    }

    fn put(&mut self, key: &'static str, size_bytes: usize) {
        self.fixture.machine.request(put(key, vec![7; size_bytes]));
        self.run(Vec::new());
    }

    fn watch(&mut self, stream: u64, key: &'static str, start_revision: i64) {
        let request = WatchRequest { start_revision, fragment: stream % 2 == 1, ..watch_key(key) };
        self.run(vec![self.fixture.create(stream, request)]);
    }

    fn read(&mut self, stream: u64) {
        let size_bytes = self.unread.remove(&stream).unwrap().iter().map(|(size, _)| size).sum();
        self.run(vec![WatchIn::Sent { stream, size_bytes }]);
    }

    fn advance(&mut self, time: Duration) {
        self.fixture.now = self.fixture.now + time;
        self.run(Vec::new());
    }

    /// Steps until idle. Only responses without events are read automatically.
    fn run(&mut self, mut inbox: Vec<WatchIn>) {
        for _ in 0..100 {
            let evicted_count = self.fixture.evicted.len();
            for (stream, response) in self.fixture.step(std::mem::take(&mut inbox)) {
                let size_bytes = response.size_bytes();
                match response.events.is_empty() {
                    true => inbox.push(WatchIn::Sent { stream, size_bytes }),
                    false => {
                        self.unread.entry(stream).or_default().push((size_bytes, response.events))
                    }
                }
            }
            self.unread.retain(|stream, _| !self.fixture.evicted[evicted_count..].contains(stream));
            inbox.extend(self.fixture.read(1 << 20));
            if inbox.is_empty() {
                return;
            }
        }
        panic!("history is read in a loop");
    }

    fn streams_with_events(&self) -> Vec<u64> {
        self.unread.keys().copied().collect()
    }
}

/// A store in which streams 0 and 1 hold both large buffers, and streams 2 to 4 wait for memory.
fn store_at_limit() -> Store {
    let mut store = Store::new();
    store.put("large", VALUE_SIZE_BYTES);
    (0..5).for_each(|stream| store.watch(stream, "large", 2));
    store
}

#[test]
fn slow_watchers_wait_for_memory_instead_of_copying_a_large_revision() {
    let mut store = store_at_limit();
    assert_eq!(store.streams_with_events(), [0, 1]);
    store.read(0);
    assert_eq!(store.streams_with_events(), [1, 2, 3, 4], "the waiting streams share one buffer");
    (1..5).for_each(|stream| store.read(stream));
    assert_eq!(store.fixture.hub.large_buffers_size_bytes(), 0);
    assert!(store.fixture.evicted.is_empty());
}

#[test]
fn live_watchers_share_one_large_buffer() {
    let mut store = Store::new();
    (0..50).for_each(|stream| store.watch(stream, "large", 0));
    store.put("large", VALUE_SIZE_BYTES);
    let addresses: Vec<_> = store.unread.values().map(|unread| unread[0].1.as_ptr()).collect();
    assert_eq!(addresses, [addresses[0]; 50]);
    assert!(store.fixture.hub.large_buffers_size_bytes() < 2 * VALUE_SIZE_BYTES);
}

#[test]
fn one_response_above_the_limit_does_not_block_other_streams() {
    let mut store = Store::new();
    store.watch(0, "huge", 0);
    store.watch(2, "large", 0);
    store.put("huge", 5 * VALUE_SIZE_BYTES);
    store.put("large", VALUE_SIZE_BYTES);
    assert_eq!(store.streams_with_events(), [0, 2]);
}

#[test]
fn medium_responses_wait_for_memory_once_all_queues_together_are_full() {
    const MEDIUM_SIZE_BYTES: usize = 10_000;
    let options = WatchOptions {
        streams_size_bytes_max: 2 * MEDIUM_SIZE_BYTES,
        large_buffers_size_bytes_max: 3 * MEDIUM_SIZE_BYTES,
        ..WatchOptions::default()
    };
    let mut store = Store { fixture: Fixture::new(options), unread: BTreeMap::new() };
    store.put("medium", MEDIUM_SIZE_BYTES);
    (0..20).for_each(|stream| store.watch(stream, "medium", 2));
    assert_eq!(store.streams_with_events(), [0, 1, 2, 3, 4]);
    store.read(4);
    assert_eq!(store.streams_with_events().len(), 19, "the waiting streams share one buffer");
}

#[test]
fn small_events_do_not_wait_for_memory() {
    let mut store = store_at_limit();
    store.watch(9, "small", 0);
    store.put("small", 10);
    assert_eq!(store.streams_with_events(), [0, 1, 9]);
}

#[test]
fn stalled_stream_is_evicted_only_while_others_wait() {
    let mut store = store_at_limit();
    assert_eq!(store.fixture.hub.deadline(), Instant::ZERO + STALL_TIMEOUT);
    store.advance(STALL_TIMEOUT / 2);
    // Stream 0 is slow but reports progress, so it must not be evicted.
    store.run(vec![WatchIn::Sent { stream: 0, size_bytes: 0 }]);
    store.advance(STALL_TIMEOUT / 2);
    assert_eq!(store.fixture.evicted, [1]);
    assert_eq!(store.streams_with_events(), [0, 2, 3, 4]);

    // Messages that were sent before the eviction must not reopen the stream.
    store.watch(1, "large", 2);
    store.run(vec![WatchIn::Sent { stream: 1, size_bytes: VALUE_SIZE_BYTES }]);
    store.advance(10 * STALL_TIMEOUT);
    assert_eq!((store.fixture.evicted.len(), store.fixture.hub.watcher_count()), (1, 4));
}

#[test]
fn large_deletion_holds_no_previous_value_and_outlives_a_compaction() {
    let large_buffers_size_bytes_max = 2 * VALUE_SIZE_BYTES;
    let mut fixture =
        Fixture::new(WatchOptions { large_buffers_size_bytes_max, ..Default::default() });
    let value = |number: u8| vec![number; VALUE_SIZE_BYTES];
    for number in 10..60 {
        fixture.machine.request(put(format!("k{number}"), value(number)));
    }
    let all = WatchRequest { range_end: "l".into(), prev_kv: true, ..watch_key("k") };
    let fragmented = WatchRequest { fragment: true, ..all.clone() };
    fixture.step([fixture.create(0, all), fixture.create(1, fragmented)]);
    fixture.machine.run("del k l");
    let responses: Vec<_> = (0..60).flat_map(|_| fixture.serve(VALUE_SIZE_BYTES)).collect();
    assert!(fixture.hub.large_buffers_size_bytes() < VALUE_SIZE_BYTES);

    compact_all(&mut fixture.machine);
    for (stream, response_count) in [(0, 1), (1, 3)] {
        let own = responses.iter().filter(|(id, _)| *id == stream);
        assert_eq!(own.clone().count(), response_count);
        let events = own.flat_map(|(_, response)| fixture.events_of(response));
        assert!(events.map(|event| event.prev_kv.unwrap().value).eq((10..60).map(value)));
    }
}
