//! Delays or rejects requests while a newly started server catches up, as [`CatchingUp`] decides.
//!
//! Requests about the server itself are always served, so operators and probes can see its status.

pub(crate) use kvraft_replica::policy::CatchingUp;
use kvraft_replica::{Stall, policy::Admission};
use tokio::sync::watch;
use tonic::Status;

use super::{Certainty, Service, errors};

/// Services that report on the servers themselves.
const STATUS_SERVICES: [&str; 4] =
    ["/etcdserverpb.Maintenance/", "/etcdserverpb.Cluster/", "/kvraft.v1.Activity/", "/grpc."];

impl Service {
    pub(crate) fn catching_up(&self) -> watch::Receiver<CatchingUp> {
        self.0.catching_up.subscribe()
    }

    /// Waits until this server is up to date. Logs if requests get rejected in the meantime.
    pub(crate) async fn catch_up(self) {
        let up_to_date = async {
            while self.caught_up().await.is_err() {
                tokio::time::sleep(CatchingUp::RETRY_INTERVAL).await;
            }
        };
        let takes_long = async {
            drop(self.status_cache().leader_known().wait_for(|leader_known| *leader_known).await);
            let (now, timeout) = (self.0.driver.now(), self.0.request_timeout);
            self.0.catching_up.send_modify(|it| it.on_leader_known(now, timeout));
            let progress = *self.0.catching_up.borrow();
            if let CatchingUp::Until(at) = progress {
                self.0.driver.sleep_until(at).await;
            }
            if self.admission() == Admission::Reject {
                tracing::info!("rejecting client requests until this server has caught up");
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = up_to_date => {}
            () = takes_long => {}
            () = self.0.stopping.cancelled() => {}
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
    pub(crate) fn needs_state(&self, path: &str) -> bool {
        // Keep-alives are forwarded to the leader, so they need this server's state only for
        // permission checks, that is, while authentication is enabled.
        let is_leader_call =
            path == "/etcdserverpb.Lease/LeaseKeepAlive" && !self.auth_status().enabled;
        !is_leader_call && !STATUS_SERVICES.iter().any(|service| path.starts_with(service))
    }

    /// Delays a request until this server has caught up with the leader. Rejects it if that takes
    /// too long or the core is blocked. A waiting request reserves `size_bytes` of memory.
    pub(crate) async fn ready(&self, size_bytes: usize) -> Result<(), Status> {
        if self.status_cache().stall() == Some(Stall::Core) {
            return Err(errors::use_another_server());
        }
        // The first check avoids reading the clock for every request.
        if self.has_caught_up() || self.admission() == Admission::Serve {
            return Ok(());
        }
        let memory = self.0.driver.request_memory().hold(size_bytes);
        let _memory = memory.ok_or_else(errors::use_another_server)?;
        let mut catching_up = self.catching_up();
        loop {
            let until = match self.admission() {
                Admission::Serve => return Ok(()),
                Admission::Reject => return Err(errors::use_another_server()),
                Admission::Wait(until) => until,
            };
            tokio::select! {
                _ = catching_up.changed() => {}
                () = self.0.driver.sleep_until(until) => {}
                () = self.0.stopping.cancelled() => return Err(errors::stopped(Certainty::Failed)),
            }
        }
    }

    fn has_caught_up(&self) -> bool {
        *self.0.catching_up.borrow() == CatchingUp::Done
    }

    fn admission(&self) -> Admission {
        let follows = || self.published().raft.leader.is_some_and(|it| it != self.0.member);
        let progress = *self.0.catching_up.borrow();
        progress.admit(self.0.driver.now(), follows)
    }
}
