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
use crate::config::{ListenAddress, ServerConfig, UnixUrl};

/// A failure to create a listening socket.
#[derive(Debug)]
pub(crate) enum BindError {
    Tcp { role: &'static str, address: SocketAddr, error: io::Error },
    Unix(UnixUrl, io::Error),
}

/// A connection before any TLS handshake.
pub(crate) type Socket = Either<TcpStream, UnixStream>;

/// The other end of an accepted connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remote {
    Tcp(SocketAddr),
    Unix,
}

impl Remote {
    pub(crate) fn is_local(self) -> bool {
        match self {
            Self::Tcp(address) => address.ip().to_canonical().is_loopback(),
            Self::Unix => true,
        }
    }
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
    pub(crate) fn bind(role: &'static str, address: &ListenAddress) -> Result<Self, BindError> {
        match address {
            &ListenAddress::Tcp(address) => match tcp::bind(address) {
                Ok((listener, _)) => Ok(Self::Tcp(listener)),
                Err(error) => Err(BindError::Tcp { role, address, error }),
            },
            ListenAddress::Unix(url) => UnixPort::bind(url.path())
                .map(Self::Unix)
                .map_err(|error| BindError::Unix(url.clone(), error)),
        }
    }

    pub(crate) fn bind_peers(config: &ServerConfig) -> Result<Vec<Self>, BindError> {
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

/// Checks that a Unix socket can be created at `url`.
pub(crate) fn check_socket_path(url: &UnixUrl) -> Result<(), BindError> {
    check_path(url.path()).map(drop).map_err(|error| BindError::Unix(url.clone(), error))
}
