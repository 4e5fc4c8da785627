//! Delays or rejects requests while a newly started server catches up.
//!
//! A server responds only after it has applied all earlier entries. If it is far behind, a write
//! would commit but time out, permission checks would use stale users, and watchers would see old
//! revisions. Other servers can respond immediately.
//!
//! Invariants:
//! - requests are rejected only if another server is leader, since otherwise no server would do
//!   better;
//! - requests about the server itself are always served, so operators and probes can see its
//!   status.

use std::time::Duration;

use kvraft_replica::Stall;
use tokio::sync::watch;
use tonic::Status;

use super::{Certainty, Service, errors};

/// Delay before retrying a failed attempt to catch up.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The server's catch-up progress since it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CatchingUp {
    Begun,
    /// A leader has been known for a while, and this server is still behind.
    TakesLong,
    /// The server has been up to date at least once.
    Done,
}

/// Services that report on the servers themselves.
const OF_SERVERS: [&str; 4] =
    ["/etcdserverpb.Maintenance/", "/etcdserverpb.Cluster/", "/kvraft.v1.Activity/", "/grpc."];

impl Service {
    pub(crate) fn catching_up(&self) -> watch::Receiver<CatchingUp> {
        self.0.catching_up.subscribe()
    }

    /// Waits until this server is up to date, and sets `TakesLong` if that is slow.
    pub(crate) async fn catch_up(self) {
        let mut stopping = self.0.stopping.clone();
        let up_to_date = async {
            while self.caught_up().await.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let takes_long = async {
            drop(self.board().led().wait_for(|led| *led).await);
            // A rejected client then has half of its timeout left for another server.
            tokio::time::sleep(self.0.request_timeout / 2).await;
            let takes_long = self.0.catching_up.send_if_modified(|it| {
                let is_begun = *it == CatchingUp::Begun;
                *it = if is_begun { CatchingUp::TakesLong } else { *it };
                is_begun
            });
            if takes_long && self.follows() {
                tracing::info!(
                    "this server catches up; until then, it sends clients to the others"
                );
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = up_to_date => {}
            () = takes_long => {}
            _ = stopping.wait_for(|stop| *stop) => {}
        }
    }

    /// Waits until this server has been up to date once since it started. Until then, it may lack
    /// writes that were acknowledged long ago.
    pub(super) async fn caught_up(&self) -> Result<(), Status> {
        if !self.has_caught_up() {
            self.barrier().await?;
            self.0.catching_up.send_replace(CatchingUp::Done);
        }
        Ok(())
    }

    /// Whether a call has to wait until this server is [`ready`](Self::ready).
    pub(super) fn needs_state(&self, path: &str) -> bool {
        // The leader serves keep-alives. This server only checks permissions.
        let is_leaders =
            path == "/etcdserverpb.Lease/LeaseKeepAlive" && !self.auth_status().enabled;
        !is_leaders && !OF_SERVERS.iter().any(|service| path.starts_with(service))
    }

    /// Delays a request of about this size until this server has caught up with the leader.
    /// Rejects it if that takes too long, or if the core is blocked and so cannot reject it.
    pub(super) async fn ready(&self, size_bytes: usize) -> Result<(), Status> {
        if self.board().stall() == Some(Stall::Core) {
            return Err(errors::elsewhere());
        }
        if self.has_caught_up() || !self.follows() {
            return Ok(());
        }
        let memory = self.0.driver.request_memory().hold(size_bytes);
        let _memory = memory.ok_or_else(errors::elsewhere)?;
        let (mut catching_up, mut stopping) = (self.catching_up(), self.0.stopping.clone());
        tokio::select! {
            _ = catching_up.wait_for(|it| *it != CatchingUp::Begun) => {}
            _ = stopping.wait_for(|stop| *stop) => return Err(errors::stopped(Certainty::Failed)),
        }
        if self.has_caught_up() || !self.follows() { Ok(()) } else { Err(errors::elsewhere()) }
    }

    fn has_caught_up(&self) -> bool {
        *self.0.catching_up.borrow() == CatchingUp::Done
    }

    /// Whether another server is the leader.
    fn follows(&self) -> bool {
        self.published().raft.leader.is_some_and(|leader| leader != self.0.member)
    }
}
