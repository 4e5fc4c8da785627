//! Distributed locks.
//!
//! Invariants: see `claim.rs`.
//!
//! Limitation: a holder may keep running without noticing that it has lost its lock. Modify
//! protected keys in transactions that compare [`Lock::held`], or pass [`Lock::revision`] as a
//! fencing token to a resource that rejects lower ones.

use bytes::Bytes;
use kvraft_proto::etcdserverpb::Compare;

use crate::{api::lease::Lease, error::Error, recipes::claim::Claim};

/// A lock, held until it is unlocked or its lease is lost. Dropping it releases it in the
/// background. At the end of `main`, await [`unlock`](Lock::unlock), or the lock stays held until
/// the lease expires.
#[derive(Debug)]
#[must_use = "dropping the lock releases it"]
pub struct Lock {
    claim: Claim,
}

impl Lease {
    /// Waits until the lock `name` is free and acquires it. It is released when the lease ends. The
    /// lock is compatible with Go's `concurrency.Mutex` and with `etcdctl lock`, except that it is
    /// not reentrant: a task that acquires it twice with the same lease deadlocks.
    ///
    /// Keep the name separate from your data and from other names, for example under `locks/`:
    /// every older key that starts with `NAME/` counts as a holder, and blocks this call.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), kvraft_client::Error> {
    /// use std::time::Duration;
    ///
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// let lock = lease.lock("backup").await?;
    /// tokio::select! {
    ///     () = lock.lost() => println!("another client may hold the lock now: stop"),
    ///     () = back_up() => lock.unlock().await?,
    /// }
    /// # Ok(())
    /// # }
    /// # async fn back_up() {}
    /// ```
    ///
    /// # Errors
    /// See [`Error`]. The wait has no timeout, but fails with [`Error::LeaseLost`] if the lease is
    /// lost.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, Error> {
        Ok(Lock { claim: Claim::win(self, name.as_ref(), Bytes::new()).await? })
    }
}

impl Lock {
    /// The holder's key: `NAME/` and the lease's id in hexadecimal.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.claim.key
    }

    /// The store's revision when the lock was acquired. Later holders have greater revisions.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.claim.revision
    }

    /// A comparison that makes a transaction fail unless the lock is still held.
    #[must_use]
    pub fn held(&self) -> Compare {
        self.claim.holds()
    }

    /// Waits until the lock is lost, because its lease is lost or its key was deleted.
    pub async fn lost(&self) {
        self.claim.wait_until_lost().await;
    }

    /// Releases the lock. The lease stays alive.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the lock is released when the lease ends.
    pub async fn unlock(self) -> Result<(), Error> {
        self.claim.release().await
    }
}
