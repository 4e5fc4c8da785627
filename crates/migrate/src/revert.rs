//! Returns a range of keys on a running cluster to an earlier state.
//!
//! `kvraft-keyspace` implements the revert. This module adds backups as a source.

use std::path::Path;

use anyhow::{Result, ensure};
use bytes::Bytes;
use kvraft_client::proto::mvccpb::KeyValue;
pub(crate) use kvraft_keyspace::SavedState;
pub use kvraft_keyspace::revert::{Note, Options, Outcome, Revert, Source};
use kvraft_keyspace::{
    PAGE_SIZE_BYTES,
    deletions::{Deletions, SavedSearch},
    prefix_bounds,
};
use prost::Message as _;

use crate::{
    Reporter,
    advice::{Command, Request},
    records::{self, KeyRange, LatestRows, SortedRows},
    restore::RestorePoint,
};

/// One state of a backup, sorted by key in a temporary file.
#[derive(Debug)]
pub struct Backup {
    rows: SortedRows,
    range: KeyRange,
    revision: i64,
}

impl Backup {
    /// Opens a backup or a continuous backup at `point`, or at its latest revision. Blocks while it
    /// copies that state into the system's temporary directory.
    pub fn open(path: &Path, point: Option<RestorePoint>, reporter: &dyn Reporter) -> Result<Self> {
        Self::open_range(path, point, &prefix_bounds(&Bytes::new()), reporter)
    }

    /// As [`Self::open`], but copies only one range. `key` and `range_end` work as in etcd.
    pub fn open_range(
        path: &Path,
        point: Option<RestorePoint>,
        (key, range_end): &(Bytes, Bytes),
        reporter: &dyn Reporter,
    ) -> Result<Self> {
        let range = KeyRange::new(key, range_end);
        let mut latest = LatestRows::new()?;
        let request = Request { command: Command::Revert, path, point };
        let revisions =
            records::read(request, &range, reporter, &mut |key, row| latest.set(key, row))?;
        Ok(Self { rows: latest.finish()?, range, revision: *revisions.end() })
    }

    /// Rejects keys that were not copied, because a revert would take them for new keys.
    fn select(&self, key: &[u8], range_end: &[u8]) -> Result<KeyRange> {
        let range = KeyRange::new(key, range_end);
        ensure!(self.range.covers(&range), "the backup was opened for a smaller range of keys");
        Ok(range)
    }
}

/// Finds the deletions in a range that a revert from the backup at `path` can undo. Blocks while it
/// reads the backup's whole history.
pub fn find_deletions(
    path: &Path,
    bounds: &(Bytes, Bytes),
    namespace: Option<&str>,
    reporter: &dyn Reporter,
) -> Result<Deletions> {
    let mut search = SavedSearch::new(bounds.clone(), namespace);
    let request = Request { command: Command::Revert, path, point: None };
    let oldest = records::read_history(request, reporter, &mut |record, row| {
        if !search.covers(record.key) {
            return Ok(());
        }
        match record.is_tombstone {
            true => search.on_delete(record.key, record.revision.0),
            false => search.on_put(record.key, &KeyValue::decode(row)?.value, record.revision.0),
        }
        Ok(())
    })?;
    Ok(search.finish(oldest.0))
}

impl SavedState for Backup {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn count(&self, key: &[u8], range_end: &[u8]) -> Result<u64> {
        let mut count = 0;
        self.rows.scan(&self.select(key, range_end)?, &mut |_, _| {
            count += 1;
            Ok(true)
        })?;
        Ok(count)
    }

    fn page(&self, key: &[u8], range_end: &[u8]) -> Result<(Vec<KeyValue>, bool)> {
        let mut page = Vec::new();
        let mut size_bytes = 0;
        self.rows.scan(&self.select(key, range_end)?, &mut |_, row| {
            page.push(KeyValue::decode(row)?);
            size_bytes += row.len() + size_of::<KeyValue>();
            Ok(size_bytes < PAGE_SIZE_BYTES)
        })?;
        Ok((page, size_bytes >= PAGE_SIZE_BYTES))
    }
}
