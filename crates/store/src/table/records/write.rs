//! Decides where the records of a commit go, and moves records from plain redb rows to segments
//! once enough have accumulated.

use std::{borrow::Borrow, ops::ControlFlow};

use bytes::Bytes;
use kvraft_base::{Damage, TableId, TableOp};

use super::{Plan, SegmentList, Sizes, block::record_checksum, edit::Edit, read::PLAIN, successor};
use crate::{
    error::TableError,
    table::{
        Table, TableView,
        changes::{RowChange, RowTable, table_of},
    },
};

/// Bytes counted for each row, on top of its size, against the size limit of [`Table::remove`] and
/// [`Table::migrate`].
const ROW_OVERHEAD_BYTES: usize = 64;

/// The most bytes that one call of [`Table::migrate`] moves to catch up with the records committed
/// since the previous call.
const CATCH_UP_BYTES_MAX: usize = 32 << 20;

impl SegmentList {
    /// Sets `tail_bytes` by scanning the newest records, which are still plain redb rows. Stops
    /// early once their size reaches the threshold for migrating them to segments.
    pub(super) fn measure_tail(&mut self, view: &TableView, sizes: Sizes) -> Result<(), Damage> {
        self.tail_bytes = 0;
        view.scan_rows(PLAIN, &successor(&self.state.boundary), None, &mut |key, value| {
            self.tail_bytes += (key.len() + value.len()) as u64;
            if self.is_migrating(sizes) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })
    }

    fn is_migrating(&self, sizes: Sizes) -> bool {
        self.tail_bytes >= sizes.tail_bytes()
    }
}

impl Edit<'_> {
    /// Moves about `size_bytes` of the oldest records of the tail from plain redb rows to a
    /// segment. Returns the last key moved.
    fn move_tail(&mut self, size_bytes: usize) -> Result<Bytes, Damage> {
        let view = self.view;
        let mut last = self.list.state.boundary.clone();
        let mut moved_bytes = 0;
        for row in view.range(PLAIN, &successor(&last))? {
            if moved_bytes >= size_bytes {
                return Ok(last);
            }
            let (key, value) = row?;
            let key = key.value();
            let value = value.value();
            self.append(key, value, record_checksum(key, value))?;
            moved_bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
            last = Bytes::copy_from_slice(key);
            self.changes.push(RowChange::delete(PLAIN, last.clone()));
        }
        self.list.tail_bytes = 0;
        Ok(last)
    }
}

/// A summary of the records among a commit's operations.
#[derive(Default)]
struct RecordSummary {
    count: usize,
    size_bytes: usize,
    first: Option<Bytes>,
    /// Whether a record is deleted, or does not follow the previous one in key order.
    is_irregular: bool,
}

impl RecordSummary {
    fn of(ops: impl Iterator<Item: Borrow<TableOp>>) -> Self {
        let mut summary = Self::default();
        let mut last = Vec::new();
        for op in ops.filter(|op| is_record(op.borrow())) {
            summary.count += 1;
            summary.size_bytes += op.borrow().size_bytes();
            match op.borrow() {
                TableOp::Put { key, .. } if key[..] > last[..] => {
                    summary.first.get_or_insert_with(|| key.clone());
                    key[..].clone_into(&mut last);
                }
                _ => summary.is_irregular = true,
            }
        }
        summary
    }

    /// Whether all are puts with ascending keys after `after`, as those of a checkpoint are.
    fn is_ascending(&self, after: &[u8]) -> bool {
        !self.is_irregular && self.first.as_deref().is_none_or(|first| first > after)
    }
}

fn is_record(op: &TableOp) -> bool {
    table_of(op) == TableId::Records
}

impl Table {
    /// Whether new records are stored in segments.
    #[must_use]
    pub fn has_segments(&self) -> bool {
        self.segments.is_some()
    }

    /// Stores records in segments from the next commit on. Older builds cannot read the table after
    /// that commit.
    ///
    /// # Errors
    /// [`Damage`] when the table is unreadable.
    pub fn enable_segments(&mut self) -> Result<(), Damage> {
        if !self.has_segments() {
            let mut list = SegmentList::default();
            list.measure_tail(&self.view()?, self.sizes)?;
            self.changes_due.push(list.state.to_change());
            self.segments = Some(list);
        }
        Ok(())
    }

