//! Opens connections to one server.
//!
//! The connect timeout limits how long a request waits, so that it can try another server. The
//! attempt continues in the background, and a later request uses it. A slow name lookup or a
//! distant server therefore delays the first requests, but never prevents the connection.

use std::{
    error::Error,
    io::{self, ErrorKind},
    net::SocketAddr,
    path::Path,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use kvraft_coord::ClusterIdentity;
use kvraft_net::tls::{Connector, Stream};
use parking_lot::Mutex;
use tokio::{
    net::{TcpStream, UnixStream},
    task::JoinHandle,
    time::{Instant, timeout},
};
use tonic::{
    codegen::{Service, http::Uri},
    transport::Endpoint,
};

use crate::connection::{
    discovery::{VERIFY_TIME_MAX, verify},
    preface::PrefaceSent,
};

/// The maximum time for which a connection failure is cached.
pub(crate) const FAILURE_CACHE_TIME_MAX: Duration = Duration::from_millis(100);

/// The minimum timeout for establishing a TCP connection, after the name lookup.
const TCP_TIMEOUT_MIN: Duration = Duration::from_secs(4);

/// The age at which a connection that no request has used is discarded. Servers close such
/// connections eventually.
const UNUSED_TIME_MAX: Duration = Duration::from_secs(60);

/// The idle time before the kernel sends TCP keep-alive probes. After `KEEP_ALIVE_RETRIES`
/// unanswered probes it closes the connection, which takes a minute in total.
const KEEP_ALIVE_TIME: Duration = Duration::from_secs(30);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_RETRIES: u32 = 3;

/// The last connection failure, if cached: its expiry time, kind and text.
pub(crate) type LastFailure = Mutex<Option<(Instant, ErrorKind, String)>>;

/// The cluster to which new connections must lead, if the address was discovered.
pub(crate) type ExpectedCluster = Arc<Mutex<Option<ClusterIdentity>>>;

/// A connection attempt that runs in the background.
#[derive(Debug)]
struct Attempt {
    task: JoinHandle<io::Result<Stream>>,
    began: Instant,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    /// The current step, for messages.
    step: &'static str,
    has_failed: bool,
}

/// Connects over TLS or in plain text.
///
/// After a failed connection attempt, tonic fails only one queued request and connects again for
/// the next. Failures are therefore cached briefly, so that the other queued requests fail
/// immediately instead of each waiting for a full connect timeout.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    tcp: HttpConnector,
    /// A Unix socket to connect to instead of the address in the URI.
    socket: Option<Arc<Path>>,
    /// A TCP address to connect to instead of looking up the name in the URI.
    resolved: Option<SocketAddr>,
    expected_cluster: ExpectedCluster,
    /// `None` for plain text.
    tls: Option<Arc<Connector>>,
    time_max: Duration,
    last_failure: Arc<LastFailure>,
    /// The attempt that outlasted the previous request's connect timeout.
    unfinished: Arc<Mutex<Option<Attempt>>>,
}

