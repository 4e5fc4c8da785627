//! The key index. It finds the record that holds `key` at revision `r`, and counts the keys in a
//! range, without reading records.
//!
//! A small store has one memtable with all changes, and a compaction drops changes from it at once.
//! From [`VERSION_STORAGE`](crate::VERSION_STORAGE), an index that outgrows that memtable moves to
//! the disk permanently. It then consists of [runs], frozen memtables that wait to
//! become runs, and the active memtable. A compaction then only raises the oldest readable
//! revision.
//!
//! Invariants:
//! - the runs and the memtables cover disjoint, ascending intervals of revisions;
//! - every change that a read at the compaction revision or later can see has a record in the
//!   overlay or table, with the indexed size and checksum;
//! - results do not depend on how the changes are divided among runs and memtables.

mod batch;
mod count_log;
mod deletion_slice;
mod gap;
mod handover;
mod history;
mod identify;
pub(crate) mod indexer;
mod key_heads;
mod key_map;
mod key_sizes;
mod load;
mod memtable;
mod range_tombstone;
pub(crate) mod removed;
pub(crate) mod runs;
mod search;
pub(crate) mod tombstones;
mod unflushed;
mod walk;

use std::{collections::VecDeque, ops::Bound};

use kvraft_base::{Damage, LeaseId, Records};
use serde::{Deserialize, Serialize};

pub use self::handover::{IndexOptions, IndexRequest, IndexUpdate};
pub(crate) use self::{
    batch::EntryBatch,
    handover::RequestKind,
    history::History,
    load::{LoadedIndex, OnDamage},
    memtable::Memtable,
    walk::{Visit, Walk},
};
use self::{
    count_log::CountLog,
    key_sizes::KeySizes,
    range_tombstone::RangeTombstone,
    runs::{BlockCache, Manifest, Run, RunEntry, RunReader, Target},
};
use crate::types::{
    indexed_change::IndexedChange,
    span::{Interval, Span},
    work_budget::WorkBudget,
};

/// The creation revision and version of a key's newest generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    /// The main revision at which the key was created.
    pub(crate) create_revision: i64,
    /// The number of writes since creation. At least 1.
    pub(crate) version: i64,
}

/// Aggregate counters over a set of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    /// The number of keys created minus the number deleted. It wraps below zero in a memtable that
    /// deletes more keys than it creates, but the sum over the whole index is the number of live
    /// keys.
    pub(crate) live_count: u64,
    /// The number of retained changes, including tombstones.
    pub(crate) change_count: u64,
    /// Bytes of all records.
    pub(crate) size_bytes: u64,
    /// A digest of all records.
    pub(crate) digest: u64,
}

impl Totals {
    /// Adds a change that alters the number of live keys by `delta`.
    pub(crate) fn add(&mut self, change: &IndexedChange, delta: i8) {
        self.live_count = self.live_count.wrapping_add_signed(delta.into());
        self.change_count += 1;
        self.size_bytes += u64::from(change.size_bytes);
        self.digest = self.digest.wrapping_add(change.digest());
    }

    pub(crate) fn remove(&mut self, change: &IndexedChange) {
        self.change_count -= 1;
        self.size_bytes -= u64::from(change.size_bytes);
        self.digest = self.digest.wrapping_sub(change.digest());
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            live_count: self.live_count.wrapping_add(other.live_count),
            change_count: self.change_count + other.change_count,
            size_bytes: self.size_bytes + other.size_bytes,
            digest: self.digest.wrapping_add(other.digest),
        }
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            live_count: self.live_count.wrapping_sub(other.live_count),
            change_count: self.change_count.saturating_sub(other.change_count),
            size_bytes: self.size_bytes.saturating_sub(other.size_bytes),
            digest: self.digest.wrapping_sub(other.digest),
        }
    }
}

/// A key's newest change up to some revision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found {
    pub(crate) change: IndexedChange,
    /// The key's creation revision and version. Always set for the newest change of a live key, but
    /// `None` for an older change that was found in a memtable.
    pub(crate) generation: Option<Generation>,
    /// The key's lease at this change, or `None` if the change was found in a memtable, which
    /// stores no leases. In that case, a set `generation` means that this is the key's newest
    /// change, so the key's current lease applies.
    pub(crate) lease: Option<LeaseId>,
}

impl Found {
    /// The newest change up to `revision` in one memtable's history of a key.
    /// `is_newest` is false if a newer memtable has changes of the key.
    fn in_history(history: &History, revision: i64, is_newest: bool) -> Option<Self> {
        let change = *history.upto(revision)?;
        let is_newest = is_newest && history.last().rev == change.rev;
        let generation = if is_newest { history.generation() } else { None };
        Some(Self { change, generation, lease: None })
    }

