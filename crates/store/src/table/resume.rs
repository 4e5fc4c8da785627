//! Resumes an interrupted snapshot transfer, also from another sender or at a later position.
//!
//! A record never changes, so the receiver keeps the records that it has received in `table.part`.
//! It reports how far they reach, and the sender then lists its own records up to there by key and
//! checksum only. The receiver removes those that are not listed, which a compaction has dropped in
//! the meantime. All other tables are sent again.
//!
//! Invariants:
//! - a resumed import has exactly the sender's rows, or fails;
//! - `table.part` is durably removed before any of its segments, except by its own commits;
//! - its segments are not the table's.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvraft_base::{Damage, Disk, DiskError, Records, TableId, TableOp};

use super::{
    Store, Table,
    records::{SegmentList, record_checksum, successor},
    temp::TEMP_OPTIONS,
};
use crate::{
    error::{ImportError, TableError, found},
    options::Options,
};

pub(crate) const PARTIAL_PATH: &str = "table.part";

/// The number of rows removed per commit. Bounds memory use.
const REMOVAL_COUNT_MAX: usize = 64 * 1024;

/// A row of a snapshot.
pub(super) enum Row {
    Full(TableOp),
    /// A record whose value the receiver already has.
    Held {
        key: Bytes,
        checksum: u32,
    },
}

/// The key range of the records that were kept from an interrupted snapshot transfer, and that the
/// current transfer has not reached yet.
#[derive(Debug)]
pub(super) struct Held {
    next: Bytes,
    last: Bytes,
}

/// Durably removes `table.part`, but not its segments.
pub(crate) fn remove_partial(disk: &dyn Disk) -> Result<(), DiskError> {
    found(disk.remove(PARTIAL_PATH))?.map_or(Ok(()), |()| disk.sync_dir(""))
}

/// Opens `table.part` and removes all rows except the records. Returns `None` if the file is
/// missing or unusable.
pub(super) fn open_partial(
    disk: &dyn Disk,
    options: &Options,
    current: &Table,
) -> Result<Option<(Table, Held)>, TableError> {
    let Some(file) = found(disk.open(PARTIAL_PATH))? else { return Ok(None) };
    // A killed process may have left its last commit unsynced.
    file.sync()?;
    match try_open_partial(disk, options, current) {
        Err(TableError::Damage(Damage::Disk(error))) if error.operation != "read" => {
            Err(error.into())
        }
        opened => Ok(opened.ok().flatten()),
    }
}

fn try_open_partial(
    disk: &dyn Disk,
    options: &Options,
    current: &Table,
) -> Result<Option<(Table, Held)>, TableError> {
    let store = Store::open(disk, PARTIAL_PATH, &TEMP_OPTIONS)?;
    let mut table = Table::new(store, options).loaded()?;
    let lengths = |table: &Table| table.segments.as_ref().map(SegmentList::lengths);
    let own = lengths(&table).unwrap_or_default();
    let others = lengths(current).unwrap_or_default();
    let files = table.store.segments.files().clone().unwrap_or_default();
    let mut is_usable = table.has_segments();
    // Each segment must be complete, and its number must not have been reused by `current`.
    for (number, length) in &own {
        let size = files.get(number).map(|file| file.size()).transpose()?;
        is_usable &= size.is_some_and(|size| size >= *length) && !others.contains_key(number);
    }
    let last = table.view()?.last_record_key()?;
    let last = match last {
        Some(last) if is_usable => last,
        _ => {
            table.close()?;
            return Ok(None);
        }
    };
    // Only records are compared with the new snapshot. All other rows are sent again.
    for id in TableId::ALL.into_iter().filter(|id| *id != TableId::Records) {
        while remove_some(&mut table, id)? {}
    }
    Ok(Some((table, Held { next: Bytes::new(), last })))
}

/// Removes the first rows of a table, and returns whether it had any.
fn remove_some(table: &mut Table, id: TableId) -> Result<bool, TableError> {
    let mut keys = Vec::new();
    table.view()?.scan(id, &[], None, &mut |key, _| {
        keys.push(Bytes::copy_from_slice(key));
        if keys.len() < REMOVAL_COUNT_MAX {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    let has_rows = !keys.is_empty();
    remove(table, id, keys)?;
    Ok(has_rows)
}

fn remove(table: &mut Table, id: TableId, keys: Vec<Bytes>) -> Result<(), TableError> {
    let mut keys = keys.into_iter();
    if keys.len() > 0 {
        table.remove(id, &mut || keys.next(), usize::MAX)?;
    }
    Ok(())
}

impl Row {
    /// The key and checksum, if this is a record.
    fn record(&self) -> Option<(&Bytes, u32)> {
        match self {
            Self::Held { key, checksum } => Some((key, *checksum)),
            Self::Full(TableOp::Put { table: TableId::Records, key, value }) => {
                Some((key, record_checksum(key, value)))
            }
            Self::Full(_) => None,
        }
    }
}

impl Held {
    /// The greatest key kept from the earlier transfer, or `None` once the current transfer has
    /// passed it.
    pub(super) fn last(&self) -> Option<&Bytes> {
        Some(&self.last).filter(|last| self.next <= **last)
    }

    /// Compares a chunk's `rows` with the records kept from the earlier transfer. A kept record
    /// that the sender no longer lists is removed from `table`. A row that `table` already has is
    /// removed from `rows`.
    pub(super) fn reconcile(
        &mut self,
        table: &mut Table,
        rows: &mut Vec<Row>,
    ) -> Result<(), ImportError> {
        let Some(last_row) = rows.last() else { return Ok(()) };
        // Records after this chunk's last one may still be listed in a later chunk.
        let reach = last_row.record().map_or(&self.last, |(key, _)| key.min(&self.last));
        let end = successor(reach);
        let mut is_held = vec![false; rows.len()];
        let mut listed = rows.iter().map_while(Row::record).enumerate().peekable();
        while self.next < end {
            let mut skipped = Vec::new();
            let mut next = end.clone();
            let view = table.view().map_err(TableError::from)?;
            let scanned = view.scan_checksums(&self.next, &end, &mut |key, checksum| {
                // Remove in batches, to bound the memory for keys.
                if skipped.len() == REMOVAL_COUNT_MAX {
                    next = Bytes::copy_from_slice(key);
                    return ControlFlow::Break(());
                }
                while listed.next_if(|(_, (other, _))| &other[..] < key).is_some() {}
                match listed.next_if(|(_, (other, sum))| (&other[..], *sum) == (key, checksum)) {
                    Some((at, _)) => is_held[at] = true,
                    None => skipped.push(Bytes::copy_from_slice(key)),
                }
                ControlFlow::Continue(())
            });
            drop(view);
            scanned.map_err(TableError::from)?;
            remove(table, TableId::Records, skipped)?;
            self.next = next;
        }
        drop(listed);
        let mut is_held = is_held.into_iter();
        rows.retain(|_| is_held.next() == Some(false));
        Ok(())
    }
}
