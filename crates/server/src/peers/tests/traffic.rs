//! Frame delivery, connections and failure detection.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use kvraft_base::limits::{
    FRAME_SIZE_BYTES_CEILING, PEER_FRAME_OVERHEAD_BYTES, PEER_QUEUE_SIZE_BYTES_MAX,
    PEER_RESERVE_SIZE_BYTES,
};
use tokio::io::AsyncWriteExt as _;

use super::{
    A, B, C, ConnectionKind, PeerConfig, PeerEvent, TEST_TIME_MAX, config, frame,
    handshake::{greet, hello},
    listener, pair,
    proxy::Proxy,
    start,
};
use crate::peers::{SendError, frame::Hello};

/// Both connections carry and count frames in both directions, including the largest size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_arrive_on_both_connections() {
    let (mut a, mut b) = pair();
    a.connected(B).await;
    b.connected(A).await;
    let largest = Bytes::from(vec![7; FRAME_SIZE_BYTES_CEILING]);
    for (kind, payload) in
        [(ConnectionKind::Control, Bytes::from_static(b"x")), (ConnectionKind::Bulk, largest)]
    {
        a.send_on(B, kind, &payload).await;
        b.wait_for(&PeerEvent::Frame { peer: A, lane: kind, payload: payload.clone() }).await;
        b.send_on(A, kind, &payload).await;
        a.wait_for(&PeerEvent::Frame { peer: B, lane: kind, payload }).await;
    }
    let counts = b.net.counts()[&A];
    assert!(counts.connected);
    assert_eq!((counts.frames_received, counts.connects), (2, 2));
    assert_eq!(counts.bytes_received, 1 + FRAME_SIZE_BYTES_CEILING as u64);
}

/// Frames to an unknown peer, over the size limit, or without a connection are dropped.
#[tokio::test]
async fn undeliverable_frames_are_dropped_and_counted() {
    let (a, _) = listener();
    let (_unused, closed_port) = listener();
    let a = start(a, config(A, &[(B, closed_port)]));
    let oversized = Bytes::from(vec![0; FRAME_SIZE_BYTES_CEILING + 1]);
    assert_eq!(a.net.send(C, ConnectionKind::Control, Bytes::new()), Err(SendError::Stranger));
    assert_eq!(a.net.send(B, ConnectionKind::Control, oversized), Err(SendError::TooLarge));
    assert_eq!(a.net.send(B, ConnectionKind::Control, Bytes::new()), Err(SendError::Closed));
    assert_eq!(a.net.counts()[&B].frames_dropped, 2);
}

/// A process's exit is detected from its closed connections, long before the silence timeout. Its
/// restart is detected too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_exit_is_detected_immediately() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let again = b.try_clone().unwrap();
    let patient = PeerConfig { silence_max: TEST_TIME_MAX * 2, ..config(A, &[(B, b_at)]) };
    let mut a = start(a, patient);
    let first = start(b, config(B, &[(A, a_at)]));
    a.connected(B).await;
    drop(first);
    a.wait_for(&PeerEvent::Disconnected { peer: B }).await;
    let _second = start(again, config(B, &[(A, a_at)]));
    a.connected(B).await;
}

/// A killed leader's last frames can arrive after the outgoing connection has failed. They make the
/// leader appear alive, so without another event, failover would wait for the election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnection_is_reported_again_after_late_frames() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let proxy = Proxy::start(b_at).await;
    let mut a = start(a, config(A, &[(B, proxy.address)]));
    let b = start(b, config(B, &[(A, a_at)]));
    a.connected(B).await;
    drop(proxy);
    a.wait_for(&PeerEvent::Disconnected { peer: B }).await;
    b.send(A, b"late").await;
    a.wait_for(&frame(B, b"late")).await;
    drop(b);
    a.wait_for(&PeerEvent::Disconnected { peer: B }).await;
}

