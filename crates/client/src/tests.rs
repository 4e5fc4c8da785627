//! Client tests against a mock server on a loopback port.

use std::{
    collections::VecDeque,
    io::{Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use kvraft_proto::{
    etcdserverpb::{kv_server::*, *},
    kvraft::v1::{
        CloseRequest, CloseResponse, OpenRequest, OpenResponse, SetQuotaRequest, SetQuotaResponse,
        quotas_server::*, session_server::*,
    },
};
use kvraft_wait::TEST_TIME_MAX;
use parking_lot::Mutex;
use tokio::{runtime::Runtime, sync::oneshot};
use tonic::{
    Code, Request, Response, Status,
    metadata::{MetadataMap, MetadataValue},
    transport::{
        Server,
        server::{Router, TcpIncoming},
    },
};

use crate::{
    RetryPolicy, TlsSettings,
    api::kv::prefix_end,
    connection::{builder::Builder, client::Client},
    error::Error,
};

pub(crate) type RpcResult<R> = Result<Response<R>, Status>;

/// Binds a free loopback port, and returns the listener and its address.
fn listen() -> (TcpIncoming, String) {
    let incoming = TcpIncoming::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).unwrap();
    let address = incoming.local_addr().unwrap().to_string();
    (incoming, address)
}

/// Serves on a free loopback port, and returns the address.
pub(crate) fn serve(router: Router) -> String {
    let (incoming, address) = listen();
    tokio::spawn(router.serve_with_incoming(incoming));
    address
}

/// The server's scripted response to one request.
#[derive(Clone, Debug)]
enum Reply {
    Success,
    Fail(Code, &'static str),
    /// Returns this error, with metadata that states whether the put was applied.
    FailWithOutcome(Code, &'static str, &'static str),
    Hang,
}

impl Reply {
    async fn perform<R>(self, response: R) -> RpcResult<R> {
        match self {
            Self::Success => Ok(Response::new(response)),
            Self::Fail(code, text) => Err(Status::new(code, text)),
            Self::FailWithOutcome(code, text, outcome) => Err(with_outcome(code, text, outcome)),
            Self::Hang => std::future::pending().await,
        }
    }
}

/// The received requests and the remaining responses, shared by all servers of a test.
#[derive(Debug, Default)]
struct Script {
    replies: VecDeque<Reply>,
    /// The `(client, op, acked)` metadata of each put, in arrival order.
    puts: Vec<[Option<String>; 3]>,
    session_count: u64,
}

/// A server that follows its script, and then responds with success.
#[derive(Clone, Debug, Default)]
struct Fake(Arc<Mutex<Script>>);

impl Fake {
    fn with(replies: impl IntoIterator<Item = Reply>) -> Self {
        let script = Script { replies: replies.into_iter().collect(), ..Script::default() };
        Self(Arc::new(Mutex::new(script)))
    }

    fn start(&self) -> String {
        self.start_until(std::future::pending())
    }

    /// Like `start`, with a graceful shutdown when `stopped` completes.
    fn start_until(&self, stopped: impl Future<Output = ()> + Send + 'static) -> String {
        let (incoming, address) = listen();
        let server = Server::builder()
            .add_service(KvServer::new(self.clone()))
            .add_service(QuotasServer::new(self.clone()))
            .add_service(SessionServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming_shutdown(incoming, stopped));
        address
    }

    fn puts(&self) -> Vec<[Option<String>; 3]> {
        self.0.lock().puts.clone()
    }

    async fn wait_for_request(&self) {
        kvraft_wait::until(async || !self.puts().is_empty()).await;
    }

    fn record(&self, metadata: &MetadataMap) -> Reply {
        let text = |key| metadata.get(key).map(|value| value.to_str().unwrap().to_owned());
        let stamp = ["kvraft-client", "kvraft-op", "kvraft-acked"].map(text);
        self.0.lock().puts.push(stamp);
        self.next_reply()
    }

    fn next_reply(&self) -> Reply {
        self.0.lock().replies.pop_front().unwrap_or(Reply::Success)
    }
}

#[tonic::async_trait]
impl Kv for Fake {
    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        self.record(request.metadata()).perform(PutResponse::default()).await
    }

    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let response = RangeResponse { count: 5, ..Default::default() };
        self.record(request.metadata()).perform(response).await
    }
}

