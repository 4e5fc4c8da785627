//! Request limits as replicated state, so that all members accept the same requests.
//!
//! The row `limits` in [`TableId::Meta`] holds the request size and the operation count as `u32`.
//! Without the row, and before [`crate::VERSION_LIMITS`], etcd's defaults apply.

use bytes::Bytes;
use kvraft_base::{Damage, Index, Reader, Records, TableId, Writer, mix};

use crate::{api::limits::RequestLimits, state::overlay::Overlay, types::damage::undecodable};

const ROW_KEY: &[u8] = b"limits";

impl RequestLimits {
    /// Writes the row as part of the entry at `index`.
    pub(crate) fn store(self, index: Index, overlay: &mut Overlay) {
        let mut row = Writer::new();
        self.encode(&mut row);
        overlay.put(index, TableId::Meta, Bytes::from_static(ROW_KEY), row.finish());
    }

    pub(crate) fn load(records: &dyn Records) -> Result<Self, Damage> {
        let Some(row) = records.read(TableId::Meta, ROW_KEY)? else { return Ok(Self::DEFAULT) };
        let mut reader = Reader::new(row);
        let decoded = Self::decode(&mut reader).and_then(|it| reader.finish().map(|()| it));
        decoded.map_err(|error| undecodable("request limits", &error))
    }

    /// The limits' part of the state hash. It is 0 for the default limits, so that states of
    /// earlier cluster versions keep their hash.
    pub(crate) fn digest(self) -> u64 {
        if self == Self::DEFAULT {
            return 0;
        }
        mix(mix(self.size_bytes_max as u64) ^ self.txn_ops_max as u64)
    }
}
