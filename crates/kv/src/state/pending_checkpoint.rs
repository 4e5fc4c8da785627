//! The contents of a future checkpoint.
//!
//! One entry may delete millions of keys, so building rows can be slow. `MachineLane` therefore
//! hands over its queued batches unchanged, and `TableLane` converts them to rows.

use std::{collections::BTreeMap, sync::Arc};

use bytes::{Bytes, BytesMut};
use kvraft_base::{Checkpoint, META_MEMBERS, Position, TableId, TableOp};

use crate::state::overlay::{Batch, TableChanges};

/// The changes of whole entries that will be checkpointed together. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PendingCheckpoint {
    /// Invariant: at least one.
    batches: Vec<Arc<Batch>>,
}

impl PendingCheckpoint {
    /// Returns `None` if `batches` is empty.
    pub(crate) fn new(batches: Vec<Arc<Batch>>) -> Option<Self> {
        (!batches.is_empty()).then_some(Self { batches })
    }

    /// The last entry included.
    #[must_use]
    pub fn applied(&self) -> Position {
        self.last().meta.applied
    }

    /// The store's revision after the last entry.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.last().meta.revision
    }

    /// The cluster version after the last entry.
    #[must_use]
    pub fn cluster_version(&self) -> u32 {
        self.last().meta.cluster_version
    }

    /// The number of changes.
    #[must_use]
    pub fn change_count(&self) -> usize {
        self.changes().map(TableChanges::count).sum()
    }

    /// The bytes that these changes occupy in the overlay.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.batches.iter().map(|batch| batch.size_bytes).sum()
    }

    /// An estimate of the disk space that the checkpoint takes.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        let size_bytes = |changes: &TableChanges| {
            let ops: usize = changes.ops.iter().map(TableOp::size_bytes).sum();
            changes.records.size_bytes() + ops + changes.count() * ROW_OVERHEAD_BYTES
        };
        self.changes().map(size_bytes).sum::<usize>() as u64
    }

    /// Builds the checkpoint's rows. A row that changed several times appears once.
    #[must_use]
    pub fn checkpoint(&self) -> Checkpoint {
        let Checkpoint { applied, ops } = self.without_records();
        Checkpoint { applied, ops: self.records().chain(ops).collect() }
    }

    /// Builds all rows but the [records](Self::records).
    #[must_use]
    pub fn without_records(&self) -> Checkpoint {
        let mut rows: BTreeMap<(TableId, &Bytes), &TableOp> = BTreeMap::new();
        let mut members = None;
        for batch in &self.batches {
            for op in &batch.changes.ops {
                let (TableOp::Put { table, key, .. } | TableOp::Delete { table, key }) = op;
                rows.insert((*table, key), op);
            }
            members = batch.members.as_ref().or(members);
        }
        let meta = self.last().meta;
        let mut ops = Vec::from_iter(rows.into_values().cloned());
        ops.extend(meta.ops());
        ops.extend(members.map(|value| TableOp::Put {
            table: TableId::Meta,
            key: Bytes::from_static(META_MEMBERS),
            value: value.clone(),
        }));
        Checkpoint { applied: meta.applied, ops }
    }

    /// The written records, in row key order.
    pub fn records(&self) -> impl Iterator<Item = TableOp> {
        // Share one allocation among many keys.
        let mut keys = BytesMut::with_capacity(KEYS_SIZE_BYTES);
        self.changes().flat_map(|changed| changed.records.iter_from(0)).map(move |(rev, value)| {
            rev.encode_to(&mut keys);
            TableOp::Put { table: TableId::Records, key: keys.split().freeze(), value }
        })
    }

    fn changes(&self) -> impl Iterator<Item = &TableChanges> {
        self.batches.iter().map(|batch| &batch.changes)
    }

    fn last(&self) -> &Batch {
        self.batches.last().expect("a checkpoint has at least one batch")
    }
}

const ROW_OVERHEAD_BYTES: usize = 16;
const KEYS_SIZE_BYTES: usize = 16 << 10;
