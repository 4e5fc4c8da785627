//! Parsed certificates, by their encoding. OpenSSL 3.0 takes longer to parse a certificate than to
//! verify it.
//!
//! The cache holds no verdicts: every handshake runs all checks.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::tls::certificate::Certificate;

/// The limit for the encoded certificates, about 100 usual ones. Parsed, they are several times as
/// large.
const SIZE_BYTES_MAX: usize = 128 << 10;

#[derive(Default)]
pub(crate) struct CertificateCache(Mutex<State>);

#[derive(Default)]
struct State {
    certificates: HashMap<Vec<u8>, Certificate>,
    size_bytes: usize,
}

impl CertificateCache {
    pub(crate) fn get(&self, der: &[u8]) -> Option<Certificate> {
        self.0.lock().certificates.get(der).cloned()
    }

    /// Evicts all other certificates if the cache is full.
    pub(crate) fn insert(&self, certificate: &Certificate) {
        let der = &certificate.der[..];
        let mut state = self.0.lock();
        if state.certificates.contains_key(der) {
            return;
        }
        if state.size_bytes + der.len() > SIZE_BYTES_MAX {
            *state = State::default();
        }
        state.size_bytes += der.len();
        state.certificates.insert(der.to_vec(), certificate.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_earlier_certificates() {
        let generate = || {
            let hosts = vec!["host".repeat(10); SIZE_BYTES_MAX / 100];
            let generated = rcgen::generate_simple_self_signed(hosts).unwrap();
            Certificate::parse(generated.cert.der()).unwrap()
        };
        let cache = CertificateCache::default();
        let certificates = [generate(), generate(), generate()];
        let cached = || certificates.each_ref().map(|it| cache.get(&it.der).is_some());
        for at in [0, 1, 1] {
            cache.insert(&certificates[at]);
        }
        assert_eq!(cached(), [true, true, false]);
        cache.insert(&certificates[2]);
        assert_eq!(cached(), [false, false, true]);
    }
}
