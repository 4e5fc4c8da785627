//! Copies etcd's leases to the new cluster and keeps them alive there, because clients still send
//! their keep-alives only to etcd.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvraft_client::{Client, Error, proto::etcdserverpb::LeaseGrantRequest};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{changes::Change, lock::is_own};

/// Interval between lease checks. The minimum TTL is one second.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// Maximum concurrent requests.
const COUNT_MAX: usize = 32;
/// TTL for a lease that has ended in etcd, but is still needed to replay its changes.
const ENDED_TTL_S: i64 = 60;

/// Keeps all leases alive. Returns only if a request is rejected.
pub(super) async fn keep_alive(target: &Client) -> anyhow::Error {
    let mut due = BTreeMap::new();
    loop {
        if let Err(error) = renew_due(target, &mut due).await {
            return anyhow::Error::new(error).context("keeping leases of the new cluster alive");
        }
        sleep(INTERVAL).await;
    }
}

/// Renews all leases and returns the shortest TTL.
pub(super) async fn renew_all(target: &Client) -> Result<Option<Duration>, Error> {
    let mut due = BTreeMap::new();
    let start = Instant::now();
    renew_due(target, &mut due).await?;
    Ok(due.values().min().map(|due| (*due - start) * 3))
}

/// Renews the leases for which a third of the TTL has elapsed.
async fn renew_due(target: &Client, due: &mut BTreeMap<i64, Instant>) -> Result<(), Error> {
    let leases = list(target).await?;
    due.retain(|lease, _| leases.contains(lease));
    let now = Instant::now();
    let is_due = |lease: &i64| due.get(lease).is_none_or(|due| *due <= now);
    let renewed: Vec<_> = stream::iter(leases.iter().copied().filter(is_due))
        .map(async |lease| (lease, target.lease_keep_alive(lease).await))
        .buffer_unordered(COUNT_MAX)
        .collect()
        .await;
    for (lease, response) in renewed {
        match response {
            Ok(response) => {
                let ttl = Duration::from_secs(response.ttl.unsigned_abs().min(1 << 32));
                due.insert(lease, now + ttl / 3);
            }
            // The lease was revoked concurrently.
            Err(Error::Refused { code: Code::NotFound, .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn list(client: &Client) -> Result<BTreeSet<i64>, Error> {
    let leases = client.lease_list().await?.leases;
    Ok(leases.into_iter().map(|lease| lease.id).filter(|lease| !is_own(*lease)).collect())
}

/// Grants a lease with this id. Returns false if it already exists.
pub(super) async fn grant(target: &Client, id: i64, ttl: i64) -> Result<bool> {
    loop {
        match target.lease_grant_with(LeaseGrantRequest { id, ttl }).await {
            Ok(_) => return Ok(true),
            Err(Error::Refused { code: Code::FailedPrecondition, .. }) => return Ok(false),
            Err(Error::Unknown { .. } | Error::Unavailable { .. }) => sleep(INTERVAL).await,
            Err(error) => bail!("cannot grant a lease in the new cluster: {error}"),
        }
    }
}

/// Revokes a lease, unless it has already ended.
pub(super) async fn revoke(target: &Client, id: i64) -> Result<(), Error> {
    match target.lease_revoke(id).await {
        Ok(_) | Err(Error::Refused { code: Code::NotFound, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Synchronizes leases between the two clusters.
pub(super) struct Leases {
    etcd: Client,
    target: Client,
    /// Leases known to exist in the new cluster.
    known: BTreeSet<i64>,
}

impl Leases {
    pub(super) fn new(etcd: Client, target: Client) -> Self {
        Self { etcd, target, known: BTreeSet::new() }
    }

    /// Grants any missing leases of `change`. Call before applying it.
    pub(super) async fn grant_for(&mut self, change: &Change) -> Result<()> {
        for lease in change.leases() {
            if !self.known.contains(&lease) {
                let ttl_s = self.ttl_s(lease).await?.unwrap_or(ENDED_TTL_S);
                grant(&self.target, lease, ttl_s).await?;
                self.known.insert(lease);
            }
        }
        Ok(())
    }

    /// Grants leases that only etcd has, and revokes those that etcd lacks and that have no keys
    /// here. No change may be in flight.
    pub(super) async fn sync(&mut self) -> Result<()> {
        let in_etcd = list(&self.etcd).await.context("listing the leases of etcd")?;
        self.known = list(&self.target).await?;
        let missing: Vec<i64> = in_etcd.difference(&self.known).copied().collect();
        let ended: Vec<i64> = self.known.difference(&in_etcd).copied().collect();
        let this = &*self;
        let granted = stream::iter(missing).map(async |lease| this.copy(lease).await);
        let granted: Vec<Option<i64>> = granted.buffer_unordered(COUNT_MAX).try_collect().await?;
        self.known.extend(granted.into_iter().flatten());
        for lease in ended {
            if self.target.lease_time_to_live(lease, true).await?.keys.is_empty() {
                self.known.remove(&lease);
                revoke(&self.target, lease)
                    .await
                    .context("revoking a lease that has ended in etcd")?;
            }
        }
        Ok(())
    }

    /// Copies a lease. Returns `None` if it has ended in etcd.
    async fn copy(&self, lease: i64) -> Result<Option<i64>> {
        let Some(ttl_s) = self.ttl_s(lease).await? else { return Ok(None) };
        grant(&self.target, lease, ttl_s).await?;
        Ok(Some(lease))
    }

    /// The granted TTL in etcd, if the lease still exists.
    async fn ttl_s(&self, lease: i64) -> Result<Option<i64>> {
        let response = self.etcd.lease_time_to_live(lease, false).await?;
        Ok((response.granted_ttl > 0 && response.ttl >= 0).then_some(response.granted_ttl))
    }
}
