//! Binds TCP ports.
//!
//! As in Go, `0.0.0.0` and `[::]` both mean every address of the machine, IPv4 and IPv6, regardless
//! of `net.ipv6.bindv6only`. On a host without IPv6, both mean every IPv4 address.

use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
};

use socket2::{Domain, Socket, Type};

/// The listen backlog. It exceeds the standard library's 128, because all clients connect at once
/// after a restart.
pub(super) const BACKLOG: i32 = 4096;

/// Returns a non-blocking listener, and `address` with the port that was actually bound.
pub(crate) fn bind(address: SocketAddr) -> io::Result<(tokio::net::TcpListener, SocketAddr)> {
    let listener = bind_with(address, bind_exactly)?;
    let mut bound = address;
    bound.set_port(listener.local_addr()?.port());
    Ok((tokio::net::TcpListener::from_std(listener)?, bound))
}

/// Checks that `address` can be bound. The socket never listens, so it blocks no starting server.
pub(crate) fn check_address(mut address: SocketAddr) -> io::Result<()> {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    bind_socket(address).map(drop)
}

/// Binds a wildcard address to both IP versions if possible, and any other address as it is.
fn bind_with(
    address: SocketAddr,
    bind: impl Fn(SocketAddr) -> io::Result<TcpListener>,
) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return bind(address);
    }
    let port = address.port();
    let error = match bind((Ipv6Addr::UNSPECIFIED, port).into()) {
        Ok(listener) => return Ok(listener),
        Err(error) => error,
    };
    let is_in_use = error.kind() == ErrorKind::AddrInUse;
    if is_in_use && address.is_ipv6() {
        return Err(error);
    }
    let listener = bind((Ipv4Addr::UNSPECIFIED, port).into())?;
    if is_in_use {
        tracing::warn!(%address, "listening on IPv4 only: the port is in use on an IPv6 address");
    } else {
        tracing::info!(%address, %error, "listening on IPv4 only: IPv6 is not available");
    }
    Ok(listener)
}

fn bind_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // A restarted server must not wait for its old connections to leave TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn bind_exactly(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind_socket(address)?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use std::{net::TcpStream, time::Duration};

    use rustix::io::Errno;

    use super::*;

    #[tokio::test]
    async fn wildcard_accepts_ipv4_and_ipv6() {
        for wildcard in ["0.0.0.0:0", "[::]:0"] {
            let wildcard: SocketAddr = wildcard.parse().unwrap();
            let (_listener, bound) = bind(wildcard).unwrap();
            assert_eq!(bound.ip(), wildcard.ip());
            TcpStream::connect((Ipv4Addr::LOCALHOST, bound.port())).unwrap();
            TcpStream::connect((Ipv6Addr::LOCALHOST, bound.port())).unwrap();
            assert_eq!(bind(bound).unwrap_err().kind(), ErrorKind::AddrInUse);
        }
    }

    #[test]
    fn wildcard_falls_back_to_ipv4_on_a_host_without_ipv6() {
        let without_ipv6 = |address| match address {
            SocketAddr::V4(_) => bind_exactly(address),
            SocketAddr::V6(_) => Err(Errno::AFNOSUPPORT.into()),
        };
        for wildcard in ["0.0.0.0:0", "[::]:0"] {
            let listener = bind_with(wildcard.parse().unwrap(), without_ipv6).unwrap();
            assert_eq!(listener.local_addr().unwrap().ip(), Ipv4Addr::UNSPECIFIED);
        }
        assert!(bind_with("[::1]:0".parse().unwrap(), without_ipv6).is_err());
    }

    #[tokio::test]
    async fn ipv4_wildcard_can_share_its_port_with_an_ipv6_address() {
        let port = kvraft_ports::free_ports(1).unwrap();
        let _ipv6 = bind((Ipv6Addr::LOCALHOST, port).into()).unwrap();
        assert!(bind((Ipv6Addr::UNSPECIFIED, port).into()).is_err());
        let _ipv4 = bind((Ipv4Addr::UNSPECIFIED, port).into()).unwrap();
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    }

    /// The backlog must hold a burst of clients, because a client that does not fit retries only
    /// after a second or more.
    #[tokio::test]
    async fn backlog_holds_a_burst_of_clients() {
        let (_listener, address) = bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let connect = |_| TcpStream::connect_timeout(&address, Duration::from_secs(60)).unwrap();
        let connected: Vec<_> = (0..300).map(connect).collect();
        assert_eq!(connected.len(), 300);
    }
}
