//! Error messages for failed handshakes, which name the certificate, the cause and the fix.
//!
//! A message does not depend on the current time, so that the log can suppress repetitions.

use std::{
    fmt,
    io::{self, ErrorKind},
};

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use crate::tls::certificate::Certificate;

/// The kind of problem with a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// A field is invalid, or an algorithm or critical extension is not supported.
    Unsupported,
    /// The certificate or one of its CAs is outside its validity period.
    Expired,
    /// No chain leads to a trusted CA.
    UnknownCa,
    /// A CA of the chain was not permitted to issue the certificate.
    Constraint,
    /// The extended key usage excludes this role.
    Purpose,
    /// The certificate is for other hosts.
    Host,
    /// A peer's certificate names neither its source address nor a member's host.
    Source,
    /// The common name is not in the allow-list.
    CommonName,
    /// The certificate or one of its CAs is revoked.
    Revoked,
    /// The revocation list cannot be used, so the status is unknown.
    RevocationUnknown,
}

impl Reason {
    fn fix(self) -> &'static str {
        match self {
            Self::Unsupported => "reissue it without the unsupported feature",
            Self::Expired => "renew it (no restart is needed), or correct the clock",
            Self::UnknownCa => {
                "add its CA to the trusted CA file (trusted-ca-file, peer-trusted-ca-file or \
                 --cacert), or append the missing intermediate CA to its certificate file"
            }
            Self::Constraint => "issue it from a CA that is permitted to sign it",
            Self::Purpose => "reissue it with extendedKeyUsage=serverAuth,clientAuth",
            Self::Host => "add the host to its subjectAltName, or use a host that it lists",
            Self::Source => {
                "if it belongs to a server, add that address to its subjectAltName, or list the \
                 common names of all servers in peer-cert-allowed-cn. If that server was removed \
                 from the cluster, stop it"
            }
            Self::CommonName => "add the name to peer-cert-allowed-cn if this peer is a member",
            Self::Revoked => "issue a new certificate",
            Self::RevocationUnknown => "repair the list (no restart is needed)",
        }
    }

    /// Selects the alert that the other side receives.
    pub(crate) fn to_error(self) -> Error {
        Error::InvalidCertificate(match self {
            Self::Unsupported | Self::Constraint => CertificateError::BadEncoding,
            Self::Expired => CertificateError::Expired,
            Self::UnknownCa => CertificateError::UnknownIssuer,
            Self::Purpose => CertificateError::InvalidPurpose,
            Self::Host | Self::Source => CertificateError::NotValidForName,
            Self::CommonName | Self::RevocationUnknown => {
                CertificateError::ApplicationVerificationFailure
            }
            Self::Revoked => CertificateError::Revoked,
        })
    }
}

/// A certificate that was rejected.
#[derive(Clone, Debug)]
pub struct Rejection {
    /// The kind of problem.
    pub reason: Reason,
    pub(crate) description: String,
}

impl Rejection {
    /// `predicate` follows the certificate's name in the message, for example "is revoked".
    pub(crate) fn new(reason: Reason, certificate: &Certificate, predicate: &str) -> Self {
        let description = format!("certificate {} {predicate}", certificate.quoted_subject());
        Self { reason, description }
    }

    /// Like [`Rejection::new`], for a `culprit` that is `leaf` or one of its CAs.
    pub(crate) fn in_chain(
        reason: Reason,
        leaf: &Certificate,
        culprit: &Certificate,
        predicate: &str,
    ) -> Self {
        if leaf.der == culprit.der {
            return Self::new(reason, leaf, predicate);
        }
        let ca = culprit.quoted_subject();
        Self::new(reason, leaf, &format!("depends on the CA {ca}, which {predicate}"))
    }

    pub(crate) fn malformed() -> Self {
        let description = "a presented certificate has an encoding error".to_owned();
        Self { reason: Reason::Unsupported, description }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.description, self.reason.fix())
    }
}

impl std::error::Error for Rejection {}

/// Rewords the errors of rustls that operators commonly see. Other errors pass unchanged.
pub(crate) fn explain(error: io::Error) -> io::Error {
    const VERSIONS: &str = "compare tls-min-version, tls-max-version and cipher-suites";
    let text = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            "the other side uses plain text, but this connection requires TLS; use https:// and \
             certificates on both sides"
                .to_owned()
        }
        Some(Error::NoCertificatesPresented) => {
            "no client certificate was presented; configure the other side with a certificate \
             that a trusted CA has signed"
                .to_owned()
        }
        Some(Error::PeerIncompatible(detail)) => {
            format!("no common TLS version or algorithm ({detail:?}); {VERSIONS}")
        }
        Some(Error::AlertReceived(alert)) => {
            let meaning = match alert {
                AlertDescription::UnknownCA => {
                    "it does not trust the CA of our certificate; add that CA to its trusted CAs"
                }
                AlertDescription::CertificateRequired => {
                    "it requires a client certificate; configure one"
                }
                AlertDescription::CertificateExpired => {
                    "our certificate is expired or not yet valid; renew it"
                }
                AlertDescription::CertificateRevoked => "our certificate is revoked; replace it",
                AlertDescription::BadCertificate
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::CertificateUnknown
                | AlertDescription::AccessDenied => {
                    "it rejected our certificate; its log has the reason"
                }
                AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => VERSIONS,
                _ => "its log has the reason",
            };
            format!("the other side ended the TLS handshake (alert {alert:?}): {meaning}")
        }
        _ => return error,
    };
    io::Error::new(ErrorKind::InvalidData, text)
}
