//! The hub's memory depends neither on the size of a revision, nor on its watchers' demands.

use super::fixture::{Fixture, PAGE_SIZE_BYTES, Responses, watch_key};
use crate::{
    RequestError, WatchIn, WatchOptions, WatchRequest,
    tests::{deferred::compact_all, harness::compact},
};

const KEY_COUNT: usize = 200;
const KEY_SIZE_BYTES: usize = 1000;
const BUFFERS_SIZE_BYTES: usize = 40_000;

fn key(number: usize) -> String {
    format!("k{number:03}{}", "x".repeat(KEY_SIZE_BYTES - 4))
}

fn watch_all(prev_kv: bool) -> WatchRequest {
    WatchRequest { range_end: "l".into(), prev_kv, ..watch_key("k") }
}

/// A store whose keys take five times the memory for large responses.
fn filled() -> Fixture {
    let mut fixture = Fixture::new(WatchOptions {
        revision_size_bytes_max: KEY_SIZE_BYTES,
        large_buffers_size_bytes_max: BUFFERS_SIZE_BYTES,
        ..WatchOptions::default()
    });
    (0..KEY_COUNT).for_each(|number| fixture.put(&key(number)));
    fixture
}

fn serve_all(fixture: &mut Fixture) -> Responses {
    (0..2 * KEY_COUNT).flat_map(|_| fixture.serve(PAGE_SIZE_BYTES)).collect()
}

#[test]
fn overlapping_watchers_share_one_limit_for_a_large_deletion() {
    let mut fixture = filled();
    let from = |first: usize| WatchRequest { key: key(first).into(), ..watch_all(first > 1) };
    for first in 0..4 {
        fixture.step([fixture.create(first as u64, from(first))]);
    }
    fixture.machine.run("del k l");
    let responses = serve_all(&mut fixture);
    assert!(fixture.hub.large_buffers_size_bytes() < BUFFERS_SIZE_BYTES / 2);

    assert_eq!(responses.len(), 4);
    for (first, (_, response)) in responses.iter().enumerate() {
        let events = fixture.events_of(response);
        assert!(events.iter().all(|event| event.prev_kv.is_some() == (first > 1)));
        assert!(events.into_iter().map(|event| event.kv.key).eq((first..KEY_COUNT).map(key)));
    }
}

#[test]
fn released_history_fails_a_response_instead_of_shortening_it() {
    let mut fixture = filled();
    fixture.step([fixture.create(0, watch_all(false))]);
    fixture.machine.run("del k l");
    let (_, response) = serve_all(&mut fixture).remove(0);
    fixture.put("other");
    compact_all(&mut fixture.machine);
    assert_eq!(fixture.events_of(&response).len(), KEY_COUNT);

    fixture.step([WatchIn::Close(0)]);
    assert_eq!(fixture.try_events_of(&response), Err(RequestError::Compacted));
}

#[test]
fn compaction_while_history_is_measured_omits_only_the_later_previous_values() {
    let mut fixture = filled();
    fixture.machine.run("del k l");
    let revision = fixture.machine.kv.revision();
    let request = WatchRequest { start_revision: revision.0, ..watch_all(true) };
    fixture.step([fixture.create(0, request)]);
    for _ in 0..50 {
        fixture.serve(1);
    }
    fixture.machine.request(compact(revision));

    let (_, response) = serve_all(&mut fixture).remove(0);
    let events = fixture.events_of(&response);
    let has_previous = events.iter().map(|event| event.prev_kv.is_some());
    assert!(has_previous.eq((0..KEY_COUNT).map(|number| number < 50)));
}

#[test]
fn watcher_beyond_the_memory_limit_is_rejected_until_another_is_cancelled() {
    let options = WatchOptions { watchers_size_bytes_max: 2000, ..WatchOptions::default() };
    let mut fixture = Fixture::new(options);
    let create = |fixture: &mut Fixture, key| {
        fixture.step([fixture.create(0, watch_key(key))])[0].1.cancel_reason
    };
    let reasons = ["a", "b", "c"].map(|key| create(&mut fixture, key));
    assert_eq!(reasons, ["", "", "kvraft: too many watchers on this server"]);
    fixture.step([WatchIn::Cancel { stream: 0, watch_id: 0 }]);
    assert_eq!(create(&mut fixture, "c"), "");
}
