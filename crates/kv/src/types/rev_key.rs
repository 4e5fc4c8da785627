//! The key of a record in the table: etcd's backend key.
//!
//! ```text
//! offset  size  field
//!      0     8  main revision, big-endian
//!      8     1  '_'
//!      9     8  sub-revision, big-endian
//!     17     1  't' if the record is a tombstone, else absent
//! ```
//! Big-endian, unlike our own formats, so that the table's order is the order of changes.

use bytes::{Bytes, BytesMut};
use kvraft_base::DecodeError;
use serde::{Deserialize, Serialize};

use crate::types::codec::unknown;

/// Identifies one change by its transaction's main revision and its sub-revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct RevKey {
    /// Revision of the transaction. At least 2.
    pub(crate) main: i64,
    /// The change's index within the transaction, from 0.
    pub(crate) sub: u32,
    /// Whether the change deleted the key.
    pub(crate) tombstone: bool,
}

impl RevKey {
    pub(crate) fn encode(self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(SIZE_BYTES + usize::from(self.tombstone));
        self.encode_to(&mut bytes);
        bytes.freeze()
    }

    /// Encodes many keys into one allocation.
    pub(crate) fn encode_all(revs: impl ExactSizeIterator<Item = Self>) -> Vec<Bytes> {
        let mut bytes = BytesMut::with_capacity(revs.len() * (SIZE_BYTES + 1));
        let encode = |rev: Self| {
            rev.encode_to(&mut bytes);
            bytes.split().freeze()
        };
        revs.map(encode).collect()
    }

    pub(crate) fn encode_to(self, bytes: &mut BytesMut) {
        self.with_encoded(|key| bytes.extend_from_slice(key));
    }

    /// Calls `access` with the encoded key, without allocating.
    pub(crate) fn with_encoded<R>(self, access: impl FnOnce(&[u8]) -> R) -> R {
        let mut key = [b't'; SIZE_BYTES + 1];
        key[..8].copy_from_slice(&self.main.to_be_bytes());
        key[8] = b'_';
        key[9..SIZE_BYTES].copy_from_slice(&u64::from(self.sub).to_be_bytes());
        access(&key[..SIZE_BYTES + usize::from(self.tombstone)])
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let Some((head, tail)) = bytes.split_first_chunk::<SIZE_BYTES>() else {
            let missing = SIZE_BYTES - bytes.len();
            return Err(DecodeError::Short { what: "revision of a record", missing });
        };
        let main = big_endian(&head[..8]);
        let separator = head[8];
        let sub = big_endian(&head[9..]);
        if separator != b'_' {
            return Err(unknown("revision separator", separator));
        }
        let tombstone = match tail {
            [] => false,
            [b't'] => true,
            other => return Err(DecodeError::Trailing { count: other.len() }),
        };
        let main = i64::try_from(main).map_err(|_| unknown("main revision", main))?;
        let sub = u32::try_from(sub).map_err(|_| unknown("sub-revision", sub))?;
        Ok(Self { main, sub, tombstone })
    }
}

pub(crate) fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

const SIZE_BYTES: usize = 17;
