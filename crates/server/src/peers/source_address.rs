//! Addresses of the form `NAME:PORT@IP`, which reach a peer whose name still resolves elsewhere.
//!
//! A replaced pod has a new IP address for some time before its name does. The IP address of its
//! own connection replaces the lookup, and its certificate must still match the name. To the
//! [`Arbiter`](kvraft_replica::Arbiter), such an address is unlisted, like that of a moved server.

use std::net::{IpAddr, SocketAddr};

use kvraft_base::Address;

use crate::{config::UnixUrl, net::listener::Remote};

/// The addresses at `source` for those of `advertised` that have a name. A server with another's IP
/// address in its settings is a copy, and gets none.
pub(super) fn candidates(advertised: &[String], source: Remote) -> Vec<String> {
    let Remote::Tcp(source) = source else { return Vec::new() };
    let ip = source.ip().to_canonical();
    let has_name = |address: &&String| {
        address.parse::<SocketAddr>().is_err() && address.parse::<UnixUrl>().is_err()
    };
    advertised.iter().filter(has_name).map(|address| format!("{address}@{ip}")).collect()
}

/// Splits such an address into its `NAME:PORT` and the socket address to connect to.
pub(super) fn split(address: &str) -> Option<(&str, SocketAddr)> {
    let (named, ip) = address.rsplit_once('@')?;
    let ip: IpAddr = ip.parse().ok()?;
    let (_, port) = Address::new(named).host_and_port()?;
    Some((named, SocketAddr::new(ip, port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_addresses_get_the_source() {
        let advertised = ["a:2380", "10.0.0.1:2380", "unix://a:2380"].map(String::from);
        for (source, expected) in [("10.0.0.9:5", "10.0.0.9:2380"), ("[::2]:5", "[::2]:2380")] {
            let found = candidates(&advertised, Remote::Tcp(source.parse().unwrap()));
            let found: Vec<_> = found.iter().map(|address| split(address)).collect();
            assert_eq!(found, [Some(("a:2380", expected.parse().unwrap()))]);
        }
        assert!(candidates(&advertised, Remote::Unix).is_empty());
        assert_eq!(split("a:2380"), None);
    }
}
