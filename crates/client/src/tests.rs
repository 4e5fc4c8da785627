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
    kvraft::v1::{CloseRequest, CloseResponse, OpenRequest, OpenResponse, session_server::*},
};
use parking_lot::Mutex;
use tokio::{runtime::Runtime, sync::oneshot, task::JoinHandle};
use tonic::{
    Code, Request, Response, Status,
    metadata::{MetadataMap, MetadataValue},
    transport::{
        Server,
        server::{Router, TcpIncoming},
    },
};

use crate::{Builder, Client, Error, RetryPolicy, TlsSettings, prefix_end};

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
enum Act {
    /// Succeeds.
    Answer,
    /// Returns this error.
    Say(Code, &'static str),
    /// Returns this error, with metadata that states whether the put was applied.
    SayOutcome(Code, &'static str, &'static str),
    /// Never responds.
    Hang,
}

impl Act {
    async fn perform<R>(self, answer: R) -> Result<Response<R>, Status> {
        match self {
            Self::Answer => Ok(Response::new(answer)),
            Self::Say(code, text) => Err(Status::new(code, text)),
            Self::SayOutcome(code, text, outcome) => Err(with_outcome(code, text, outcome)),
            Self::Hang => std::future::pending().await,
        }
    }
}

/// The received requests and the remaining responses, shared by all servers of a test.
#[derive(Debug, Default)]
struct Script {
    acts: VecDeque<Act>,
    /// The `(client, op, acked)` metadata of each put, in arrival order.
    puts: Vec<[Option<String>; 3]>,
    session_count: u64,
}

/// A server that follows its script, and then responds with success.
#[derive(Clone, Debug, Default)]
struct Fake(Arc<Mutex<Script>>);

impl Fake {
    fn with(acts: impl IntoIterator<Item = Act>) -> Self {
        let script = Script { acts: acts.into_iter().collect(), ..Script::default() };
        Self(Arc::new(Mutex::new(script)))
    }

    /// Starts the server. Returns its address and its task, which a test can abort to kill it.
    fn start(&self) -> (String, JoinHandle<()>) {
        self.start_until(std::future::pending())
    }

    /// Like `start`, with a graceful shutdown when `stopped` completes.
    fn start_until(
        &self,
        stopped: impl Future<Output = ()> + Send + 'static,
    ) -> (String, JoinHandle<()>) {
        let (incoming, address) = listen();
        let server = Server::builder()
            .add_service(KvServer::new(self.clone()))
            .add_service(SessionServer::new(self.clone()));
        let task = tokio::spawn(async move {
            server.serve_with_incoming_shutdown(incoming, stopped).await.unwrap();
        });
        (address, task)
    }

    fn puts(&self) -> Vec<[Option<String>; 3]> {
        self.0.lock().puts.clone()
    }

    /// Waits for the first request.
    async fn asked(&self) {
        kvraft_wait::until(async || !self.puts().is_empty()).await;
    }

    fn note(&self, metadata: &MetadataMap) -> Act {
        let text = |key| metadata.get(key).map(|value| value.to_str().unwrap().to_owned());
        let stamp = ["kvraft-client", "kvraft-op", "kvraft-acked"].map(text);
        self.0.lock().puts.push(stamp);
        self.next_act()
    }

    fn next_act(&self) -> Act {
        self.0.lock().acts.pop_front().unwrap_or(Act::Answer)
    }
}

#[tonic::async_trait]
impl Kv for Fake {
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.note(request.metadata()).perform(PutResponse::default()).await
    }

    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let answer = RangeResponse { count: 5, ..Default::default() };
        self.note(request.metadata()).perform(answer).await
    }
}

#[tonic::async_trait]
impl Session for Fake {
    async fn open(&self, _: Request<OpenRequest>) -> Result<Response<OpenResponse>, Status> {
        let mut script = self.0.lock();
        script.session_count += 1;
        let client_id = 6 + script.session_count;
        Ok(Response::new(OpenResponse { header: None, client_id }))
    }

