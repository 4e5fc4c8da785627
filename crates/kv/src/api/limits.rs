//! The limits on a request's size and on a transaction's operations.

use std::fmt;

use kvraft_base::{DecodeError, Reader, Writer, limits};
use serde::{Deserialize, Serialize};

use crate::types::codec::unknown;

/// etcd's `--max-request-bytes` and `--max-txn-ops`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RequestLimits {
    /// The maximum protobuf size of a write request; `1..=`[`limits::REQUEST_SIZE_BYTES_CEILING`].
    pub size_bytes_max: usize,
    /// The maximum number of a transaction's comparisons, or of operations in one branch;
    /// `1..=`[`limits::TXN_OPS_CEILING`].
    pub txn_ops_max: usize,
}

impl RequestLimits {
    /// etcd's defaults.
    pub const DEFAULT: Self =
        Self { size_bytes_max: limits::REQUEST_SIZE_BYTES_MAX, txn_ops_max: limits::TXN_OPS_MAX };

    /// Returns the higher value of each limit.
    #[must_use]
    pub fn max_each(self, other: Self) -> Self {
        Self {
            size_bytes_max: self.size_bytes_max.max(other.size_bytes_max),
            txn_ops_max: self.txn_ops_max.max(other.txn_ops_max),
        }
    }

    /// Returns by how much each limit exceeds its default: bytes, then operations.
    #[must_use]
    pub fn above_default(self) -> (usize, usize) {
        (
            self.size_bytes_max.saturating_sub(limits::REQUEST_SIZE_BYTES_MAX),
            self.txn_ops_max.saturating_sub(limits::TXN_OPS_MAX),
        )
    }

    /// Returns the size of the largest log entry that may be proposed under these limits.
    #[must_use]
    pub fn entry_size_bytes_max(self) -> usize {
        let (size_bytes, ops) = self.above_default();
        limits::ENTRY_SIZE_BYTES_MAX + size_bytes + ops * limits::TXN_OP_OVERHEAD_BYTES
    }

    /// Appends the encoding.
    pub fn encode(self, writer: &mut Writer) {
        writer.count(self.size_bytes_max).count(self.txn_ops_max);
    }

    /// Decodes limits.
    ///
    /// # Errors
    /// [`DecodeError`] if the input is truncated, or a limit is zero or above its ceiling.
    pub fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut read = |what, ceiling: usize| {
            let value = reader.u32(what)?;
            let limit = usize::try_from(value).ok().filter(|limit| (1..=ceiling).contains(limit));
            limit.ok_or_else(|| unknown(what, value))
        };
        Ok(Self {
            size_bytes_max: read("request size limit", limits::REQUEST_SIZE_BYTES_CEILING)?,
            txn_ops_max: read("transaction operation limit", limits::TXN_OPS_CEILING)?,
        })
    }
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl fmt::Display for RequestLimits {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "max-request-bytes={} max-txn-ops={}", self.size_bytes_max, self.txn_ops_max)
    }
}