#[tonic::async_trait]
impl Session for Fake {
    async fn open(&self, _: Request<OpenRequest>) -> RpcResult<OpenResponse> {
        let mut script = self.0.lock();
        script.session_count += 1;
        let client_id = 6 + script.session_count;
        Ok(Response::new(OpenResponse { header: None, client_id }))
    }

    async fn close(&self, _: Request<CloseRequest>) -> RpcResult<CloseResponse> {
        self.next_reply().perform(CloseResponse::default()).await
    }
}

#[tonic::async_trait]
impl Quotas for Fake {
    async fn set(&self, _: Request<SetQuotaRequest>) -> RpcResult<SetQuotaResponse> {
        self.next_reply().perform(SetQuotaResponse::default()).await
    }
}

fn with_outcome(code: Code, text: &str, outcome: &'static str) -> Status {
    let mut status = Status::new(code, text);
    status.metadata_mut().insert("kvraft-outcome", MetadataValue::from_static(outcome));
    status
}

fn stamp(client: u64, op: u64, acked: u64) -> [Option<String>; 3] {
    [client, op, acked].map(|number| Some(number.to_string()))
}

const SESSION_EXPIRED: Reply =
    Reply::Fail(Code::FailedPrecondition, "kvraft: session unknown or expired");
const LEADER_CHANGED: Reply = Reply::Fail(Code::Unavailable, "etcdserver: leader changed");
const NO_STAMP: [Option<String>; 3] = [None, None, None];

fn retry() -> RetryPolicy {
    RetryPolicy {
        pause_min: Duration::from_millis(2),
        pause_max: Duration::from_millis(10),
        attempt_timeout: TEST_TIME_MAX,
    }
}

/// A short attempt timeout, for unresponsive servers.
fn short_retry() -> RetryPolicy {
    RetryPolicy { attempt_timeout: Duration::from_secs(2), ..retry() }
}

fn builder(endpoints: &[&str]) -> Builder {
    let builder = Client::builder().endpoints(endpoints.iter().copied());
    builder.retry(retry()).request_timeout(TEST_TIME_MAX)
}

fn plain(endpoints: &[&str]) -> Client {
    builder(endpoints).build().unwrap()
}

fn exactly_once(endpoints: &[&str]) -> Client {
    builder(endpoints).exactly_once().build().unwrap()
}

/// An address that always refuses connections, because the OS never assigns this port.
const CLOSED_PORT: &str = "127.0.0.1:1";

/// A put with an unknown outcome is retried with the same sequence number. The next put reports
/// that sequence number as completed.
#[tokio::test]
async fn unknown_outcome_is_retried_with_same_number() {
    let fake = Fake::with([LEADER_CHANGED]);
    let client = exactly_once(&[&fake.start()]);
    client.put("k", "v").await.unwrap();
    client.put("k", "w").await.unwrap();
    assert_eq!(fake.puts(), [stamp(7, 1, 0), stamp(7, 1, 0), stamp(7, 2, 1)]);
    assert_eq!(fake.0.lock().session_count, 1);
    client.close().await.unwrap();
    assert_eq!(client.session(), None);
}

/// The client fails over after the attempt timeout, and keeps the operation's sequence number.
#[tokio::test]
async fn fails_over_from_unresponsive_server() {
    let silent = Fake::with([Reply::Hang]);
    let good = Fake::default();
    let first = silent.start();
    let second = good.start();
    let builder = builder(&[&first, &second]).retry(short_retry());
    let client = builder.exactly_once().build().unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!((silent.puts(), good.puts()), (vec![stamp(7, 1, 0)], vec![stamp(7, 1, 0)]));
    assert_eq!(client.preferred(), second);
}

/// Without a session, an unknown outcome is returned, and no kvraft metadata is sent.
#[tokio::test]
async fn unknown_outcome_is_not_retried_without_session() {
    let fake = Fake::with([Reply::Fail(Code::Unavailable, "etcdserver: request timed out")]);
    let error = plain(&[&fake.start()]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }) && !error.is_certain(), "{error}");
    assert!(error.to_string().ends_with("etcdserver: request timed out"), "{error}");
    assert_eq!(fake.puts(), [NO_STAMP]);
}

