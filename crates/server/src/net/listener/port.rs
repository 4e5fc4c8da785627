//! Listening sockets of either kind, TCP or Unix, and their connections.

use std::{
    fmt, io,
    net::SocketAddr,
    task::{Context, Poll},
};

use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio_util::either::Either;

use super::{
    tcp,
    unix::{UnixPort, check_path},
};
use crate::{
    config::{ConfigError, ListenAddress, ServerConfig, UnixUrl},
    daemons::server::StartError,
};

/// A connection before any TLS handshake.
pub(crate) type Socket = Either<TcpStream, UnixStream>;

/// The other end of an accepted connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remote {
    Tcp(SocketAddr),
    Unix,
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix => f.write_str("unix"),
        }
    }
}

/// A listening socket.
#[derive(Debug)]
pub(crate) enum Port {
    Tcp(TcpListener),
    Unix(UnixPort),
}

impl Port {
    /// Binds `address`. `role` is the kind of traffic, for error messages.
    pub(crate) fn bind(role: &'static str, address: &ListenAddress) -> Result<Self, StartError> {
        match address {
            &ListenAddress::Tcp(address) => match tcp::bind(address) {
                Ok((listener, _)) => Ok(Self::Tcp(listener)),
                Err(error) => Err(StartError::Listen { role, address, error }),
            },
            ListenAddress::Unix(url) => {
                UnixPort::bind(url.path()).map(Self::Unix).map_err(|error| unusable(url, &error))
            }
        }
    }

    /// Binds all addresses for peers.
    pub(crate) fn bind_peers(config: &ServerConfig) -> Result<Vec<Self>, StartError> {
        config.peer_listeners().iter().map(|(address, _)| Self::bind("peers", address)).collect()
    }

    /// The bound TCP port number.
    pub(crate) fn number(&self) -> Option<u16> {
        match self {
            Self::Tcp(listener) => listener.local_addr().ok().map(|address| address.port()),
            Self::Unix(_) => None,
        }
    }

    pub(super) fn poll_accept(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Socket, Remote)>> {
        match self {
            Self::Tcp(listener) => listener.poll_accept(context).map_ok(|(stream, mut address)| {
                // A dual-stack socket reports an IPv4 client as `::ffff:a.b.c.d`.
                address.set_ip(address.ip().to_canonical());
                // An error means that the connection is already closed; the first read reports it.
                drop(stream.set_nodelay(true));
                (Either::Left(stream), Remote::Tcp(address))
            }),
            Self::Unix(port) => {
                let accepted = port.listener.poll_accept(context);
                accepted.map_ok(|(stream, _)| (Either::Right(stream), Remote::Unix))
            }
        }
    }
}

/// Connects to `host:port` or `unix://PATH`. Also returns the address that the server's certificate
/// must match. As in etcd's client, that is the file name of a Unix socket.
pub(crate) async fn connect(address: &str) -> io::Result<(Socket, String)> {
    if let Ok(url) = address.parse::<UnixUrl>() {
        let name = url.path().file_name().unwrap_or_default().to_string_lossy().into_owned();
        return Ok((Either::Right(UnixStream::connect(url.path()).await?), name));
    }
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok((Either::Left(stream), address.to_owned()))
}

/// Checks that the configured Unix sockets can be created. Changes nothing, and succeeds while a
/// server listens on them.
///
/// # Errors
/// [`StartError::Config`], which names the socket.
pub fn check_socket_paths(config: &ServerConfig) -> Result<(), StartError> {
    let urls = [&config.listen_client_unix, &config.listen_peer_unix, &config.listen_metrics_unix];
    let check = |url: &UnixUrl| check_path(url.path()).map_err(|error| unusable(url, &error));
    urls.into_iter().flatten().try_for_each(|url| check(url).map(drop))
}

/// Binds all addresses for clients and peers, and releases them. Needs a tokio runtime.
///
/// # Errors
/// The error that [`Server::start`](crate::Server::start) would return.
pub fn check_ports(config: &ServerConfig) -> Result<(), StartError> {
    let _peers = Port::bind_peers(config)?;
    let clients = config.client_listeners();
    let clients = clients.iter().map(|(address, _)| Port::bind("clients", address));
    clients.collect::<Result<Vec<_>, _>>().map(drop)
}

/// `StartError::Listen` can only hold a TCP address.
fn unusable(url: &UnixUrl, error: &io::Error) -> StartError {
    let why = format!("cannot listen on this socket: {error}");
    ConfigError::Set { given: url.to_string(), why, hint: String::new() }.into()
}
