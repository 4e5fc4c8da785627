//! The manifest: the list of complete runs, in the row of run 0.
//!
//! Invariants:
//! - every record up to `indexed` has an entry, and the runs cover disjoint, ascending intervals of
//!   revisions;
//! - every record that a compaction at `purged` drops has been removed, but its entry may remain;
//! - once the manifest exists, only records up to `indexed` are removed.

use bytes::Bytes;
use kvraft_base::{Damage, DecodeError, Reader, Records, TableId, TableOp, Writer};

use super::{RunEntry, RunReader, Target, row_key};
use crate::{
    index::{Generation, Totals},
    types::{
        codec::{check_version, unknown},
        damage::undecodable,
        meta::Meta,
    },
};

const VERSION: u8 = 1;
const RUN_SIZE_BYTES: usize = 7 * 8 + 2 * 4 + 2;
const HEIGHT_MAX: u8 = 40;
/// Counts and sizes are below this limit, so that their sums cannot overflow.
const COUNT_MAX: u64 = 1 << 52;

/// The description of one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) id: u64,
    /// The oldest and newest revisions of its entries.
    pub(crate) first_revision: i64,
    pub(crate) last_revision: i64,
    pub(crate) entry_count: u64,
    pub(crate) key_count: u64,
    pub(crate) size_bytes: u64,
    /// The number of entries that create a key, minus the number that delete one.
    pub(super) sum: i64,
    /// The number of the root block. The filter's rows follow it.
    pub(super) root: u32,
    /// The number of 64-byte lines in the run's Bloom filter, or 0 if it has no filter.
    pub(super) filter_line_count: u32,
    /// The number of levels, at least 1.
    pub(super) height: u8,
    /// Whether any entry creates or deletes a key.
    pub(super) changes_count: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// Oldest first.
    pub(crate) runs: Vec<Run>,
    pub(crate) indexed: i64,
    pub(crate) purged: i64,
    /// The store's revision when the manifest was created. Earlier compactions may have removed the
    /// predecessor of any record up to it.
    pub(crate) created: i64,
    /// The totals of the indexed records that have not been purged.
    pub(crate) totals: Totals,
}

impl Default for Manifest {
    fn default() -> Self {
        Self { runs: Vec::new(), indexed: 0, purged: -1, created: 0, totals: Totals::default() }
    }
}

impl Manifest {
    /// Whether `key` was live at revision `indexed`. `next` is the key's first change after that
    /// revision. Usually it is enough to check whether `next` creates the key, so a restart needs
    /// no lookups in the runs.
    pub(crate) fn was_live(
        &self,
        reader: RunReader<'_>,
        key: &[u8],
        next: &RunEntry,
    ) -> Result<bool, Damage> {
        let main = next.change.rev.main;
        if main > self.created {
            let creates_key =
                next.generation == Some(Generation { create_revision: main, version: 1 });
            return Ok(!creates_key);
        }
        // Search the runs, because `next` alone is not reliable: history up to `created` may have
        // gaps if it was compacted or restored from a salvaged backup.
        Ok(reader.find(&self.runs, Target::at(key, main))?.is_some_and(|entry| entry.is_live()))
    }

    /// Whether a compaction at `revision` has nothing to remove: that revision is already purged,
    /// or the index covers it and holds only the newest record of each live key.
    pub(crate) fn has_nothing_to_purge(&self, revision: i64) -> bool {
        let Totals { live_count, change_count, .. } = self.totals;
        revision <= self.purged || (revision <= self.indexed && change_count == live_count)
    }

    /// The number of entries whose records were purged.
    pub(crate) fn dead_count(&self) -> u64 {
        let entry_count: u64 = self.runs.iter().map(|run| run.entry_count).sum();
        entry_count.saturating_sub(self.totals.change_count)
    }

    pub(crate) fn op(&self) -> TableOp {
        let Totals { live_count, change_count, size_bytes, digest } = self.totals;
        let mut row = Writer::new();
        row.u8(VERSION).i64(self.indexed).i64(self.purged).i64(self.created);
        row.u64(live_count).u64(change_count).u64(size_bytes).u64(digest).count(self.runs.len());
        for run in &self.runs {
            row.u64(run.id).i64(run.first_revision).i64(run.last_revision);
            row.u64(run.entry_count).u64(run.key_count).u64(run.size_bytes).i64(run.sum);
            row.u32(run.root).u32(run.filter_line_count).u8(run.height).bool(run.changes_count);
        }
        let key = Bytes::copy_from_slice(&row_key(0, 0));
        TableOp::Put { table: TableId::Index, key, value: row.finish() }
    }

    /// Loads the manifest of a table with this state. `None` if the index is only in memory.
    pub(crate) fn load(records: &dyn Records, meta: &Meta) -> Result<Option<Self>, Damage> {
        let Some(row) = records.read(TableId::Index, &row_key(0, 0))? else { return Ok(None) };
        let decoded = Self::decode(Reader::new(row), meta);
        decoded.map(Some).map_err(|error| undecodable("key index, manifest", &error))
    }

    fn decode(mut row: Reader, meta: &Meta) -> Result<Self, DecodeError> {
        check_version(&mut row, "manifest version", VERSION)?;
        let mut revision = |what, range: std::ops::RangeInclusive<i64>| {
            let value = row.i64(what)?;
            if range.contains(&value) {
                Ok(value)
            } else {
                Err(unknown(what, value.cast_unsigned()))
            }
        };
        let indexed = revision("indexed revision", 0..=meta.revision)?;
        let purged = revision("purged revision", -1..=meta.compacted.max(-1))?;
        let created = revision("first revision", 0..=meta.revision)?;
        let totals = Totals {
            live_count: row.u64("key count")?,
            change_count: take_count(&mut row, "record count")?,
            size_bytes: take_count(&mut row, "size of records")?,
            digest: row.u64("digest")?,
        };
        let count = row.count("run count", RUN_SIZE_BYTES)?;
        let runs = (0..count).map(|_| decode_run(&mut row)).collect::<Result<_, _>>()?;
        row.finish()?;
        Ok(Self { runs, indexed, purged, created, totals })
    }
}

fn decode_run(row: &mut Reader) -> Result<Run, DecodeError> {
    let run = Run {
        id: take_count(row, "run id")?,
        first_revision: row.i64("first revision")?,
        last_revision: row.i64("last revision")?,
        entry_count: take_count(row, "entry count")?,
        key_count: take_count(row, "key count")?,
        size_bytes: take_count(row, "run size")?,
        sum: row.i64("sum")?,
        root: row.u32("root")?,
        filter_line_count: row.u32("filter size")?,
        height: row.u8("height")?,
        changes_count: row.bool("run flag")?,
    };
    if (1..=HEIGHT_MAX).contains(&run.height) {
        Ok(run)
    } else {
        Err(unknown("height", run.height))
    }
}

fn take_count(row: &mut Reader, what: &'static str) -> Result<u64, DecodeError> {
    let value = row.u64(what)?;
    if value <= COUNT_MAX { Ok(value) } else { Err(unknown(what, value)) }
}
