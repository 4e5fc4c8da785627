//! The watch task releases the memory of an evicted stream, even if the stream is never polled.

use std::{sync::Weak, time::Duration};

use kvraft_kv::{ChangePage, ChangesError, ChangesResponse, Cursor, Feed, KeyChange};
use kvraft_replica::MachineIn;

use super::*;

const VALUE_SIZE_BYTES: usize = 4 * WatchOptions::LARGE_SIZE_BYTES;

/// Starts a watch task over a fake store that has one large change, at revision 2. The task's
/// memory budget allows only one buffered copy of that change. Revision 1 is damaged.
fn start() -> Watchers {
    let options = WatchOptions {
        large_buffers_size_bytes_max: 1,
        stall_timeout: Duration::from_millis(10),
        ..WatchOptions::default()
    };
    let (watchers, inbox, task) = watchers(WatchHub::new(options));
    let started = std::time::Instant::now();
    tokio::spawn(task.run(
        Arc::default(),
        move || Instant::ZERO + started.elapsed(),
        move |input| {
            if let LaneIn::Machine(MachineIn::Changes(wanted)) = input
                && wanted.feed == Feed::CatchUp
            {
                let key = "k".into();
                let kv = vec![7; VALUE_SIZE_BYTES].into();
                let change = KeyChange {
                    revision: 2,
                    sub: 0,
                    key,
                    is_delete: false,
                    kv,
                    prev_kv: None,
                    lost: None,
                };
                let found = match wanted.from.revision {
                    1 => Err(ChangesError::Damaged { newest: Revision(2) }),
                    _ => Ok(ChangePage { changes: vec![change], next: Cursor::at(3) }),
                };
                drop(inbox.send(Message::In(WatchIn::Changes(ChangesResponse { wanted, found }))));
            }
        },
    ));
    watchers
}

async fn watch_large_change(watchers: &Watchers) -> (WatchStream, Bytes) {
    let mut stream = watchers.open();
    stream.create(WatchRequest { key: "k".into(), start_revision: 2, ..Default::default() }, 2);
    assert!(stream.next().await.unwrap().created);
    let events = stream.next().await.unwrap().events;
    (stream, events)
}

/// Returns the same bytes, and a handle that can be upgraded while they are in memory.
fn track(events: &Bytes) -> (Bytes, Weak<[u8]>) {
    let owner: Arc<[u8]> = events.as_ref().into();
    let handle = Arc::downgrade(&owner);
    (Bytes::from_owner(owner), handle)
}

#[tokio::test]
async fn eviction_frees_a_partly_sent_response() {
    let watchers = start();
    let (mut stalled, events) = watch_large_change(&watchers).await;
    let (events, memory) = track(&events);
    let large = stalled.large_events();
    large.start(events);
    let _sent = large.next_chunk().unwrap().unwrap();
    assert!(memory.upgrade().is_some());

    let (healthy, events) = watch_large_change(&watchers).await;
    assert!(memory.upgrade().is_none());
    assert_eq!(large.next_chunk(), Err(StreamEnd::Evicted(EvictionCause::Stalled)));
    assert_eq!(stalled.next().await, Err(StreamEnd::Evicted(EvictionCause::Stalled)));

    let large = healthy.large_events();
    large.start(events.clone());
    let chunks: Vec<_> = std::iter::from_fn(|| large.next_chunk().unwrap()).collect();
    assert_eq!(chunks.concat(), events);
}

#[tokio::test]
async fn damaged_record_ends_the_stream() {
    let watchers = start();
    let mut stream = watchers.open();
    stream.create(WatchRequest { key: "k".into(), start_revision: 1, ..Default::default() }, 2);
    let mut next = stream.next().await;
    // The eviction drops the `created` response if that is still queued.
    if next.as_ref().is_ok_and(|response| response.created) {
        next = stream.next().await;
    }
    assert_eq!(next, Err(StreamEnd::Evicted(EvictionCause::Damaged)));
}

#[test]
fn waiting_events_are_merged_within_the_size_limit_and_all_reported_as_sent() {
    let (watchers, _inbox, mut task) = watchers(WatchHub::default());
    let mut stream = watchers.open();
    let Ok(Message::Open(_, sender, _)) = task.inbox.try_recv() else { panic!("not opened") };
    let counts = Arc::<WatchCounts>::default();
    let mut queued_bytes = 0;
    for size in [[1000; 100].as_slice(), &[VALUE_SIZE_BYTES, 5, 10, 10]].concat() {
        let fragment = size == VALUE_SIZE_BYTES;
        let response =
            WatchResponse { events: vec![0; size].into(), fragment, ..Default::default() };
        queued_bytes += response.size_bytes();
        let pending = counts.enqueue(&response);
        assert!(sender.send((response, pending)).is_ok());
    }
    let sizes: Vec<_> = std::iter::from_fn(|| Some(stream.next_ready()?.events.len())).collect();
    assert_eq!(sizes, [58_000, 1000, 41_000, VALUE_SIZE_BYTES, 5, 20]);
    while let Ok(Message::In(WatchIn::Sent { size_bytes, .. })) = task.inbox.try_recv() {
        queued_bytes -= size_bytes;
    }
    assert_eq!(queued_bytes, 0);
}