/// A peer that accepts and then goes silent is disconnected after the silence timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_peer_is_disconnected() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let proxy = Proxy::start(b_at).await;
    let mut quick = config(A, &[(B, proxy.address)]);
    quick.ping_interval = Duration::from_millis(20);
    quick.silence_max = Duration::from_millis(200);
    let mut a = start(a, quick);
    let _b = start(b, config(B, &[(A, a_at)]));
    a.connected(B).await;
    proxy.freeze();
    a.wait_for(&PeerEvent::Disconnected { peer: B }).await;
}

/// On a busy connection, all pings join frames. Their pongs must acknowledge the bytes before them,
/// or the timeout would grow as if those bytes were still queued. The times are virtual.
#[kvraft_wait::apply(super::virtual_time::simulated_test)]
async fn silence_after_steady_traffic_is_detected_in_the_usual_time() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let proxy = Proxy::start(b_at).await;
    let ping_interval = Duration::from_millis(250);
    let silence_max = Duration::from_secs(1);
    let usual = |config| PeerConfig { ping_interval, silence_max, ..config };
    let mut a = start(a, usual(config(A, &[(B, proxy.address)])));
    let _b = start(b, usual(config(B, &[(A, a_at)])));
    a.connected(B).await;
    let payload = Bytes::from(vec![7; 16 << 10]);
    for _ in 0..100 {
        a.send_on(B, ConnectionKind::Control, &payload).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(a.net.counts()[&B].connected);
    proxy.freeze();
    let frozen_at = tokio::time::Instant::now();
    a.wait_for(&PeerEvent::Disconnected { peer: B }).await;
    let took = frozen_at.elapsed();
    assert!(silence_max <= took && took <= silence_max + 2 * ping_interval, "{took:?}");
}

/// A frame that takes longer than the silence timeout still arrives, because its bytes keep
/// flowing. It is resent if a busy machine has caused a disconnect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_frame_on_a_slow_link_does_not_time_out() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let to_a = Proxy::start(a_at).await;
    let to_b = Proxy::start(b_at).await;
    let quick = |config| PeerConfig { silence_max: Duration::from_millis(500), ..config };
    let mut a = start(a, quick(config(A, &[(B, to_b.address)])));
    let mut b = start(b, quick(config(B, &[(A, to_a.address)])));
    a.connected(B).await;
    to_b.slow_down(Duration::from_millis(20));
    let payload = Bytes::from(vec![7; 1 << 20]);
    let wanted =
        PeerEvent::Frame { peer: A, lane: ConnectionKind::Control, payload: payload.clone() };
    a.send_on(B, ConnectionKind::Control, &payload).await;
    loop {
        match b.event().await {
            PeerEvent::Disconnected { .. } => {
                a.send_on(B, ConnectionKind::Control, &payload).await;
            }
            event if event == wanted => return,
            _ => {}
        }
    }
}

/// A ping may be queued behind a large frame for longer than its timeout, so the acceptor reports
/// its progress without one.
#[tokio::test]
async fn bulk_connection_sends_pongs_during_a_frame() {
    let (a, at) = listener();
    let (_b, b_at) = listener();
    let _a =
        start(a, PeerConfig { ping_interval: Duration::from_millis(1), ..config(A, &[(B, b_at)]) });
    let (mut socket, _) = greet(at, &Hello { kind: ConnectionKind::Bulk, ..hello() }).await;
    // The head of a masked binary frame of 65,535 bytes, and its first byte.
    socket.get_mut().write_all(&[0x82, 0xfe, 0xff, 0xff, 0, 0, 0, 0, 7]).await.unwrap();
    let message = tokio::time::timeout(TEST_TIME_MAX, socket.next()).await.unwrap();
    assert!(message.unwrap().unwrap().is_pong());
}

