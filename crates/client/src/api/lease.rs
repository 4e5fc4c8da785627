//! Leases, whose keys are deleted unless a client keeps them alive.
//!
//! Invariants:
//! - a [`Lease`] is reported as lost before the servers can expire it, because the client measures
//!   the TTL from when the last renewal was sent, not from when the response arrived;
//! - renewal stops when the last [`Lease`] handle is dropped.
//!
//! Limitations: there is no margin for clock drift or for clocks that stop during system suspend,
//! and leases do not share a keep-alive stream.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::stream;
use kvraft_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_client::LeaseClient,
};
use kvraft_session::Kind;
use tokio::{
    runtime::Handle,
    sync::watch,
    task::AbortHandle,
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{Code, Request, Response, Status, transport::Channel};

use crate::{
    connection::{call::rpc, client::Client},
    error::Error,
};

/// The delay after a renewal that failed immediately.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The server's error message for an expired or revoked lease.
const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";

/// The keys that are currently reserved by the claims of one lease.
pub(crate) type Keys = Arc<watch::Sender<BTreeSet<Bytes>>>;

impl Client {
    /// Grants a lease. `ttl` is rounded up to whole seconds, and the servers may raise it. Attach
    /// keys with [`Client::put_with`]; they are deleted when the lease ends.
    ///
    /// # Errors
    /// See [`Error`]. An error may leave an orphaned lease, which expires.
    pub async fn lease_grant(&self, ttl: Duration) -> Result<LeaseGrantResponse, Error> {
        self.lease_grant_with(LeaseGrantRequest { ttl: seconds_of(ttl), id: 0 }).await
    }

    /// Grants a lease, with all options.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease_grant_with(
        &self,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Error> {
        // If the server chooses the id, a retry at worst leaves an extra lease, which expires. With
        // an explicit id, a retry could fail because the first attempt has taken the id.
        let kind = if request.id == 0 { Kind::Repeatable } else { Kind::Once };
        self.call(kind, request, rpc!(LeaseClient::new, lease_grant)).await
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// # Errors
    /// See [`Error`]. Fails with [`Code::NotFound`] if the lease does not exist, unless an earlier
    /// attempt of this call may have revoked it.
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse, Error> {
        let pending = self.begin(Kind::Repeatable, false).mark_write();
        match pending.run(LeaseRevokeRequest { id }, rpc!(LeaseClient::new, lease_revoke)).await {
            Err(Error::Unknown { cause, .. }) if cause == LEASE_NOT_FOUND => {
                Ok(LeaseRevokeResponse::default())
            }
            outcome => outcome,
        }
    }

    /// Returns the remaining TTL of a lease and, with `keys`, its attached keys. The TTL is -1 if
    /// the lease does not exist.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease_time_to_live(
        &self,
        id: i64,
        keys: bool,
    ) -> Result<LeaseTimeToLiveResponse, Error> {
        let rpc = |channel, request| async move {
            let mut client = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);
            client.lease_time_to_live(request).await
        };
        self.call(Kind::Repeatable, LeaseTimeToLiveRequest { id, keys }, rpc).await
    }

    /// All leases.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease_list(&self) -> Result<LeaseLeasesResponse, Error> {
        let rpc = |channel, request| async move {
            let mut client = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);
            client.lease_leases(request).await
        };
        self.call(Kind::Repeatable, LeaseLeasesRequest {}, rpc).await
    }

    /// Renews a lease once. [`Client::lease`] renews automatically.
    ///
    /// # Errors
    /// See [`Error`]. Fails with [`Code::NotFound`] if the lease does not exist.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<LeaseKeepAliveResponse, Error> {
        let response =
            self.call(Kind::Repeatable, LeaseKeepAliveRequest { id }, keep_alive).await?;
        if response.ttl <= 0 {
            let message = LEASE_NOT_FOUND.to_owned();
            return Err(Error::Refused { code: Code::NotFound, message });
        }
        Ok(response)
    }

    /// Grants a lease and renews it in a background task on the caller's runtime. A current-thread
    /// runtime runs that task only inside `block_on`.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), kvraft_client::Error> {
    /// use std::time::Duration;
    ///
    /// use kvraft_client::proto::etcdserverpb::PutRequest;
    ///
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// client
    ///     .put_with(PutRequest {
    ///         key: "services/web/10.0.0.7".into(),
    ///         value: "ready".into(),
    ///         lease: lease.id(),
    ///         ..PutRequest::default()
    ///     })
    ///     .await?;
    /// tokio::select! {
    ///     () = lease.lost() => println!("the key is gone: register again"),
    ///     _ = tokio::signal::ctrl_c() => lease.close().await?,
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let mut sent_at = Instant::now();
        let granted = self.lease_grant(ttl).await?;
        let id = granted.id;
        let ttl = duration_of(granted.ttl);
        if sent_at.elapsed() > ttl / 3 {
            // The grant was slow and may have used up much of the TTL, so renew immediately.
            sent_at = Instant::now();
            self.lease_keep_alive(id).await?;
        }
        let (until, lives_until) = watch::channel(sent_at + ttl);
        let until = Arc::new(until);
        let renewal_task = tokio::spawn(renewal_loop(self.clone(), id, ttl, Arc::clone(&until)));
        let renewal_task = renewal_task.abort_handle();
        Ok(Lease {
            client: self.clone(),
            id,
            ttl,
            until,
            lives_until,
            runtime: Handle::current(),
            renewal_task,
            keys: Keys::default(),
        })
    }
}

