//! Replicates a live etcd to a cluster that was imported from it, and performs the cutover.
//!
//! Invariants:
//! - the new cluster gets the same changes at the same revisions, or the command fails;
//! - if the command ends before the cutover, etcd accepts puts as before.
//!
//! Users and roles are not replicated, because they have no revisions.

mod applier;
mod changes;
mod etcd;
mod follower;
mod leases;
mod lock;
mod mirror;
mod ranges;
mod verify;

use std::time::Duration;

use anyhow::{Result, ensure};
use kvraft_client::Client;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::{etcd::Etcd, follower::Follower, lock::Lock};
use crate::Reporter;

/// The request timeout to use for the source and target clients, long enough to outlast outages.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Timeout for cleanup on exit.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Advice for when the new cluster has diverged from etcd.
const NEW_SNAPSHOT: &str = "Import a new snapshot into empty directories, and run `kvraft follow` \
    before you start the servers.";

/// Whether to perform the cutover once the new cluster has almost caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cutover {
    /// Only replicate.
    Never,
    /// Cut over, but fail if etcd would skip permission checks while it rejects puts.
    Guarded,
    /// Cut over even if etcd would skip permission checks while it rejects puts.
    Unguarded,
}

impl Cutover {
    /// The result of a stop that arrives before any cutover is complete.
    pub fn interrupted(self) -> Result<()> {
        ensure!(
            self == Self::Never,
            "interrupted before the cutover was complete; run this command again before clients \
             use the new cluster"
        );
        Ok(())
    }
}

/// Replicates `source` to `target` until the cutover is complete or `stop` is cancelled. `target`
/// must be connected with [`kvraft_client::Builder::only_session`]. Fails if `stop` interrupts a
/// cutover.
pub async fn run(
    source: Client,
    target: &Client,
    cutover: Cutover,
    reporter: &dyn Reporter,
    stop: &CancellationToken,
) -> Result<()> {
    let prepare = async {
        anyhow::Ok((Etcd::new(source, reporter).await?, Lock::acquire(target, reporter).await?))
    };
    let (etcd, lock) = tokio::select! {
        ready = prepare => ready?,
        error = leases::keep_alive(target) => return Err(error),
        () = stop.cancelled() => return cutover.interrupted(),
    };
    let outcome = tokio::select! {
        outcome = follow(&etcd, target, cutover) => outcome,
        error = leases::keep_alive(target) => Err(error),
        error = lock.hold() => Err(error),
        () = stop.cancelled() => if etcd.is_replaced() { Ok(()) } else { cutover.interrupted() },
    };
    if lock.is_lost().await {
        // The new lock holder may have completed the cutover, so etcd must keep rejecting puts.
        etcd.abandon_alarm();
        return outcome;
    }
    let is_etcd_in_service = etcd.accept_puts().await;
    // Limit the cleanup time, because the new cluster may have been stopped by now.
    let advice = match timeout(CLEANUP_TIMEOUT, clean_up(target, lock)).await.unwrap_or_default() {
        Some(ttl) if !is_etcd_in_service => format!(
            "Switch clients to the new cluster within {ttl:.0?}, when its first lease expires and \
             loses its keys."
        ),
        Some(ttl) if outcome.is_ok() => format!(
            "Resume within {ttl:.0?}. After that, a lease expires in the new cluster and you need \
             a new snapshot."
        ),
        _ => return outcome,
    };
    // A reporting error must not replace the outcome.
    drop(reporter.info(&advice));
    outcome
}

async fn follow(etcd: &Etcd<'_>, target: &Client, cutover: Cutover) -> Result<()> {
    match cutover {
        Cutover::Never => etcd.report_leftover_alarm().await?,
        Cutover::Guarded => etcd.check_permissions_enforced().await?,
        Cutover::Unguarded => {}
    }
    let applied = verify::compare(etcd, target).await?;
    Follower::new(etcd, target, applied, cutover != Cutover::Never).await?.run().await
}

/// Renews all leases and releases the lock. Returns the shortest lease TTL.
async fn clean_up(target: &Client, lock: Lock) -> Option<Duration> {
    // Closing the session makes the servers reject any changes still in flight.
    let is_closed = target.close().await.is_ok();
    let ttl = leases::renew_all(target).await.ok().flatten();
    if is_closed {
        lock.release().await;
    }
    ttl
}