/// A refused connection is a definite failure, so even a put without a session fails over.
#[tokio::test]
async fn fails_over_from_closed_port() {
    let fake = Fake::default();
    let address = fake.start();
    let client = plain(&[CLOSED_PORT, &address]);
    client.put("k", "v").await.unwrap();
    assert_eq!(fake.puts(), [NO_STAMP]);
    assert_eq!(client.preferred(), address);
}

/// A stopping server accepts no new requests on its open connections, so no put has an unknown
/// outcome.
#[tokio::test]
async fn fails_over_from_stopping_server() {
    // The first request keeps the connection open.
    let stopping = Fake::with([Reply::Hang]);
    let next = Fake::default();
    let (stop, stopped) = oneshot::channel::<()>();
    let first = stopping.start_until(async { drop(stopped.await) });
    let second = next.start();
    let client = plain(&[&first, &second]);
    let reader = client.clone();
    tokio::spawn(async move { reader.range(RangeRequest::default()).await });
    stopping.wait_for_request().await;
    drop(stop);
    while next.puts().is_empty() {
        client.put("k", "v").await.unwrap();
    }
}

/// All requests queued for an unresponsive host fail over after one shared connection attempt, and
/// none has an unknown outcome.
#[tokio::test]
async fn fails_over_from_unresponsive_host() {
    // The kernel accepts connections, but the server never responds.
    let silent = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let silent = format!("https://{}", silent.local_addr().unwrap());
    let good = Fake::default().start();
    let client = Client::builder()
        .endpoints([silent, format!("http://{good}")])
        .tls(TlsSettings { skip_verify: true, ..TlsSettings::default() })
        .connect_timeout(Duration::from_millis(200))
        .request_timeout(TEST_TIME_MAX)
        .build()
        .unwrap();
    let puts = (0..100).map(|_| client.put("k", "v"));
    for put in join_all(puts).await {
        put.unwrap();
    }
}

/// A connection ends with its runtime, but the client can be used in another one.
#[test]
fn client_outlives_its_runtime() {
    let servers = Runtime::new().unwrap();
    let fake = Fake::default();
    let address = servers.block_on(async { fake.start() });
    let client = plain(&[&address]);
    for _ in 0..2 {
        Runtime::new().unwrap().block_on(client.put("k", "v")).unwrap();
    }
}

/// The outcome metadata overrides the error message: it can turn an unknown outcome into a definite
/// failure, and the reverse.
#[tokio::test]
async fn outcome_metadata_overrides_message() {
    let fake = Fake::with([Reply::FailWithOutcome(
        Code::Unavailable,
        "etcdserver: leader changed",
        "failed",
    )]);
    plain(&[&fake.start()]).put("k", "v").await.unwrap();
    assert_eq!(fake.puts(), [NO_STAMP, NO_STAMP]);

    let fake =
        Fake::with([Reply::FailWithOutcome(Code::Unavailable, "etcdserver: no leader", "unknown")]);
    let error = plain(&[&fake.start()]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
}

/// etcd returns the same error for the put that exceeds the quota, which it applies, and for later
/// puts, which it rejects. The failure is definite only if the outcome metadata confirms it.
#[tokio::test]
async fn put_over_quota_has_unknown_outcome() {
    const FULL: &str = "etcdserver: mvcc: database space exceeded";
    let fake = Fake::with([Reply::Fail(Code::ResourceExhausted, FULL)]);
    let error = plain(&[&fake.start()]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }) && error.to_string().contains(FULL), "{error}");
    assert_eq!(fake.puts().len(), 1, "an unknown outcome must not be retried");

    let fake = Fake::with([Reply::FailWithOutcome(Code::ResourceExhausted, FULL, "failed")]);
    let error = plain(&[&fake.start()]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Refused { .. }) && error.is_certain(), "{error}");
    assert_eq!(fake.puts().len(), 1);
}

/// Returns the error of a write that definitely failed. Retries on an unknown outcome, which occurs
/// if the machine stalls for a whole attempt.
async fn definite_failure(mut write: impl AsyncFnMut() -> Result<PutResponse, Error>) -> Error {
    for _ in 0..20 {
        let error = write().await.unwrap_err();
        if error.is_certain() {
            return error;
        }
    }
    panic!("every attempt had an unknown outcome");
}

