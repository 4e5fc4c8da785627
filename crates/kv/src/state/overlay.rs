//! Changes that are not in the table yet, queued per entry and readable by key.
//!
//! Invariants:
//! - there is one batch per applied entry, in ascending order, so a checkpoint is a prefix of the
//!   queue;
//! - reads check the overlay before the table. A record is found in the batch of its revision,
//!   because records never change. A session's row is found in the `view` map, which holds the
//!   newest value or deletion of every key that a queued batch touches;
//! - a compacted record may still be here or in the table, but readers go through the index, which
//!   no longer references it.
//!
//! The caller bounds the overlay by pausing entries while [`Overlay::size_bytes`] is too high.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::ControlFlow,
    sync::Arc,
};

use bytes::Bytes;
use kvraft_base::{Damage, Index, Position, Records, RowVisitor, TableId, TableOp};
use serde::{Deserialize, Serialize};

use crate::{
    state::rows::Rows,
    types::{indexed_change::IndexedChange, meta::Meta, rev_key::RevKey},
};

/// The changes of one entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) meta: Meta,
    /// The encoded configuration, if the entry was a configuration.
    pub(crate) members: Option<Bytes>,
    pub(crate) changes: TableChanges,
    pub(crate) size_bytes: usize,
}

/// An entry's changes to the tables.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct TableChanges {
    /// The records written.
    pub(crate) records: Rows,
    /// The operations on tables other than the table of records.
    pub(crate) ops: Vec<TableOp>,
}

impl TableChanges {
    pub(crate) fn count(&self) -> usize {
        self.records.count() + self.ops.len()
    }

    fn size_bytes(&self) -> usize {
        let ops: usize = self.ops.iter().map(|op| op.size_bytes() + OP_OVERHEAD_BYTES).sum();
        self.records.size_bytes() + ops
    }
}

/// A row's value after the newest batch that touches it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Slot {
    /// The entry that last touched the row.
    index: Index,
    /// `None` marks a deleted row.
    value: Option<Bytes>,
}

/// The changes that are not in the table yet: one batch per applied entry, and a map (`view`) from
/// each changed row to its newest value.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Overlay {
    batches: VecDeque<Arc<Batch>>,
    view: BTreeMap<TableId, BTreeMap<Bytes, Slot>>,
    /// The changes that the entry being applied has made so far.
    open: TableChanges,
    /// The records of the range tombstone that is being expanded. Its batch has none yet.
    #[serde(skip)]
    expanded: Rows,
    size_bytes: usize,
    /// The disk space that the tombstones in `batches` will take.
    #[serde(skip)]
    tombstones_disk_bytes: u64,
}

impl Overlay {
    /// Queues `row` at revision `main`, as the next record of the entry that is being applied.
    pub(crate) fn put_record(&mut self, main: i64, row: Bytes) -> IndexedChange {
        self.open.records.put(main, row)
    }

    /// Writes a tombstone for a key, as the next record of the entry that is being applied.
    pub(crate) fn delete_record(&mut self, main: i64, key: &[u8]) -> IndexedChange {
        self.open.records.delete(main, key)
    }

    /// Writes the next record of the range tombstone at revision `main`.
    pub(crate) fn expand_record(&mut self, main: i64, key: &[u8]) -> IndexedChange {
        self.expanded.delete(main, key)
    }

    /// Moves those records to their batch, and adds their `digest` to it and to all later batches.
    pub(crate) fn finish_expansion(&mut self, main: i64, digest: u64) {
        let mut records = std::mem::take(&mut self.expanded);
        records.close();
        self.size_bytes += records.size_bytes();
        self.tombstones_disk_bytes += records.tombstones_disk_bytes;
        let first = self.batch_index(main);
        let batch = Arc::make_mut(&mut self.batches[first]);
        assert!(batch.meta.revision == main, "the deletion is not checkpointed");
        assert!(batch.changes.records.count() == 0, "the deletion has no other records");
        batch.size_bytes += records.size_bytes();
        batch.changes.records = records;
        for batch in self.batches.range_mut(first..) {
            let meta = &mut Arc::make_mut(batch).meta;
            meta.changes_digest = meta.changes_digest.wrapping_add(digest);
        }
    }

    /// Sets a row, as part of the entry at `index` that is being applied.
    pub(crate) fn put(&mut self, index: Index, table: TableId, key: Bytes, value: Bytes) {
        let slot = Slot { index, value: Some(value.clone()) };
        self.view.entry(table).or_default().insert(key.clone(), slot);
        self.open.ops.push(TableOp::Put { table, key, value });
    }

    /// Removes a row, as part of the entry at `index` that is being applied.
    pub(crate) fn delete(&mut self, index: Index, table: TableId, key: Bytes) {
        self.view.entry(table).or_default().insert(key.clone(), Slot { index, value: None });
        self.open.ops.push(TableOp::Delete { table, key });
    }

    /// The changes of the entry that is being applied, except for its records.
    pub(crate) fn open_ops(&self) -> &[TableOp] {
        &self.open.ops
    }

    /// Completes the batch of the entry being applied. `meta` is the state after it.
    pub(crate) fn seal(&mut self, meta: Meta, members: Option<Bytes>) {
        if let Some(last) = self.batches.back() {
            assert!(last.meta.applied.index < meta.applied.index, "batches ascend");
        }
        let mut changes = std::mem::take(&mut self.open);
        changes.records.close();
        let members_size = members.as_ref().map_or(0, Bytes::len);
        let size_bytes = BATCH_OVERHEAD_BYTES + members_size + changes.size_bytes();
        self.size_bytes += size_bytes;
        self.tombstones_disk_bytes += changes.records.tombstones_disk_bytes;
        self.batches.push_back(Arc::new(Batch { meta, members, changes, size_bytes }));
    }

