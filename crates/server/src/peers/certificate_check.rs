//! Tells a server's certificate from a client's, since one CA often signs both.
//!
//! Without `peer-cert-allowed-cn`, a caller's certificate must be this server's own, be valid for a
//! member's host, or name the caller's source address. The last rule is etcd's. The second one
//! needs no name lookup, and also holds behind a proxy or NAT. Unlike in etcd, a certificate that
//! names no host does not pass the last rule.
//!
//! Invariants:
//! - the check precedes the WebSocket handshake, so a rejected caller can query nothing;
//! - members' hosts never come from the caller's greeting;
//! - a lookup that fails or times out matches nothing.

use std::net::{IpAddr, Ipv4Addr};

use futures::{FutureExt as _, StreamExt as _, stream};
use kvraft_base::without_scheme;
use kvraft_net::tls::{ClientCertificate, Rejection};

use super::connect::{STEP_TIMEOUT_MAX, socket_name};
use crate::{
    config::{UnixUrl, is_local_address},
    net::{
        listener::Remote,
        lookup::{lookup, reverse_lookup},
    },
};

/// The maximum number of concurrent lookups for one certificate.
const LOOKUP_COUNT_MAX: usize = 16;

/// Checks that `certificate` belongs to a server. `members` are the known members' peer addresses.
pub(super) async fn check(
    certificate: &ClientCertificate,
    source: Remote,
    members: &[String],
) -> Result<(), Rejection> {
    let ip = match source {
        Remote::Tcp(address) => address.ip().to_canonical(),
        Remote::Unix => Ipv4Addr::LOCALHOST.into(),
    };
    let mut names = members.iter().filter_map(|address| name_to_match(address, source));
    let names_member = names.any(|name| certificate.is_valid_for(&name));
    if certificate.is_own() || certificate.lists_ip(ip) || names_member {
        return Ok(());
    }
    match tokio::time::timeout(STEP_TIMEOUT_MAX, resolves_to(certificate, ip)).await {
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => Err(certificate.reject_source(ip)),
    }
}

/// The name for which the member at `address` needs a certificate. Many certificates list the
/// loopback host, so a member at a local address vouches only for local callers.
fn name_to_match(address: &str, source: Remote) -> Option<String> {
    let address = without_scheme(address);
    let is_localhost = address.to_ascii_lowercase().starts_with("localhost:");
    if (is_localhost || is_local_address(address)) && !source.is_local() {
        return None;
    }
    Some(address.parse::<UnixUrl>().map_or_else(|_| address.to_owned(), |url| socket_name(&url)))
}

/// Whether a DNS name of the certificate resolves to `ip`, or covers a name of `ip`.
async fn resolves_to(certificate: &ClientCertificate, ip: IpAddr) -> bool {
    if certificate.dns_names().next().is_none() {
        return false;
    }
    let reverse = async {
        let found = reverse_lookup(ip).await.unwrap_or_default();
        certificate.dns_names().any(|listed| found.iter().any(|name| covers(listed, name)))
    };
    let mut checks = vec![reverse.boxed()];
    for name in certificate.dns_names().filter(|name| !name.starts_with("*.")) {
        let forward = async move {
            let found = lookup(&format!("{name}:0")).await.unwrap_or_default();
            found.iter().any(|address| address.ip().to_canonical() == ip)
        };
        checks.push(forward.boxed());
    }
    let mut results = stream::iter(checks).buffer_unordered(LOOKUP_COUNT_MAX);
    while let Some(is_match) = results.next().await {
        if is_match {
            return true;
        }
    }
    false
}

/// Whether a certificate's DNS name covers the result of a reverse lookup. As in etcd, a wildcard
/// stands for any number of labels here.
fn covers(listed: &str, found: &str) -> bool {
    let listed = listed.to_ascii_lowercase();
    let found = found.trim_end_matches('.').to_ascii_lowercase();
    match listed.strip_prefix('*') {
        Some(domain) if domain.starts_with('.') => found.ends_with(domain),
        _ => listed == found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_covers_any_name_below_its_domain() {
        for (listed, found, expected) in [
            ("a.example", "A.example.", true),
            ("a.example", "b.a.example", false),
            ("*.example", "a.example", true),
            ("*.svc.local", "etcd-0.etcd.default.svc.local.", true),
            ("*.example", "example", false),
            ("*.example", "anexample", false),
            ("*", "a", false),
        ] {
            assert_eq!(covers(listed, found), expected, "{listed} {found}");
        }
    }

    #[test]
    fn local_member_address_counts_only_for_local_callers() {
        let remote = Remote::Tcp("192.0.2.9:1".parse().unwrap());
        for address in ["localhost:2380", "127.0.0.1:2380", "[::1]:2380", "unixs://a:2380"] {
            assert_eq!(name_to_match(address, remote), None, "{address}");
            assert!(name_to_match(address, Remote::Unix).is_some(), "{address}");
        }
        assert_eq!(name_to_match("https://a:2380", remote).as_deref(), Some("a:2380"));
        assert_eq!(name_to_match("unixs:///run/a:1", Remote::Unix).as_deref(), Some("a:1"));
    }
}