/// With no reachable server, a write fails definitely, and the error names the server and cause.
#[tokio::test]
async fn write_fails_definitely_without_reachable_server() {
    let client =
        builder(&[CLOSED_PORT]).request_timeout(Duration::from_millis(500)).build().unwrap();
    let error = definite_failure(async || client.put("k", "v").await).await;
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert!(error.to_string().contains(CLOSED_PORT), "{error}");
    assert!(error.to_string().contains("refused"), "{error}");
}

/// An attempt that starts just before the deadline still sees the refused connection, even if its
/// thread is blocked until after the deadline.
#[tokio::test]
async fn last_attempt_sees_refused_connection() {
    let client = builder(&[CLOSED_PORT]).request_timeout(Duration::from_millis(1)).build().unwrap();
    let write = async || {
        let busy = async { std::thread::sleep(Duration::from_millis(3)) };
        tokio::join!(client.put("k", "v"), busy).0
    };
    let error = definite_failure(write).await;
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

/// A rejection keeps the server's code and message, and is not retried.
#[tokio::test]
async fn rejection_is_returned_without_retry() {
    let fake = Fake::with([Reply::Fail(Code::InvalidArgument, "etcdserver: key is not provided")]);
    let error = exactly_once(&[&fake.start()]).put("", "v").await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: Code::InvalidArgument, .. }));
    assert_eq!(error.to_string(), "etcdserver: key is not provided");
    assert_eq!(fake.puts().len(), 1);
}

/// Reads are retried after any failure, with or without a session.
#[tokio::test]
async fn read_is_retried() {
    let fake = Fake::with([Reply::Fail(Code::Unavailable, "huh"), Reply::Hang]);
    let client = builder(&[&fake.start()]).retry(short_retry()).build().unwrap();
    let response = client.range(RangeRequest::default()).await.unwrap();
    assert_eq!((response.count, fake.puts().len()), (5, 3));
}

/// A session that expired before the write was applied is replaced transparently, also for the
/// writes that are queued behind it.
#[tokio::test]
async fn expired_session_is_replaced() {
    let fake = Fake::with([Reply::Success, SESSION_EXPIRED]);
    let client = exactly_once(&[&fake.start()]);
    client.put("k", "v").await.unwrap();
    let (pipeline, mut results) = client.pipeline(2.try_into().unwrap()).await.unwrap();
    pipeline.put("k", "w").await.unwrap();
    pipeline.put("k", "x").await.unwrap();
    results.recv().await.unwrap().result.unwrap();
    results.recv().await.unwrap().result.unwrap();
    assert_eq!(fake.puts(), [stamp(7, 1, 0), stamp(7, 2, 1), stamp(8, 1, 0), stamp(8, 2, 1)]);
}

/// Closing an expired session succeeds without opening a new one.
#[tokio::test]
async fn expired_session_is_closed() {
    let fake = Fake::with([Reply::Success, SESSION_EXPIRED]);
    let client = exactly_once(&[&fake.start()]);
    client.put("k", "v").await.unwrap();
    client.close().await.unwrap();
    assert_eq!((client.session(), fake.0.lock().session_count), (None, 1));
}

/// The request timeout includes waiting for other tasks that are opening a session.
#[tokio::test]
async fn request_timeout_covers_opening_session() {
    let builder = Client::builder().endpoints([CLOSED_PORT]).retry(retry()).exactly_once();
    let client = builder.request_timeout(Duration::from_millis(500)).build().unwrap();
    // If each put started its timeout only after the previous one failed, the puts would take 120
    // s, twice the limit below.
    let puts = join_all((0..240).map(|_| client.put("k", "v")));
    for put in tokio::time::timeout(Duration::from_secs(60), puts).await.unwrap() {
        assert!(matches!(put, Err(Error::Unavailable { .. })), "{put:?}");
    }
}