    /// The oldest batches that fit in `size_bytes_max`, but at least one if any exist.
    pub(crate) fn prefix(&self, size_bytes_max: usize) -> impl Iterator<Item = &Arc<Batch>> {
        let mut size_bytes = 0_usize;
        self.batches.iter().enumerate().map_while(move |(place, batch)| {
            size_bytes = size_bytes.saturating_add(batch.size_bytes);
            (place == 0 || size_bytes <= size_bytes_max).then_some(batch)
        })
    }

    /// Drops the batches up to and including `applied`, which are now in the table.
    pub(crate) fn drop_upto(&mut self, applied: Position) {
        while let Some(batch) = self.batches.pop_front_if(|b| b.meta.applied.index <= applied.index)
        {
            self.size_bytes -= batch.size_bytes;
            self.tombstones_disk_bytes -= batch.changes.records.tombstones_disk_bytes;
            for op in &batch.changes.ops {
                let (TableOp::Put { table, key, .. } | TableOp::Delete { table, key }) = op;
                let rows = self.view.get_mut(table).expect("a queued row is in the view");
                // A row that a later batch has changed again must stay in the view.
                if rows.get(key).is_some_and(|slot| slot.index <= applied.index) {
                    rows.remove(key);
                }
            }
        }
    }

    /// Reads a row's current value from the overlay, or else from the table.
    pub(crate) fn read(
        &self,
        records: &dyn Records,
        table: TableId,
        key: &[u8],
    ) -> Result<Option<Bytes>, Damage> {
        match self.view.get(&table).and_then(|rows| rows.get(key)) {
            Some(slot) => Ok(slot.value.clone()),
            None => records.read(table, key),
        }
    }

    /// Reads the record of a put.
    pub(crate) fn read_record(
        &self,
        records: &dyn Records,
        rev: RevKey,
    ) -> Result<Option<Bytes>, Damage> {
        // A revision after all batches belongs to the entry that is being applied.
        let rows = self.batches.get(self.batch_index(rev.main));
        let rows = rows.map_or(&self.open, |batch| &batch.changes);
        match rows.records.get(rev) {
            Some(row) => Ok(Some(row)),
            None => rev.with_encoded(|key| records.read(TableId::Records, key)),
        }
    }

    /// Visits the records from this revision and sub-revision on, in order, merging table and
    /// queue. Excludes those of the entry being applied. The visitor breaks to stop.
    /// `scan_table` visits the table's records from a row key on.
    pub(crate) fn scan_records(
        &self,
        scan_table: impl FnOnce(&[u8], &mut RowVisitor<'_>) -> Result<(), Damage>,
        (main, sub): (i64, u32),
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        let first = RevKey { main, sub, tombstone: false }.encode();
        let mut queued =
            self.records_from(main, sub).map(|(rev, row)| (rev.encode(), row)).peekable();
        let mut flow = ControlFlow::Continue(());
        scan_table(&first, &mut |key, value| {
            while let Some((key, row)) = queued.next_if(|(queued, _)| queued.as_ref() < key) {
                flow = visit(&key, &row);
                flow?;
            }
            // A record that was just checkpointed may be in both the queue and the table. Visit it
            // only once.
            drop(queued.next_if(|(queued, _)| queued.as_ref() == key));
            flow = visit(key, value);
            flow
        })?;
        for (key, row) in queued {
            if flow.is_break() {
                break;
            }
            flow = visit(&key, &row);
        }
        Ok(())
    }

    /// Iterates over the queued records from revision `main` and sub-revision `sub` on. Returns
    /// `None` if some records in that range may have been checkpointed, and so have left the queue.
    pub(crate) fn queued_from(
        &self,
        main: i64,
        sub: u32,
    ) -> Option<impl Iterator<Item = (RevKey, Bytes)>> {
        let first = self.batches.front()?;

        // A batch with records has created its revision, so the table ends one revision earlier.
        let checkpointed = first.meta.revision - i64::from(first.changes.records.count() > 0);
        (checkpointed < main).then(|| self.records_from(main, sub))
    }

    fn records_from(&self, main: i64, sub: u32) -> impl Iterator<Item = (RevKey, Bytes)> {
        self.batches.range(self.batch_index(main)..).flat_map(move |batch| {
            let first = if batch.meta.revision == main { sub } else { 0 };
            batch.changes.records.iter_from(first)
        })
    }

    /// The index of the first batch whose revision is at least `main`. If the records of `main` are
    /// queued, they are in that batch.
    fn batch_index(&self, main: i64) -> usize {
        // Each batch advances the revision by at most one, so `least` is a lower bound on the
        // index. It is usually exact, which saves the binary search.
        let first = self.batches.front().map_or(main, |batch| batch.meta.revision);
        let least = usize::try_from(main.saturating_sub(first)).unwrap_or(0);
        match self.batches.get(least) {
            Some(batch) if main <= batch.meta.revision => least,
            _ => self.batches.partition_point(|batch| batch.meta.revision < main),
        }
    }

    /// The disk space that the queued tombstones will take, including those of the entry that is
    /// being applied or expanded.
    pub(crate) fn tombstones_disk_bytes(&self) -> u64 {
        self.tombstones_disk_bytes
            + self.open.records.tombstones_disk_bytes
            + self.expanded.tombstones_disk_bytes
    }

    /// The bytes queued, including bookkeeping overhead and the records of an unfinished expansion.
    pub(crate) fn size_bytes(&self) -> usize {
        self.size_bytes + self.expanded.size_bytes()
    }
}

const BATCH_OVERHEAD_BYTES: usize = 256;
/// The memory overhead of a queued `TableOp`, including its entry in `Overlay::view`.
const OP_OVERHEAD_BYTES: usize = 160;
