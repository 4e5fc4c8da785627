//! Checksums a table's records while other work scans them, which saves a pass over the data.
//!
//! Invariant: each record is added at most once, in key order. If the work skips a record, the
//! checksum lacks it, so the verification fails.

use std::{cell::RefCell, ops::ControlFlow};

use bytes::Bytes;
use kvraft_base::{Damage, Records, RowVisitor, TableId, checksum, checksum_append};
use kvraft_kv::StateError;

use crate::{BackupError, KEY, Progress};

/// The CRC-32C of the records up to `last_key`, computed like etcd's `Hash`.
pub(super) struct RecordSum {
    sum: u32,
    last_key: Vec<u8>,
    is_cancelled: bool,
}

impl RecordSum {
    pub(super) fn new() -> Self {
        Self { sum: checksum(KEY.as_bytes()), last_key: Vec::new(), is_cancelled: false }
    }

    /// Runs `work` on `records`, and adds the new records that it scans.
    pub(super) fn observe<T>(
        &mut self,
        records: &dyn Records,
        progress: &mut Progress<'_>,
        work: impl FnOnce(&dyn Records) -> Result<T, StateError>,
    ) -> Result<T, BackupError> {
        let mut add = |key: &[u8], row: &[u8]| self.add(key, row, progress);
        let result = work(&Observed { records, observer: RefCell::new(&mut add) });
        // A cancellation ends the scans early, so the result must not be used.
        if self.is_cancelled || !progress(0) {
            return Err(BackupError::Cancelled);
        }
        Ok(result?)
    }

    /// Adds the remaining records, and returns the checksum.
    pub(super) fn finish(
        mut self,
        records: &dyn Records,
        progress: &mut Progress<'_>,
    ) -> Result<u32, BackupError> {
        let first = self.last_key.clone();
        records
            .scan(TableId::Records, &first, None, &mut |key, row| self.add(key, row, progress))?;
        if self.is_cancelled { Err(BackupError::Cancelled) } else { Ok(self.sum) }
    }

    fn add(&mut self, key: &[u8], row: &[u8], progress: &mut Progress<'_>) -> ControlFlow<()> {
        if key > self.last_key.as_slice() {
            key.clone_into(&mut self.last_key);
            self.sum = checksum_append(checksum_append(self.sum, key), row);
            self.is_cancelled |= !progress((key.len() + row.len()) as u64);
        }
        if self.is_cancelled { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

/// A table that also passes each scanned record to an observer.
struct Observed<'a> {
    records: &'a dyn Records,
    observer: RefCell<&'a mut RowVisitor<'a>>,
}

impl Records for Observed<'_> {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        self.records.read(table, key)
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.records.scan(table, first, end, &mut |key, row| {
            if table == TableId::Records {
                (self.observer.borrow_mut())(key, row)?;
            }
            visit(key, row)
        })
    }
}
