//! Free loopback ports for servers and proxies.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use tokio::{
    net::{TcpListener, TcpSocket},
    time::{Instant, sleep},
};

/// The longest wait for the proxies of the previous run to release a fixed port.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(1);

const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A loopback port for a server, which stays reserved while that server is down.
///
/// The socket is bound with `SO_REUSEADDR`, but does not listen. The server can therefore listen on
/// the port, while the kernel assigns it to no other socket.
#[derive(Debug)]
pub struct ReservedPort {
    address: SocketAddr,
    _socket: TcpSocket,
}

impl ReservedPort {
    /// Reserves a free port.
    ///
    /// # Errors
    /// If no port or file descriptor is free, or the system is not Linux.
    pub fn new() -> Result<Self> {
        ensure!(kvraft_net::control::is_linux(), "servers can run behind proxies only on Linux");
        let reserve = || {
            let socket = TcpSocket::new_v4()?;
            socket.bind(ANY_PORT)?;
            // Set `SO_REUSEADDR` only after binding, so that the kernel chooses a port that no
            // other socket has.
            socket.set_reuseaddr(true)?;
            std::io::Result::Ok(Self { address: socket.local_addr()?, _socket: socket })
        };
        reserve().context("cannot reserve a loopback port")
    }

    /// The reserved address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Listens on a free loopback port.
pub(crate) async fn listen() -> Result<(TcpListener, SocketAddr)> {
    listen_on(0).await
}

/// Listens on a loopback port, or on a free one if `port` is 0.
pub(crate) async fn listen_on(port: u16) -> Result<(TcpListener, SocketAddr)> {
    let address = SocketAddr::new(ANY_PORT.ip(), port);
    let started = Instant::now();
    let listener = loop {
        match TcpListener::bind(address).await {
            Err(error)
                if error.kind() == ErrorKind::AddrInUse && started.elapsed() < RELEASE_TIME_MAX =>
            {
                sleep(RELEASE_TIME_MAX / 20).await;
            }
            bound => break bound.with_context(|| format!("cannot listen on {address}"))?,
        }
    };
    let address = listener.local_addr()?;
    Ok((listener, address))
}
