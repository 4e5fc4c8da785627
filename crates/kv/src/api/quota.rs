//! A storage quota as responses report it, and the limits on quotas.

use serde::{Deserialize, Serialize};

use crate::api::request_error::RequestError;

/// The maximum number of quotas.
pub const QUOTA_COUNT_MAX: usize = 1024;

/// The maximum length of a quota's prefix.
pub const QUOTA_PREFIX_SIZE_BYTES_MAX: usize = 1024;

/// The limit and usage of one prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Quota {
    /// The limit, in bytes.
    pub size_bytes_max: u64,
    /// The size of the live records under the prefix, in bytes.
    pub used_bytes: u64,
}

/// Validates the prefix of a quota.
pub(crate) fn check_prefix(prefix: &[u8]) -> Result<(), RequestError> {
    let is_valid = (1..=QUOTA_PREFIX_SIZE_BYTES_MAX).contains(&prefix.len());
    if is_valid { Ok(()) } else { Err(RequestError::InvalidQuotaPrefix) }
}
