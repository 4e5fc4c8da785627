//! Translates etcd's listen URLs and advertised URLs.

use anyhow::{Result, bail};
use kvraft_base::limits::MEMBER_ADDRESSES_MAX;

use super::{
    Given, Translation,
    values::{Url, members, urls},
};
use crate::is_local_address;

const CLIENT_TLS: [&str; 2] = ["cert-file", "auto-tls"];
const PEER_TLS: [&str; 2] = ["peer-cert-file", "peer-auto-tls"];

impl Translation {
    pub(super) fn addresses(&mut self) {
        let has_https = self.listen_for_clients();
        // With a certificate but no `https://` listen URL, kvraft uses TLS on all TCP addresses.
        let forces_tls = self.has_any(CLIENT_TLS) && !has_https;
        self.listen_for_metrics();
        self.listen_for_peers();
        self.advertise("advertise-client-urls", "advertise-client", forces_tls);
        self.advertise("initial-advertise-peer-urls", "advertise-peer", true);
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
        let mut also = tcp(&all, has_https);
        if self.has_any(CLIENT_TLS) && !has_https && !also.is_empty() {
            // With a certificate but no `https://` URL, etcd serves plain text, but earlier kvraft
            // releases serve TLS. Keep TLS, so that an upgrade does not turn off encryption.
            self.fail_check(format!(
                "{} has no https:// URL, but a certificate is configured: kvraft then \
                 requires TLS on these addresses, unlike etcd. Use https://, or remove the \
                 certificate to serve plain text",
                names.join(", ")
            ));
        }
        if has_main {
            self.listen("listen-client", &mut also);
        }
        self.add_list("listen-client-also", &also);
        if has_https {
            self.add_list("listen-client-plain", &tcp(&all, false));
        }
        self.add_list("listen-client-unix", &unix(&all));
        has_https
    }

    fn listen_for_metrics(&mut self) {
        let Some((all, _)) = self.take_listen_urls("listen-metrics-urls", CLIENT_TLS) else {
            return;
        };
        let has_https = !tcp(&all, true).is_empty();
        if let Some((first, also)) = tcp(&all, has_https).split_first() {
            self.add("set", format!("listen-metrics={first}"));
            if has_https {
                self.add("set", "listen-metrics-tls=true");
            }
            self.add_list("listen-metrics-also", also);
        }
        if has_https {
            self.add_list("listen-metrics-plain", &tcp(&all, false));
        }
        self.add_list("listen-metrics-unix", &unix(&all));
    }

    fn listen_for_peers(&mut self) {
        let given = self.take_listen_urls("listen-peer-urls", PEER_TLS);
        let fallback = self.take_cluster_listen_urls();
        let Some((mut all, label)) = given.or(fallback) else { return };
        if self.has_any(PEER_TLS) && all.iter().any(|url| !url.has_tls) {
            self.out.notes.push(format!("{label}: with a peer certificate, all addresses use TLS"));
        }
        sort_by_preference(&mut all);
        let mut also = [tcp(&all, true), tcp(&all, false)].concat();
        self.listen("listen-peer", &mut also);
        self.add_list("listen-peer-also", &also);
        self.add_list("listen-peer-unix", &unix(&all));
    }

    /// Takes the image's default for `listen-peer-urls`. A server without peers uses the same ports
    /// on loopback, because an open peer port without TLS bypasses authentication.
    fn take_cluster_listen_urls(&mut self) -> Option<(Vec<Url>, String)> {
        let (mut all, label) = self.take_listen_urls("cluster-listen-peer-urls", PEER_TLS)?;
        if !self.expects_remote_peers() {
            for url in all.iter_mut().filter(|url| !url.is_unix) {
                let port = url.address.rsplit(':').next().unwrap_or_default();
                url.address = format!("127.0.0.1:{port}");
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
            addresses.extend(listed.into_iter().map(|(_, address)| address));
        }
        if let Some(stored) = self.identity.as_ref().map(|identity| &identity.members) {
            let infos = stored.ids().into_iter().filter_map(|id| stored.info(id));
            addresses.extend(infos.flat_map(|info| info.peer_addresses.clone()));
        }
        addresses.iter().any(|address| !is_local_address(address))
    }

    /// Removes the first of `addresses` and sets `key` to it, or sets `key` to `off` if none
    /// exists.
    fn listen(&mut self, key: &str, addresses: &mut Vec<String>) {
        if addresses.is_empty() {
            self.add("set", format!("{key}=off"));
        } else {
            self.add(key, addresses.remove(0));
        }
    }

    /// Translates the advertised URLs in `name` to `flag`. With `uses_own_scheme`, TCP addresses
    /// are passed without a scheme, so that the server's TLS settings decide it.
    fn advertise(&mut self, name: &str, flag: &str, uses_own_scheme: bool) {
        let Some(given) = self.take_list(name) else { return };
        let Some(mut all) = self.record(urls(&given)) else { return };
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
        let text = |Url { address, has_tls, is_unix }| match (is_unix || uses_own_scheme, has_tls) {
            (true, _) => address,
            (false, true) => format!("https://{address}"),
            (false, false) => format!("http://{address}"),
        };
        if !all.is_empty() {
            self.add(flag, all.into_iter().map(text).collect::<Vec<_>>().join(","));
        }
    }

    fn add_list(&mut self, key: &str, values: &[String]) {
        if !values.is_empty() {
            self.add("set", format!("{key}={}", toml::Value::from(values.to_vec())));
        }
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
    all.sort_by_key(|url| (url.is_unix, !url.has_tls, is_local_address(&url.address)));
}

fn tcp(all: &[Url], has_tls: bool) -> Vec<String> {
    let chosen = all.iter().filter(|url| !url.is_unix && url.has_tls == has_tls);
    chosen.map(|url| url.address.clone()).collect()
}

fn unix(all: &[Url]) -> Vec<String> {
    all.iter().filter(|url| url.is_unix).map(|url| url.address.clone()).collect()
}
