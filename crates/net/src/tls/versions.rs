//! The enabled TLS versions and cipher suites, by etcd's names.

use std::{fmt, str::FromStr, sync::Arc};

use tokio_rustls::rustls::{
    SupportedCipherSuite, SupportedProtocolVersion,
    crypto::{CryptoProvider, SupportedKxGroup, ring},
    version::{TLS12, TLS13},
};

use crate::tls::{TlsError, TlsSettings};

/// A supported TLS version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// `TLS1.2`
    Tls12,
    /// `TLS1.3`
    Tls13,
}

const VERSIONS: [(TlsVersion, &str, &SupportedProtocolVersion); 2] =
    [(TlsVersion::Tls12, "TLS1.2", &TLS12), (TlsVersion::Tls13, "TLS1.3", &TLS13)];

impl fmt::Display for TlsVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let found = VERSIONS.iter().find(|(version, ..)| version == self);
        f.write_str(found.map_or("", |(_, name, _)| name))
    }
}

impl FromStr for TlsVersion {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        let found = VERSIONS.iter().find(|(_, name, _)| *name == text);
        found.map(|(version, ..)| *version).ok_or_else(|| TlsError::Version(text.to_owned()))
    }
}

/// The algorithms and versions that rustls may use.
#[derive(Debug)]
pub(crate) struct TlsParameters {
    pub(crate) provider: Arc<CryptoProvider>,
    pub(crate) versions: Vec<&'static SupportedProtocolVersion>,
}

impl TlsParameters {
    pub(crate) fn new(settings: &TlsSettings) -> Result<Self, TlsError> {
        let mut provider = provider();
        let all = std::mem::take(&mut provider.cipher_suites);
        let mut named = Vec::new();
        for wanted in &settings.cipher_suites {
            let found = all.iter().find(|suite| has_name(suite, wanted));
            named.push(*found.ok_or_else(|| TlsError::CipherSuite {
                name: wanted.clone(),
                known: all.iter().map(name).collect::<Vec<_>>().join(", "),
            })?);
        }
        // If no TLS 1.3 suite is named, enable all of them. This matches etcd, where they are not
        // configurable.
        let lacks_13 = !named.iter().any(|suite| suite.tls13().is_some());
        let is_in = |suite: &SupportedCipherSuite| {
            named.is_empty() || named.contains(suite) || (lacks_13 && suite.tls13().is_some())
        };
        provider.cipher_suites = all.into_iter().filter(is_in).collect();
        let min = settings.min_version;
        let max = settings.max_version;
        let versions = VERSIONS.iter().filter(|(version, _, known)| {
            min.is_none_or(|min| min <= *version)
                && max.is_none_or(|max| *version <= max)
                && provider.cipher_suites.iter().any(|suite| suite.version() == *known)
        });
        let versions: Vec<_> = versions.map(|(.., version)| *version).collect();
        match versions[..] {
            [] => Err(TlsError::NoVersion),
            _ => Ok(Self { provider: provider.into(), versions }),
        }
    }
}

/// The suite's name in etcd, which uses the prefix `TLS_` where rustls uses `TLS13_`.
fn name(suite: &SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
}

/// Whether `wanted` names this suite. Go also accepts the ChaCha20 suites without the `_SHA256`
/// suffix.
fn has_name(suite: &SupportedCipherSuite, wanted: &str) -> bool {
    let name = name(suite);
    name == wanted || (wanted.ends_with("POLY1305") && name == format!("{wanted}_SHA256"))
}

/// Only the post-quantum key exchange comes from `aws-lc-rs`, so builds differ in nothing else.
#[expect(deprecated, reason = "aws-lc-rs takes minutes to build, so it is optional")]
fn provider() -> CryptoProvider {
    let classical = ring::default_provider();
    let hybrid: &[&dyn SupportedKxGroup] = &[
        #[cfg(feature = "post-quantum")]
        tokio_rustls::rustls::crypto::aws_lc_rs::kx_group::X25519MLKEM768,
    ];
    CryptoProvider { kx_groups: [hybrid, &classical.kx_groups].concat(), ..classical }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the numbers of enabled versions and cipher suites.
    fn enabled(suites: &[&str], min: &str, max: &str) -> Result<(usize, usize), TlsError> {
        let settings = TlsSettings {
            cipher_suites: suites.iter().map(|name| (*name).to_owned()).collect(),
            min_version: Some(min.parse()?),
            max_version: Some(max.parse()?),
            ..TlsSettings::default()
        };
        let TlsParameters { provider, versions } = TlsParameters::new(&settings)?;
        Ok((versions.len(), provider.cipher_suites.len()))
    }

    #[test]
    fn only_named_suites_and_versions_are_enabled() {
        let old = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256";
        let new = "TLS_AES_128_GCM_SHA256";
        let short = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
        for (suites, min, max, expected) in [
            (&[][..], "TLS1.2", "TLS1.3", (2, 9)),
            (&[], "TLS1.3", "TLS1.3", (1, 9)),
            (&[old, short], "TLS1.2", "TLS1.3", (2, 5)),
            (&[old, new], "TLS1.2", "TLS1.3", (2, 2)),
            (&[new], "TLS1.2", "TLS1.3", (1, 1)),
        ] {
            assert_eq!(enabled(suites, min, max).unwrap(), expected, "{suites:?} {min} {max}");
        }
        for (suites, min, max, expected) in [
            (
                &["TLS_RSA_WITH_AES_128_CBC_SHA"][..],
                "TLS1.2",
                "TLS1.3",
                "are: TLS_AES_256_GCM_SHA384, ",
            ),
            (&[], "TLS1.1", "TLS1.3", "\"TLS1.1\" is not"),
            (&[], "TLS1.3", "TLS1.2", "no version of TLS"),
            (&[new], "TLS1.2", "TLS1.2", "no version of TLS"),
        ] {
            let error = enabled(suites, min, max).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
