//! Hundreds of reconnects under load with both directions busy.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{MemberId, Prng};
use parking_lot::Mutex;

use super::{A, B, ConnectionKind, config, listener, proxy::Proxy, start_net, until};
use crate::peers::{PeerConfig, PeerEvent, PeerNet};

const CUT_COUNT: u64 = 320;

/// The frames and events that one side has received.
#[derive(Default)]
struct Observed {
    /// Last number received, by connection.
    last: [AtomicU64; 2],
    connected: AtomicBool,
    /// The last event was a frame.
    has_received: AtomicBool,
    /// The violated guarantees.
    violations: Mutex<BTreeSet<&'static str>>,
}

impl Observed {
    fn on_event(&self, event: PeerEvent) {
        let is_frame = matches!(event, PeerEvent::Frame { .. });
        let is_after_frame = self.has_received.swap(is_frame, Ordering::Relaxed);
        match event {
            PeerEvent::Connected { .. } | PeerEvent::Disconnected { .. } => {
                let is_up = matches!(event, PeerEvent::Connected { .. });
                let has_changed = self.connected.swap(is_up, Ordering::Relaxed) != is_up;
                self.check(has_changed || (!is_up && is_after_frame), "alternation");
            }
            PeerEvent::Superseded { .. } | PeerEvent::Removed { .. } => self.check(false, "exit"),
            PeerEvent::Frame { lane: kind, payload: bytes, .. } => {
                let number = u64::from_le_bytes(bytes[..8].try_into().unwrap());
                self.check(bytes == payload(number), "integrity");
                let last = &self.last[usize::from(kind.number())];
                self.check(number > last.swap(number, Ordering::Relaxed), "order");
            }
        }
    }

    fn check(&self, holds: bool, guarantee: &'static str) {
        if !holds {
            self.violations.lock().insert(guarantee);
        }
    }
}

/// A frame that contains its number, from which its size and content are derived.
fn payload(number: u64) -> Bytes {
    let size = if number.is_multiple_of(50) { 200_000 } else { 16 + number % 3000 };
    let mut bytes = vec![number.to_le_bytes()[0]; usize::try_from(size).unwrap()];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    Bytes::from(bytes)
}

/// Keeps both connections to a peer busy by sending from a separate thread, as a real server does.
fn load(net: Arc<PeerNet>, to: MemberId, stop: Arc<AtomicBool>) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let mut number = 0;
        while !stop.load(Ordering::Relaxed) {
            number += 1;
            // Sends fail while there is no connection.
            let _ = net.send(to, ConnectionKind::Control, payload(number));
            let _ = net.send(to, ConnectionKind::Bulk, payload(number));
            // Limits the rate of the load.
            if number.is_multiple_of(8) {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    })
}

fn start_observed(
    listener: std::net::TcpListener,
    config: PeerConfig,
) -> (Arc<PeerNet>, Arc<Observed>) {
    let seen = Arc::new(Observed::default());
    let observer = Arc::clone(&seen);
    let net = start_net(listener, config, move |event| {
        observer.on_event(event);
        true
    });
    (Arc::new(net), seen)
}

/// Waits until every connection has delivered something newer than `before`.
async fn wait_for_traffic(seen: [&Observed; 2], before: [[u64; 2]; 2]) {
    until(async || (0..4).all(|at| last(seen[at / 2])[at % 2] > before[at / 2][at % 2])).await;
}

fn last(seen: &Observed) -> [u64; 2] {
    [0, 1].map(|kind: usize| seen.last[kind].load(Ordering::Relaxed))
}

/// Connections are cut mid-frame, by either proxy or by a server. After each cut, all four
/// connections deliver frames again, and no frame is ever damaged or out of order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_survives_hundreds_of_reconnects() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let to_a = Proxy::start(a_at).await;
    let to_b = Proxy::start(b_at).await;
    let (a, a_seen) = start_observed(a, config(A, &[(B, to_b.address)]));
    let (b, b_seen) = start_observed(b, config(B, &[(A, to_a.address)]));
    let stop = Arc::new(AtomicBool::new(false));
    let loads =
        [load(Arc::clone(&a), B, Arc::clone(&stop)), load(Arc::clone(&b), A, Arc::clone(&stop))];
    let mut prng = Prng::new(5);
    wait_for_traffic([&a_seen, &b_seen], [[0; 2]; 2]).await;
    for _ in 0..CUT_COUNT {
        match prng.below(5) {
            0 => to_a.cut(),
            1 => to_b.cut(),
            2 => a.net.peer(B).unwrap().abort_connections(),
            3 => b.net.peer(A).unwrap().abort_connections(),
            _ => {
                to_a.cut();
                to_b.cut();
            }
        }
        // A random delay, so that the check sometimes starts in the middle of the reconnect.
        tokio::time::sleep(prng.duration(Duration::ZERO, Duration::from_millis(8))).await;
        let before = [last(&a_seen), last(&b_seen)];
        wait_for_traffic([&a_seen, &b_seen], before).await;
    }
    stop.store(true, Ordering::Relaxed);
    for load in loads {
        load.join().unwrap();
    }
    for seen in [a_seen, b_seen] {
        assert_eq!(*seen.violations.lock(), BTreeSet::new());
    }
    let connects = a.counts()[&B].connects + b.counts()[&A].connects;
    assert!(connects > CUT_COUNT * 2, "only {connects} connections were made");
    assert_eq!(a.counts()[&B].bad_frames + b.counts()[&A].bad_frames, 0);
    a.shutdown().await;
    b.shutdown().await;
}
