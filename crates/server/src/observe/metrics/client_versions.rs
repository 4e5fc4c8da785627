//! Counts calls by the client's API version, so that operators can find outdated clients.
//!
//! Invariant: clients choose the version strings, so only a few short ones are tracked. All others
//! count as unknown.

use std::sync::OnceLock;

use prometheus_client::metrics::counter::Counter;
use tonic::codegen::http::{HeaderMap, HeaderName};

use super::Registry;

static VERSION: HeaderName = HeaderName::from_static("client-api-version");

const UNKNOWN: &str = "unknown";
/// Maximum number of client versions that are tracked. It exceeds the number of minor releases of
/// etcd 3.
const VERSION_COUNT_MAX: usize = 16;
const VERSION_SIZE_BYTES_MAX: usize = 16;

/// The call counts of one client version: streaming at index 0, unary at index 1.
type Counts = [Counter; 2];

/// The per-version call counts of one server.
#[derive(Default)]
pub(super) struct ClientVersions {
    unknown: Counts,
    /// One slot per tracked version string. A new version takes the first empty slot.
    known: [OnceLock<(String, Counts)>; VERSION_COUNT_MAX],
}

impl ClientVersions {
    pub(super) fn count(&self, headers: &HeaderMap, is_unary: bool) {
        let version = headers.get(&VERSION).and_then(|name| self.find(name.to_str().ok()?));
        version.unwrap_or(&self.unknown)[usize::from(is_unary)].inc();
    }

    /// Returns `None` if `name` is not a valid version, or if all slots are taken.
    fn find(&self, name: &str) -> Option<&Counts> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-+".contains(&byte);
        let is_version = (1..=VERSION_SIZE_BYTES_MAX).contains(&name.len())
            && name.bytes().all(is_plain)
            && name != UNKNOWN;
        if !is_version {
            return None;
        }
        // The iterator is lazy, so it claims an empty slot only if no earlier one matches.
        let claim = || (name.to_owned(), Counts::default());
        let mut known = self.known.iter().map(|slot| slot.get_or_init(claim));
        known.find(|(known, _)| known == name).map(|(_, counts)| counts)
    }

    pub(super) fn collect(&self, scrape: &mut Registry) {
        let known = self.known.iter().filter_map(OnceLock::get).map(|it| (it.0.as_str(), &it.1));
        let series = known.chain([(UNKNOWN, &self.unknown)]).flat_map(|(name, counts)| {
            let labels =
                |kind: &str| vec![("client_api_version", name.into()), ("type", kind.into())];
            ["stream", "unary"].map(labels).into_iter().zip(counts.clone())
        });
        scrape.family("etcd_server_client_requests_total", "Requests by client version", series);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_tracked_versions_is_bounded() {
        let versions = ClientVersions::default();
        let of = |name: &str| HeaderMap::from_iter([(VERSION.clone(), name.parse().unwrap())]);
        versions.count(&of("3.7"), true);
        versions.count(&of("3.7"), false);
        for name in ["", "a\"b", "3.7 ", "12345678901234567", UNKNOWN] {
            versions.count(&of(name), true);
        }
        versions.count(&HeaderMap::new(), true);
        for number in 0..100 {
            versions.count(&of(&format!("4.{number}")), true);
        }
        let mut scrape = Registry::default();
        versions.collect(&mut scrape);
        let page = scrape.encode();
        let samples = |version: &str, unary: u64, streams: u64| {
            let name =
                format!("etcd_server_client_requests_total{{client_api_version=\"{version}\"");
            format!("{name},type=\"stream\"}} {streams}\n{name},type=\"unary\"}} {unary}\n")
        };
        assert!(page.contains(&samples("3.7", 1, 1)), "{page}");
        // Counted as unknown: six calls without a valid version, and the calls whose version
        // arrived after all `VERSION_COUNT_MAX` slots were taken.
        let left = 100 - (VERSION_COUNT_MAX as u64 - 1);
        assert!(page.ends_with(&samples(UNKNOWN, 6 + left, 0)), "{page}");
        assert_eq!(page.lines().count(), 2 + 2 * (VERSION_COUNT_MAX + 1));
    }
}
