//! The addresses that a server listens on, and those that it advertises.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use kvraft_base::{Address, MemberInfo, limits::MEMBER_ADDRESSES_MAX, without_scheme};

use super::{ConfigError, MemberConfig, ServerConfig, UnixUrl, is_local_address};

/// The value of `listen_client` or `listen_peer` for a server that uses only Unix sockets. A file
/// spells it `off`. It is the broadcast address, which cannot receive TCP connections.
pub const LISTEN_OFF: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::BROADCAST), 0);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ListenAddress {
    Tcp(SocketAddr),
    Unix(UnixUrl),
}

impl ListenAddress {
    /// Whether `self` and `other` refer to the same socket.
    fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Tcp(one), Self::Tcp(other)) => {
                let are_wildcards = one.ip().is_unspecified() && other.ip().is_unspecified();
                let is_same_wildcard = are_wildcards && one.port() == other.port();
                // With port 0, each socket gets a port of its own.
                one.port() != 0 && (one == other || is_same_wildcard)
            }
            (Self::Unix(one), Self::Unix(other)) => one.path() == other.path(),
            _ => false,
        }
    }

    /// Whether this is a wildcard address that covers `other`, so that both cannot be bound.
    fn includes(&self, other: &Self) -> bool {
        let (Self::Tcp(wildcard), Self::Tcp(other)) = (self, other) else { return false };
        let covers_host = wildcard.ip().is_unspecified() && !other.ip().is_unspecified();
        let covers_family = wildcard.is_ipv6() || other.is_ipv4();
        let has_same_port = wildcard.port() != 0 && wildcard.port() == other.port();
        covers_host && covers_family && has_same_port
    }
}

/// Whether a listener uses TLS, provided that the server has a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsMode {
    Required,
    Off,
    /// The address is listed both with and without TLS, so each client chooses.
    Optional,
}

impl ServerConfig {
    pub(crate) fn client_listeners(&self) -> Vec<(ListenAddress, TlsMode)> {
        let main = [self.listen_client].into_iter().chain(self.listen_client_also.clone());
        let plain = self.listen_client_plain.iter().map(|address| (*address, false));
        listeners(main.map(|address| (address, true)).chain(plain), &self.listen_client_unix)
    }

    pub(crate) fn metrics_listeners(&self) -> Vec<(ListenAddress, TlsMode)> {
        let main = self.listen_metrics.iter().chain(&self.listen_metrics_also);
        let main = main.map(|address| (*address, self.listen_metrics_tls));
        let plain = self.listen_metrics_plain.iter().map(|address| (*address, false));
        listeners(main.chain(plain), &self.listen_metrics_unix)
    }

    /// The sockets for peers. With a peer certificate they all require TLS, whatever their mode.
    pub(crate) fn peer_listeners(&self) -> Vec<(ListenAddress, TlsMode)> {
        listeners(self.tcp_peer_addresses().map(|address| (address, true)), &self.listen_peer_unix)
    }