    async fn close(&self, _: Request<CloseRequest>) -> Result<Response<CloseResponse>, Status> {
        self.next_act().perform(CloseResponse::default()).await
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

const NO_STAMP: [Option<String>; 3] = [None, None, None];

/// Long enough to fail only tests that hang, not slow ones.
const TEST_TIME_MAX: Duration = Duration::from_secs(120);

fn retry() -> RetryPolicy {
    RetryPolicy {
        pause_min: Duration::from_millis(2),
        pause_max: Duration::from_millis(10),
        attempt_timeout: TEST_TIME_MAX,
    }
}

/// A short attempt timeout, for unresponsive servers.
fn impatient() -> RetryPolicy {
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
fn nobody() -> String {
    "127.0.0.1:1".to_owned()
}

/// A put with an unknown outcome is retried with the same number, and later puts acknowledge it.
#[tokio::test]
async fn put_of_unknown_fate_is_resent_under_its_number() {
    let fake = Fake::with([Act::Say(Code::Unavailable, "etcdserver: leader changed")]);
    let (address, _task) = fake.start();
    let client = exactly_once(&[&address]);
    client.put("k", "v").await.unwrap();
    client.put("k", "w").await.unwrap();
    assert_eq!(fake.puts(), [stamp(7, 1, 0), stamp(7, 1, 0), stamp(7, 2, 1)]);
    assert_eq!(fake.0.lock().session_count, 1);
    client.close().await.unwrap();
    assert_eq!(client.session(), None);
}

/// The client fails over after the attempt timeout, and keeps the operation's number.
#[tokio::test]
async fn silent_server_is_left() {
    let (silent, good) = (Fake::with([Act::Hang]), Fake::default());
    let (first, _first_task) = silent.start();
    let (second, _second_task) = good.start();
    let builder = builder(&[&first, &second]).retry(impatient());
    let client = builder.exactly_once().build().unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!((silent.puts(), good.puts()), (vec![stamp(7, 1, 0)], vec![stamp(7, 1, 0)]));
    assert_eq!(client.preferred(), second);
}

/// Without a session, an unknown outcome is returned, and no kvraft metadata is sent.
#[tokio::test]
async fn plain_put_of_unknown_fate_is_not_resent() {
    let fake = Fake::with([Act::Say(Code::Unavailable, "etcdserver: request timed out")]);
    let (address, _task) = fake.start();
    let error = plain(&[&address]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }) && !error.is_certain(), "{error}");
    assert!(error.to_string().ends_with("etcdserver: request timed out"), "{error}");
    assert_eq!(fake.puts(), [NO_STAMP]);
}

/// A refused connection is a definite failure, so even a put without a session fails over.
#[tokio::test]
async fn dead_server_is_passed_over() {
    let fake = Fake::default();
    let (address, _task) = fake.start();
    let client = plain(&[&nobody(), &address]);
    client.put("k", "v").await.unwrap();
    assert_eq!(fake.puts(), [NO_STAMP]);
    assert_eq!(client.preferred(), address);
}

/// A stopping server accepts no new requests on its open connections, so no put has an unknown
/// outcome.
#[tokio::test]
async fn stopping_server_is_passed_over() {
    // The first request keeps the connection open.
    let (stopping, next) = (Fake::with([Act::Hang]), Fake::default());
    let (stop, stopped) = oneshot::channel::<()>();
    let (first, _first_task) = stopping.start_until(async { drop(stopped.await) });
    let (second, _second_task) = next.start();
    let client = plain(&[&first, &second]);
    let reader = client.clone();
    tokio::spawn(async move { reader.range(RangeRequest::default()).await });
    stopping.asked().await;
    drop(stop);
    while next.puts().is_empty() {
        client.put("k", "v").await.unwrap();
    }
}

/// An unresponsive host costs all queued requests one shared connection attempt, and causes no
/// unknown outcome.
#[tokio::test]
async fn silent_machine_is_passed_over() {
    // The kernel accepts connections, but the server never responds.
    let silent = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let silent = format!("https://{}", silent.local_addr().unwrap());
    let (good, _task) = Fake::default().start();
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
    let (address, _task) = servers.block_on(async { fake.start() });
    let client = plain(&[&address]);
    for _ in 0..2 {
        Runtime::new().unwrap().block_on(client.put("k", "v")).unwrap();
    }
}

/// The outcome metadata overrides the error message, in both directions.
#[tokio::test]
async fn outcome_metadata_is_believed() {
    let fake =
        Fake::with([Act::SayOutcome(Code::Unavailable, "etcdserver: leader changed", "failed")]);
    let (address, _task) = fake.start();
    plain(&[&address]).put("k", "v").await.unwrap();
    assert_eq!(fake.puts(), [NO_STAMP, NO_STAMP]);

    let fake = Fake::with([Act::SayOutcome(Code::Unavailable, "etcdserver: no leader", "unknown")]);
    let (address, _task) = fake.start();
    let error = plain(&[&address]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
}

/// etcd returns the same error for a put that it rejects at the quota and for the last one that it
/// applies. The failure is definite only if the outcome metadata confirms it.
#[tokio::test]
async fn a_put_beyond_the_quota_may_be_made() {
    const FULL: &str = "etcdserver: mvcc: database space exceeded";
    let fake = Fake::with([Act::Say(Code::ResourceExhausted, FULL)]);
    let (address, _task) = fake.start();
    let error = plain(&[&address]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }) && error.to_string().contains(FULL), "{error}");
    assert_eq!(fake.puts().len(), 1, "a put that may be made is not sent again");

