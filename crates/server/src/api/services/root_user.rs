//! Enables authentication in a new cluster, as [`root_user_requests`] plans.
//!
//! Invariant: until that is applied here, this server's permissions are unknown.

use std::time::Duration;

use bytes::Bytes;
use kvraft_kv::{ROOT, Request, Requester, VERSION_AUTH};
use kvraft_replica::policy::{Permissions, root_user_requests};
use tokio::time;
use tonic::Status;

use super::{Service, auth::random_token_key, errors};
use crate::{
    disk::pending_root::PendingRoot,
    observe::logs::{Severity, log_unfiltered},
    os::blocking::on_thread,
    runtime::{driver::TableRequest, request_memory::Urgency},
};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Service {
    /// Enables authentication if this server has a hash for it. Then reports the outcome.
    pub(crate) async fn set_up_root(self, file: PendingRoot) {
        if let Some(hash) = &self.0.root_hash {
            tracing::info!("delaying client requests until authentication is enabled");
            while let Err(status) = self.enable_with_root(hash).await {
                tracing::debug!(reason = status.message(), "cannot enable authentication yet");
                time::sleep(RETRY_INTERVAL).await;
            }
            self.gate().update(|gate| gate.set_awaits_root(false));
            // Keep the file with the hash until a checkpoint contains the user.
            while self.checkpoint().await.is_err() {
                time::sleep(RETRY_INTERVAL).await;
            }
            if let Err(error) = on_thread(move || file.remove()).await {
                tracing::warn!(%error, "cannot delete the hash of root's password");
            }
        }
        let gate =
            self.gate().wait_for(|it| matches!(it.permissions(), Permissions::Known(_))).await;
        if !gate.applied_auth_status().enabled {
            log_unfiltered(
                Severity::Warning,
                "authentication is disabled, because the root password applies only to a new \
                 cluster; run `kvraft user add root` and `kvraft auth enable`",
            );
        } else if self.0.root_hash.is_some() {
            tracing::info!("authentication is enabled");
        } else {
            tracing::info!(
                "authentication is enabled; the configured root password applies only to a new \
                 cluster, so change it with `kvraft user passwd root`"
            );
        }
    }

    /// Stores the current state, so that no restart begins with authentication disabled.
    async fn checkpoint(&self) -> Result<(), Status> {
        self.barrier().await?;
        self.table_request(TableRequest::Checkpointed(self.published_status().raft.applied)).await
    }

    async fn enable_with_root(&self, hash: &Bytes) -> Result<(), Status> {
        // An outdated state could lack an `auth enable` that an operator has since undone.
        self.barrier().await?;
        self.wait_for_version(VERSION_AUTH).await?;
        let root = self.login(Bytes::from_static(ROOT), Urgency::Urgent).await?;
        let requests = root_user_requests(&root, hash.clone(), random_token_key()?);
        for request in requests.into_iter().flatten() {
            let proposing =
                self.propose_once(Requester::default(), Request::Auth(request), 0, None);
            proposing.await?.map_err(errors::refused)?;
        }
        Ok(())
    }

    /// Whether a `UserAdd` repeats this process's own setup, with `root` and its current
    /// password. Containers' entrypoint scripts send that request, and exit if it fails.
    pub(super) async fn repeats_root_setup(&self, name: &str, password: &str) -> bool {
        if self.0.root_hash.is_none() || name.as_bytes() != ROOT {
            return false;
        }
        let root = self.login(Bytes::from_static(ROOT), Urgency::Ordinary).await;
        let Some((known, _)) = root.ok().and_then(|root| root.user) else { return false };
        self.0.passwords.matches(password.to_owned(), known.hash).await.unwrap_or(false)
    }
}
