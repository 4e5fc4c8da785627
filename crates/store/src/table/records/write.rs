//! Decides where the records of a commit go, and moves records from plain redb rows to segments
//! once enough have accumulated.

use std::ops::ControlFlow;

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
        let (view, mut last, mut moved_bytes) = (self.view, self.list.state.boundary.clone(), 0);
        for row in view.range(PLAIN, &successor(&last))? {
            if moved_bytes >= size_bytes {
                return Ok(last);
            }
            let (key, value) = row?;
            let (key, value) = (key.value(), value.value());
            self.append(key, value, record_checksum(key, value))?;
            moved_bytes += key.len() + value.len() + ROW_OVERHEAD_BYTES;
            last = Bytes::copy_from_slice(key);
            self.changes.push(RowChange::delete(PLAIN, last.clone()));
        }
        self.list.tail_bytes = 0;
        Ok(last)
    }
}

/// Whether `ops` are puts with ascending keys after `after`, as those of a checkpoint are.
fn is_ascending<'a>(mut after: &'a [u8], mut ops: impl Iterator<Item = &'a TableOp>) -> bool {
    ops.all(|op| match op {
        TableOp::Put { key, .. } => std::mem::replace(&mut after, key) < &key[..],
        TableOp::Delete { .. } => false,
    })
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

    /// Plans the commit of `ops`.
    pub(in crate::table) fn plan_ops(&mut self, ops: &[TableOp]) -> Result<Plan, Damage> {
        let all_plain = || ops.iter().map(RowChange::from).collect::<Vec<_>>().into();
        let Some(list) = &mut self.segments else { return Ok(all_plain()) };
        let is_record = |op: &&TableOp| table_of(op) == TableId::Records;
        let records = ops.iter().filter(is_record);
        let size_bytes: usize = records.clone().map(TableOp::size_bytes).sum();
        let is_new = is_ascending(&list.state.boundary, records.clone());
        let was_migrating = list.is_migrating(self.sizes);
        let tail_bytes = list.tail_bytes.saturating_add(size_bytes as u64);
        if was_migrating {
            self.tail_growth_bytes += size_bytes + records.clone().count() * ROW_OVERHEAD_BYTES;
        }
        if is_new && (was_migrating || tail_bytes < self.sizes.tail_bytes()) {
            list.tail_bytes = tail_bytes;
            return Ok(all_plain());
        }
        let (plan, ()) = Edit::run(self, &self.view()?, |edit| {
            let last_plain = edit.view.last_key(PLAIN)?.unwrap_or_default();
            if is_new && is_ascending(&last_plain, records.clone()) {
                edit.move_tail(usize::MAX)?;
                for op in records {
                    if let TableOp::Put { key, value, .. } = op {
                        edit.append(key, value, record_checksum(key, value))?;
                    }
                }
                edit.list.head = edit.target;
                edit.changes.extend(ops.iter().filter(|op| !is_record(op)).map(RowChange::from));
                return Ok(());
            }
            // These ops replace or delete records, or are out of key order, so they cannot be
            // appended. Remove any old version from its block, and apply them to the plain redb
            // rows.
            for TableOp::Put { key, .. } | TableOp::Delete { key, .. } in records {
                edit.remove(key)?;
            }
            edit.list.tail_bytes = tail_bytes;
            edit.changes.extend(ops.iter().map(RowChange::from));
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
