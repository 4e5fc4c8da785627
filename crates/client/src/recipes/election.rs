//! Leader election among clients, which any client can observe.
//!
//! Invariants: see `claim.rs`.

use bytes::Bytes;
use futures::{Stream, stream};
use kvraft_proto::{
    etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request as Op},
    mvccpb::KeyValue,
};

use crate::{
    api::lease::Lease,
    connection::client::Client,
    error::Error,
    recipes::claim::{Claim, key_prefix, oldest_claim, read, revision},
};

/// An election, whether or not this client is a candidate; see [`Client::election`].
#[derive(Clone, Debug)]
pub struct Election {
    client: Client,
    name: Bytes,
}

/// The leadership of an elected client, held until it resigns or loses its lease. Dropping it
/// resigns in the background.
#[derive(Debug)]
#[must_use = "dropping the leadership resigns"]
pub struct Leadership {
    claim: Claim,
}

impl Client {
    /// Returns the election `name`, which is compatible with Go's `concurrency.Election` and with
    /// `etcdctl elect`.
    ///
    /// Keep the name separate from your data and from other names, for example under `elections/`:
    /// the oldest key that starts with `NAME/` counts as the leader's key.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), kvraft_client::Error> {
    /// use std::time::Duration;
    ///
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// let leadership = client.election("scheduler").campaign(&lease, "10.0.0.7:80").await?;
    /// leadership.proclaim("10.0.0.7:8080").await?;
    /// lease.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        Election { client: self.clone(), name: name.into() }
    }
}

impl Election {
    /// Waits until this client is elected. `value` is visible to observers, and can hold the
    /// client's address, for example. When the lease ends, another candidate is elected.
    ///
    /// # Errors
    /// See [`Error`]. The wait has no timeout, but fails with [`Error::LeaseLost`] if the lease is
    /// lost.
    pub async fn campaign(
        &self,
        lease: &Lease,
        value: impl Into<Bytes>,
    ) -> Result<Leadership, Error> {
        Ok(Leadership { claim: Claim::win(lease, &self.name, value.into()).await? })
    }

    /// Returns the current leader's key and value.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leader(&self) -> Result<Option<KeyValue>, Error> {
        Ok(self.client.range(oldest_claim(&key_prefix(&self.name))).await?.kvs.pop())
    }

    /// Yields the current leader, then each new leader or proclaimed value. Values that are
    /// replaced before they can be read are skipped. The stream survives server failures.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), kvraft_client::Error> {
    /// use futures::TryStreamExt as _;
    ///
    /// let mut leaders = std::pin::pin!(client.election("scheduler").observe());
    /// while let Some(leader) = leaders.try_next().await? {
    ///     println!("{:?} leads", leader.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The stream ends if a server rejects the request.
    pub fn observe(&self) -> impl Stream<Item = Result<KeyValue, Error>> + Send + 'static {
        stream::try_unfold((self.clone(), 0), |(election, known)| async move {
            let leader = election.next_leader(known).await?;
            let known = leader.mod_revision;
            Ok(Some((leader, (election, known))))
        })
    }

    /// Waits for a new leader or value, that is, until the modification revision of the leader's
    /// key differs from `known`.
    async fn next_leader(&self, known: i64) -> Result<KeyValue, Error> {
        let key_prefix = key_prefix(&self.name);
        loop {
            let mut response = read(&self.client, oldest_claim(&key_prefix)).await?;
            let watch = match response.kvs.pop() {
                Some(leader) if leader.mod_revision != known => return Ok(leader),
                Some(leader) => self.client.watch(leader.key),
                None => self.client.watch(key_prefix.clone()).prefix(),
            };
            watch.start_revision(revision(&response) + 1).changed().await?;
        }
    }
}

impl Leadership {
    /// The leader's key: `NAME/` and the lease's id in hexadecimal.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.claim.key
    }

    /// The store's revision at the time of the election. Later leaders have greater revisions, so
    /// it can serve as a fencing token.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.claim.revision
    }

    /// Waits until the leadership is lost, because its lease is lost or its key was deleted.
    pub async fn lost(&self) {
        self.claim.wait_until_lost().await;
    }

    /// Replaces the leader's value.
    ///
    /// # Errors
    /// [`Error::LeaseLost`] if this client is no longer the leader; otherwise see [`Error`].
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        let key = self.claim.key.clone();
        let lease = self.claim.lease.id();
        let put = PutRequest { key, value: value.into(), lease, ..PutRequest::default() };
        let request = TxnRequest {
            compare: vec![self.claim.holds()],
            success: vec![RequestOp { request: Some(Op::RequestPut(put)) }],
            failure: Vec::new(),
        };
        let response = self.claim.lease.client().txn(request).await?;
        if response.succeeded { Ok(()) } else { Err(self.claim.lost()) }
    }

    /// Gives up the leadership. The lease stays alive.
    ///
    /// # Errors
    /// See [`Error`]. After an error, another candidate is elected when the lease ends.
    pub async fn resign(self) -> Result<(), Error> {
        self.claim.release().await
    }
}
