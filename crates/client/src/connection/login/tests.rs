//! Login tests against a mock server on a loopback port.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, future::join_all, stream};
use kvraft_proto::etcdserverpb::{
    auth_server::*, kv_server::*, maintenance_server::*, watch_server::*, *,
};
use parking_lot::Mutex;
use tonic::{Code, Request, Response, Status, Streaming, codegen::BoxStream, transport::Server};

use crate::{
    connection::client::Client,
    error::Error,
    tests::{RpcResult, serve},
};

/// A server that accepts only its newest token.
#[derive(Clone, Debug, Default)]
struct Fake(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    login_count: u64,
    /// The error message for tokens below `first`, which are rejected.
    refusal: &'static str,
    /// The first valid token.
    first: u64,
}

#[tonic::async_trait]
impl Auth for Fake {
    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> RpcResult<AuthenticateResponse> {
        assert!(request.metadata().get("token").is_none(), "a login must not carry a token");
        let request = request.into_inner();
        let number = {
            let mut state = self.0.lock();
            state.login_count += 1;
            state.login_count
        };
        if request.password != "secret" {
            let text = "etcdserver: authentication failed, invalid user ID or password";
            return Err(Status::invalid_argument(text));
        }
        // Delay the login, so that concurrent calls overlap with it. A sleep is needed because the
        // mock cannot observe calls that wait inside the client.
        tokio::time::sleep(Duration::from_millis(100)).await;
        Ok(Response::new(AuthenticateResponse { token: number.to_string(), header: None }))
    }
}

#[tonic::async_trait]
impl Kv for Fake {
    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let token = request.metadata().get("token").and_then(|token| token.to_str().ok());
        let token: u64 = token.and_then(|token| token.parse().ok()).unwrap_or(0);
        let state = self.0.lock();
        match state.first <= token {
            true => Ok(Response::new(PutResponse::default())),
            false => Err(Status::unauthenticated(state.refusal)),
        }
    }
}

#[tonic::async_trait]
impl Maintenance for Fake {
    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> RpcResult<BoxStream<SnapshotResponse>> {
        self.put(request.map(|_| PutRequest::default())).await?;
        Ok(Response::new(stream::iter([Ok(SnapshotResponse::default())]).boxed()))
    }
}

#[tonic::async_trait]
impl Watch for Fake {
    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> RpcResult<BoxStream<WatchResponse>> {
        let is_denied = self.put(request.map(|_| PutRequest::default())).await.is_err();
        let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        let created = WatchResponse {
            created: true,
            canceled: is_denied,
            cancel_reason: if is_denied { reason.to_owned() } else { String::new() },
            ..WatchResponse::default()
        };
        Ok(Response::new(stream::iter([Ok(created)]).chain(stream::pending()).boxed()))
    }
}

impl Fake {
    fn start(&self, password: &str) -> Client {
        let address = serve(
            Server::builder()
                .add_service(KvServer::new(self.clone()))
                .add_service(MaintenanceServer::new(self.clone()))
                .add_service(WatchServer::new(self.clone()))
                .add_service(AuthServer::new(self.clone())),
        );
        let builder = Client::builder().endpoints([address]).user("alice", password);
        assert!(!format!("{builder:?}").contains("secret"), "{builder:?}");
        builder.build().unwrap()
    }

    fn expire(&self, refusal: &'static str, first: u64) {
        let mut state = self.0.lock();
        state.refusal = refusal;
        state.first = first;
    }

    fn login_count(&self) -> u64 {
        self.0.lock().login_count
    }
}

/// Concurrent calls share one login, both initially and whenever the token becomes invalid.
#[tokio::test]
async fn concurrent_calls_share_one_login() {
    let fake = Fake::default();
    let client = fake.start("secret");
    for (refusal, first) in [
        ("", 1),
        ("etcdserver: invalid auth token", 2),
        ("etcdserver: revision of auth store is old", 3),
        ("etcdserver: user name is empty", 4),
    ] {
        fake.expire(refusal, first);
        let puts = (0..100).map(|_| client.put("k", "v"));
        for put in join_all(puts).await {
            put.unwrap();
        }
        assert_eq!(fake.login_count(), first);
    }
    assert!(!format!("{client:?}").contains("secret"));
}

#[tokio::test]
async fn call_refreshes_token_only_once() {
    let fake = Fake::default();
    let client = fake.start("secret");
    fake.expire("etcdserver: invalid auth token", u64::MAX);
    let error = client.put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: Code::Unauthenticated, .. }), "{error:?}");
    assert_eq!(fake.login_count(), 2);
}

/// A call to a specific server is first sent without a token.
#[tokio::test]
async fn snapshot_logs_in_if_the_certificate_user_is_rejected() {
    for refusal in ["etcdserver: permission denied", "etcdserver: user name not found"] {
        let fake = Fake::default();
        let client = fake.start("secret");
        fake.expire(refusal, 1);
        let (endpoint, _) = client.endpoints().next().unwrap();
        let mut snapshot = client.snapshot(endpoint).await.unwrap();
        snapshot.next().await.unwrap();
        assert_eq!(fake.login_count(), 1);
    }
}

/// After "permission denied", a watch logs in again once, because old etcd versions also return
/// this error for an auth token that they no longer know.
#[tokio::test]
async fn denied_watch_logs_in_again_once() {
    let fake = Fake::default();
    let client = fake.start("secret");
    client.watch("k").open().await.unwrap();
    fake.expire("", 2);
    client.watch("k").open().await.unwrap();
    assert_eq!(fake.login_count(), 2);
    fake.expire("", u64::MAX);
    let error = client.watch("k").open().await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: Code::PermissionDenied, .. }), "{error:?}");
    assert_eq!(fake.login_count(), 3);
}

/// With a wrong password, the request is not sent, and the error contains the server's message.
#[tokio::test]
async fn a_wrong_password_is_refused() {
    let fake = Fake::default();
    let client = fake.start("wrong");
    let error = client.put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: Code::InvalidArgument, .. }), "{error:?}");
    assert!(error.to_string().contains("authentication failed"), "{error}");
    assert_eq!(fake.login_count(), 1);
}
