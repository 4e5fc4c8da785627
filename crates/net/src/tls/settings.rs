//! The TLS settings of one side of a connection.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use time::OffsetDateTime;
use tokio_rustls::rustls;

use crate::tls::{
    files::read_certificates,
    self_check::expires_soon,
    versions::{TlsParameters, TlsVersion},
};

/// Certificates, keys and requirements for the other side. All files are in PEM; a revocation list
/// may also be in DER.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// The certificate of this side, followed by its intermediate CAs. A server needs one.
    pub cert_file: Option<PathBuf>,
    /// The private key of that certificate.
    pub key_file: Option<PathBuf>,
    /// The trusted CAs. A server that has them requires client certificates. A client without them
    /// trusts the CAs of the system.
    pub trusted_ca_file: Option<PathBuf>,
    /// One or more certificate revocation lists.
    pub crl_file: Option<PathBuf>,
    /// The common names that the other side's certificate may have. Empty allows any.
    pub allowed_cn: Vec<String>,
    /// For a peer port: admit a certificate regardless of the hosts that it names.
    pub skip_client_san_verification: bool,
    /// For a server without a certificate: generate one at start. It protects against
    /// eavesdropping, but not against impersonation.
    pub self_signed: bool,
    /// The enabled cipher suites, by etcd's names. Empty enables all supported ones. A list without
    /// a TLS 1.3 suite enables all TLS 1.3 suites.
    pub cipher_suites: Vec<String>,
    /// The oldest enabled version.
    pub min_version: Option<TlsVersion>,
    /// The newest enabled version.
    pub max_version: Option<TlsVersion>,
    /// DANGER: trust any server. An attacker on the network can then read and change everything.
    pub skip_verify: bool,
}

/// Why TLS settings cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {path}: {why}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        why: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{path}: {why}")]
    Content {
        /// The file.
        path: PathBuf,
        /// The problem.
        why: String,
    },
    /// There is a certificate without its key, or a key without its certificate.
    #[error("a certificate file and a key file must be set together")]
    Half,
    /// A server has no certificate.
    #[error("a server with TLS needs a certificate and its key")]
    Nothing,
    /// There is a revocation list, but no trusted CA.
    #[error("a revocation list requires a trusted CA to verify its signature")]
    NoCa,
    /// A server has allowed common names, but no trusted CA.
    #[error("allowed common names need a trusted CA: without one, certificates are not verified")]
    AllowedNamesWithoutCa,
    /// The cipher suite is unknown or insecure.
    #[error("the cipher suite {name:?} is not supported. The supported suites are: {known}")]
    CipherSuite {
        /// The given name.
        name: String,
        /// The supported names.
        known: String,
    },
    /// The TLS version is unknown or insecure.
    #[error("{0:?} is not supported: use TLS1.2 or TLS1.3")]
    Version(String),
    /// No version in the configured range has an enabled cipher suite.
    #[error("no version of TLS satisfies both the version range and the cipher suites")]
    NoVersion,
    /// An error of the TLS library.
    #[error(transparent)]
    Library(#[from] rustls::Error),
}

impl TlsSettings {
    /// Whether a server with these settings uses TLS.
    #[must_use]
    pub fn is_server_secure(&self) -> bool {
        self.cert_file.is_some() || self.self_signed
    }

    /// Whether a certificate in `cert_file` names a CA in `ca_file` as its issuer. Signatures are
    /// not verified.
    #[must_use]
    pub fn is_signed_by(&self, ca_file: &Path) -> bool {
        let certificates = |path| read_certificates(path).unwrap_or_default();
        let own = self.cert_file.as_deref().map(certificates).unwrap_or_default();
        certificates(ca_file).iter().any(|ca| own.iter().any(|own| own.issuer == ca.subject))
    }

    /// Checks that the certificates in `cert_file` stay valid for `notice`, or have more than a
    /// tenth of their lifetime left.
    ///
    /// # Errors
    /// [`TlsError`], with the date of expiry.
    pub fn check_expiry(&self, notice: Duration) -> Result<(), TlsError> {
        let Some(path) = &self.cert_file else { return Ok(()) };
        let now = OffsetDateTime::now_utc();
        let periods = read_certificates(path)?.into_iter().map(|it| it.validity());
        match periods.filter(|period| expires_soon(*period, now, notice)).map(|it| it.1).min() {
            Some(end) => {
                let verb = if end <= now { "has expired" } else { "expires" };
                Err(TlsError::content(path, format!("the certificate {verb} on {}", end.date())))
            }
            None => Ok(()),
        }
    }

    /// Checks versions and cipher suites. Reads no file.
    ///
    /// # Errors
    /// [`TlsError`], which lists the supported values.
    pub fn check_versions(&self) -> Result<(), TlsError> {
        TlsParameters::new(self).map(drop)
    }
}

impl TlsError {
    pub(crate) fn content(path: &Path, why: impl Into<String>) -> Self {
        Self::Content { path: path.to_path_buf(), why: why.into() }
    }
}