/// If the session expires after an attempt with an unknown outcome, the outcome stays unknown.
#[tokio::test]
async fn outcome_stays_unknown_after_session_expires() {
    let fake = Fake::with([LEADER_CHANGED, SESSION_EXPIRED]);
    let error = exactly_once(&[&fake.start()]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
}

/// Later puts acknowledge the sequence number of a cancelled put, although it never got a response.
#[tokio::test]
async fn cancelled_put_releases_its_number() {
    let fake = Fake::with([Reply::Hang]);
    let client = exactly_once(&[&fake.start()]);
    tokio::select! {
        response = client.put("k", "v") => panic!("{response:?}"),
        () = fake.wait_for_request() => {}
    }
    client.put("k", "w").await.unwrap();
    assert_eq!(fake.puts().last(), Some(&stamp(7, 2, 1)));
}

/// An HTTP/1 port, such as etcd's peer port, is not mistaken for one that requires TLS.
#[tokio::test]
async fn error_identifies_port_without_grpc() {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            // Read first, because closing a connection with unread bytes discards the response.
            let read = stream.read(&mut [0; 1024]).unwrap();
            assert_ne!(read, 0);
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
            // Wait until the client disconnects.
            drop(std::io::copy(&mut stream, &mut std::io::sink()));
        }
    });
    // Limit the request timeout, because the client may keep retrying until it expires.
    let client = builder(&[&address]).request_timeout(Duration::from_secs(5)).build().unwrap();
    let error = client.put("k", "v").await.unwrap_err().to_string();
    assert!(error.contains("does not speak gRPC in plain text. Check the port"), "{error}");
}

/// Explicit durations are kept regardless of the order of builder calls, and the default connect
/// timeout depends on the request timeout.
#[test]
fn default_timeouts_adapt_to_explicit_ones() {
    let [short, second, hour] = [100, 1_000, 3_600_000].map(Duration::from_millis);
    let builder = || Client::builder().endpoints([CLOSED_PORT]);
    for builder in [builder().session_ttl(hour).only_session(), builder().session_ttl(hour)] {
        assert_eq!(builder.exactly_once().build().unwrap().inner.session_ttl, Some(hour));
    }
    assert_eq!(builder().connect_time_max(), second);
    assert_eq!(builder().request_timeout(second).connect_time_max(), second / 2);
    assert_eq!(builder().request_timeout(short).connect_time_max(), short * 5 / 2);
    assert_eq!(builder().connect_timeout(hour).request_timeout(short).connect_time_max(), hour);
    let refused = builder().connect_timeout(Duration::ZERO).build().unwrap_err().to_string();
    assert_eq!(refused, "the connect timeout must be greater than zero");
}

/// An invalid endpoint is rejected before anything is sent.
#[tokio::test]
async fn invalid_endpoints_are_rejected() {
    let refused =
        |endpoint: &str| Client::builder().endpoints([endpoint]).build().unwrap_err().to_string();
    assert!(refused("ftp://127.0.0.1:2379").contains("ftp is not supported"));
    assert!(refused("127.0.0.1").contains("expected a port"));
    assert!(refused("two words:1").contains("two words:1"));
    let none = Client::builder().build().unwrap_err().to_string();
    assert_eq!(none, "no endpoint is given");
}

/// The range end is the next prefix. A prefix of only `0xff` bytes has no upper bound.
#[test]
fn prefix_ends() {
    assert_eq!(&prefix_end(b"ab")[..], b"ac");
    assert_eq!(&prefix_end(b"a\xff")[..], b"b");
    assert_eq!(&prefix_end(b"\xff")[..], b"\0");
    assert_eq!(&prefix_end(b"")[..], b"\0");
}

/// The first attempt may have set the quota, even though the retry is rejected.
#[tokio::test]
async fn quota_change_rejected_after_leader_change_has_unknown_outcome() {
    let rejected = Reply::Fail(Code::InvalidArgument, "etcdserver: user name is empty");
    let fake = Fake::with([rejected.clone(), LEADER_CHANGED, rejected]);
    let client = plain(&[&fake.start()]);
    let error = client.set_quota("a/", Some(1)).await.unwrap_err();
    assert!(matches!(error, Error::Refused { .. }), "{error:?}");
    let error = client.set_quota("a/", Some(1)).await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
}

/// Programs spawn the client's futures, so this function must compile.
fn _futures_are_send(builder: Builder, pipeline: crate::Pipeline) {
    tokio::spawn(async move {
        let Ok(client) = builder.connect().await else { return Ok(()) };
        client.put("key", "value").await?;
        client.get("key").await?;
        client.delete("key").await?;
        client.txn(TxnRequest::default()).await?;
        client.member_add(["127.0.0.1:2380"], crate::NewMember::Voter).await?;
        let _ = pipeline.put("key", "value").await;
        Ok::<(), Error>(())
    });
}
