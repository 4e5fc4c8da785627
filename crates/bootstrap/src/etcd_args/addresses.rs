//! Translates etcd's listen URLs and advertised URLs.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use kvraft_base::{Address, limits::MEMBER_ADDRESSES_MAX};
use kvraft_server::{LISTEN_OFF, UnixUrl, parse_listen_address};

use super::{
    Given, Translation, peer_addresses,
    values::{Url, members, urls},
};

const CLIENT_TLS: [&str; 2] = ["cert-file", "auto-tls"];
const PEER_TLS: [&str; 2] = ["peer-cert-file", "peer-auto-tls"];

impl Translation {
    pub(super) fn addresses(&mut self) {
        let has_https = self.listen_for_clients();
        // With a certificate but no `https://` listen URL, kvraft uses TLS on all TCP addresses.
        let forces_tls = self.has_any(CLIENT_TLS) && !has_https;
        self.listen_for_metrics();
        self.listen_for_peers();
        self.out.flags.advertise_client = self.advertised("advertise-client-urls", forces_tls);
        self.out.flags.advertise_peer = self.advertised("initial-advertise-peer-urls", true);
    }

    fn has_any(&self, names: [&str; 2]) -> bool {
        names.iter().any(|name| self.has(name))
    }

    /// Takes and parses the setting `name`. Returns its listen URLs and its label for messages. An
    /// invalid list is recorded as a problem.
    fn take_listen_urls(&mut self, name: &str, tls: [&str; 2]) -> Option<(Vec<Url>, String)> {
        let given = self.take_list(name)?;
        let parsed = parse_listen_urls(&given, tls, self.has_any(tls));
        Some((self.record(parsed)?, given.label))
    }

    /// Translates the client listen URLs, and returns whether any of them asks for TLS. Every
    /// address serves both gRPC and HTTP, even where etcd separates the two.
    fn listen_for_clients(&mut self) -> bool {
        let main = self.take_listen_urls("listen-client-urls", CLIENT_TLS);
        let has_main = main.is_some();
        let http = self.take_listen_urls("listen-client-http-urls", CLIENT_TLS);
        let (lists, names): (Vec<_>, Vec<_>) = main.into_iter().chain(http).unzip();
        let all = lists.concat();
        let has_https = all.iter().any(|url| url.has_tls);
        let label = names.join(", ");
        let mut also = self.tcp(&label, &all, has_https);
        if self.has_any(CLIENT_TLS) && !has_https && !also.is_empty() {
            // With a certificate but no `https://` URL, etcd serves plain text, but earlier kvraft
            // releases serve TLS. Keep TLS, so that an upgrade does not turn off encryption.
            self.fail_check(format!(
                "{label} has no https:// URL, but a certificate is configured: kvraft then \
                 requires TLS on these addresses, unlike etcd. Use https://, or remove the \
                 certificate to serve plain text"
            ));
        }
        if has_main {
            self.out.file.listen_client = take_main(&mut also);
        }
        self.out.file.listen_client_also = also;
        if has_https {
            self.out.file.listen_client_plain = self.tcp(&label, &all, false);
        }
        self.out.file.listen_client_unix = unix(&all);
        has_https
    }

    fn listen_for_metrics(&mut self) {
        let Some((all, label)) = self.take_listen_urls("listen-metrics-urls", CLIENT_TLS) else {
            return;
        };
        let has_https = all.iter().any(|url| url.has_tls && !url.is_unix);
        if let Some((first, also)) = self.tcp(&label, &all, has_https).split_first() {
            self.out.file.listen_metrics = Some(*first);
            self.out.file.listen_metrics_tls = has_https;
            self.out.file.listen_metrics_also = also.to_vec();
        }
        if has_https {
            self.out.file.listen_metrics_plain = self.tcp(&label, &all, false);
        }
        self.out.file.listen_metrics_unix = unix(&all);
    }

    fn listen_for_peers(&mut self) {
        let given = self.take_listen_urls("listen-peer-urls", PEER_TLS);
        let fallback = self.take_cluster_listen_urls();
        let Some((mut all, label)) = given.or(fallback) else { return };
        if self.has_any(PEER_TLS) && all.iter().any(|url| !url.has_tls) {
            self.out.notes.push(format!("{label}: with a peer certificate, all addresses use TLS"));
        }
        sort_by_preference(&mut all);
        let mut also = [self.tcp(&label, &all, true), self.tcp(&label, &all, false)].concat();
        self.out.file.listen_peer = take_main(&mut also);
        self.out.file.listen_peer_also = also;
        self.out.file.listen_peer_unix = unix(&all);
    }

