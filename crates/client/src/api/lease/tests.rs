//! Tests of lease loss and revocation against a mock server.

use std::{sync::Arc, time::Duration};

use futures::StreamExt as _;
use kvraft_proto::{
    etcdserverpb::{kv_server::*, lease_server::*, request_op::Request as Op, *},
    mvccpb::KeyValue,
};
use tokio::{runtime::Runtime, sync::watch, time::Instant};
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream, transport::Server};

use crate::{
    connection::client::Client,
    error::Error,
    tests::{RpcResult, serve},
};

/// The server's response to renewals. The TTL is one second unless stated otherwise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Renewals {
    /// Renewals succeed. The TTL is one minute, so that a late renewal is harmless.
    #[default]
    Succeed,
    /// Renewals succeed, and without them the lease would expire during the test.
    Needed,
    /// The lease is gone.
    Refused,
    /// Renewals fail with "permission denied".
    Denied,
    /// The server does not respond.
    Ignored,
    /// Renewals succeed, but the grant takes longer than the TTL.
    SlowGrant,
}

/// A server with one lease, whose id is 7.
#[derive(Clone, Debug)]
struct Fake {
    renewals: Renewals,
    renewed_count: Arc<watch::Sender<u32>>,
    revoked: Arc<watch::Sender<bool>>,
    /// Whether a lock was released.
    unlocked: Arc<watch::Sender<bool>>,
}

impl Fake {
    fn client(renewals: Renewals) -> (Self, Client) {
        let fake = Self {
            renewals,
            renewed_count: Arc::default(),
            revoked: Arc::default(),
            unlocked: Arc::default(),
        };
        let address = serve(
            Server::builder()
                .add_service(LeaseServer::new(fake.clone()))
                .add_service(KvServer::new(fake.clone())),
        );
        (fake, Client::builder().endpoints([address]).build().unwrap())
    }
}

impl Renewals {
    fn ttl_s(self) -> i64 {
        if self == Self::Succeed { 60 } else { 1 }
    }
}

#[tonic::async_trait]
impl Lease for Fake {
    async fn lease_grant(&self, _: Request<LeaseGrantRequest>) -> RpcResult<LeaseGrantResponse> {
        if self.renewals == Renewals::SlowGrant {
            // Delay the response for longer than the TTL.
            tokio::time::sleep(SECOND * 11 / 10).await;
        }
        let ttl = self.renewals.ttl_s();
        Ok(Response::new(LeaseGrantResponse { id: 7, ttl, ..Default::default() }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> RpcResult<LeaseRevokeResponse> {
        assert_eq!(request.get_ref().id, 7);
        if self.revoked.send_replace(true) {
            return Err(Status::not_found("etcdserver: requested lease not found"));
        }
        if self.renewals == Renewals::Ignored {
            return Err(Status::unavailable("etcdserver: request timed out"));
        }
        Ok(Response::new(LeaseRevokeResponse::default()))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> RpcResult<BoxStream<LeaseKeepAliveResponse>> {
        let fake = self.clone();
        if self.renewals == Renewals::Denied {
            fake.renewed_count.send_modify(|count| *count += 1);
            return Err(Status::permission_denied("etcdserver: permission denied"));
        }
        let ttl = if self.renewals == Renewals::Refused { 0 } else { self.renewals.ttl_s() };
        let responses = request.into_inner().then(move |request| {
            let fake = fake.clone();
            async move {
                if fake.renewals == Renewals::Ignored {
                    std::future::pending::<()>().await;
                }
                fake.renewed_count.send_modify(|count| *count += 1);
                Ok(LeaseKeepAliveResponse { id: request?.id, ttl, header: None })
            }
        });
        Ok(Response::new(responses.boxed()))
    }
}

/// The create revision of a lock's key.
const CREATED: i64 = 5;

/// Serves an uncontended lock.
#[tonic::async_trait]
impl Kv for Fake {
    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        if *self.revoked.borrow() {
            return Err(Status::not_found("etcdserver: requested lease not found"));
        }
        if matches!(request.get_ref().success[0].request, Some(Op::RequestDeleteRange(_))) {
            self.unlocked.send_replace(true);
        }
        let header = Some(ResponseHeader { revision: CREATED, ..ResponseHeader::default() });
        Ok(Response::new(TxnResponse { header, succeeded: true, ..TxnResponse::default() }))
    }

    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let own = KeyValue { create_revision: CREATED, ..KeyValue::default() };
        let kvs = if request.get_ref().range_end.is_empty() { vec![own] } else { Vec::new() };
        Ok(Response::new(RangeResponse { kvs, ..RangeResponse::default() }))
    }
}

const SECOND: Duration = Duration::from_secs(1);

/// The lease outlives its TTL. Closing it revokes it, and its clones report the loss.
#[tokio::test]
async fn lease_is_renewed_until_closed() {
    let (fake, client) = Fake::client(Renewals::Needed);
    let mut renewed = fake.renewed_count.subscribe();
    // On a busy machine a renewal may be too late. In that case, retry with a new lease.
    let lease = loop {
        let lease = client.lease(SECOND).await.unwrap();
        let before = *renewed.borrow();
        tokio::select! {
            // Four renewals span more than the TTL.
            _ = renewed.wait_for(|count| before + 4 <= *count) => break lease,
            () = lease.lost() => {}
        }
    };
    assert_eq!((lease.id(), lease.ttl()), (7, SECOND));
    let clone = lease.clone();
    lease.close().await.unwrap();
    assert!(*fake.revoked.borrow() && clone.is_lost());
    clone.lost().await;
}

#[tokio::test]
async fn slow_grant_does_not_use_up_ttl() {
    let (_fake, client) = Fake::client(Renewals::SlowGrant);
    let lease = client.lease(SECOND).await.unwrap();
    assert!(!lease.is_lost());
}

#[tokio::test]
async fn dropping_last_clone_revokes_lease() {
    let (fake, client) = Fake::client(Renewals::Succeed);
    let lease = client.lease(SECOND).await.unwrap();
    drop((lease.clone(), lease));
    fake.revoked.subscribe().wait_for(|revoked| *revoked).await.unwrap();
}

/// A revoke succeeds if its first attempt revokes the lease but times out, and its retry then finds
/// no lease.
#[tokio::test]
async fn revoke_succeeds_after_lost_response() {
    let (_fake, client) = Fake::client(Renewals::Ignored);
    client.lease_revoke(7).await.unwrap();
    let error = client.lease_revoke(7).await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: tonic::Code::NotFound, .. }), "{error}");
}

