//! Accepts client connections and enforces the connection limits.
//!
//! Invariants:
//! - clients never use up the descriptors that the server needs for its own files;
//! - a handshake never delays other connections.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use kvraft_net::authority::AuthorityRewriter;
use kvraft_net::tls::{Acceptor, Stream};
use kvraft_replica::policy::MemoryPressure;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader},
    net::{TcpStream, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_io_timeout::TimeoutWriter;

use super::socket_meter::SocketMeter;
use crate::{
    api::auth::ClientIdentity,
    config::TlsMode,
    net::listener::{Listener, LogThrottle, Port, RejectionLog, Remote, Socket},
    os::open_files::{PROBES_MAX, clients_max, open_files_max},
    runtime::memory::MemoryMonitor,
};

/// TCP keepalive as in etcd. Three unanswered probes end the connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEP_ALIVE_RETRIES: u32 = 3;

/// Disconnects a client that stops reading, since its responses occupy shared memory. TCP keepalive
/// cannot detect a suspended client, whose kernel still answers the probes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a new connection may stay silent, as in gRPC for Go.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(120);

/// The first byte of every TLS connection: the record type `handshake` (RFC 8446 §5.1).
const TLS_HANDSHAKE: u8 = 22;

pub(crate) struct Connection {
    pub(super) stream: AuthorityRewriter<Stream>,
    /// The client's identity. The TLS handshake adds the certificate's common name to it.
    pub(super) client: ClientIdentity,
    pub(super) meter: Arc<SocketMeter>,
    /// Counts the connection against its limit.
    pub(super) permit: OwnedSemaphorePermit,
}

/// A connection limit, shared by all ports that hold a clone.
#[derive(Clone)]
pub(crate) struct ConnectionPermits {
    free: Arc<Semaphore>,
    count_max: usize,
    memory: Option<Arc<MemoryMonitor>>,
    /// The number of connections that were open before memory pressure became critical.
    earlier_count: Arc<AtomicUsize>,
    /// The log message for when the limit is reached.
    limit: Arc<str>,
}

impl ConnectionPermits {
    pub(crate) fn new() -> Self {
        let open_files_max = open_files_max();
        let count_max = clients_max(open_files_max);
        let others = open_files_max - count_max;
        let limit = format!(
            "too many client connections; closing new ones: {count_max} are open, and the \
             other {others} open files are reserved for the server (ulimit -n)"
        );
        Self::of(count_max, limit)
    }

    /// A separate limit for monitoring connections, so that clients cannot exhaust it.
    pub(crate) fn of_probes() -> Self {
        let limit =
            format!("too many metrics connections; closing new ones: the limit is {PROBES_MAX}");
        Self::of(PROBES_MAX, limit)
    }

    fn of(count_max: usize, limit: String) -> Self {
        let count_max = count_max.min(Semaphore::MAX_PERMITS);
        let free = Arc::new(Semaphore::new(count_max));
        Self { free, count_max, memory: None, earlier_count: Arc::default(), limit: limit.into() }
    }

    /// Also limits connections while memory is short.
    pub(crate) fn with_memory(self, memory: Arc<MemoryMonitor>) -> Self {
        Self { memory: Some(memory), ..self }
    }

    pub(crate) fn open_count(&self) -> usize {
        self.count_max - self.free.available_permits()
    }

    /// Whether `pressure` permits another connection. Only those added during a shortage count, so
    /// that existing clients cannot lock an operator out. Also updates `earlier_count`.
    fn admit(&self, pressure: MemoryPressure, is_local: bool) -> bool {
        /// Additional connections that are reserved for an operator on this host.
        const LOCAL_COUNT: usize = 32;
        let open_count = self.open_count();
        if pressure < MemoryPressure::Critical {
            self.earlier_count.store(open_count, Ordering::Relaxed);
        }
        let earlier_count = self.earlier_count.fetch_min(open_count, Ordering::Relaxed);
        let exempt_count = earlier_count + if is_local { LOCAL_COUNT } else { 0 };
        pressure.admits_connection(open_count.saturating_sub(exempt_count))
    }

    /// Acquires a permit, or returns the reason for the rejection as a log message.
    fn acquire(&self, is_local: bool) -> Result<OwnedSemaphorePermit, &str> {
        let pressure = self.memory.as_ref().map(|it| it.pressure()).unwrap_or_default();
        if !self.admit(pressure, is_local) {
            return Err(
                "low on memory; closing new client connections. Reduce the load, or raise \
                 memory-limit",
            );
        }
        Arc::clone(&self.free).try_acquire_owned().map_err(|_| &*self.limit)
    }
}

/// Client connections, up to the limit. Further ones are closed at once, so that the client can try
/// another server.
pub(crate) fn clients(
    port: Port,
    mode: TlsMode,
    tls: Option<Arc<ClientTls>>,
    permits: &ConnectionPermits,
) -> impl futures::Stream<Item = Connection> + use<> {
    let tls = if mode == TlsMode::Off { None } else { tls };
    let state =
        (Listener::new(vec![port], "clients"), LogThrottle::default(), permits.clone(), tls);
    futures::stream::unfold(state, move |mut state| async move {
        let (listener, throttle, permits, tls) = &mut state;
        loop {
            let (stream, address) = listener.accept().await;
            let permit = match permits.acquire(address.is_local()) {
                Ok(permit) => permit,
                Err(message) => {
                    if let Some(count) = throttle.add() {
                        tracing::warn!(count, "{message}");
                    }
                    continue;
                }
            };
            let client = ClientIdentity::at(address);
            let meter = Arc::new(SocketMeter::default());
            let stream = match stream {
                Socket::Left(stream) => {
                    // An error means that the connection is closed; the first read reports it.
                    drop(set_options(&stream, WRITE_TIMEOUT));
                    handshake(tls.clone(), mode, meter.wrap(stream), address, client.clone())
                }
                Socket::Right(stream) => {
                    let stream = with_write_timeout(stream, WRITE_TIMEOUT);
                    handshake(tls.clone(), mode, meter.wrap(stream), address, client.clone())
                }
            };
            let stream = AuthorityRewriter::new(stream, FIRST_BYTE_TIMEOUT);
            return Some((Connection { stream, client, meter, permit }, state));
        }
    })
}

/// Accepts client connections with TLS.
pub(crate) struct ClientTls {
    acceptor: Acceptor,
    /// Whether the common name in a client's certificate authenticates the user of that name.
    names_user: bool,
    rejections: RejectionLog,
}

impl ClientTls {
    pub(crate) fn new(acceptor: Acceptor, names_user: bool) -> Self {
        Self { acceptor, names_user, rejections: RejectionLog::new("client") }
    }
}

/// Defers the TLS handshake to the first read, so that it runs in the connection's own task.
fn handshake(
    tls: Option<Arc<ClientTls>>,
    mode: TlsMode,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    address: Remote,
    client: ClientIdentity,
) -> Stream {
    let Some(tls) = tls else { return Stream::open(stream) };
    Stream::opening(async move {
        // A one-byte buffer allows peeking at the first byte. Larger reads bypass it.
        let mut stream = BufReader::with_capacity(1, stream);
        if mode == TlsMode::Optional && stream.fill_buf().await? != [TLS_HANDSHAKE] {
            return Ok(Stream::open(stream));
        }
        let accepted = tls.acceptor.accept_with_certificate(stream).await;
        let (stream, certificate) =
            accepted.inspect_err(|error| tls.rejections.log_handshake_error(address, error))?;
        client.on_handshake(certificate.map(|it| it.common_name()), tls.names_user);
        Ok(stream)
    })
}

fn set_options(stream: &TcpStream, write_timeout: Duration) -> io::Result<()> {
    let probes = TcpKeepalive::new().with_time(KEEP_ALIVE_INTERVAL);
    let probes = probes.with_interval(KEEP_ALIVE_INTERVAL).with_retries(KEEP_ALIVE_RETRIES);
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(write_timeout))?;
    // Other systems have no user timeout, so only the keep-alive probes apply there.
    #[cfg(not(target_os = "linux"))]
    let _ = write_timeout;
    socket.set_tcp_keepalive(&probes)
}

