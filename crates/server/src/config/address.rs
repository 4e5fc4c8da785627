//! Parses listen addresses: a local IP address or host name, and a port. Used for both files and
//! flags.

use std::net::{SocketAddr, ToSocketAddrs as _};

use kvraft_base::{Address, without_scheme};
use serde::{Deserialize as _, Deserializer, de::Error as _};

/// An invalid listen address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid listen address: {why}")]
pub struct AddressError {
    text: String,
    why: String,
}

impl AddressError {
    pub(super) fn new(text: &str, why: String) -> Self {
        Self { text: text.to_owned(), why }
    }
}

/// Parses `127.0.0.1:2379`, `[::1]:2379` or `localhost:2379`. A host name is resolved immediately.
/// As in etcd, its first IPv4 address is preferred.
///
/// # Errors
/// [`AddressError`], which suggests a valid form.
pub fn parse_listen_address(text: &str) -> Result<SocketAddr, AddressError> {
    let failed = |why: String| AddressError::new(text, why);
    if Address::new(text.trim()).is_unix() {
        let keys = "listen-client-unix, listen-peer-unix or listen-metrics-unix";
        return Err(failed(format!("a Unix socket belongs in the setting {keys}")));
    }
    // The scheme is ignored, because TLS is used whenever a certificate is configured.
    let address = without_scheme(text.trim());
    if let Ok(address) = address.parse() {
        return Ok(address);
    }
    let Some((host, port)) = Address::new(address).host_and_port() else {
        return Err(failed("expected HOST:PORT, as in 127.0.0.1:2379 or localhost:2379".into()));
    };
    if host.is_empty() {
        return Err(failed(format!(
            "the host is missing; use 0.0.0.0:{port} to listen on every address of this machine"
        )));
    }
    let found = address.to_socket_addrs();
    let found: Vec<_> = found.map_err(|error| failed(format!("{host}: {error}")))?.collect();
    let first = found.iter().find(|address| address.is_ipv4()).or_else(|| found.first());
    first.copied().ok_or_else(|| failed(format!("{host} has no address")))
}

/// For `#[serde(deserialize_with)]`.
pub(crate) fn listen_address<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    parse_listen_address(&String::deserialize(from)?).map_err(D::Error::custom)
}

/// Whether this is a loopback address, a wildcard or a Unix socket. Unlike
/// [`Address::is_local`], it takes no host name as local.
pub(crate) fn is_local_address(address: &str) -> bool {
    let ip = address.parse::<SocketAddr>().map(|address| address.ip());
    ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified()) || Address::new(address).is_unix()
}

#[cfg(test)]
mod tests {
    use super::parse_listen_address;

    #[test]
    fn addresses_are_parsed_and_host_names_resolved() {
        let read = |text| parse_listen_address(text).map(|address| address.to_string());
        for text in ["127.0.0.1:2379", "0.0.0.0:0", "[::1]:2379"] {
            assert_eq!(read(text).as_deref(), Ok(text));
        }
        let local = parse_listen_address("localhost:2379").unwrap();
        assert!(local.ip().is_loopback() && local.port() == 2379, "{local}");
        assert_eq!(parse_listen_address("http://localhost:2379/"), Ok(local));
    }

    #[test]
    fn error_suggests_a_valid_form() {
        for (text, help) in [
            ("localhost", "expected HOST:PORT"),
            ("localhost:x", "expected HOST:PORT"),
            ("127.0.0.1:70000", "expected HOST:PORT"),
            (":2379", "use 0.0.0.0:2379"),
            ("", "expected HOST:PORT"),
        ] {
            let error = parse_listen_address(text).unwrap_err().to_string();
            assert!(error.contains(help) && error.contains(&format!("{text:?}")), "{error}");
        }
    }
}
