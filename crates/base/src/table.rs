//! Types shared by the state machine and the table that stores its state.

use std::{collections::BTreeMap, ops::ControlFlow};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Position, disk::DiskError};

/// The tables of a store. Numbers are part of the file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TableId {
    /// 17-byte revision key → protobuf `KeyValue`, as in etcd's backend.
    Records = 0,
    /// Client id → session, with the results of its recent operations for deduplicating retries.
    Sessions = 1,
    /// Metadata, one value per key: the applied position, the configuration, the compaction state
    /// and the cluster version.
    Meta = 2,
    /// Lease id → its TTL.
    Leases = 3,
    /// Users, roles, and whether authentication is on.
    Auth = 4,
    /// The key index, stored as sorted runs (as in an LSM tree) and a manifest that lists them. It
    /// is derived from the `Records` table.
    Index = 5,
}

/// Key in [`TableId::Meta`] of the applied position: term then index, `u64` little-endian each.
pub const META_APPLIED: &[u8] = b"applied";
/// Key in [`TableId::Meta`] of the configuration at the applied position, encoded by
/// [`crate::Members::encode`]. Absent while the bootstrap configuration is in effect.
pub const META_MEMBERS: &[u8] = b"members";

impl TableId {
    /// All tables, in order.
    pub const ALL: [Self; 6] =
        [Self::Records, Self::Sessions, Self::Meta, Self::Leases, Self::Auth, Self::Index];
}

/// One change to a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TableOp {
    /// Set `key` to `value`.
    Put {
        /// The table to write to.
        table: TableId,
        /// Key within the table.
        key: Bytes,
        /// New value.
        value: Bytes,
    },
    /// Remove `key`; nothing happens if it is not there.
    Delete {
        /// The table to delete from.
        table: TableId,
        /// Key within the table.
        key: Bytes,
    },
}

impl TableOp {
    /// Bytes of key and value.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Put { key, value, .. } => key.len() + value.len(),
            Self::Delete { key, .. } => key.len(),
        }
    }
}

/// A batch of changes that becomes durable atomically: the state as of `applied`.
///
/// Invariant: `ops` includes an operation that writes `applied` to [`TableId::Meta`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The last entry whose effects are in the table once this is durable.
    pub applied: Position,
    /// The changes, in order.
    pub ops: Vec<TableOp>,
}

/// Data that was once durable is missing or unreadable. This is never treated as "not found": the
/// server must be rebuilt from a peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The key index references a record that the table lacks, or data failed its checksum.
    #[error("{what}: {detail}")]
    Lost {
        /// The affected file, table or record.
        what: String,
        /// Description of the damage.
        detail: String,
    },
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}

/// A callback for each row of a scan. It returns `Break` to stop the scan early.
pub type RowVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// A row of [`TableId::Records`] whose value is unreadable or fails its checksum.
#[derive(Clone, Debug)]
pub struct DamagedRow {
    /// The unverified bytes in the value's place, padded with zeroes to the intact value's size.
    pub remains: Vec<u8>,
    /// The CRC-32C of the intact value.
    pub checksum: u32,
    /// The error of reading the row.
    pub damage: Damage,
}

/// A [`RowVisitor`] that also receives damaged rows.
pub type CheckedRowVisitor<'a> =
    dyn FnMut(&[u8], Result<&[u8], DamagedRow>) -> ControlFlow<()> + 'a;

/// Read access to the checkpointed rows of the tables.
pub trait Records {
    /// Reads the value of `key`, if it exists.
    ///
    /// # Errors
    /// [`Damage`] when the data is corrupt or unreadable.
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage>;

    /// Visits the rows with `first <= key`, and `key < end` if there is an end, in key order.
    ///
    /// # Errors
    /// [`Damage`] when the data is corrupt or unreadable.
    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage>;

    /// Scans [`TableId::Records`], and visits a damaged row instead of failing if the damage is
    /// known to be confined to its value.
    ///
    /// # Errors
    /// [`Damage`] when other data is corrupt or unreadable.
    fn scan_past_damage(
        &self,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut CheckedRowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.scan(TableId::Records, first, end, &mut |key, row| visit(key, Ok(row)))
    }

    /// Reads the rows of [`TableId::Records`] with these keys, which should ascend. A row that is
    /// missing or unreadable is `None`. The others may be corrupt, so the caller must verify them.
    fn read_unverified(&self, keys: &[Bytes]) -> Vec<Option<Bytes>> {
        keys.iter().map(|key| self.read(TableId::Records, key).ok().flatten()).collect()
    }
}

/// Rows in memory, for tests that need no disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryTable(pub BTreeMap<(TableId, Bytes), Bytes>);

impl MemoryTable {
    /// Applies the changes of a checkpoint.
    pub fn commit(&mut self, checkpoint: Checkpoint) {
        for op in checkpoint.ops {
            match op {
                TableOp::Put { table, key, value } => self.0.insert((table, key), value),
                TableOp::Delete { table, key } => self.0.remove(&(table, key)),
            };
        }
    }
}

impl Records for MemoryTable {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        Ok(self.0.get(&(table, Bytes::copy_from_slice(key))).cloned())
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        let rows = self.0.range((table, Bytes::copy_from_slice(first))..);
        let mut rows =
            rows.take_while(|((of, key), _)| *of == table && end.is_none_or(|end| &key[..] < end));
        _ = rows.try_for_each(|((_, key), row)| visit(key, row));
        Ok(())
    }
}