    fn tcp_peer_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let all = [self.listen_peer].into_iter().chain(self.listen_peer_also.clone());
        all.filter(|address| *address != LISTEN_OFF)
    }

    /// Whether peers on other machines can connect.
    pub(crate) fn accepts_remote_peers(&self) -> bool {
        self.tcp_peer_addresses().any(|address| !address.ip().is_loopback())
    }

    /// Whether peers that knew an earlier process can connect. They cannot know a random port.
    pub(crate) fn has_fixed_peer_address(&self) -> bool {
        !self.listen_peer_unix.is_empty() || self.tcp_peer_addresses().any(|it| it.port() != 0)
    }

    /// Every address to bind, with the kind of traffic that it serves.
    pub(crate) fn listeners_by_role(&self) -> Vec<(&'static str, ListenAddress)> {
        let mut all = Vec::new();
        for (role, listeners) in [
            ("clients", self.client_listeners()),
            ("peers", self.peer_listeners()),
            ("metrics", self.metrics_listeners()),
        ] {
            all.extend(listeners.into_iter().map(|(address, _)| (role, address)));
        }
        all
    }

    /// Fails if two listeners need the same socket. Binding them would blame another process.
    pub(crate) fn check_distinct_listeners(&self) -> Result<(), ConfigError> {
        let all = self.listeners_by_role();
        for (at, (role, address)) in all.iter().enumerate() {
            let overlaps = |(_, other): &&(&str, ListenAddress)| {
                address.is_same(other) || address.includes(other) || other.includes(address)
            };
            let Some((earlier, _)) = all[..at].iter().find(overlaps) else { continue };
            let address = match address {
                ListenAddress::Tcp(address) => address.to_string(),
                ListenAddress::Unix(url) => url.to_string(),
            };
            let why = format!("it is also a listen address for {earlier}; change one of them");
            return Err(ConfigError::of(&format!("cannot listen for {role} on {address}"), &why));
        }
        Ok(())
    }

    /// Every TCP address to bind.
    pub(crate) fn listen_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.listeners_by_role().into_iter().filter_map(|(_, address)| match address {
            ListenAddress::Tcp(address) => Some(address),
            ListenAddress::Unix(_) => None,
        })
    }

    pub(super) fn validate_addresses(&self) -> Result<(), ConfigError> {
        let invalid = |key: &str, why: &str| Err(ConfigError::of(key, &why));
        if self.client_listeners().is_empty() {
            return invalid("listen-client", "\"off\" needs a socket in listen-client-unix");
        }
        if self.peer_listeners().is_empty() {
            return invalid("listen-peer", "\"off\" needs a socket in listen-peer-unix");
        }
        for (key, urls, tls, why) in [
            ("listen-client-unix", &self.listen_client_unix, &self.client_tls, NEEDS_CERT),
            ("listen-metrics-unix", &self.listen_metrics_unix, &self.client_tls, NEEDS_CERT),
            ("listen-peer-unix", &self.listen_peer_unix, &self.peer_tls, NEEDS_PEER_CERT),
        ] {
            if urls.iter().any(UnixUrl::has_tls) && !tls.is_server_secure() {
                return invalid(key, why);
            }
        }
        for info in self.members.iter().map(MemberConfig::info) {
            let peers = &info.peer_addresses;
            let clients = &info.client_addresses;
            if peers.is_empty() || peers.iter().any(|address| !address.contains(':')) {
                return Err(ConfigError::Members(
                    "each member needs a peer address in the form host:port",
                ));
            }
            if peers.len().max(clients.len()) > MEMBER_ADDRESSES_MAX {
                return Err(ConfigError::Members(
                    "each member may have at most 8 peer and 8 client addresses",
                ));
            }
        }
        Ok(())
    }

    /// The first peer address and the first client address of this server: as configured, or else
    /// the listen address.
    #[must_use]
    pub fn own_addresses(&self) -> (String, String) {
        let info = self.own().map(MemberConfig::info).unwrap_or_default();
        let first = |configured: Vec<String>, listen: SocketAddr, unix: &[UnixUrl]| {
            let first = configured.into_iter().chain(reachable(listen, unix)).next();
            first.unwrap_or_else(|| listen.to_string())
        };
        let peer = first(info.peer_addresses, self.listen_peer, &self.listen_peer_unix);
        let client = first(info.client_addresses, self.listen_client, &self.listen_client_unix);
        (peer, without_scheme(&client).to_owned())
    }

    /// This server's name and advertised addresses: as configured, or else the listen addresses if
    /// they can be dialled. The name is empty if none is configured.
    #[must_use]
    pub fn own_info(&self) -> MemberInfo {
        let mut info = self.own().map(MemberConfig::info).unwrap_or_default();
        if self.own().is_none_or(|own| own.name.is_empty()) {
            info.name.clone_from(&self.name);
        }
        // Do not advertise a loopback peer address that this server no longer listens on. It may be
        // left over from when this server was a single-member cluster.
        let listens_locally = !self.listen_peer_unix.is_empty()
            || self.tcp_peer_addresses().any(|address| is_local_address(&address.to_string()));
        if !listens_locally {
            info.peer_addresses.retain(|address| !is_local_address(address));
        }
        for (addresses, listen, unix) in [
            (&mut info.peer_addresses, self.listen_peer, &self.listen_peer_unix),
            (&mut info.client_addresses, self.listen_client, &self.listen_client_unix),
        ] {
            if addresses.is_empty() {
                *addresses = reachable(listen, unix);
            }
        }
        info
    }
}

