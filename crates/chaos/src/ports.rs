//! Free loopback ports for servers and proxies.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use tokio::net::{TcpListener, TcpSocket};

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
        ensure!(kvraft_control::is_linux(), "servers can run behind proxies only on Linux");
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
    let listener = TcpListener::bind(ANY_PORT).await.context("cannot listen on a loopback port")?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}