    pub(crate) fn is_live(&self) -> bool {
        !self.change.rev.tombstone
    }
}

impl From<RunEntry> for Found {
    fn from(RunEntry { change, generation, lease, .. }: RunEntry) -> Self {
        Self { change, generation, lease: Some(lease) }
    }
}

/// The result of counting keys without visiting them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Count {
    Exact(i64),
    /// The budget ran out. The work so far is kept for the next attempt.
    Unfinished,
    /// The index cannot compute the count, for example because the revision is too old. The caller
    /// must visit the keys to count them.
    Unavailable,
}

/// The changes of all keys. Only an index that is entirely in memory can be serialized.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Index {
    /// The memtable that receives new changes.
    pub(crate) active: Memtable,
    #[serde(skip)]
    disk: Option<DiskIndex>,
    #[serde(skip)]
    range_tombstone: Option<RangeTombstone>,
    #[serde(skip)]
    count_log: CountLog,
    #[serde(skip)]
    pub(crate) key_sizes: KeySizes,
    /// The digest of the changes since [`Index::take_added_digest`].
    #[serde(skip)]
    added_digest: u64,
    #[serde(skip)]
    options: IndexOptions,
    #[serde(skip)]
    requests: Vec<RequestKind>,
    #[serde(skip)]
    is_disk_requested: bool,
}

/// Everything older than the active memtable.
#[derive(Clone, Debug)]
struct DiskIndex {
    manifest: Manifest,
    /// The memtables that are not in the runs yet, oldest first, each with its last revision.
    frozen: VecDeque<(i64, Memtable)>,
    /// The most recent memtable that has already been written to the runs. It is kept only to speed
    /// up lookups of hot keys.
    flushed: Option<Memtable>,
    /// The last revision before those of the active memtable.
    frozen_upto: i64,
    /// The last revision of the newest flush that entries have waited for.
    awaited: i64,
    /// The newest compaction revision that has been sent to the indexer.
    purge_requested: i64,
    cache: BlockCache,
}

impl Index {
    /// Adds a put. `make` receives the key's generation if the key is live, and returns the change
    /// and the new generation. Nothing changes on an error.
    pub(crate) fn put(
        &mut self,
        records: &dyn Records,
        key: &[u8],
        budget: &mut WorkBudget,
        make: impl FnOnce(Option<Generation>) -> (IndexedChange, Generation),
    ) -> Result<(), Damage> {
        // A key that is new to the active memtable may be live in an older one, or in a run.
        let mut older = None;
        if self.disk.is_some() && !self.active.contains(key) {
            older = self.find(records, key, i64::MAX, budget)?.and_then(|found| found.generation);
        }
        self.active.keys.child_count_max = self.options.child_count_max;
        let recorded = self.active.record(key, older, |before| {
            let (change, generation) = make(before);
            (change, Some(generation))
        });
        self.added_digest = self.added_digest.wrapping_add(recorded.change.digest());
        if recorded.delta != 0 {
            self.count_log.push(key, recorded.change.rev.main, recorded.delta, &self.options);
            self.key_sizes.on_change(key, recorded.change.rev.main, recorded.delta);
        }
        Ok(())
    }

