//! Accepts connections and enforces connection limits.
//!
//! Invariants:
//! - a failed accept is logged, and retried after a delay;
//! - clients never use up the descriptors that the server needs for its own files;
//! - a handshake never delays other connections, and failed handshakes are logged at a bounded
//!   rate.

mod port;
pub(crate) mod tcp;
mod unix;

use std::{
    collections::BTreeMap,
    fmt,
    future::poll_fn,
    io::{self, ErrorKind},
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::Poll,
    time::{Duration, Instant},
};

use kvraft_tls::{Acceptor, Stream, TlsError, TlsSettings};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader},
    net::{TcpStream, UnixStream},
    sync::Semaphore,
};
use tokio_io_timeout::TimeoutWriter;

pub(crate) use self::port::{Port, Remote, Socket, connect};
pub use self::port::{check_ports, check_socket_paths};
use crate::{
    api::{auth::ClientName, authority::Lenient},
    config::TlsMode,
    os::open_files::{PROBES_MAX, clients_max, open_files_max},
};

/// Delay after a failed accept. The usual reason, too many open files, does not go away at once.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum time between two warnings about the same problem.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(10);

/// Distinct reasons for refusals that are logged within one interval.
const REFUSAL_REASONS_MAX: usize = 16;

/// TCP keepalive as in etcd. Three unanswered probes end the connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEP_ALIVE_RETRIES: u32 = 3;

/// The write timeout. A suspended client's kernel still answers keepalive probes, while its
/// responses occupy memory that all clients share.
const UNDELIVERED_TIME_MAX: Duration = Duration::from_secs(120);

/// How long a new connection may stay silent, as in gRPC for Go.
const SILENCE_MAX: Duration = Duration::from_secs(120);

/// The first byte of every TLS connection: the record type `handshake` (RFC 8446 §5.1).
const TLS_HANDSHAKE: u8 = 22;

/// Accepts connections and survives errors.
pub(crate) struct Listener {
    ports: Vec<Port>,
    /// The kind of peer that connects here, for the log.
    role: &'static str,
    complaints: Complaints,
}

impl Listener {
    pub(crate) fn new(ports: Vec<Port>, role: &'static str) -> Self {
        Self { ports, role, complaints: Complaints::default() }
    }

