//! A damaged record ends the streams that need it, and no others.

use super::fixture::{Fixture, PAGE_SIZE_BYTES, watch_key};
use crate::{ChangesError, ChangesResponse, Feed, WatchIn, WatchRequest, decode_events};

fn watch(fixture: &Fixture, stream: u64, start_revision: i64) -> WatchIn {
    fixture.create(stream, WatchRequest { start_revision, ..watch_key("k") })
}

/// Responds to a feed's pending request as if a record were damaged.
fn fail(fixture: &mut Fixture, feed: Feed) {
    let place = fixture.requests.iter().position(|wanted| wanted.feed == feed).unwrap();
    let wanted = fixture.requests.remove(place);
    let found = Err(ChangesError::Damaged { newest: fixture.machine.kv.revision() });
    assert_eq!(fixture.step([WatchIn::Changes(ChangesResponse { wanted, found })]), []);
}

/// Serves all pending requests. Returns the stream and revision of each event.
fn events(fixture: &mut Fixture) -> Vec<(u64, i64)> {
    let mut events = Vec::new();
    for (stream, response) in (0..4).flat_map(|_| fixture.serve(PAGE_SIZE_BYTES)) {
        let decoded = decode_events(&response.events).unwrap();
        events.extend(decoded.iter().map(|event| (stream, event.kv.mod_revision.0)));
    }
    events.sort_unstable();
    events
}

#[test]
fn damaged_history_ends_only_the_streams_that_wait_for_it() {
    let mut fixture = Fixture::default();
    (2..=4).for_each(|_| fixture.put("k"));
    fixture.step([watch(&fixture, 1, 2)]);
    fixture.step([watch(&fixture, 2, 4), watch(&fixture, 3, 0)]);
    fail(&mut fixture, Feed::CatchUp);
    assert_eq!(fixture.evicted, [1]);
    fixture.put("k");
    assert_eq!(events(&mut fixture), [(2, 4), (2, 5), (3, 5)]);
}

#[test]
fn live_feed_skips_damaged_changes_only_for_evicted_streams() {
    let mut fixture = Fixture::default();
    fixture.put("k");
    fixture.step([watch(&fixture, 1, 0), watch(&fixture, 2, 4), watch(&fixture, 3, 2)]);
    fixture.put("k");
    fail(&mut fixture, Feed::Live);
    assert_eq!(fixture.evicted, [1]);
    // The client resumes from history, which has been repaired by now.
    fixture.step([WatchIn::Close(1), watch(&fixture, 4, 3)]);
    fixture.put("k");
    assert_eq!(events(&mut fixture), [(2, 4), (3, 2), (3, 3), (3, 4), (4, 3), (4, 4)]);
}
