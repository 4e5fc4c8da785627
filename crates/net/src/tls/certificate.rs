//! A parsed X.509 certificate.
//!
//! OpenSSL holds the key and checks signatures. `x509-parser` reads the fields that OpenSSL's
//! bindings do not expose.

use std::{fmt, net::IpAddr};

use openssl::{nid::Nid, x509::X509};
use time::OffsetDateTime;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::{
    certificate::X509Certificate, extensions::GeneralName, parse_x509_certificate, time::ASN1Time,
};

/// The maximum length of text from an unauthenticated peer that is quoted in the log.
const QUOTED_CHARS_MAX: usize = 200;

/// A certificate that both OpenSSL and `x509-parser` can parse. It is not necessarily trusted.
#[derive(Clone, Debug)]
pub(crate) struct Certificate {
    pub(crate) der: CertificateDer<'static>,
    pub(crate) x509: X509,
    /// The subject name in DER.
    pub(crate) subject: Vec<u8>,
    /// The issuer name in DER.
    pub(crate) issuer: Vec<u8>,
}

impl Certificate {
    /// Returns `None` for malformed input.
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let Ok(([], fields)) = parse_x509_certificate(der) else { return None };
        Some(Self {
            der: der.to_vec().into(),
            x509: X509::from_der(der).ok()?,
            subject: fields.subject().as_raw().to_vec(),
            issuer: fields.issuer().as_raw().to_vec(),
        })
    }

    pub(crate) fn fields(&self) -> X509Certificate<'_> {
        parse_x509_certificate(&self.der).expect("`parse` has accepted the same bytes").1
    }

    /// The last common name of the subject, as in Go, or an empty string.
    pub(crate) fn common_name(&self) -> String {
        let entry = self.x509.subject_name().entries_by_nid(Nid::COMMONNAME).last();
        entry.and_then(|entry| entry.data().to_string().ok()).unwrap_or_default()
    }

    pub(crate) fn quoted_subject(&self) -> String {
        quote(&self.fields().subject().to_string())
    }

    pub(crate) fn quoted_issuer(&self) -> String {
        quote(&self.fields().issuer().to_string())
    }

    pub(crate) fn validity(&self) -> (OffsetDateTime, OffsetDateTime) {
        let fields = self.fields();
        let convert = |time: ASN1Time| time.to_datetime();
        (convert(fields.validity().not_before), convert(fields.validity().not_after))
    }

    /// Checks only the signature, not whether `issuer` may sign certificates.
    pub(crate) fn is_signed_by(&self, issuer: &Self) -> bool {
        issuer.x509.public_key().and_then(|key| self.x509.verify(&key)).unwrap_or(false)
    }

    /// The DNS names and IP addresses among the subject alternative names.
    pub(crate) fn hosts(&self) -> Vec<Host> {
        let fields = self.fields();
        let Ok(Some(names)) = fields.subject_alternative_name() else { return Vec::new() };
        let hosts = names.value.general_names.iter().filter_map(|name| match *name {
            GeneralName::DNSName(name) => Some(Host::Name(name.to_owned())),
            GeneralName::IPAddress(bytes) => ip_address(bytes).map(Host::Address),
            _ => None,
        });
        hosts.collect()
    }

    /// The hosts, as the object of "it lists" in a message.
    pub(crate) fn quoted_hosts(&self) -> String {
        let hosts: Vec<_> = self.hosts().iter().map(ToString::to_string).collect();
        if hosts.is_empty() {
            return "no host, and its common name does not count".to_owned();
        }
        quote(&hosts.join(", "))
    }
}

/// A host that a certificate is valid for.
#[derive(Debug)]
pub(crate) enum Host {
    Name(String),
    Address(IpAddr),
}

impl Host {
    /// Matches `host` by the rules of Go's `crypto/x509`. OpenSSL and webpki are not used because
    /// they reject short wildcards such as `*.etcd`, which are common for Kubernetes services.
    pub(crate) fn matches(&self, host: &str) -> bool {
        match (self, host.parse::<IpAddr>()) {
            (Self::Address(own), Ok(address)) => own.to_canonical() == address.to_canonical(),
            (Self::Name(pattern), Err(_)) => {
                let relative = host.strip_suffix('.').unwrap_or(host);
                match (pattern.strip_prefix("*."), relative.split_once('.')) {
                    (Some(domain), Some((_, parent))) => domain.eq_ignore_ascii_case(parent),
                    _ => [host, relative].iter().any(|name| pattern.eq_ignore_ascii_case(name)),
                }
            }
            _ => false,
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => write!(f, "DNS:{name}"),
            Self::Address(address) => write!(f, "IP:{address}"),
        }
    }
}

pub(crate) fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Shortens and escapes untrusted text for a log line.
pub(crate) fn quote(text: &str) -> String {
    format!("{:?}", text.chars().take(QUOTED_CHARS_MAX).collect::<String>())
}