/// A peer that does not read fills only its own bounded queue, and delays no other peer.
#[kvraft_wait::apply(super::virtual_time::simulated_test)]
async fn slow_peer_does_not_block_another() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let (c, c_at) = listener();
    let proxy = Proxy::start(b_at).await;
    // The frozen peer must not time out during the test.
    let patient = |config| PeerConfig { silence_max: TEST_TIME_MAX * 10, ..config };
    let mut a = start(a, patient(config(A, &[(B, proxy.address), (C, c_at)])));
    let _b = start(b, patient(config(B, &[(A, a_at)])));
    let mut c = start(c, config(C, &[(A, a_at)]));
    a.connected(B).await;
    c.connected(A).await;
    proxy.freeze();
    let payload = Bytes::from(vec![1; 256 * 1024]);
    let mut sent = 0;
    while a.net.send(B, ConnectionKind::Control, payload.clone()).is_ok() {
        sent += 1;
        // Let the socket buffers fill.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert!(sent * payload.len() < 4 * PEER_QUEUE_SIZE_BYTES_MAX);
    // The full queue still accepts small frames into its reserved space, which is also bounded.
    let mut tiny = || a.net.send(B, ConnectionKind::Control, Bytes::from_static(b"!"));
    let tiny = std::iter::repeat_with(&mut tiny).take_while(Result::is_ok).count();
    let most = (PEER_RESERVE_SIZE_BYTES + payload.len()) / PEER_FRAME_OVERHEAD_BYTES;
    assert!(tiny > 1000 && tiny <= most, "{tiny}");
    let waiting = a.net.counts()[&B].control_bytes_waiting;
    assert!(waiting <= (PEER_QUEUE_SIZE_BYTES_MAX + PEER_RESERVE_SIZE_BYTES) as u64);
    for round in 0..100_u8 {
        let payload = Bytes::from(vec![round]);
        a.send_on(C, ConnectionKind::Control, &payload).await;
        c.wait_for(&PeerEvent::Frame { peer: A, lane: ConnectionKind::Control, payload }).await;
        let sent = a.net.send(B, ConnectionKind::Control, Bytes::from(vec![1; 256 * 1024]));
        assert_eq!(sent, Err(SendError::Full));
    }
}

/// The test blocks the runtime's only thread, so the connection's task cannot write.
#[tokio::test]
async fn sender_writes_small_frames_and_leaves_a_full_socket_to_the_task() {
    let (mut a, mut b) = pair();
    a.connected(B).await;
    let payload = |number: u64| Bytes::from(number.to_le_bytes().repeat(1000));
    let fill = || {
        let mut count = 0;
        while a.net.counts()[&B].frames_sent == count {
            a.net.send(B, ConnectionKind::Control, payload(count)).unwrap();
            count += 1;
            assert!(count < 20_000, "the socket's buffers are unbounded");
        }
        count
    };
    let count = std::thread::scope(|scope| scope.spawn(fill).join().unwrap());
    assert!(count > 3, "only {count} frames were sent before one was queued");
    for payload in (0..count).map(payload) {
        b.wait_for(&PeerEvent::Frame { peer: A, lane: ConnectionKind::Control, payload }).await;
    }
}

/// A stop waits for no peer, closes both ends, and frees the port.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_is_clean() {
    let (a, mut b) = pair();
    b.connected(A).await;
    tokio::time::timeout(TEST_TIME_MAX, a.net.shutdown()).await.expect("it must end");
    b.wait_for(&PeerEvent::Disconnected { peer: A }).await;
    std::net::TcpListener::bind(a.address()).unwrap();
    assert_eq!(a.net.send(B, ConnectionKind::Control, Bytes::new()), Err(SendError::Closed));
}

/// The bulk connection's own timeout is ten times that of the control connection.
#[kvraft_wait::apply(super::virtual_time::simulated_test)]
async fn bulk_connection_is_replaced_with_a_dead_control_connection() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let proxy = Proxy::start(b_at).await;
    let silence_max = Duration::from_secs(2);
    let a = start(a, PeerConfig { silence_max, ..config(A, &[(B, proxy.address)]) });
    let _b = start(b, config(B, &[(A, a_at)]));
    super::until(async || a.net.counts()[&B].connects == 2).await;
    proxy.forget_connections();
    // This write blocks.
    a.send_on(B, ConnectionKind::Bulk, &Bytes::from(vec![1; 8 << 20])).await;
    let replaced = super::until(async || a.net.counts()[&B].connects >= 4);
    tokio::time::timeout(silence_max * 5, replaced).await.unwrap();
}
