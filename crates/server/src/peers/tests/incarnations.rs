//! Two processes that run as one member, and a server with a full inbox.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;

use super::{A, B, ConnectionKind, PeerConfig, PeerEvent, config, listener, start, until};
use crate::peers::PeerNet;

/// The later of two processes with one id keeps its connections. The earlier is rejected, and must
/// exit if that persists.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_incarnation_supersedes_older() {
    let ((a, a_at), (b, b_at), (other, _)) = (listener(), listener(), listener());
    let mut a = start(a, config(A, &[(B, b_at)]));
    let process = |incarnation| PeerConfig {
        incarnation,
        backoff_max: Duration::from_millis(50),
        ..config(B, &[(A, a_at)])
    };
    // A short timeout, so that the earlier process soon treats the rejection as permanent.
    let impatient = PeerConfig { silence_max: Duration::from_millis(100), ..process(7) };
    let mut earlier = start(b, impatient);
    a.connected(B).await;
    earlier.connected(A).await;
    let later = start(other, process(8));
    earlier.wait_for(&PeerEvent::Superseded { peer: A, incarnation: 8 }).await;
    until(async || later.net.counts()[&A].connects >= 2).await;
    // If the two processes kept replacing each other's connections, their `connects` counters would
    // grow. There is no counter of rejected attempts to wait for, so sleep for several backoff
    // periods instead.
    let connects = earlier.net.counts()[&A].connects;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(later.net.counts()[&A].connects, 2);
    assert_eq!(earlier.net.counts()[&A].connects, connects);
    let payload = Bytes::from_static(b"from the later one");
    later.net.send(A, ConnectionKind::Control, payload.clone()).unwrap();
    a.wait_for(&PeerEvent::Frame { peer: B, lane: ConnectionKind::Control, payload }).await;
}

/// A restarted server is accepted regardless of its clock, once the connections of its previous run
/// are closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_with_a_lower_incarnation_is_accepted() {
    let ((a, a_at), (b, b_at), (other, _)) = (listener(), listener(), listener());
    let mut a = start(a, config(A, &[(B, b_at)]));
    let first = start(b, PeerConfig { incarnation: 9, ..config(B, &[(A, a_at)]) });
    a.connected(B).await;
    first.net.shutdown().await;
    let mut second = start(other, PeerConfig { incarnation: 3, ..config(B, &[(A, a_at)]) });
    second.connected(A).await;
}

/// With a full inbox, a bulk frame waits, and a control frame is dropped and counted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_inbox_delays_bulk_frames_and_drops_control_frames() {
    let ((a, a_at), (b, b_at)) = (listener(), listener());
    let room = Arc::new(AtomicBool::new(false));
    let (sender, mut taken) = tokio::sync::mpsc::unbounded_channel();
    let has_room = Arc::clone(&room);
    let a = PeerNet::start_on(a, config(A, &[(B, b_at)]), move |event| match event {
        PeerEvent::Frame { payload, .. } => {
            has_room.load(Ordering::SeqCst) && sender.send(payload).is_ok()
        }
        _ => true,
    });
    let a = a.unwrap();
    let b = start(b, config(B, &[(A, a_at)]));
    for (kind, text) in [(ConnectionKind::Control, "lost"), (ConnectionKind::Bulk, "kept")] {
        b.send_on(A, kind, &Bytes::from(text)).await;
    }
    until(async || a.counts()[&B].frames_refused >= 5).await;
    assert!(taken.try_recv().is_err());
    room.store(true, Ordering::SeqCst);
    assert_eq!(taken.recv().await.unwrap(), Bytes::from("kept"));
    assert!(taken.try_recv().is_err());
    a.shutdown().await;
}
