//! A peer that returns at another address, while an attempt waits at its previous one.
//!
//! These tests run in virtual time, so their timeouts are exact.

use std::{
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use kvraft_wait::apply;
use tokio::time::{sleep, timeout};

use super::{
    A, B, Peers, Server, incarnations::start_process, listener, peers_at, proxy::Proxy,
    virtual_time::simulated_test,
};
use crate::peers::connect::STEP_TIMEOUT_MIN;

/// Starts A, and returns just after it has begun an attempt with the longest timeout.
async fn dial_silent_address(a: TcpListener, silent_at: SocketAddr) -> Server {
    let a = start_process((A, 1), a, &[(B, silent_at)]);
    sleep(STEP_TIMEOUT_MIN * 3 + Duration::from_millis(100)).await;
    a
}

#[apply(simulated_test)]
async fn updated_address_ends_an_attempt_at_the_previous_one() {
    let (_silent, silent_at) = listener();
    let (a, a_at) = listener();
    let mut a = dial_silent_address(a, silent_at).await;
    let (b, b_at) = listener();
    let _b = start_process((B, 2), b, &[(A, a_at)]);
    let introduction = a.net.net.roster.read().introduction.clone();
    a.net.set_peers(Peers { introduction, ..peers_at(&[(B, b_at)]) });
    timeout(STEP_TIMEOUT_MIN, a.connected(B)).await.unwrap();
}

/// The proxy stands for a name: its old connections lead nowhere, and new ones to the peer.
#[apply(simulated_test)]
async fn returning_peer_ends_a_handshake_on_a_dead_connection() {
    let (a, a_at) = listener();
    let (b, b_at) = listener();
    let proxy = Proxy::start(b_at).await;
    proxy.freeze();
    let mut a = dial_silent_address(a, proxy.address).await;
    proxy.forget_connections();
    let _b = start_process((B, 2), b, &[(A, a_at)]);
    timeout(STEP_TIMEOUT_MIN, a.connected(B)).await.unwrap();
}
