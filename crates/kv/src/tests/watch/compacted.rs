//! Compactions that overtake watchers.

use std::time::Duration;

use kvraft_base::{Instant, TableId};

use super::fixture::{Fixture, Responses, watch_key};
use crate::{
    WatchIn, WatchOptions, WatchRequest, tests::deferred::compact_all,
    types::record_pin::PIN_TIME_MAX,
};

/// A store with ten keys, and a watcher of their previous values on stream 0.
fn watched(options: WatchOptions) -> Fixture {
    let mut fixture = Fixture::new(options);
    (0..10).for_each(|number| fixture.put(&format!("k{number}")));
    let all = WatchRequest { range_end: "l".into(), prev_kv: true, ..watch_key("k") };
    let created = fixture.step([fixture.create(0, all)]);
    fixture.acknowledge(&created);
    fixture
}

fn serve_all(fixture: &mut Fixture) -> Responses {
    (0..40).flat_map(|_| fixture.serve(1)).collect()
}

/// Removes the compacted records that are not pinned, and counts the others.
fn stored_count(fixture: &mut Fixture) -> usize {
    while fixture.machine.write_checkpoint(usize::MAX) {}
    fixture.machine.row_count(TableId::Records)
}

#[test]
fn live_watchers_receive_compacted_events_with_previous_values() {
    let mut fixture = watched(WatchOptions::default());
    fixture.step([fixture.create(1, watch_key("other"))]);
    fixture.machine.run("del k l");
    fixture.put("other");
    compact_all(&mut fixture.machine);
    assert_eq!(stored_count(&mut fixture), 22);

    let responses = serve_all(&mut fixture);
    let events = responses.iter().flat_map(|(_, response)| fixture.events_of(response));
    let has_previous: Vec<_> = events.map(|event| event.prev_kv.is_some()).collect();
    assert_eq!(has_previous, [vec![true; 10], vec![false]].concat());
    assert_eq!(stored_count(&mut fixture), 2);
}

#[test]
fn new_watcher_cannot_start_in_pinned_history() {
    let mut fixture = watched(WatchOptions { revision_size_bytes_max: 0, ..Default::default() });
    fixture.machine.run("del k l");
    let start_revision = fixture.machine.kv.revision().0;
    compact_all(&mut fixture.machine);
    serve_all(&mut fixture);
    assert_eq!(stored_count(&mut fixture), 21, "the first client has not read its response");

    fixture.step([fixture.create(1, WatchRequest { start_revision, ..watch_key("k0") })]);
    let responses = serve_all(&mut fixture);
    assert_eq!(responses[0].1.compact_revision, start_revision + 1);
}

#[test]
fn stalled_client_releases_compacted_records() {
    // The stream needs the deletion for its deferred events, or for its suspended watcher.
    for revision_size_bytes_max in [0, usize::MAX] {
        let options = WatchOptions {
            revision_size_bytes_max,
            stream_size_bytes_max: 1,
            ..Default::default()
        };
        let mut fixture = watched(options);
        if revision_size_bytes_max > 0 {
            fixture.put("k0");
        }
        fixture.machine.run("del k l");
        serve_all(&mut fixture);
        compact_all(&mut fixture.machine);
        serve_all(&mut fixture);
        while fixture.hub.deadline() < Instant::ZERO + options.stall_timeout {
            fixture.now = fixture.hub.deadline();
            fixture.step([]);
        }
        assert!(stored_count(&mut fixture) > 20);

        fixture.now = fixture.hub.deadline();
        assert!(fixture.now < Instant::ZERO + options.stall_timeout + Duration::from_secs(1));
        fixture.step([]);
        assert_eq!(stored_count(&mut fixture), 1);
    }
}

#[test]
fn last_closed_stream_releases_compacted_records() {
    let mut fixture = watched(WatchOptions::default());
    fixture.machine.run("del k l");
    compact_all(&mut fixture.machine);
    fixture.step([WatchIn::Close(0)]);
    assert_eq!(stored_count(&mut fixture), 1);
}

#[test]
fn expired_pin_cancels_the_watcher_instead_of_skipping_events() {
    let mut fixture = watched(WatchOptions::default());
    fixture.machine.run("del k l");
    let revision = fixture.machine.kv.revision().0;
    compact_all(&mut fixture.machine);
    let kv = &mut fixture.machine.kv;
    kv.keep_changes_from(revision, Instant::ZERO);
    assert_eq!(kv.pin_deadline(), Some(Instant::ZERO + PIN_TIME_MAX));
    kv.keep_changes_from(revision, Instant::ZERO + PIN_TIME_MAX);
    assert_eq!(stored_count(&mut fixture), 1);
    assert_eq!(serve_all(&mut fixture)[0].1.compact_revision, revision + 1);
}