    /// Whether records from before [`Table::enable_segments`] still have to be moved to segments.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.segments.as_ref().is_some_and(|list| list.is_migrating(self.sizes))
    }

    /// The number of records that are not in segments.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn unmigrated_count(&self) -> Result<u64, Damage> {
        self.view()?.row_count(PLAIN)
    }

    /// Moves about `size_bytes` of records into segments, but at least one.
    ///
    /// # Errors
    /// The same as [`Table::commit`], except that a table stays usable if there was no space for
    /// the segments: see [`Table::has_failed`].
    pub fn migrate(&mut self, size_bytes: usize) -> Result<(), TableError> {
        // Move more than was committed since the last call, so that the migration terminates.
        let catch_up = (2 * std::mem::take(&mut self.tail_growth_bytes)).min(CATCH_UP_BYTES_MAX);
        self.write(self.applied, |table| {
            let (plan, ()) = Edit::run(table, &table.view()?, |edit| {
                edit.move_tail(size_bytes.max(catch_up).max(1))?;
                edit.list.head = edit.target;
                Ok(())
            })?;
            Ok(plan)
        })
    }

    /// Plans the commit of `ops`, which must return the same operations in each call.
    pub(in crate::table) fn plan_ops<I: Iterator<Item: Borrow<TableOp>>>(
        &mut self,
        ops: impl Fn() -> I,
    ) -> Result<Plan, Damage> {
        let changes = || ops().map(|op| RowChange::from(op.borrow()));
        let all_plain = || changes().collect::<Vec<_>>().into();
        let Some(list) = &mut self.segments else { return Ok(all_plain()) };
        let records = RecordSummary::of(ops());
        let size_bytes = records.size_bytes;
        let is_new = records.is_ascending(&list.state.boundary);
        let was_migrating = list.is_migrating(self.sizes);
        let tail_bytes = list.tail_bytes.saturating_add(size_bytes as u64);
        if was_migrating {
            self.tail_growth_bytes += size_bytes + records.count * ROW_OVERHEAD_BYTES;
        }
        // New records stay in plain rows until they are worth a segment write and its sync.
        if is_new && (was_migrating || tail_bytes < self.sizes.tail_bytes()) {
            list.tail_bytes = tail_bytes;
            return Ok(all_plain());
        }
        let (plan, ()) = Edit::run(self, &self.view()?, |edit| {
            let last_plain = edit.view.last_key(PLAIN)?.unwrap_or_default();
            if is_new && records.is_ascending(&last_plain) {
                // The older plain rows go first, because blocks are appended in key order.
                edit.move_tail(usize::MAX)?;
                let mut others = Vec::new();
                for op in ops() {
                    match op.borrow() {
                        TableOp::Put { table: TableId::Records, key, value } => {
                            edit.append(key, value, record_checksum(key, value))?;
                        }
                        other => others.push(RowChange::from(other)),
                    }
                }
                edit.list.head = edit.target;
                edit.changes.append(&mut others);
                return Ok(());
            }
            // These ops replace or delete records, or are out of key order, so they cannot be
            // appended. Remove any old version from its block, and apply them to the plain redb
            // rows.
            for op in ops().filter(|op| is_record(op.borrow())) {
                let (TableOp::Put { key, .. } | TableOp::Delete { key, .. }) = op.borrow();
                edit.remove(key)?;
            }
            edit.list.tail_bytes = tail_bytes;
            edit.changes.extend(changes());
            Ok(())
        })?;
        Ok(plan)
    }

    /// Plans [`Table::remove`].
    pub(in crate::table) fn plan_removal(
        &mut self,
        table: TableId,
        next: &mut dyn FnMut() -> Option<Bytes>,
        size_bytes: usize,
    ) -> Result<Plan, Damage> {
        // Let cleaning retry the segments that it skipped as damaged, because this removal may
        // delete their damaged records.
        self.cleaning.damaged.clear();
        let (plan, ()) = Edit::run(self, &self.view()?, |edit| {
            let mut removed_bytes = 0;
            while removed_bytes < size_bytes
                && let Some(key) = next()
            {
                removed_bytes += key.len() + ROW_OVERHEAD_BYTES;
                if table != TableId::Records || !edit.remove(&key)? {
                    let table = RowTable::State(table);
                    removed_bytes += edit.view.value_size(table, &key)?.unwrap_or(0);
                    edit.changes.push(RowChange::delete(table, key));
                }
            }
            Ok(())
        })?;
        Ok(plan)
    }
}
