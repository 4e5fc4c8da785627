//! Ensures that only one `kvraft follow` writes to the new cluster.
//!
//! A lease alone is not enough, because its holder's changes may still be in flight when it
//! expires. For fencing, all changes of a run use one session, which the next run closes before it
//! starts.
//!
//! Invariant: once another run has started, the servers reject all key changes from this one.
//!
//! Limitations: with authentication, only the user who opened a session can close it. Lease
//! operations are not fenced, but only leases without keys are revoked.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kvraft_client::{
    Client, ClientId, Error,
    proto::etcdserverpb::{
        Compare, DeleteRangeRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::{
    CLEANUP_TIMEOUT,
    leases::{INTERVAL, grant, revoke},
};
use crate::Reporter;

/// Id of the lease that serves as the lock: "kvfollow".
const LOCK: i64 = i64::from_be_bytes(*b"kvfollow");
/// TTL of the lock lease: how long the next `kvraft follow` waits if this one is killed.
const LOCK_TTL_S: i64 = 10;
/// Id prefix of marker leases. Each `kvraft follow` process grants one, with its session id in the
/// last five bytes, so that the next process can find and close that session. Servers never assign
/// negative lease ids.
const MARKER: i64 = i64::from_be_bytes([0xff, b'k', b'v', 0, 0, 0, 0, 0]);
const SESSION_MAX: i64 = (1 << 40) - 1;
/// TTL of a marker lease. It is twice a session's idle timeout, so that the lease outlives the
/// session that it identifies.
const MARKER_TTL_S: i64 = 1_200;

/// Whether `kvraft follow` granted this lease for its own locking, rather than copied it from etcd.
pub(super) fn is_own(lease: i64) -> bool {
    lease == LOCK || session_of(lease).is_some()
}

fn session_of(lease: i64) -> Option<ClientId> {
    let is_marker = lease & !SESSION_MAX == MARKER;
    is_marker.then_some(ClientId((lease & SESSION_MAX).unsigned_abs()))
}

/// Exclusive write access to the new cluster.
pub(super) struct Lock {
    target: Client,
    marker: i64,
}

impl Lock {
    /// Waits for the lock. The client must be in single-session mode.
    pub(super) async fn acquire(target: &Client, reporter: &dyn Reporter) -> Result<Self> {
        let mut has_reported = false;
        while !grant(target, LOCK, LOCK_TTL_S).await? {
            if !has_reported {
                reporter.info("Waiting: another kvraft follow is running, or was just killed.")?;
                has_reported = true;
            }
            touch(target).await?;
            sleep(INTERVAL).await;
        }
        let (ClientId(session), _) = target.session().context("the session was lost")?;
        let session = i64::try_from(session).ok().filter(|session| *session <= SESSION_MAX);
        let lock = Self {
            target: target.clone(),
            marker: MARKER | session.context("the session id is too large")?,
        };
        // Grant our marker lease before looking for other marker leases, so that at least one of
        // two concurrent processes sees the other.
        grant(target, lock.marker, MARKER_TTL_S).await?;
        lock.fence_others().await.context("fencing an earlier kvraft follow")?;
        Ok(lock)
    }

    async fn fence_others(&self) -> Result<(), Error> {
        for lease in self.target.lease_list().await?.leases {
            if lease.id == self.marker {
                continue;
            }
            let Some(session) = session_of(lease.id) else { continue };
            match self.target.close_session(session).await {
                // A session that has already expired needs no closing.
                Ok(()) | Err(Error::SessionLost { .. }) => {}
                Err(error) => return Err(error),
            }
            revoke(&self.target, lease.id).await?;
        }
        Ok(())
    }

    /// Keeps renewing the lock. Returns only if it is lost.
    pub(super) async fn hold(&self) -> anyhow::Error {
        loop {
            sleep(Duration::from_secs(LOCK_TTL_S.unsigned_abs() / 4)).await;
            if let Err(error) = self.renew().await {
                return anyhow::Error::new(error)
                    .context("another kvraft follow may hold the lock by now");
            }
        }
    }

    async fn renew(&self) -> Result<(), Error> {
        touch(&self.target).await?;
        // Renew the marker lease first, to detect a lost lock. A process that takes over the lock
        // revokes our marker, whereas renewing `LOCK` would still succeed.
        self.target.lease_keep_alive(self.marker).await?;
        self.target.lease_keep_alive(LOCK).await.map(drop)
    }

    /// Whether another `kvraft follow` is known to hold the lock.
    pub(super) async fn is_lost(&self) -> bool {
        let renewed = timeout(CLEANUP_TIMEOUT, self.target.lease_keep_alive(self.marker)).await;
        matches!(renewed, Ok(Err(Error::Refused { code: Code::NotFound, .. })))
    }

    /// Releases the lock for the next `kvraft follow`. The caller must have closed the session.
    pub(super) async fn release(self) {
        // Ignore errors, because leases that are not revoked expire on their own.
        drop(self.target.lease_revoke(self.marker).await);
        drop(self.target.lease_revoke(LOCK).await);
    }
}

/// Sends a no-op transaction, so that the session does not expire while etcd is idle.
async fn touch(target: &Client) -> Result<(), Error> {
    let never = Compare {
        result: CompareResult::Less.into(),
        target: CompareTarget::Version.into(),
        key: "\0".into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Default::default()
    };
    let delete = DeleteRangeRequest { key: "\0".into(), ..Default::default() };
    let delete = RequestOp { request: Some(Request::RequestDeleteRange(delete)) };
    let request = TxnRequest { compare: vec![never], success: vec![delete], ..Default::default() };
    target.txn(request).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_lease_id_encodes_the_session() {
        assert_eq!(session_of(MARKER | 77), Some(ClientId(77)));
        assert_eq!([LOCK, 77, -77, i64::MAX, i64::MIN].map(session_of), [None; 5]);
        assert!(is_own(LOCK) && !is_own(77));
    }
}
