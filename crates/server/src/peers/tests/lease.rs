//! Servers with different lease read settings reject each other.

use std::time::Duration;

use kvraft_base::ClusterId;

use super::{
    A, B, CLUSTER, PeerConfig, config,
    handshake::{assert_closed, greet, hello},
    listener, start,
};
use crate::peers::{
    LeaseTerms,
    frame::{Hello, HelloResponse},
    probe_peer,
};

pub(super) const TERMS: LeaseTerms =
    LeaseTerms { election_timeout: Duration::from_secs(1), drift_ppm_max: 10_000 };

fn hello_with(lease: Option<LeaseTerms>) -> Hello {
    Hello { lease, ..hello() }
}

/// Different and disabled lease settings are rejected, and the reason describes both sides.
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
    ];
    for (hello, theirs) in cases {
        let (mut socket, answer) = greet(at, &hello).await;
        let Some(HelloResponse::OtherTerms { reason }) = answer else { panic!("{answer:?}") };
        assert!(reason.contains(theirs), "{reason}");
        let own =
            "this server has lease-reads = true, election-timeout = 1s and clock-drift-max = 10000";
        assert!(reason.contains(own), "{reason}");
        assert_closed(&mut socket).await;
    }
    let (_, answer) = greet(at, &hello_with(Some(TERMS))).await;
    assert!(matches!(answer, Some(HelloResponse::Welcome { .. })), "{answer:?}");
}

#[tokio::test]
async fn server_without_lease_reads_rejects_a_peer_with_them() {
    let (a, at) = listener();
    let (_b, b_at) = listener();
    let _a = start(a, config(A, &[(B, b_at)]));
    let (_, answer) = greet(at, &hello_with(Some(TERMS))).await;
    let Some(HelloResponse::OtherTerms { reason }) = answer else { panic!("{answer:?}") };
    assert!(reason.contains("this server has lease-reads = false"), "{reason}");
    let (_, answer) = greet(at, &hello_with(None)).await;
    assert!(matches!(answer, Some(HelloResponse::Welcome { .. })), "{answer:?}");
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