const NEEDS_CERT: &str = "unixs:// needs cert-file or auto-tls";
const NEEDS_PEER_CERT: &str = "unixs:// needs peer-cert-file or peer-auto-tls";

/// Returns the addresses to bind. Merges duplicates, and drops addresses that are covered by a
/// wildcard with the same TLS mode. Wildcards come last, because `0.0.0.0` also binds IPv6, and
/// would otherwise take the port of a listed IPv6 address. Each `tcp` address comes with whether it
/// uses TLS.
fn listeners(
    tcp: impl Iterator<Item = (SocketAddr, bool)>,
    unix: &[UnixUrl],
) -> Vec<(ListenAddress, TlsMode)> {
    let mut tcp: Vec<_> = tcp.filter(|(address, _)| *address != LISTEN_OFF).collect();
    tcp.sort_by_key(|(address, _)| address.ip().is_unspecified());
    let tcp = tcp.into_iter().map(|(address, has_tls)| (ListenAddress::Tcp(address), has_tls));
    let unix = unix.iter().map(|url| (ListenAddress::Unix(url.clone()), url.has_tls()));
    let mut merged: Vec<(ListenAddress, TlsMode)> = Vec::new();
    for (address, has_tls) in tcp.chain(unix) {
        let mode = if has_tls { TlsMode::Required } else { TlsMode::Off };
        match merged.iter_mut().find(|(other, _)| other.is_same(&address)) {
            Some((_, other)) if *other != mode => *other = TlsMode::Optional,
            Some(_) => {}
            None => merged.push((address, mode)),
        }
    }
    let all = merged.clone();
    merged.retain(|(address, mode)| {
        !all.iter().any(|(other, other_mode)| other_mode == mode && other.includes(address))
    });
    merged
}

/// Formats a main listen address for display. If TCP is off, shows the first Unix socket.
#[must_use]
pub fn describe_listen(address: SocketAddr, unix: &[UnixUrl]) -> String {
    match unix.first() {
        Some(socket) if address == LISTEN_OFF => socket.to_string(),
        _ => address.to_string(),
    }
}

/// The listen addresses that can be advertised as they are.
fn reachable(listen: SocketAddr, unix: &[UnixUrl]) -> Vec<String> {
    if listen == LISTEN_OFF {
        return unix.iter().take(MEMBER_ADDRESSES_MAX).map(UnixUrl::to_string).collect();
    }
    let is_reachable = !listen.ip().is_unspecified() && listen.port() != 0;
    if is_reachable { vec![listen.to_string()] } else { Vec::new() }
}

