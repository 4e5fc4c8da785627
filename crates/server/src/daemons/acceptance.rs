//! Reports whether the peers that respond accept a starting server.

use std::{
    sync::{
        Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::server::Server;
use crate::{peers::Reachability, runtime::edge::ServerEdge};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// After this time, a peer that has neither accepted nor rejected the server counts as absent.
const UNKNOWN_TIME_MAX: Duration = Duration::from_secs(3);

/// The number of [`RejectedStart`]s. Like a supervisor's timeout, it applies to the whole process.
static REJECTED_START_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Exists while a server cannot start, because the peers that respond refuse it.
pub(super) struct RejectedStart(());

impl RejectedStart {
    pub(super) fn begin() -> Self {
        REJECTED_START_COUNT.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for RejectedStart {
    fn drop(&mut self) {
        REJECTED_START_COUNT.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Server {
    /// Whether a server of this process cannot start, because the peers that respond refuse it.
    /// Once it has started, [`Self::wait_until_accepted`] reports rejections.
    #[must_use]
    pub fn is_start_rejected() -> bool {
        REJECTED_START_COUNT.load(Ordering::Relaxed) > 0
    }
}

/// See [`Server::wait_until_accepted`].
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