/// Unix sockets have no equivalent of the TCP user timeout.
fn with_write_timeout(
    stream: UnixStream,
    timeout: Duration,
) -> Pin<Box<TimeoutWriter<UnixStream>>> {
    let mut stream = TimeoutWriter::new(stream);
    stream.set_timeout(Some(timeout));
    Box::pin(stream)
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt as _, net::TcpListener};

    use super::*;

    #[tokio::test]
    async fn unix_client_that_stops_reading_is_disconnected() {
        let (stream, _client) = UnixStream::pair().unwrap();
        let mut stream = with_write_timeout(stream, Duration::from_millis(100));
        let writing = async { while stream.write_all(&[0; 1 << 16]).await.is_ok() {} };
        tokio::time::timeout(Duration::from_secs(60), writing).await.unwrap();
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn tcp_client_that_stops_reading_is_disconnected() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        set_options(&stream, Duration::from_millis(100)).unwrap();
        let writing = async { while stream.write_all(&[0; 1 << 16]).await.is_ok() {} };
        tokio::time::timeout(Duration::from_secs(60), writing).await.unwrap();
    }

    #[test]
    fn memory_shortage_leaves_connections_for_new_clients_and_a_local_operator() {
        let permits = ConnectionPermits::of(10_000, String::new());
        let mut open = Vec::new();
        let mut connect = |pressure, is_local| {
            for _ in 0..500 {
                if permits.admit(pressure, is_local) {
                    open.push(permits.free.try_acquire().unwrap());
                }
            }
            open.len()
        };
        assert_eq!(connect(MemoryPressure::High, false), 500);
        assert_eq!(connect(MemoryPressure::Critical, false), 627);
        assert_eq!(connect(MemoryPressure::Exhausted, true), 659);
    }
}
