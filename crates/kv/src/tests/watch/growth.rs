//! The hub's work is about linear in the number of watchers. Work is the number of visited watchers
//! and index entries, plus the number of changes read.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::Revision;

use super::fixture::{Fixture, PAGE_SIZE_BYTES, watch_key};
use crate::{WatchIn, WatchOptions, WatchRequest, decode_events, types::visits};

/// Runs a job at sizes 25 and 250. Linear work grows 10-fold, and quadratic work 100-fold.
fn assert_scales(job: impl Fn(&mut Fixture, usize)) {
    let [small, large] = [25, 250].map(|size| {
        let options = WatchOptions { batch_delay: Duration::ZERO, ..WatchOptions::default() };
        let mut fixture = Fixture::new(options);
        visits::take();
        job(&mut fixture, size);
        visits::take() + fixture.read_count
    });
    assert!(large < 25 * small, "the work grew from {small} to {large}");
}

fn key(number: usize) -> String {
    format!("k{number:05}")
}

fn watch(key: String, range_end: String) -> WatchRequest {
    WatchRequest { key: key.into(), range_end: range_end.into(), ..WatchRequest::default() }
}

impl Fixture {
    /// Steps until idle, with clients that read at once. Returns the number of events received.
    fn settle(&mut self, inputs: impl IntoIterator<Item = WatchIn>) -> usize {
        let mut inputs = Vec::from_iter(inputs);
        let mut event_count = 0;
        loop {
            for (stream, response) in self.step(std::mem::take(&mut inputs)) {
                let events = decode_events(&response.events).unwrap();
                event_count += events.len() * (1 + response.also.len());
                inputs.push(WatchIn::Sent { stream, size_bytes: response.size_bytes() });
            }
            inputs.extend(self.read(PAGE_SIZE_BYTES));
            if inputs.is_empty() {
                return event_count;
            }
        }
    }

    /// Creates `count` watchers on stream 0 in one step. Returns the number of events received.
    fn watch_each(&mut self, count: usize, request: impl Fn(usize) -> WatchRequest) -> usize {
        let inputs: Vec<_> = (0..count).map(|number| self.create(0, request(number))).collect();
        self.settle(inputs)
    }
}

#[test]
fn resuming_watcher_does_not_visit_live_watchers() {
    assert_scales(|fixture, size| {
        fixture.put("k");
        for number in 0..size {
            let range_end = if number % 2 == 0 { Bytes::new() } else { key(number).into() };
            let request = WatchRequest { start_revision: 2, range_end, ..watch_key("k") };
            assert_eq!(fixture.settle([fixture.create(0, request)]), 1);
        }
    });
}

#[test]
fn page_of_history_does_not_visit_lagging_watchers_of_other_keys() {
    assert_scales(|fixture, size| {
        (0..size).for_each(|number| fixture.put(&key(number)));
        let request = |it| WatchRequest { start_revision: 2, ..watch(key(it), String::new()) };
        assert_eq!(fixture.watch_each(size, request), size);
    });
}

/// The queue limit is scaled down to 16 responses, and 8 times as many watchers get an event.
#[test]
fn revision_for_many_watchers_of_a_stream_is_not_reread_for_each_full_queue() {
    let options = WatchOptions { stream_size_bytes_max: 16 * 150, ..WatchOptions::default() };
    let mut fixture = Fixture::new(options);
    (0..128).for_each(|number| fixture.put(&key(number)));
    fixture.watch_each(3 * 4096, |number| watch(key(number.min(128)), String::new()));
    fixture.machine.run("del k l");
    assert_eq!(fixture.settle([]), 128);
    assert!(fixture.read_count <= 3 * 128, "{} changes were read", fixture.read_count);
}

#[test]
fn short_lived_watcher_with_previous_values_does_not_visit_other_watchers() {
    assert_scales(|fixture, size| {
        fixture.watch_each(size, |it| WatchRequest { prev_kv: true, ..watch(key(it), "".into()) });
        for name in (size..2 * size).map(key) {
            let request = WatchRequest { prev_kv: true, ..watch(name.clone(), String::new()) };
            fixture.settle([fixture.create(1, request)]);
            fixture.put(&name);
            assert_eq!(fixture.settle([]), 1);
            fixture.settle([WatchIn::Close(1)]);
        }
    });
}

#[test]
fn cancellation_does_not_visit_other_ranges_with_the_same_start() {
    assert_scales(|fixture, size| {
        fixture.watch_each(size, |number| watch("k".into(), key(number)));
        fixture.settle((0..).take(size).map(|watch_id| WatchIn::Cancel { stream: 0, watch_id }));
        assert_eq!(fixture.hub.watcher_count(), 0);
    });
}

#[test]
fn write_does_not_visit_watchers_of_other_prefixes() {
    assert_scales(|fixture, size| {
        fixture.watch_each(size, |number| watch(key(number) + "/", key(number) + "0"));
        (0..size).for_each(|number| fixture.put(&key(number)));
        assert_eq!(fixture.settle([]), 0);
    });
}

#[test]
fn progress_requests_and_timers_do_not_visit_watchers() {
    assert_scales(|fixture, size| {
        fixture.watch_each(size, |_| watch_key("k"));
        for _ in 0..size {
            fixture.now = fixture.now + Duration::from_secs(1000);
            let responses = fixture.step([WatchIn::Progress { stream: 0, revision: Revision(1) }]);
            assert_eq!(responses.len(), 1);
        }
    });
}

#[test]
fn watch_of_a_compacted_revision_does_not_visit_other_watchers() {
    assert_scales(|fixture, size| {
        (0..2).for_each(|_| fixture.put("k"));
        fixture.machine.run("compact 3").result.unwrap();
        fixture.watch_each(size, |_| watch_key("k"));
        for _ in 0..size {
            fixture.watch_each(1, |_| WatchRequest { start_revision: 2, ..watch_key("k") });
            assert_eq!(fixture.hub.watcher_count(), size);
        }
    });
}
