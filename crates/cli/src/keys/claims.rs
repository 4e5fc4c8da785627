//! Code shared by `kvraft lock` and `kvraft elect`, which acquire a named lock or leadership and
//! hold it while they run.
//!
//! Invariant: the lock or leadership is released immediately on exit, unless the process is killed.

use std::{convert::Infallible, future::pending, time::Duration};

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use kvraft_client::{Client, Error, Lease};

use crate::{common::signals::Stop, keys::kv::Reply, output::Output};

/// Time to wait for a lock or election before printing who currently holds it.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// Minimum time allowed for revoking the lease before another signal can abort it. systemd may send
/// two signals at once.
const RELEASE_TIME_MIN: Duration = Duration::from_secs(1);

/// Runs `work` with a new lease. Returns its result, and the result of revoking the lease.
pub(crate) async fn with_lease<T>(
    client: &Client,
    ttl_s: i64,
    work: impl AsyncFnOnce(&Lease, &mut Stop) -> Result<T>,
) -> Result<(T, Result<()>)> {
    let lease = client.lease(Duration::from_secs(ttl_s.unsigned_abs())).await?;
    // Install signal handlers only after the lease is granted, so that Ctrl-C still exits the
    // process if no server responds to the grant.
    let mut stop = Stop::listen().and_hangup();
    let outcome = work(&lease, &mut stop).await;
    let abort = async {
        tokio::time::sleep(RELEASE_TIME_MIN).await;
        stop.recv().await
    };
    let closed = tokio::select! {
        closed = lease.close() => closed.map_err(Into::into),
        signal = abort => Err(anyhow!("{signal}")),
    };
    Ok((outcome?, closed))
}

/// Waits for `claim`, a future that acquires the lock or leadership `name`. Prints the current
/// holder if the wait is long, and fails if a stop signal arrives.
pub(crate) async fn acquire<T>(
    client: &Client,
    lease: &Lease,
    name: &[u8],
    claim: impl Future<Output = Result<T, Error>>,
    stop: &mut Stop,
) -> Result<T> {
    let report_holder = async {
        tokio::time::sleep(REPORT_DELAY).await;
        // The election's `leader` call also finds a lock's holder, because both the leader and the
        // holder own the oldest key under `name`.
        if let Ok(Some(first)) = client.election(name.to_vec()).leader().await
            && first.lease != lease.id()
        {
            eprintln!("waiting for the current holder {}", String::from_utf8_lossy(&first.key));
        }
        pending::<Infallible>().await
    };
    tokio::select! {
        won = claim => Ok(won?),
        signal = stop.recv() => bail!("stopped waiting: {signal}"),
        never = report_holder => match never {},
    }
}

/// Prints the key of the acquired lock or leadership, and holds it until a signal arrives. Fails
/// once `lost` completes.
pub(crate) async fn hold_until_signal(
    client: &Client,
    key: &Bytes,
    lost: impl Future<Output = ()>,
    output: Output,
    stop: &mut Stop,
) -> Result<()> {
    let hold = async {
        let reply = Reply::key(client, key.clone()).await?;
        reply.print(output.write_out)?;
        lost.await;
        let key = String::from_utf8_lossy(key);
        bail!(
            "{key} was lost: no server responded in time, its lease was revoked, or it was deleted"
        )
    };
    tokio::select! {
        failed = hold => failed,
        _ = stop.recv() => Ok(()),
    }
}