/// A lease that the servers no longer know is lost immediately, and one that cannot be renewed is
/// lost after its TTL. If renewals are denied, the client retries only a few times.
#[tokio::test]
async fn lease_reports_its_loss() {
    for renewals in [Renewals::Refused, Renewals::Ignored, Renewals::Denied] {
        let started_at = Instant::now();
        let (fake, client) = Fake::client(renewals);
        let lease = client.lease(SECOND).await.unwrap();
        lease.lost().await;
        assert!(lease.is_lost());
        assert!(renewals == Renewals::Refused || started_at + SECOND <= Instant::now());
        assert!(*fake.renewed_count.borrow() <= 5);
    }
}

/// Renewing a missing lease returns an error, although the server sends a normal response.
#[tokio::test]
async fn a_missing_lease_cannot_be_renewed() {
    let (_fake, client) = Fake::client(Renewals::Refused);
    let error = client.lease_keep_alive(7).await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: tonic::Code::NotFound, .. }), "{error}");
}

/// Dropping a lock releases it even outside a runtime. Otherwise it would be held forever, because
/// its lease is still being renewed.
#[test]
fn dropped_lock_is_released() {
    let runtime = Runtime::new().unwrap();
    let (fake, lease, lock) = runtime.block_on(async {
        let (fake, client) = Fake::client(Renewals::Succeed);
        let lease = client.lease(SECOND).await.unwrap();
        let lock = lease.lock("name").await.unwrap();
        (fake, lease, lock)
    });
    drop(lock);
    let mut unlocked = fake.unlocked.subscribe();
    runtime.block_on(unlocked.wait_for(|unlocked| *unlocked)).unwrap();
    drop(lease);
}

/// Locking with a revoked lease returns `LeaseLost`, so that the caller knows to get a new lease.
#[tokio::test]
async fn lock_with_revoked_lease_returns_lease_lost() {
    let (fake, client) = Fake::client(Renewals::Succeed);
    let lease = client.lease(SECOND).await.unwrap();
    fake.revoked.send_replace(true);
    let error = lease.lock("name").await.unwrap_err();
    assert!(matches!(error, Error::LeaseLost { id: 7 }), "{error:?}");
}

#[test]
fn ttl_is_rounded_up_without_overflow() {
    assert_eq!(super::seconds_of(SECOND), 1);
    assert_eq!(super::seconds_of(SECOND + Duration::from_nanos(1)), 2);
    assert_eq!(super::seconds_of(Duration::MAX), i64::MAX);
}
