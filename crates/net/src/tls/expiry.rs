//! The expiry of certificates, for monitoring.

use std::{path::Path, time::Duration};

use time::OffsetDateTime;

use crate::tls::{certificate::Certificate, files::read_certificates, self_check::expires_soon};

/// How long before a certificate expires the warnings start.
pub const EXPIRY_NOTICE: Duration = Duration::from_hours(30 * 24);

/// The end of a certificate's validity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiry {
    /// Seconds since the Unix epoch.
    pub timestamp: i64,
    /// Whether at most [`EXPIRY_NOTICE`] and a tenth of the certificate's lifetime are left.
    pub is_near: bool,
}

impl Expiry {
    /// The expiry of a file that holds a chain, which is valid while all its certificates are.
    /// `None` if the file cannot be read.
    #[must_use]
    pub fn of_chain(path: &Path) -> Option<Self> {
        read_certificates(path).ok()?.iter().map(Self::of).min_by_key(Self::rank)
    }

    /// The expiry of a file of trusted CAs, which is usable while any of them is valid. `None` if
    /// the file cannot be read.
    #[must_use]
    pub fn of_authorities(path: &Path) -> Option<Self> {
        read_certificates(path).ok()?.iter().map(Self::of).max_by_key(Self::rank)
    }

    pub(crate) fn of(certificate: &Certificate) -> Self {
        let validity = certificate.validity();
        let is_near = expires_soon(validity, OffsetDateTime::now_utc(), EXPIRY_NOTICE);
        Self { timestamp: validity.1.unix_timestamp(), is_near }
    }

    /// Sorts the most urgent first.
    fn rank(&self) -> (bool, i64) {
        (!self.is_near, self.timestamp)
    }
}