/// The client address of a member that listens on a wildcard and advertises none: the host of its
/// peer address, or `localhost` as in etcd.
pub(crate) fn default_client_address(peer_addresses: &[String], port: u16) -> String {
    let has_host = |address: &&String| {
        let is_wildcard = address.parse().is_ok_and(|it: SocketAddr| it.ip().is_unspecified());
        !is_wildcard && address.parse::<UnixUrl>().is_err()
    };
    // Prefer an address that other machines can reach.
    let best = peer_addresses.iter().filter(has_host).min_by_key(|it| is_local_address(it));
    let host = best.and_then(|address| Address::new(address).host_and_port());
    format!("{}:{port}", host.map_or("localhost", |(host, _)| host))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConfigFile;

    fn config(settings: &[&str]) -> Result<ServerConfig, ConfigError> {
        let at = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut file = ConfigFile::from(&ServerConfig::alone("d".into(), at(1), at(2)));
        settings.iter().try_for_each(|setting| file.set(setting))?;
        file.resolve()
    }

    #[test]
    fn duplicates_are_merged_and_wildcards_are_bound_last() {
        let config = config(&[
            "listen-client=0.0.0.0:1",
            "listen-client-also=['[::]:1', '[::1]:1', '127.0.0.1:3', '127.0.0.1:3']",
            "listen-client-plain=['127.0.0.1:3', '127.0.0.1:4']",
        ]);
        let expected = [
            ("[::1]:1", TlsMode::Required),
            ("127.0.0.1:3", TlsMode::Optional),
            ("127.0.0.1:4", TlsMode::Off),
            ("0.0.0.0:1", TlsMode::Required),
        ];
        let expected = expected.map(|(at, mode)| (ListenAddress::Tcp(at.parse().unwrap()), mode));
        assert_eq!(config.unwrap().client_listeners(), expected);
    }

    #[test]
    fn wildcard_replaces_the_addresses_that_it_includes() {
        let config = config(&[
            "listen-peer=10.0.0.1:2",
            "listen-peer-also=['0.0.0.0:2', '[::1]:3', '[::]:3', '127.0.0.1:4']",
            "listen-client-plain=['0.0.0.0:1']",
        ])
        .unwrap();
        let expected = ["127.0.0.1:4", "0.0.0.0:2", "[::]:3"]
            .map(|at| (ListenAddress::Tcp(at.parse().unwrap()), TlsMode::Required));
        assert_eq!(config.peer_listeners(), expected);
        assert_eq!(config.client_listeners().len(), 2, "a plain wildcard must not replace TLS");
    }

    #[test]
    fn unix_only_server_advertises_its_socket_and_round_trips() {
        let config = config(&["listen-client=off", "listen-client-unix=['unix:/s']"]).unwrap();
        assert_eq!(config.own_info().client_addresses, ["unix:///s"]);
        let text = config.to_toml();
        assert!(text.contains("listen-client = \"off\""), "{text}");
        crate::config::tests::assert_round_trips(&config);
    }

    #[test]
    fn unusable_addresses_are_rejected() {
        let nine = format!("members=[{{id = 1, peer = 'a:1', client = '{}'}}]", "a:2,".repeat(9));
        for (setting, expected) in [
            ("listen-client=off", "needs a socket in listen-client-unix"),
            ("listen-peer=off", "needs a socket in listen-peer-unix"),
            ("listen-client-unix=['unixs://s']", "needs cert-file"),
            ("listen-peer-unix=['unixs://s']", "needs peer-cert-file"),
            ("listen-client=unix://s", "listen-client-unix"),
            ("members=[{id = 1, peer = 'a:1,b'}]", "form host:port"),
            (&nine, "at most 8"),
        ] {
            let error = config(&[setting]).unwrap_err().to_string();
            assert!(error.contains(expected), "{setting}: {error}");
        }
    }

    #[test]
    fn lone_member_on_a_wildcard_has_a_client_address_from_the_start() {
        for (peer, expected) in [
            ("0.0.0.0:2", "localhost:1"),
            ("unix://s:2", "localhost:1"),
            ("[::1]:2", "[::1]:1"),
            ("[::1]:2,[fd00::1]:2", "[fd00::1]:1"),
        ] {
            let members = format!("members=[{{id = 1, peer = '{peer}'}}]");
            let config = config(&["listen-client=0.0.0.0:1", &members]).unwrap();
            let members = config.first_members().unwrap();
            assert_eq!(members.info(config.member).unwrap().client_addresses, [expected]);
        }
    }
}