impl Dialer {
    pub(crate) fn new(time_max: Duration, tls: Option<Arc<Connector>>) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        // The timeout is divided among all addresses of a host name.
        tcp.set_connect_timeout(Some(time_max.max(TCP_TIMEOUT_MIN)));
        // HTTP/2 pings are sent only while requests are in flight. Without TCP keep-alive, only the
        // next request would detect a dead server, and its outcome would be unknown.
        tcp.set_keepalive(Some(KEEP_ALIVE_TIME));
        tcp.set_keepalive_interval(Some(KEEP_ALIVE_INTERVAL));
        tcp.set_keepalive_retries(Some(KEEP_ALIVE_RETRIES));
        Self {
            tcp,
            socket: None,
            resolved: None,
            expected_cluster: Arc::default(),
            tls,
            time_max,
            last_failure: Arc::default(),
            unfinished: Arc::default(),
        }
    }

    pub(crate) fn with_socket(self, socket: Option<Arc<Path>>) -> Self {
        Self { socket, ..self }
    }

    pub(crate) fn expecting(self, expected_cluster: ExpectedCluster) -> Self {
        Self { expected_cluster, ..self }
    }

    /// Returns a weak reference for checking whether this dialer or one of its clones still exists.
    pub(crate) fn liveness(&self) -> Weak<LastFailure> {
        Arc::downgrade(&self.last_failure)
    }

    async fn connect(self, uri: Uri) -> io::Result<TokioIo<Stream>> {
        let began = Instant::now();
        if let Some(error) = self.cached_failure(began) {
            return Err(error);
        }
        let mut attempt = self.resume().unwrap_or_else(|| self.start(uri));
        let error = match timeout(self.time_max, &mut attempt.task).await {
            Ok(Ok(Ok(stream))) => return Ok(TokioIo::new(stream)),
            Ok(Ok(Err(error))) => error,
            Ok(Err(cancelled)) => io::Error::other(cancelled),
            Err(_) => {
                let time_max = self.time_max;
                let step = attempt.progress.lock().step;
                *self.unfinished.lock() = Some(attempt);
                let text = format!("connect timed out after {time_max:?}, waiting for {step}");
                io::Error::new(ErrorKind::TimedOut, text)
            }
        };
        self.cache_failure(began, &error);
        Err(error)
    }

    /// Takes the unfinished attempt, unless it has failed in the meantime or is too old.
    fn resume(&self) -> Option<Attempt> {
        let attempt = self.unfinished.lock().take()?;
        let has_failed = attempt.progress.lock().has_failed;
        (!has_failed && attempt.began.elapsed() < UNUSED_TIME_MAX).then_some(attempt)
    }

    fn start(&self, uri: Uri) -> Attempt {
        let progress =
            Arc::new(Mutex::new(Progress { step: "name lookup or TCP", has_failed: false }));
        let dialer = self.clone();
        let shared = Arc::clone(&progress);
        let task = tokio::spawn(async move {
            dialer.open(uri, &shared).await.inspect_err(|_| shared.lock().has_failed = true)
        });
        Attempt { task, began: Instant::now(), progress }
    }

    /// Opens a connection, and verifies its cluster if one is expected.
    async fn open(&self, uri: Uri, progress: &Mutex<Progress>) -> io::Result<Stream> {
        let (stream, resolved) = self.open_unverified(&uri, progress).await?;
        let Some(expected) = self.expected_cluster.lock().clone() else { return Ok(stream) };
        progress.lock().step = "the cluster's identity";
        // tonic cannot hand over a used connection, so verify through a second one. It has the same
        // IP address and is opened later, so it reaches the same server unless `stream` is dead.
        let second = Self::new(VERIFY_TIME_MAX, self.tls.clone()).with_socket(self.socket.clone());
        let channel = Endpoint::from(uri).connect_with_connector_lazy(Self { resolved, ..second });
        timeout(VERIFY_TIME_MAX, verify(&expected, channel)).await?.map_err(io::Error::other)?;
        Ok(stream)
    }

    /// Returns a new connection, and the server's TCP address if it has one.
    async fn open_unverified(
        &self,
        uri: &Uri,
        progress: &Mutex<Progress>,
    ) -> io::Result<(Stream, Option<SocketAddr>)> {
        let (stream, resolved, name) = if let Some(path) = &self.socket {
            // As in etcd's client, the certificate must match the socket's file name.
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            (Stream::open(UnixStream::connect(path).await?), None, name)
        } else {
            let tcp = self.open_tcp(uri).await?;
            let name = uri.authority().map_or("", |authority| authority.as_str());
            let resolved = tcp.peer_addr()?;
            (Stream::open(tcp), Some(resolved), name.into())
        };
        let Some(tls) = &self.tls else { return Ok((stream, resolved)) };
        progress.lock().step = "TLS";
        let encrypted = tls.connect(&name, stream).await?;
        let accepted = PrefaceSent::new(encrypted).await?;
        Ok((Stream::open(accepted), resolved))
    }

    async fn open_tcp(&self, uri: &Uri) -> io::Result<TcpStream> {
        let Some(address) = self.resolved else {
            let tcp = self.tcp.clone().call(uri.clone()).await.map_err(io::Error::other)?;
            return Ok(tcp.into_inner());
        };
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        Ok(tcp)
    }

    fn cached_failure(&self, now: Instant) -> Option<io::Error> {
        let last_failure = self.last_failure.lock();
        let (until, kind, cause) = last_failure.as_ref()?;
        (now < *until).then(|| io::Error::new(*kind, cause.clone()))
    }

    /// Caches the failure for as long as the attempt took, up to a limit. An attempt that failed
    /// quickly is cheap to repeat, so it is retried soon.
    fn cache_failure(&self, began: Instant, error: &io::Error) {
        let until = Instant::now() + began.elapsed().min(FAILURE_CACHE_TIME_MAX);
        let kind = if is_connect_timeout(error) { ErrorKind::TimedOut } else { ErrorKind::Other };
        let failure = Some((until, kind, root_cause(error).to_string()));
        *self.last_failure.lock() = failure;
    }
}

/// Whether a request failed because its connection did not open within the connect timeout.
pub(crate) fn is_connect_timeout(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    causes
        .any(|it| it.downcast_ref::<io::Error>().is_some_and(|it| it.kind() == ErrorKind::TimedOut))
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<Stream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

pub(crate) fn root_cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(cause) = error.source() {
        error = cause;
    }
    error
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use socket2::SockRef;

    use super::*;

    /// The lookup waits for the only blocking thread, as it would for a silent name server.
    #[test]
    fn attempt_outlasts_the_connect_timeout() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().max_blocking_threads(1).build().unwrap().block_on(async {
            let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let uri: Uri = format!("http://localhost:{port}").parse().unwrap();
            let (release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());
            let mut dialer = Dialer::new(Duration::from_millis(1), None);
            let error = dialer.call(uri.clone()).await.unwrap_err();
            assert!(error.to_string().contains("name lookup"), "{error}");
            drop(release);
            let accepted = timeout(kvraft_wait::TEST_TIME_MAX, listener.accept()).await;
            let _connection = accepted.expect("the attempt continues").unwrap();
            // A new attempt would now be refused.
            drop(listener);
            kvraft_wait::until(async || dialer.clone().call(uri.clone()).await.is_ok()).await;
        });
    }

    #[test]
    fn request_to_one_server_waits_beyond_the_connect_timeout() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().max_blocking_threads(1).build().unwrap().block_on(async {
            let (_release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let address = format!("localhost:{}", listener.local_addr().unwrap().port());
            let client = crate::connection::client::Client::builder().endpoints([address]);
            let client = client.connect_timeout(Duration::from_millis(1));
            let client = client.request_timeout(kvraft_wait::TEST_TIME_MAX).build().unwrap();
            let status = client.status(kvraft_session::EndpointId(0));
            assert!(timeout(Duration::from_millis(300), status).await.is_err(), "it gave up");
        });
    }

    /// Without TCP keep-alive, a dead server is not detected until the next request.
    #[tokio::test]
    async fn tcp_keep_alive_is_enabled() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let uri = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let mut dialer = Dialer::new(Duration::from_secs(60), None);
        let tcp = dialer.tcp.call(uri).await.unwrap().into_inner();
        assert!(SockRef::from(&tcp).keepalive().unwrap());
    }
}