    let fake = Fake::with([Act::SayOutcome(Code::ResourceExhausted, FULL, "failed")]);
    let (address, _task) = fake.start();
    let error = plain(&[&address]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Refused { .. }) && error.is_certain(), "{error}");
    assert_eq!(fake.puts().len(), 1);
}

/// Returns the error of a write that definitely failed. Retries on an unknown outcome, which occurs
/// if the machine stalls for a whole attempt.
async fn certainly_not_done(mut ask: impl AsyncFnMut() -> Result<PutResponse, Error>) -> Error {
    for _ in 0..20 {
        let error = ask().await.unwrap_err();
        if error.is_certain() {
            return error;
        }
    }
    panic!("it is always in doubt");
}

/// With no reachable server, a write fails definitely, and the error names the server and cause.
#[tokio::test]
async fn nobody_to_ask_is_certain() {
    let address = nobody();
    let builder = Client::builder().endpoints([address.as_str()]).retry(retry());
    let client = builder.request_timeout(Duration::from_millis(500)).build().unwrap();
    let error = certainly_not_done(async || client.put("k", "v").await).await;
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert!(error.to_string().contains(&address), "{error}");
    assert!(error.to_string().contains("refused"), "{error}");
}

/// An attempt that starts just before the deadline still sees the refused connection, even if its
/// thread is blocked until after the deadline.
#[tokio::test]
async fn the_last_attempt_has_time_to_be_refused() {
    let builder = Client::builder().endpoints([nobody()]).retry(retry());
    let client = builder.request_timeout(Duration::from_millis(1)).build().unwrap();
    let ask = async || {
        let busy = async { std::thread::sleep(Duration::from_millis(3)) };
        tokio::join!(client.put("k", "v"), busy).0
    };
    let error = certainly_not_done(ask).await;
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

/// A rejection keeps the server's code and message, and is not retried.
#[tokio::test]
async fn refusal_is_passed_on() {
    let fake = Fake::with([Act::Say(Code::InvalidArgument, "etcdserver: key is not provided")]);
    let (address, _task) = fake.start();
    let error = exactly_once(&[&address]).put("", "v").await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: Code::InvalidArgument, .. }));
    assert_eq!(error.to_string(), "etcdserver: key is not provided");
    assert_eq!(fake.puts().len(), 1);
}

