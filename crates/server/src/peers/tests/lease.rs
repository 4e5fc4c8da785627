//! Servers with different lease read settings reject each other.

use std::time::Duration;

use futures::{SinkExt, StreamExt};
use kvraft_base::ClusterId;
use tokio_tungstenite::tungstenite::Message;

use super::{
    A, B, CLUSTER, PeerConfig, PeerEvent, config,
    handshake::{assert_closed, greet, hello},
    listener, start,
};
use crate::peers::{
    LeaseTerms,
    frame::{Hello, HelloResponse, seal},
    probe_peer,
};

pub(super) const TERMS: LeaseTerms =
    LeaseTerms { election_timeout: Duration::from_secs(1), drift_ppm_max: 10_000 };

fn hello_with(lease: Option<LeaseTerms>) -> Hello {
    Hello { protocol_max: 3, lease, ..hello() }
}

/// Different, disabled and unknown lease settings are rejected, and the reason describes both
/// sides.
#[tokio::test]
async fn different_lease_settings_are_rejected() {
    let (a, at) = listener();
    let (_b, b_at) = listener();
    let _a = start(a, PeerConfig { lease: Some(TERMS), ..config(A, &[(B, b_at)]) });
    let slower = LeaseTerms { election_timeout: Duration::from_secs(2), ..TERMS };
    let wilder = LeaseTerms { drift_ppm_max: 7, ..TERMS };
    let cases = [
        (hello_with(Some(slower)), "election-timeout = 2s and clock-drift-max = 10000;"),
        (hello_with(Some(wilder)), "election-timeout = 1s and clock-drift-max = 7;"),
        (hello_with(None), "has lease-reads = false;"),
        (Hello { protocol_max: 2, ..hello() }, "has protocol 2, which does not support"),
    ];
    for (hello, theirs) in cases {
        let (mut socket, answer) = greet(at, &hello).await;
        let reason = match answer {
            Some(HelloResponse::OtherTerms { reason }) if hello.protocol_max == 3 => reason,
            Some(HelloResponse::Refused { reason }) if hello.protocol_max < 3 => reason,
            other => panic!("{other:?}"),
        };
        assert!(reason.contains(theirs), "{reason}");
        let own =
            "this server has lease-reads = true, election-timeout = 1s and clock-drift-max = 10000";
        assert!(reason.contains(own), "{reason}");
        assert_closed(&mut socket).await;
    }
    let (_, answer) = greet(at, &hello_with(Some(TERMS))).await;
    assert!(matches!(answer, Some(HelloResponse::Welcome { protocol: 3, .. })), "{answer:?}");
}

/// A server without lease reads rejects a peer that has them, but accepts one that does not mention
/// them.
#[tokio::test]
async fn server_without_lease_reads_rejects_a_peer_with_them() {
    let (a, at) = listener();
    let (_b, b_at) = listener();
    let _a = start(a, config(A, &[(B, b_at)]));
    let (_, answer) = greet(at, &hello_with(Some(TERMS))).await;
    let Some(HelloResponse::OtherTerms { reason }) = answer else { panic!("{answer:?}") };
    assert!(reason.contains("this server has lease-reads = false"), "{reason}");
    for hello in [hello_with(None), hello()] {
        let (_, answer) = greet(at, &hello).await;
        assert!(matches!(answer, Some(HelloResponse::Welcome { .. })), "{answer:?}");
    }
}

/// A peer with an earlier protocol does not check the lease settings, so the dialer disconnects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dialer_with_lease_reads_rejects_an_older_protocol() {
    let (a, _) = listener();
    let (b, b_at) = listener();
    b.set_nonblocking(true).unwrap();
    let b = tokio::net::TcpListener::from_std(b).unwrap();
    let mut a = start(a, PeerConfig { lease: Some(TERMS), ..config(A, &[(B, b_at)]) });
    let (stream, _) = b.accept().await.unwrap();
    let mut socket = tokio_tungstenite::accept_async(stream).await.unwrap();
    assert!(matches!(socket.next().await, Some(Ok(Message::Binary(_)))));
    let welcome = HelloResponse::Welcome { protocol: 2, incarnation: 9, features: 0 };
    socket.send(Message::Binary(seal(0, &welcome.encode()))).await.unwrap();
    let ended = async { while let Some(Ok(_)) = socket.next().await {} };
    tokio::time::timeout(super::TEST_TIME_MAX, ended).await.expect("the dialer hangs up");
    let connected = PeerEvent::Connected { peer: B };
    assert!(a.events.try_recv().map_or(true, |event| event != connected));
}

/// A probe finds a server without knowing its lease settings, but only with the right cluster and
/// member ids.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probe_finds_a_server_with_lease_reads() {
    let (a, at) = listener();
    let _a = start(a, PeerConfig { lease: Some(TERMS), ..config(A, &[(A, at)]) });
    let at = at.to_string();
    assert!(probe_peer(&at, CLUSTER, B, A, super::TEST_TIME_MAX).await);
    assert!(!probe_peer(&at, CLUSTER, A, B, super::TEST_TIME_MAX).await);
    assert!(!probe_peer(&at, ClusterId(0xbad), B, A, super::TEST_TIME_MAX).await);
}
