//! Row encoding for state that does not come from this log, such as a backup or an etcd database.
//!
//! It lives in this crate because a restore must write rows as [`crate::Kv::load`] reads them, and
//! a backup must read them as they are stored.

use bytes::Bytes;
use kvraft_base::{DecodeError, LeaseId, Position, Records, Revision, TableId, TableOp, mix};

use crate::{
    state::leases::{self, LeaseTime},
    types::{
        key_value::{Fields, take_bytes},
        meta::Meta,
        rev_key::RevKey,
        version::{StateError, Versions},
    },
};

/// The state's scalar values that backup and restore need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateHeader {
    /// The last entry applied.
    pub applied: Position,
    /// The store's revision.
    pub revision: Revision,
    /// The revision of the last compaction, or -1 if there was none, as in etcd.
    pub compacted: Revision,
}

impl StateHeader {
    /// Reads the values from a table. An empty table yields those of an empty store.
    ///
    /// # Errors
    /// [`StateError`].
    pub fn read(records: &dyn Records) -> Result<Self, StateError> {
        let meta = Meta::load(records, Versions::OF_BUILD)?.unwrap_or(Meta::FRESH);
        let revision = Revision(meta.revision);
        let compacted = Revision(meta.compacted);
        Ok(Self { applied: meta.applied, revision, compacted })
    }

    /// Reads a table's founding id, which is 0 if it has none yet.
    ///
    /// # Errors
    /// [`StateError`].
    pub fn read_founding(records: &dyn Records) -> Result<u64, StateError> {
        Ok(Meta::load(records, Versions::OF_BUILD)?.map_or(0, |meta| meta.founding))
    }

    /// Reads a table's cluster version.
    ///
    /// # Errors
    /// [`StateError`].
    pub fn read_version(records: &dyn Records) -> Result<u32, StateError> {
        Ok(Meta::load(records, Versions::OF_BUILD)?.unwrap_or(Meta::FRESH).cluster_version)
    }

    /// The rows that make `start` a table's revision, and compact all its history.
    ///
    /// # Errors
    /// [`StateError`].
    pub fn raised_rows(records: &dyn Records, start: Revision) -> Result<[TableOp; 2], StateError> {
        let meta = Meta::load(records, Versions::OF_BUILD)?.unwrap_or(Meta::FRESH);
        assert!(meta.revision < start.0, "the revision never decreases");
        Ok(Meta { revision: start.0, compacted: start.0, ..meta }.ops())
    }

    /// The founding id that [`Self::rows`] derives from `seed`.
    #[must_use]
    pub fn founding_id(seed: u64) -> u64 {
        mix(seed) | 1
    }

    /// The rows for a new state at the newest cluster version. `seed` determines the founding id
    /// and must be the same on all servers of the cluster.
    #[must_use]
    pub fn rows(self, seed: u64) -> [TableOp; 2] {
        self.rows_at(seed, Versions::OF_BUILD.newest)
    }

    /// As [`Self::rows`], at this cluster version.
    #[must_use]
    pub fn rows_at(self, seed: u64, cluster_version: u32) -> [TableOp; 2] {
        let meta = Meta {
            applied: self.applied,
            revision: self.revision.0,
            compacted: self.compacted.0,
            cluster_version,
            founding: Self::founding_id(seed),
            ..Meta::FRESH
        };
        meta.ops()
    }
}

/// A decoded record row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// Revision of its transaction.
    pub revision: Revision,
    /// The sub-revision within the transaction.
    pub sub: u32,
    /// Whether it deleted the key.
    pub is_tombstone: bool,
    /// The key.
    pub key: &'a [u8],
    /// The attached lease, or [`LeaseId::NONE`].
    pub lease: LeaseId,
}

impl<'a> Record<'a> {
    /// Decodes a row of [`TableId::Records`] or of etcd's `key` bucket.
    ///
    /// # Errors
    /// [`DecodeError`] if the row is invalid.
    pub fn decode(row_key: &[u8], row: &'a [u8]) -> Result<Self, DecodeError> {
        let rev = RevKey::decode(row_key)?;
        let Fields { key, lease, .. } = Fields::of_record(rev, row)?;
        let RevKey { main, sub, tombstone } = rev;
        Ok(Self { revision: Revision(main), sub, is_tombstone: tombstone, key, lease })
    }
}

/// The identity of a damaged record, as far as it is readable. Any field may contain the damage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRecordName {
    /// The revision of the change.
    pub revision: Option<Revision>,
    /// Whether it deleted the key.
    pub is_tombstone: bool,
    /// The key.
    pub key: Option<Bytes>,
}

impl DamagedRecordName {
    /// Identifies a damaged record as far as possible: takes the revision from `row_key`, and the
    /// key from the first protobuf field of `row`.
    #[must_use]
    pub fn guess(row_key: &[u8], row: &[u8]) -> Self {
        /// The protobuf tag of the key.
        const KEY_TAG: u8 = 0x0a;
        let rev = RevKey::decode(row_key).ok();
        let key = row.strip_prefix(&[KEY_TAG]).and_then(|mut rest| take_bytes(&mut rest).ok());
        Self {
            revision: rev.map(|rev| Revision(rev.main)),
            is_tombstone: rev.is_some_and(|rev| rev.tombstone),
            key: key.map(Bytes::copy_from_slice),
        }
    }
}

/// The row key of the change at `revision` and sub-revision `sub`.
#[must_use]
pub fn record_key(revision: Revision, sub: u32, is_tombstone: bool) -> Bytes {
    RevKey { main: revision.0, sub, tombstone: is_tombstone }.encode()
}

/// The row of a lease.
#[must_use]
pub fn lease_row(lease: LeaseId, time: LeaseTime) -> TableOp {
    let key = leases::row_key(lease);
    let value = leases::encode(time);
    TableOp::Put { table: TableId::Leases, key, value }
}

/// Decodes the row of a lease.
///
/// # Errors
/// [`DecodeError`].
pub fn read_lease_row(key: &[u8], value: &[u8]) -> Result<(LeaseId, LeaseTime), DecodeError> {
    leases::decode(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
}
