//! Waits until the peers that respond accept a starting server.

use std::{sync::Weak, time::Duration};

use tokio::time::{Instant, sleep};

use crate::{peers::Reachability, runtime::edge::ServerEdge};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// After this time, a peer that has neither accepted nor rejected the server counts as absent.
const UNKNOWN_TIME_MAX: Duration = Duration::from_secs(3);

/// See [`Server::wait_until_accepted`](crate::Server::wait_until_accepted).
pub(super) async fn wait_until_accepted(edge: Weak<ServerEdge>, mut report: impl FnMut(&str)) {
    let unknown_until = Instant::now() + UNKNOWN_TIME_MAX;
    let mut reported = None;
    loop {
        match reachability(&edge) {
            Reachability::Rejected(reason) => {
                if reported.as_ref() != Some(&reason) {
                    report(&reason);
                    reported = Some(reason);
                }
            }
            Reachability::Unknown if Instant::now() < unknown_until => {}
            Reachability::Unknown | Reachability::NoRejection => return,
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn reachability(edge: &Weak<ServerEdge>) -> Reachability {
    // With a leader, a peer that rejects this server is the faulty one.
    let edge = edge.upgrade().filter(|edge| !edge.status_cache.has_leader());
    let peers = edge.as_ref().and_then(|edge| edge.peers.get());
    peers.map_or(Reachability::NoRejection, |peers| peers.reachability())
}
