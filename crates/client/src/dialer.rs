//! Opens connections to one server, with a connect timeout.

use std::{
    error::Error,
    io::{self, ErrorKind},
    path::Path,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use kvraft_tls::{Connector, Stream};
use parking_lot::Mutex;
use tokio::{
    net::UnixStream,
    time::{Instant, timeout},
};
use tonic::codegen::{Service, http::Uri};

use crate::preface::PrefaceSent;

/// The maximum time for which a connection failure is cached.
const FAILURE_CACHE_TIME_MAX: Duration = Duration::from_millis(100);

/// The idle time before the kernel sends TCP keep-alive probes. After `KEEP_ALIVE_RETRIES`
/// unanswered probes it closes the connection, which takes a minute in total.
const KEEP_ALIVE_TIME: Duration = Duration::from_secs(30);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_RETRIES: u32 = 3;

/// The last connection failure, if cached: when the cache entry expires, and the error text.
pub(crate) type LastFailure = Mutex<Option<(Instant, String)>>;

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
    /// `None` for plain text.
    tls: Option<Arc<Connector>>,
    time_max: Duration,
    last_failure: Arc<LastFailure>,
}

impl Dialer {
    pub(crate) fn new(time_max: Duration, tls: Option<Arc<Connector>>) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        // The timeout is divided among all addresses of a host name.
        tcp.set_connect_timeout(Some(time_max));
        // HTTP/2 pings are sent only while requests are in flight. Without TCP keep-alive, only the
        // next request would detect a dead server, and its outcome would be unknown.
        tcp.set_keepalive(Some(KEEP_ALIVE_TIME));
        tcp.set_keepalive_interval(Some(KEEP_ALIVE_INTERVAL));
        tcp.set_keepalive_retries(Some(KEEP_ALIVE_RETRIES));
        Self { tcp, socket: None, tls, time_max, last_failure: Arc::default() }
    }

    pub(crate) fn with_socket(self, socket: Option<Arc<Path>>) -> Self {
        Self { socket, ..self }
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
        let error = match timeout(self.time_max, self.open(uri)).await {
            Ok(Ok(stream)) => return Ok(TokioIo::new(stream)),
            Ok(Err(error)) if began.elapsed() < self.time_max => error,
            _ => {
                let text = format!("connect timed out after {:?}", self.time_max);
                io::Error::new(ErrorKind::TimedOut, text)
            }
        };
        self.cache_failure(began, &error);
        Err(error)
    }

    async fn open(&self, uri: Uri) -> io::Result<Stream> {
        if let Some(path) = &self.socket {
            let socket = UnixStream::connect(path).await?;
            let Some(tls) = &self.tls else { return Ok(Stream::open(socket)) };
            // As in etcd's client, the certificate must match the socket's file name.
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            return Ok(Stream::open(PrefaceSent::new(tls.connect(&name, socket).await?).await?));
        }
        let tcp = self.tcp.clone().call(uri.clone()).await.map_err(io::Error::other)?.into_inner();
        let Some(tls) = &self.tls else { return Ok(Stream::open(tcp)) };
        let address = uri.authority().map_or("", |authority| authority.as_str());
        Ok(Stream::open(PrefaceSent::new(tls.connect(address, tcp).await?).await?))
    }

    fn cached_failure(&self, now: Instant) -> Option<io::Error> {
        let last_failure = self.last_failure.lock();
        let (until, cause) = last_failure.as_ref()?;
        (now < *until).then(|| io::Error::other(cause.clone()))
    }

    /// Caches the failure for as long as the attempt took, up to a limit. An attempt that failed
    /// quickly is cheap to repeat, so it is retried soon.
    fn cache_failure(&self, began: Instant, error: &io::Error) {
        let until = Instant::now() + began.elapsed().min(FAILURE_CACHE_TIME_MAX);
        let failure = Some((until, root_cause(error).to_string()));
        *self.last_failure.lock() = failure;
    }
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