/// A lease that is renewed in the background every third of its TTL, until it is closed or all
/// clones are dropped, including those in locks and elections.
///
/// Closing it revokes it and deletes its keys immediately. Dropping it does so in the background if
/// its runtime is still running; otherwise the lease expires. So await [`close`](Lease::close) on
/// any remaining lease at the end of `main`.
///
/// On Linux, the lease's clock stops during system suspend. After a resume, an expired lease counts
/// as alive until the servers report otherwise. Guard writes that depend on it with
/// [`Lock::held`](crate::Lock::held).
#[derive(Clone, Debug)]
#[must_use = "dropping the lease revokes it"]
pub struct Lease {
    client: Client,
    id: i64,
    ttl: Duration,
    /// The earliest time at which a server may expire the lease. Once the lease is lost, this time
    /// is in the past.
    until: Arc<watch::Sender<Instant>>,
    /// A receiver of `until`. When the last receiver is dropped, the renewal task revokes the
    /// lease.
    lives_until: watch::Receiver<Instant>,
    runtime: Handle,
    renewal_task: AbortHandle,
    /// The keys of the locks and elections that use this lease.
    keys: Keys,
}

impl Lease {
    /// The lease id, for [`PutRequest::lease`](kvraft_proto::etcdserverpb::PutRequest::lease).
    #[must_use]
    pub fn id(&self) -> i64 {
        self.id
    }

    /// The lease's lifetime without renewal.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Whether the lease's keys may have been deleted, because the lease was closed or revoked, or
    /// not renewed in time.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        *self.lives_until.borrow() <= Instant::now()
    }

    /// Waits until the lease is lost.
    pub async fn lost(&self) {
        let mut lives_until = self.lives_until.clone();
        while !self.is_lost() {
            let until = *lives_until.borrow_and_update();
            // Wake at the deadline, or earlier if it moves.
            drop(timeout_at(until, lives_until.changed()).await);
        }
    }

    /// Revokes the lease and deletes its keys.
    ///
    /// # Errors
    /// See [`Error`]. Renewal stops even after an error.
    pub async fn close(self) -> Result<(), Error> {
        self.renewal_task.abort();
        self.until.send_replace(Instant::now());
        match self.client.lease_revoke(self.id).await {
            Ok(_) | Err(Error::Refused { code: Code::NotFound, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(crate) fn keys(&self) -> &Keys {
        &self.keys
    }
}

/// Renews a lease until it is lost, or revokes it when its last holder is dropped.
async fn renewal_loop(client: Client, id: i64, ttl: Duration, until: Arc<watch::Sender<Instant>>) {
    let renewing = async {
        loop {
            let deadline = *until.borrow();
            let left = deadline.saturating_duration_since(Instant::now());
            sleep(left.saturating_sub(ttl * 2 / 3)).await;
            let renewed = renew(&client, id, ttl, deadline).await;
            if !extend_deadline(&until, renewed) {
                if renewed.is_some() {
                    // The renewal arrived after the lease counted as lost, so release its keys. If
                    // the revoke fails, the lease expires.
                    drop(client.lease_revoke(id).await);
                }
                return;
            }
        }
    };
    tokio::select! {
        () = renewing => {}
        // If the revoke fails, the lease expires.
        () = until.closed() => drop(client.lease_revoke(id).await),
    }
}

/// Updates the lease's deadline, and returns whether it is still alive. A lost lease stays lost,
/// because a holder may already have observed the loss.
fn extend_deadline(until: &watch::Sender<Instant>, renewed: Option<Instant>) -> bool {
    let mut is_alive = false;
    until.send_modify(|until| {
        let now = Instant::now();
        if let Some(renewed) = renewed
            && now < *until
        {
            is_alive = true;
            *until = renewed;
        } else {
            *until = now;
        }
    });
    is_alive
}

/// Renews a lease that expires at `deadline`. Returns the new deadline, or `None` if it is lost.
async fn renew(client: &Client, id: i64, ttl: Duration, deadline: Instant) -> Option<Instant> {
    // The short timeout leaves time to try several servers. It grows, because a distant cluster
    // may need longer at every server.
    let mut attempt_timeout = ttl / 6;
    while Instant::now() < deadline {
        let endpoint = client.inner.session().preferred();
        let sent_at = Instant::now();
        match timeout(attempt_timeout, client.lease_keep_alive(id)).await {
            Ok(Ok(response)) => return Some(sent_at + duration_of(response.ttl)),
            Ok(Err(Error::Refused { code: Code::NotFound, .. })) => return None,
            // Back off: a rejection is likely to persist, and each login is expensive for the
            // server.
            Ok(Err(Error::Refused { .. })) => sleep(ttl / 6).await,
            Ok(Err(_)) => sleep(RETRY_INTERVAL).await,
            Err(_elapsed) => {
                client.inner.session().avoid(endpoint);
                attempt_timeout += ttl / 12;
            }
        }
    }
    None
}

/// Renews once, over a stream that ends after the response.
async fn keep_alive(
    channel: Channel,
    request: Request<LeaseKeepAliveRequest>,
) -> Result<Response<LeaseKeepAliveResponse>, Status> {
    let request = request.map(|request| stream::iter([request]));
    let responses = LeaseClient::new(channel).lease_keep_alive(request).await?;
    let response = responses.into_inner().message().await?;
    response
        .map(Response::new)
        .ok_or_else(|| Status::unavailable("stream ended without a response"))
}

/// Rounds up to whole seconds.
fn seconds_of(ttl: Duration) -> i64 {
    let seconds = ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0));
    i64::try_from(seconds).unwrap_or(i64::MAX)
}

/// Clamps the duration, so that adding it to the current time cannot overflow.
fn duration_of(seconds: i64) -> Duration {
    const SECONDS_MAX: u64 = 10_000_000_000;
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0).min(SECONDS_MAX))
}

#[cfg(test)]
mod tests;