/// Reads are retried after any failure, with or without a session.
#[tokio::test]
async fn read_is_repeated() {
    let fake = Fake::with([Act::Say(Code::Unavailable, "huh"), Act::Hang]);
    let (address, _task) = fake.start();
    let client = builder(&[&address]).retry(impatient()).build().unwrap();
    let answer = client.range(RangeRequest::default()).await.unwrap();
    assert_eq!((answer.count, fake.puts().len()), (5, 3));
}

/// A session that expired before the write was applied is replaced transparently.
#[tokio::test]
async fn expired_session_is_replaced() {
    let fake = Fake::with([
        Act::Answer,
        Act::Say(Code::FailedPrecondition, "kvraft: session unknown or expired"),
    ]);
    let (address, _task) = fake.start();
    let client = exactly_once(&[&address]);
    client.put("k", "v").await.unwrap();
    client.put("k", "w").await.unwrap();
    assert_eq!(fake.puts(), [stamp(7, 1, 0), stamp(7, 2, 1), stamp(8, 1, 0)]);
}

/// Closing an expired session succeeds without opening a new one.
#[tokio::test]
async fn expired_session_is_closed() {
    let fake = Fake::with([
        Act::Answer,
        Act::Say(Code::FailedPrecondition, "kvraft: session unknown or expired"),
    ]);
    let (address, _task) = fake.start();
    let client = exactly_once(&[&address]);
    client.put("k", "v").await.unwrap();
    client.close().await.unwrap();
    assert_eq!((client.session(), fake.0.lock().session_count), (None, 1));
}

/// The request timeout includes waiting for other tasks that are opening a session.
#[tokio::test]
async fn nobody_waits_long_for_a_session() {
    let builder = Client::builder().endpoints([nobody()]).retry(retry()).exactly_once();
    let client = builder.request_timeout(Duration::from_millis(500)).build().unwrap();
    // Sequential timeouts would take twice the limit below.
    let puts = join_all((0..240).map(|_| client.put("k", "v")));
    for put in tokio::time::timeout(Duration::from_secs(60), puts).await.unwrap() {
        assert!(matches!(put, Err(Error::Unavailable { .. })), "{put:?}");
    }
}

/// If the session expires after an attempt with an unknown outcome, the outcome stays unknown.
#[tokio::test]
async fn expired_session_after_doubt_is_unknown() {
    let fake = Fake::with([
        Act::Say(Code::Unavailable, "etcdserver: leader changed"),
        Act::Say(Code::FailedPrecondition, "kvraft: session unknown or expired"),
    ]);
    let (address, _task) = fake.start();
    let error = exactly_once(&[&address]).put("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
}

/// A cancelled put does not block the acknowledged sequence number forever.
#[tokio::test]
async fn dropped_put_gives_its_number_back() {
    let fake = Fake::with([Act::Hang]);
    let (address, _task) = fake.start();
    let client = exactly_once(&[&address]);
    tokio::select! {
        answer = client.put("k", "v") => panic!("{answer:?}"),
        () = fake.asked() => {}
    }
    client.put("k", "w").await.unwrap();
    assert_eq!(fake.puts().last(), Some(&stamp(7, 2, 1)));
}

/// An HTTP/1 port, such as etcd's peer port, is not mistaken for one that requires TLS.
#[tokio::test]
async fn a_port_without_grpc_is_named() {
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
    // The client may retry until the timeout.
    let client = builder(&[&address]).request_timeout(Duration::from_secs(5)).build().unwrap();
    let error = client.put("k", "v").await.unwrap_err().to_string();
    assert!(error.contains("does not speak gRPC in plain text. Check the port"), "{error}");
}

/// Explicit durations are kept in any call order, and the defaults adapt to them.
#[test]
fn times_fit_together() {
    let [short, second, hour] = [100, 1_000, 3_600_000].map(Duration::from_millis);
    let builder = || Client::builder().endpoints([nobody()]);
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
async fn bad_endpoints_are_named() {
    let refused =
        |endpoint: &str| Client::builder().endpoints([endpoint]).build().unwrap_err().to_string();
    assert!(refused("ftp://127.0.0.1:2379").contains("ftp is not supported"));
    assert!(refused("127.0.0.1").contains("is missing"));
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
