//! Counts calls by the client's API version, so that operators can find outdated clients.
//!
//! Invariant: clients choose the version strings, so only a few short ones are tracked. All others
//! count as unknown.

use std::sync::{
    OnceLock,
    atomic::{AtomicU64, Ordering},
};

use tonic::codegen::http::{HeaderMap, HeaderName};

use super::text::Text;

static VERSION: HeaderName = HeaderName::from_static("client-api-version");

const UNKNOWN: &str = "unknown";
/// More than there are releases of etcd 3.
const VERSION_COUNT_MAX: usize = 16;
const VERSION_SIZE_BYTES_MAX: usize = 16;

/// The calls of clients of one version.
struct Version {
    name: String,
    unary: AtomicU64,
    streams: AtomicU64,
}

impl Version {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), unary: AtomicU64::new(0), streams: AtomicU64::new(0) }
    }
}

/// The per-version call counts of one server.
pub(super) struct ClientVersions {
    unknown: Version,
    /// Filled from the front.
    known: [OnceLock<Version>; VERSION_COUNT_MAX],
}

impl ClientVersions {
    pub(super) fn new() -> Self {
        Self { unknown: Version::new(UNKNOWN), known: Default::default() }
    }

    pub(super) fn count(&self, headers: &HeaderMap, is_unary: bool) {
        let version = headers.get(&VERSION).and_then(|name| self.find(name.to_str().ok()?));
        let version = version.unwrap_or(&self.unknown);
        let calls = if is_unary { &version.unary } else { &version.streams };
        calls.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns `None` if `name` is not a valid version, or if all slots are taken.
    fn find(&self, name: &str) -> Option<&Version> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-+".contains(&byte);
        let is_version = (1..=VERSION_SIZE_BYTES_MAX).contains(&name.len())
            && name.bytes().all(is_plain)
            && name != UNKNOWN;
        let mut known = self.known.iter().map(|place| place.get_or_init(|| Version::new(name)));
        is_version.then(|| known.find(|version| version.name == name))?
    }

    pub(super) fn write(&self, text: &mut Text) {
        let name = "etcd_server_client_requests_total";
        text.head(name, "counter", "The total number of client requests per client version.");
        let known = self.known.iter().filter_map(OnceLock::get);
        for version in known.chain([&self.unknown]) {
            for (kind, calls) in [("stream", &version.streams), ("unary", &version.unary)] {
                let labels = [("client_api_version", version.name.as_str()), ("type", kind)];
                text.sample(name, &labels, calls.load(Ordering::Relaxed));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_cannot_fill_the_page() {
        let versions = ClientVersions::new();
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
        let mut text = Text::default();
        versions.write(&mut text);
        let page = text.finish();
        let samples = |version: &str, unary: u64, streams: u64| {
            let name =
                format!("etcd_server_client_requests_total{{client_api_version=\"{version}\"");
            format!("{name},type=\"stream\"}} {streams}\n{name},type=\"unary\"}} {unary}\n")
        };
        assert!(page.contains(&samples("3.7", 1, 1)), "{page}");
        // Six calls without a valid version, plus all that found no free slot.
        let left = 100 - (VERSION_COUNT_MAX as u64 - 1);
        assert!(page.ends_with(&samples(UNKNOWN, 6 + left, 0)), "{page}");
        assert_eq!(page.lines().count(), 2 + 2 * (VERSION_COUNT_MAX + 1));
    }
}
