//! The syntax of addresses: `HOST:PORT`, the same as a URL, or the URL of a Unix socket.

use std::net::IpAddr;

/// The parts of an address. Parsing never fails, so each caller validates the parts that it needs.
#[derive(Clone, Copy, Debug)]
pub struct Address<'a> {
    /// The text before `://`, or before the colon in etcd's short form `unix:PATH`.
    pub scheme: Option<&'a str>,
    /// The text after the scheme: `HOST:PORT`, or the path of a socket.
    pub target: &'a str,
}

impl<'a> Address<'a> {
    /// Splits `text` after its scheme.
    #[must_use]
    pub fn new(text: &'a str) -> Self {
        let parts = match text.split_once(':') {
            // `unix:2379` is a host name and a port.
            Some((scheme @ ("unix" | "unixs"), path)) if path.parse::<u16>().is_err() => {
                Some((scheme, path.strip_prefix("//").unwrap_or(path)))
            }
            _ => text.split_once("://"),
        };
        let scheme = parts.map(|(scheme, _)| scheme);
        Self { scheme, target: parts.map_or(text, |(_, target)| target) }
    }

    /// Whether the scheme is `unix` or `unixs`.
    #[must_use]
    pub fn is_unix(self) -> bool {
        matches!(self.scheme, Some("unix" | "unixs"))
    }

    /// Whether the scheme is `http` or `https`, or there is none.
    #[must_use]
    pub fn is_tcp(self) -> bool {
        matches!(self.scheme, None | Some("http" | "https"))
    }

    /// Whether the scheme asks for TLS, or `None` if there is no scheme.
    #[must_use]
    pub fn has_tls(self) -> Option<bool> {
        self.scheme.map(|scheme| matches!(scheme, "https" | "unixs"))
    }

    /// The host as written, so with the brackets of an IPv6 address, and the port. `None` for a
    /// Unix socket, or without a valid port.
    #[must_use]
    pub fn host_and_port(self) -> Option<(&'a str, u16)> {
        if self.is_unix() {
            return None;
        }
        let (host, port) = self.target.trim_end_matches('/').rsplit_once(':')?;
        Some((host, port.parse().ok()?))
    }

    /// The host name or IP address, without brackets. The port is optional.
    #[must_use]
    pub fn host(self) -> &'a str {
        self.host_and_port().map_or(self.target, |(host, _)| host).trim_matches(['[', ']'])
    }

    /// Whether other machines cannot reach it: it is a Unix socket, or its host is `localhost`, a
    /// loopback address or a wildcard.
    #[must_use]
    pub fn is_local(self) -> bool {
        let is_local_ip = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified();
        self.is_unix() || self.host() == "localhost" || self.host().parse().is_ok_and(is_local_ip)
    }

    /// The address as a URL. `scheme` is added unless the address has one.
    #[must_use]
    pub fn to_url(self, scheme: &str) -> String {
        format!("{}://{}", self.scheme.unwrap_or(scheme), self.target)
    }
}

/// `HOST:PORT` of `http://HOST:PORT/` or `https://HOST:PORT/`. Other URLs are kept whole.
#[must_use]
pub fn without_scheme(text: &str) -> &str {
    let address = Address::new(text);
    if address.is_tcp() { address.target.trim_end_matches('/') } else { text }
}

/// Removes `USER:PASSWORD@` from an address or URL. As in etcd, credentials in an address have no
/// effect, and they must not appear in errors or logs.
#[must_use]
pub fn without_credentials(text: &str) -> String {
    let (scheme, rest) = text.split_at(text.find("://").map_or(0, |at| at + "://".len()));
    match rest.rsplit_once('@') {
        // The path of a socket may contain `@`.
        Some((credentials, host)) if credentials.contains(':') && !scheme.starts_with("unix") => {
            format!("{scheme}{host}")
        }
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_is_split_into_its_parts() {
        for (text, bare, host_and_port, has_tls) in [
            ("a:1", "a:1", Some(("a", 1)), None),
            ("http://a:1/", "a:1", Some(("a", 1)), Some(false)),
            ("https://[::1]:1", "[::1]:1", Some(("[::1]", 1)), Some(true)),
            ("a:70000", "a:70000", None, None),
            ("[::1]", "[::1]", None, None),
            ("unix:2379", "unix:2379", Some(("unix", 2379)), None),
            ("unix:/run/s", "unix:/run/s", None, Some(false)),
            ("unixs://localhost:1", "unixs://localhost:1", None, Some(true)),
        ] {
            let address = Address::new(text);
            let found = (without_scheme(text), address.host_and_port(), address.has_tls());
            assert_eq!(found, (bare, host_and_port, has_tls), "{text}");
        }
    }

    #[test]
    fn loopback_wildcards_and_sockets_are_local() {
        for text in ["localhost:1", "http://127.0.0.2:1", "[::1]", "0.0.0.0:1", "unix://s"] {
            assert!(Address::new(text).is_local(), "{text}");
        }
        for text in ["10.0.0.1:1", "https://localhost.example:1", "unix:2379"] {
            assert!(!Address::new(text).is_local(), "{text}");
        }
    }

    #[test]
    fn credentials_are_removed() {
        for (text, expected) in [
            ("https://root:p@ss/w ord@host:1", "https://host:1"),
            ("root:secret@[::1]:1", "[::1]:1"),
            ("http://host:1", "http://host:1"),
            ("unix:///run/a:b@1.sock", "unix:///run/a:b@1.sock"),
        ] {
            assert_eq!(without_credentials(text), expected);
        }
    }
}