    /// The next connection.
    pub(crate) async fn accept(&mut self) -> (Socket, Remote) {
        loop {
            // A flood of connections on one port must not starve the others.
            self.ports.rotate_left(1);
            let accepted = poll_fn(|context| {
                let mut polls = self.ports.iter().map(|port| port.poll_accept(context));
                polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
            });
            match accepted.await {
                Ok(accepted) => return accepted,
                // The other side has already given up.
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    if let Some(count) = self.complaints.add() {
                        tracing::warn!(
                            count,
                            "cannot accept connections from {}: {error}; the limit of open files \
                             is {} (ulimit -n)",
                            self.role,
                            open_files_max()
                        );
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

/// A connection limit, shared by all ports that hold a clone.
#[derive(Clone)]
pub(crate) struct ConnectionPermits {
    free: Arc<Semaphore>,
    /// The log message for when the limit is reached.
    limit: Arc<str>,
}

impl ConnectionPermits {
    pub(crate) fn new() -> Self {
        let open_files_max = open_files_max();
        let count_max = clients_max(open_files_max);
        let others = open_files_max - count_max;
        let limit = format!(
            "too many client connections, closed new ones: {count_max} are open, and the other \
             {others} open files are reserved for the server (ulimit -n)"
        );
        Self::of(count_max, limit)
    }

    /// A separate limit for monitoring connections, so that clients cannot exhaust it.
    pub(crate) fn of_probes() -> Self {
        let limit = format!(
            "too many connections to the addresses for metrics, closed new ones: {PROBES_MAX} are \
             served at a time"
        );
        Self::of(PROBES_MAX, limit)
    }

    fn of(count_max: usize, limit: String) -> Self {
        let free = Semaphore::new(count_max.min(Semaphore::MAX_PERMITS));
        Self { free: Arc::new(free), limit: limit.into() }
    }
}

/// Client connections, up to the limit. Further ones are closed at once, so that the client can try
/// another server.
pub(crate) fn clients(
    port: Port,
    mode: TlsMode,
    gate: Option<Arc<ClientGate>>,
    permits: &ConnectionPermits,
) -> impl futures::Stream<Item = Lenient<Stream>> + use<> {
    let ConnectionPermits { free: permits, limit } = permits.clone();
    let listener = Listener::new(vec![port], "clients");
    let gate = gate.filter(|_| mode != TlsMode::Off);
    futures::stream::unfold((listener, Complaints::default()), move |(mut listener, mut full)| {
        let (permits, gate, limit) = (Arc::clone(&permits), gate.clone(), Arc::clone(&limit));
        async move {
            loop {
                let (stream, address) = listener.accept().await;
                if let Ok(permit) = permits.clone().try_acquire_owned() {
                    let name = ClientName::at(address);
                    let stream = match stream {
                        Socket::Left(stream) => {
                            // An error means that the connection is closed; reading shows it.
                            drop(set_options(&stream, UNDELIVERED_TIME_MAX));
                            let_in(gate, mode, stream, address, name.clone())
                        }
                        Socket::Right(stream) => {
                            let stream = with_write_timeout(stream, UNDELIVERED_TIME_MAX);
                            let_in(gate, mode, stream, address, name.clone())
                        }
                    };
                    let stream = Lenient::new(stream, SILENCE_MAX, permit).named(name);
                    return Some((stream, (listener, full)));
                }
                if let Some(count) = full.add() {
                    tracing::warn!(count, "{limit}");
                }
            }
        }
    })
}

/// Accepts connections other than store clients, with TLS if a certificate is configured.
#[derive(Clone, Debug)]
pub(crate) struct Gate(Option<Arc<Acceptor>>);

impl Gate {
    pub(crate) fn new(tls: &TlsSettings) -> Result<Self, TlsError> {
        if *tls == TlsSettings::default() {
            return Ok(Self(None));
        }
        Ok(Self(Some(Arc::new(Acceptor::new(tls, &[])?))))
    }

    pub(crate) async fn let_in(&self, stream: Socket) -> io::Result<Stream> {
        match &self.0 {
            Some(acceptor) => acceptor.accept(stream).await,
            None => Ok(Stream::open(stream)),
        }
    }
}

/// Accepts client connections with TLS.
pub(crate) struct ClientGate {
    tls: Acceptor,
    /// Whether a certificate's common name is the user.
    names_user: bool,
    refusals: Refusals,
}

impl ClientGate {
    pub(crate) fn new(tls: Acceptor, names_user: bool) -> Self {
        Self { tls, names_user, refusals: Refusals::new("client") }
    }
}

/// The handshake runs on the connection's first read, which happens in the connection's own task.
fn let_in(
    gate: Option<Arc<ClientGate>>,
    mode: TlsMode,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    address: Remote,
    client: ClientName,
) -> Stream {
    let Some(gate) = gate else { return Stream::open(stream) };
    Stream::opening(async move {
        // Reads that are larger than the buffer bypass it.
        let mut stream = BufReader::with_capacity(1, stream);
        if mode == TlsMode::Optional && stream.fill_buf().await? != [TLS_HANDSHAKE] {
            return Ok(Stream::open(stream));
        }
        let accepted = gate.tls.accept_named(stream).await;
        let (stream, name) = accepted.inspect_err(|error| gate.refusals.tell(address, error))?;
        client.set_secure();
        name.filter(|_| gate.names_user).into_iter().for_each(|name| client.set(name));
        Ok(stream)
    })
}

/// Logs failed handshakes.
#[derive(Debug)]
pub(crate) struct Refusals {
    /// The kind of peer, for the log.
    role: &'static str,
    /// By reason, so that a misconfigured probe cannot hide a rejected certificate.
    complaints: Mutex<BTreeMap<String, Complaints>>,
}

impl Refusals {
    pub(crate) fn new(role: &'static str) -> Self {
        Self { role, complaints: Mutex::default() }
    }

    pub(crate) fn tell(&self, address: Remote, error: &io::Error) {
        let role = self.role;
        // A port probe connects and then disconnects.
        if error.kind() == ErrorKind::UnexpectedEof {
            tracing::debug!(%address, "a {role} has left before TLS began");
            return;
        }
        self.complain(address, error);
    }

    /// Of any error, at a bounded rate.
    pub(crate) fn complain(&self, address: Remote, error: &dyn fmt::Display) {
        let role = self.role;
        if let Some(count) = self.count(error.to_string()) {
            tracing::warn!(%address, count, "refused a {role}: {error}");
        }
    }

    /// Counts a refusal. Returns the count since the last warning if a new one is due.
    fn count(&self, reason: String) -> Option<u64> {
        let mut reasons = self.complaints.lock().unwrap_or_else(PoisonError::into_inner);
        if !reasons.contains_key(&reason) {
            reasons.retain(|_, complaints| complaints.is_suppressed());
            if reasons.len() >= REFUSAL_REASONS_MAX {
                return None;
            }
        }
        reasons.entry(reason).or_default().add()
    }
}

fn set_options(stream: &TcpStream, undelivered_time_max: Duration) -> io::Result<()> {
    let probes = TcpKeepalive::new().with_time(KEEP_ALIVE_INTERVAL);
    let probes = probes.with_interval(KEEP_ALIVE_INTERVAL).with_retries(KEEP_ALIVE_RETRIES);
    let socket = SockRef::from(stream);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(undelivered_time_max))?;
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

/// Limits how often a recurring problem is logged.
#[derive(Debug, Default)]
struct Complaints {
    count: u64,
    told: Option<Instant>,
}

impl Complaints {
    /// Counts one more. Returns the count since the last warning if a new one is due.
    fn add(&mut self) -> Option<u64> {
        self.count += 1;
        if self.is_suppressed() {
            return None;
        }
        self.told = Some(Instant::now());
        Some(std::mem::take(&mut self.count))
    }

    fn is_suppressed(&self) -> bool {
        self.told.is_some_and(|told| told.elapsed() < COMPLAINT_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt as _, net::TcpListener};

    use super::*;

    #[test]
    fn each_reason_for_a_refusal_is_logged() {
        let refusals = Refusals::new("client");
        assert_eq!(refusals.count("plain text".to_owned()), Some(1));
        assert_eq!(refusals.count("revoked".to_owned()), Some(1));
        for subject in 0..100 {
            refusals.count(subject.to_string());
        }
        assert!(refusals.complaints.lock().unwrap().len() <= REFUSAL_REASONS_MAX);
    }

    #[tokio::test]
    async fn unix_client_that_stops_reading_is_disconnected() {
        let (stream, _client) = UnixStream::pair().unwrap();
        let mut stream = with_write_timeout(stream, Duration::from_millis(100));
        let writing = async { while stream.write_all(&[0; 1 << 16]).await.is_ok() {} };
        tokio::time::timeout(Duration::from_secs(60), writing).await.unwrap();
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_client_that_takes_nothing_loses_its_connection() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        set_options(&stream, Duration::from_millis(100)).unwrap();
        let writing = async { while stream.write_all(&[0; 1 << 16]).await.is_ok() {} };
        tokio::time::timeout(Duration::from_secs(60), writing).await.unwrap();
    }
}
