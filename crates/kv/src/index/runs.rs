//! The key index on disk: immutable sorted runs in [`TableId::Index`].
//!
//! A run holds one [`RunEntry`] for each record in an interval of revisions, ordered by key and
//! then by revision. It is a B+ tree of blocks, followed by a Bloom filter. An entry has a delta of
//! +1 if it creates its key and -1 if it deletes it, and the tree keeps sums of the deltas. The
//! number of keys in a range is thus a difference of two prefix sums in each run.
//!
//! A row's key is the run's id and the block's number, both big-endian. The [`Manifest`] lists the
//! complete runs.
//!
//! Invariants:
//! - the runs are derived from the records, and differ between members;
//! - a missing or malformed block is damage, and never causes a panic.
//!
//! [`TableId::Index`]: kvraft_base::TableId::Index

mod block;
mod cache;
mod cursor;
mod entry;
mod filter;
mod manifest;
mod skip;
#[cfg(test)]
mod tests;
mod writer;

use bytes::Bytes;
use kvraft_base::{Damage, Records, TableId};

use self::{
    block::{Block, Malformed},
    entry::ChildRef,
};
pub(crate) use self::{
    block::{Target, common_prefix},
    cache::BlockCache,
    cursor::{RunCursor, Wanted},
    entry::RunEntry,
    manifest::{Manifest, Run},
    writer::RunWriter,
};
use crate::types::{damage::lost, span::Interval};

/// The largest value that fits in one 4 KiB page of the table together with its row key.
pub(crate) const BLOCK_SIZE_BYTES: usize = 4072;

pub(crate) fn row_key(run: u64, number: u32) -> [u8; 12] {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&run.to_be_bytes());
    key[8..].copy_from_slice(&number.to_be_bytes());
    key
}

pub(crate) fn total_size_bytes(runs: &[Run]) -> u64 {
    runs.iter().map(|run| run.size_bytes).sum()
}

/// Reads runs from the table through a cache.
#[derive(Clone, Copy)]
pub(crate) struct RunReader<'a> {
    pub(crate) records: &'a dyn Records,
    pub(crate) cache: &'a BlockCache,
}

impl RunReader<'_> {
    /// The newest entry of `target.key` that is not after `target`. `runs` are ordered oldest
    /// first.
    pub(crate) fn find(self, runs: &[Run], target: Target<'_>) -> Result<Option<RunEntry>, Damage> {
        if runs.is_empty() {
            return Ok(None);
        }
        let hash = filter::hash(target.key);
        for run in runs.iter().rev().filter(|run| run.first_revision <= target.main) {
            if self.may_contain(run, hash)?
                && let (_, Some(entry)) = self.descend(run, target)?
            {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// The number of keys in `keys` that the entries of `runs` create, minus the number that they
    /// delete.
    pub(crate) fn sum(self, runs: &[Run], keys: &Interval<'_>) -> Result<i64, Damage> {
        Ok(self.sum_before(runs, keys.end)?.wrapping_sub(self.sum_before(runs, Some(&keys.first))?))
    }

    /// The sum of the deltas of the entries before `end`, or of all entries.
    fn sum_before(self, runs: &[Run], end: Option<&[u8]>) -> Result<i64, Damage> {
        let mut sum = 0_i64;
        // Skip runs that only update existing keys, because they do not change the number of keys.
        for run in runs.iter().filter(|run| run.changes_count) {
            let before = |key| Ok::<_, Damage>(self.descend(run, Target::before(key))?.0);
            sum = sum.wrapping_add(end.map_or(Ok(run.sum), before)?);
        }
        Ok(sum)
    }

    /// Searches a run for `target`. Returns the sum of the key count deltas of all entries up to
    /// `target`, and the last of those entries if its key is `target.key`.
    fn descend(self, run: &Run, target: Target<'_>) -> Result<(i64, Option<RunEntry>), Damage> {
        let mut number = run.root;
        let mut sum = 0_i64;
        for _ in 1..run.height {
            let (sum_before, child) = self.search_row(run.id, number, |row| {
                let block = Block::new(row)?;
                let hit = block.seek(target)?.ok_or(Malformed)?;
                Ok((hit.sum_before, ChildRef::decode(hit.body)?))
            })?;
            number = child.number;
            sum = sum.wrapping_add(sum_before);
        }
        self.search_row(run.id, number, |row| {
            let block = Block::new(row)?;
            let Some(hit) = block.seek(target)? else { return Ok((sum, None)) };
            let entry = hit.has_key.then(|| RunEntry::decode(hit.delta, hit.body, hit.size_bytes));
            let sum = sum.wrapping_add(hit.sum_before).wrapping_add(hit.delta);
            Ok((sum, entry.transpose()?))
        })
    }

    /// Checks a key's hash against the run's Bloom filter. A run without one may contain any key.
    fn may_contain(self, run: &Run, hash: u64) -> Result<bool, Damage> {
        let Some((row, offset)) = filter::locate(hash, run.filter_line_count) else {
            return Ok(true);
        };
        let number = run.root.saturating_add(1).saturating_add(row);
        self.search_row(run.id, number, |row| filter::contains(row, offset, hash).ok_or(Malformed))
    }

    /// Searches a row in place, because updating its reference count would cost a cache miss.
    fn search_row<T>(
        self,
        run: u64,
        number: u32,
        search: impl Fn(&[u8]) -> Result<T, Malformed>,
    ) -> Result<T, Damage> {
        let found = match self.cache.inspect(run, number, |row| search(row)) {
            Some(found) => found,
            None => search(&self.row(run, number, true)?),
        };
        found.map_err(|_| malformed(run, number))
    }

    fn block(self, run: u64, number: u32, should_cache: bool) -> Result<Block, Damage> {
        Block::new(self.row(run, number, should_cache)?).map_err(|_| malformed(run, number))
    }

    /// Reads a row, and adds it to the cache if `should_cache`.
    fn row(self, run: u64, number: u32, should_cache: bool) -> Result<Bytes, Damage> {
        if let Some(row) = self.cache.get(run, number) {
            return Ok(row);
        }
        let row = self.records.read(TableId::Index, &row_key(run, number))?;
        let row = row.ok_or_else(|| lost(block_name(run, number), "missing"))?;
        if should_cache {
            self.cache.insert(run, number, &row);
        }
        Ok(row)
    }
}

fn malformed(run: u64, number: u32) -> Damage {
    lost(block_name(run, number), "malformed")
}

fn block_name(run: u64, number: u32) -> String {
    format!("key index, run {run}, block {number}")
}