    /// Takes the image's default for `listen-peer-urls`. A server without peers uses the same ports
    /// on loopback, because an open peer port without TLS bypasses authentication.
    fn take_cluster_listen_urls(&mut self) -> Option<(Vec<Url>, String)> {
        let (mut all, label) = self.take_listen_urls("cluster-listen-peer-urls", PEER_TLS)?;
        if !self.expects_remote_peers() {
            for url in &mut all {
                if let Some((_, port)) = Address::new(&url.address).host_and_port() {
                    url.address = format!("127.0.0.1:{port}");
                }
            }
        }
        Some((all, label))
    }

    /// Whether the flags or the data directory have a peer address that other machines can reach.
    /// A single server that advertises one invites others to join.
    fn expects_remote_peers(&self) -> bool {
        let mut addresses = Vec::new();
        // The later steps report invalid lists.
        if let Some(Ok(own)) = self.given.get("initial-advertise-peer-urls").map(urls) {
            addresses.extend(own.into_iter().map(|url| url.address));
        }
        if let Some(Ok(listed)) = self.given.get("initial-cluster").map(members) {
            addresses.extend(peer_addresses(&listed));
        }
        if let Some(stored) = self.identity.as_ref().map(|identity| &identity.members) {
            let infos = stored.ids().into_iter().filter_map(|id| stored.info(id));
            addresses.extend(infos.flat_map(|info| info.peer_addresses.clone()));
        }
        addresses.iter().any(|address| !Address::new(address).is_local())
    }

    /// Resolves the TCP addresses with or without TLS. An invalid one is recorded as a problem.
    fn tcp(&mut self, label: &str, all: &[Url], has_tls: bool) -> Vec<SocketAddr> {
        let chosen = all.iter().filter(|url| !url.is_unix && url.has_tls == has_tls);
        let resolve = |url: &Url| parse_listen_address(&url.address).context(label.to_owned());
        // A placeholder replaces an invalid address, so that it is not also reported as missing.
        let stand_in = SocketAddr::from(([127, 0, 0, 1], 0));
        chosen.map(|url| self.record(resolve(url)).unwrap_or(stand_in)).collect()
    }

    /// Consumes the flag `name`, and returns its URLs, separated by commas. With `uses_own_scheme`,
    /// TCP addresses have no scheme, so that the server's TLS settings decide it.
    fn advertised(&mut self, name: &str, uses_own_scheme: bool) -> Option<String> {
        let given = self.take_list(name)?;
        let mut all = self.record(urls(&given))?;
        // Drop URLs with port 0: the server advertises the port that it actually binds.
        all.retain(|url| url.is_unix || !url.address.ends_with(":0"));
        sort_by_preference(&mut all);
        if all.len() > MEMBER_ADDRESSES_MAX {
            let dropped = all.drain(MEMBER_ADDRESSES_MAX..).map(|url| url.address);
            self.out.notes.push(format!(
                "{}: at most {MEMBER_ADDRESSES_MAX} URLs are advertised; omitted {}",
                given.label,
                dropped.collect::<Vec<_>>().join(", ")
            ));
        }
        if let Some(Url { address, .. }) = all.iter().find(|url| url.address.starts_with(':')) {
            self.out.problems.push(format!("{}: {address:?} is not HOST:PORT", given.label));
            return None;
        }
        let text = |Url { address, has_tls, .. }| match uses_own_scheme {
            true => address,
            false => Address::new(&address).to_url(if has_tls { "https" } else { "http" }),
        };
        (!all.is_empty()).then(|| all.into_iter().map(text).collect::<Vec<_>>().join(","))
    }
}

fn parse_listen_urls(given: &Given, [cert, auto]: [&str; 2], has_tls: bool) -> Result<Vec<Url>> {
    let all = urls(given)?;
    if let Some(url) = all.iter().find(|url| url.has_tls && !has_tls) {
        let label = &given.label;
        let scheme = if url.is_unix { "unixs" } else { "https" };
        bail!("{label} has {scheme}:// but there is no certificate: set '{cert}' or '{auto}'");
    }
    Ok(all)
}

/// Puts the most widely usable URL first, because some tools only use a member's first address.
fn sort_by_preference(all: &mut [Url]) {
    all.sort_by_key(|url| (url.is_unix, !url.has_tls, Address::new(&url.address).is_local()));
}

/// Removes and returns the first address, or `off` if there is none.
fn take_main(addresses: &mut Vec<SocketAddr>) -> SocketAddr {
    if addresses.is_empty() { LISTEN_OFF } else { addresses.remove(0) }
}

fn unix(all: &[Url]) -> Vec<UnixUrl> {
    all.iter().filter_map(|url| url.address.parse().ok()).collect()
}