    /// Adds a tombstone for each of `keys`, which are live and ascend.
    pub(crate) fn delete<'k>(
        &mut self,
        keys: impl ExactSizeIterator<Item = &'k [u8]>,
        mut tombstone: impl FnMut(&[u8]) -> IndexedChange,
    ) {
        self.active.delete_ascending(keys, |key| {
            let change = tombstone(key);
            self.added_digest = self.added_digest.wrapping_add(change.digest());
            self.count_log.push(key, change.rev.main, -1, &self.options);
            self.key_sizes.on_change(key, change.rev.main, -1);
            change
        });
    }

    pub(crate) fn take_added_digest(&mut self) -> u64 {
        std::mem::take(&mut self.added_digest)
    }

    /// A key's newest change up to `revision`, which may be a tombstone.
    pub(crate) fn find(
        &self,
        records: &dyn Records,
        key: &[u8],
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<Option<Found>, Damage> {
        self.find_after(records, key, (0, revision), budget)
    }

    /// Like [`Index::find`], but skips the runs that end at or before revision `after`, so it may
    /// miss a change up to that revision.
    pub(crate) fn find_after(
        &self,
        records: &dyn Records,
        key: &[u8],
        (after, revision): (i64, i64),
        budget: &mut WorkBudget,
    ) -> Result<Option<Found>, Damage> {
        let mut found = self.find_in_memory(key, revision);
        if found.is_none()
            && let Some((reader, runs)) = self.runs(records)
        {
            budget.spend_lookup();
            let runs = &runs[runs.partition_point(|run| run.last_revision <= after)..];
            found = reader.find(runs, Target::at(key, revision))?.map(Found::from);
        }
        if let Some(tombstone) = &self.range_tombstone {
            found = found.map(|found| tombstone.mask(key, revision, found));
        }
        Ok(found)
    }

    /// Searches only the memtables, and ignores a range tombstone.
    pub(crate) fn find_in_memory(&self, key: &[u8], revision: i64) -> Option<Found> {
        let flushed = self.disk.as_ref().and_then(|disk| disk.flushed.as_ref());
        let histories = self.memtables().chain(flushed).filter_map(|it| it.keys.get(key));
        histories.enumerate().find_map(|(at, it)| Found::in_history(it, revision, at == 0))
    }

    /// Iterates over a span's keys at `revision`, skipping those before `from`.
    pub(crate) fn walk<'a>(
        &'a self,
        records: &'a dyn Records,
        (span, from): (Span<'a>, &[u8]),
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<Walk<'a>, Damage> {
        if let Some(key) = span.single() {
            let found = if from <= key { self.find(records, key, revision, budget)? } else { None };
            return Ok(Walk::Single(found.map(|it| (key, Some(it).filter(Found::is_live)))));
        }
        let Some(keys) = span.interval(from) else { return Ok(Walk::Single(None)) };
        let Some(runs) = self.runs(records) else {
            let iter = self.active.keys.iter_from(Bound::Included(&keys.first));
            return Ok(Walk::Memtable { keys: iter, end: keys.end, revision });
        };
        runs.1.iter().for_each(|_| budget.spend_lookup());
        let walk = Walk::merged(self.memtables(), runs, &keys, revision, self.block_size_bytes())?;
        Ok(walk.masked_by(self.range_tombstone.as_ref()))
    }

    /// Counts the keys in an interval that are live at `revision`.
    pub(crate) fn count(
        &self,
        records: &dyn Records,
        keys: &Interval<'_>,
        revision: i64,
        budget: &mut WorkBudget,
    ) -> Result<Count, Damage> {
        // Count the keys that are live now, and undo the creations and deletions after `revision`.
        let later_delta = match self.count_log.sum_after(revision, keys, budget) {
            Count::Exact(later_delta) => later_delta,
            other => return Ok(other),
        };
        budget.spend_lookup();
        let mut count =
            self.memtables().map(|memtable| memtable.sum(keys)).sum::<i64>() - later_delta;
        if let Some((reader, runs)) = self.runs(records) {
            runs.iter().for_each(|_| budget.spend_lookup());
            count = count.saturating_add(reader.sum(runs, keys)?);
        }
        Ok(Count::Exact(count.max(0)))
    }

    /// The memtables that are not in the runs, newest first.
    fn memtables(&self) -> impl Iterator<Item = &Memtable> {
        let frozen = self.disk.iter().flat_map(|disk| disk.frozen.iter().rev());
        std::iter::once(&self.active).chain(frozen.map(|(_, memtable)| memtable))
    }

    /// The runs and a reader for them, if the index is on the disk.
    pub(crate) fn runs<'a>(
        &'a self,
        records: &'a dyn Records,
    ) -> Option<(RunReader<'a>, &'a [Run])> {
        let disk = self.disk.as_ref()?;
        Some((RunReader { records, cache: &disk.cache }, &disk.manifest.runs))
    }

    pub(crate) fn cache(&self) -> Option<&BlockCache> {
        self.disk.as_ref().map(|disk| &disk.cache)
    }

    /// The approximate memory of the memtables and the count log.
    pub(crate) fn memory_bytes(&self) -> usize {
        let flushed = self.disk.as_ref().and_then(|disk| disk.flushed.as_ref());
        let memtables = self.memtables().chain(flushed).map(Memtable::memory_bytes);
        memtables.sum::<usize>() + self.count_log.size_bytes
    }

    pub(crate) fn block_size_bytes(&self) -> usize {
        self.options.block_size_bytes
    }

    pub(crate) fn manifest(&self) -> Option<&Manifest> {
        self.disk.as_ref().map(|disk| &disk.manifest)
    }

    /// The totals over the whole index. If the index is on the disk, they include compacted changes
    /// until their records are removed.
    pub(crate) fn totals(&self) -> Totals {
        let on_disk = self.manifest().map(|manifest| manifest.totals).unwrap_or_default();
        self.memtables().fold(on_disk, |totals, memtable| totals.plus(memtable.totals))
    }
}
