//! The index's side of its protocol with the [`Indexer`](crate::Indexer), which writes the runs.
//!
//! 1. The index sends `Open` after it loads a manifest, or `Create` when its only memtable is full.
//!    An update with an empty manifest then permits it to move to the disk.
//! 2. From then on it freezes each full memtable and sends `Flush`, and a compaction only sends
//!    `Purge`.
//! 3. An update replaces frozen memtables with runs. The index replies with `Adopted`, after which
//!    the indexer may delete the runs of earlier updates.
//!
//! Invariant: an update's runs end exactly where a memtable begins.

use std::collections::VecDeque;

use bytes::Bytes;
use kvraft_base::{Index as LogIndex, Position};

use super::{DiskIndex, Index, Memtable, key_map::CHILD_COUNT_MAX};
use crate::{
    index::runs::{BLOCK_SIZE_BYTES, BlockCache, Manifest, RunEntry},
    types::{
        meta::Meta,
        record_pin::{PinCount, PinSource},
        version::VERSION_STORAGE,
    },
};

/// Scaling to fewer keys would save little memory, and cause more merges.
const SCALED_KEY_COUNT_MIN: u64 = 1 << 17;

/// Enough for about two entries of each live key.
const CACHE_BYTES_PER_KEY: u64 = 48;

/// The number of changes at which an index moves to the disk. The move briefly doubles its memory.
const IN_MEMORY_COUNT_MAX: u64 = 1 << 17;

/// The sizes of the key index's parts. They are local to a member and never affect a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexOptions {
    /// The number of changes at which a memtable is written to the disk.
    pub memtable_count_max: u64,
    /// The total size of a memtable's records at which the memtable is written to the disk. This
    /// limits how much a restart must read to rebuild the memtable.
    pub memtable_size_bytes_max: u64,
    /// The memory of the memtables that await a flush, without the largest, at which entries wait.
    pub unflushed_size_bytes_max: usize,
    /// The size of a run's blocks.
    pub block_size_bytes: usize,
    /// The least bytes of blocks that are written or deleted in one commit.
    pub commit_size_bytes: usize,
    /// The size of the block cache.
    pub cache_size_bytes: usize,
    /// The maximum number of children per branch of a memtable. At least 3.
    pub child_count_max: usize,
    /// The number of entries per chunk in the log of created and deleted keys. 1 to 32,767.
    pub count_chunk_length: usize,
    /// The memory limit of that log. The default holds about 300,000 keys of 24 bytes.
    pub count_log_size_bytes_max: usize,
}

impl Default for IndexOptions {
    fn default() -> Self {
        Self {
            memtable_count_max: 1 << 18,
            memtable_size_bytes_max: 256 << 20,
            unflushed_size_bytes_max: 1 << 30,
            block_size_bytes: BLOCK_SIZE_BYTES,
            commit_size_bytes: 2 << 20,
            cache_size_bytes: 128 << 20,
            child_count_max: CHILD_COUNT_MAX,
            count_chunk_length: if cfg!(test) { 4 } else { 1024 },
            count_log_size_bytes_max: if cfg!(test) { 2 << 10 } else { 16 << 20 },
        }
    }
}

impl IndexOptions {
    /// Options under which a few changes make runs with several levels, for tests and simulations.
    #[must_use]
    pub fn tiny(memtable_count_max: u64) -> Self {
        Self {
            memtable_count_max,
            block_size_bytes: 128,
            commit_size_bytes: 1 << 10,
            cache_size_bytes: 8 * BLOCK_SIZE_BYTES,
            ..Self::default()
        }
    }

    /// Shrinks the memtables and the cache of an index on disk, so that their memory follows the
    /// number of live keys, and not the rate of writes.
    pub(crate) fn scaled_to(self, manifest: &Manifest) -> Self {
        let key_count = manifest.totals.live_count.clamp(SCALED_KEY_COUNT_MIN, u32::MAX.into());
        // With powers of two, a growing store rarely resizes its cache.
        let cache_bytes = key_count.next_power_of_two() * CACHE_BYTES_PER_KEY;
        let cache_bytes = usize::try_from(cache_bytes).unwrap_or(usize::MAX);
        Self {
            memtable_count_max: self.memtable_count_max.min(key_count / 4),
            cache_size_bytes: self.cache_size_bytes.min(cache_bytes),
            ..self
        }
    }

    /// The total size of a memtable's keys at which the memtable is written to the disk.
    pub(crate) fn keys_size_bytes_max(&self) -> u64 {
        self.memtable_size_bytes_max / 8
    }
}

/// A message from the state machine to the [`Indexer`](crate::Indexer).
#[derive(Clone, Debug)]
pub struct IndexRequest {
    /// The applied position of the table that the state was loaded from.
    pub(crate) loaded: Position,
    pub(crate) options: IndexOptions,
    pub(crate) kind: RequestKind,
}

#[derive(Clone, Debug)]
pub(crate) enum RequestKind {
    /// The state was loaded from a table whose index is already on the disk, with this manifest.
    Open(Manifest),
    /// Requests moving the index from memory to the disk, where it will need about `size_bytes`.
    Create { size_bytes: u64 },
    /// Indexes the records up to `revision`, once the entry `at` is checkpointed.
    Flush { at: LogIndex, revision: i64 },
    /// Reports that entries wait for the flush up to `revision`.
    Await { revision: i64 },
    /// Removes the records that the compaction at `revision` drops.
    Purge { at: LogIndex, revision: i64, pins: PinCount },
    /// Supplies the key and entry of a lost record, which a flush cannot read.
    Substitute { key: Bytes, entry: RunEntry },
    /// Confirms that the state machine has switched to update `number`. It carries the replaced
    /// memtables for the indexer to drop, because freeing them would block the state machine too
    /// long.
    Adopted { number: u64, _replaced: Vec<Memtable> },
}

/// A new list of runs, from the [`Indexer`](crate::Indexer) to the state machine.
#[derive(Clone, Debug, Default)]
pub struct IndexUpdate {
    pub(crate) loaded: Position,
    /// The sequence number of this update since the table was opened.
    pub(crate) number: u64,
    pub(crate) manifest: Manifest,
}

impl IndexRequest {
    /// The log index of the compaction, if the request is to remove compacted records.
    #[must_use]
    pub fn compaction(&self) -> Option<LogIndex> {
        if let RequestKind::Purge { at, .. } = self.kind { Some(at) } else { None }
    }

    /// Whether the request lets a flush pass a lost record.
    #[must_use]
    pub fn is_substitute(&self) -> bool {
        matches!(self.kind, RequestKind::Substitute { .. })
    }
}

impl DiskIndex {
    pub(super) fn new(manifest: Manifest, options: &IndexOptions) -> Self {
        Self {
            frozen_upto: manifest.indexed,
            awaited: manifest.indexed,
            purge_requested: manifest.purged,
            manifest,
            frozen: VecDeque::new(),
            flushed: None,
            cache: BlockCache::new(options.cache_size_bytes),
        }
    }
}

impl Index {
    pub(crate) fn set_options(&mut self, options: IndexOptions) {
        self.options = options;
        if let Some(disk) = &mut self.disk {
            disk.cache = BlockCache::new(options.cache_size_bytes);
        }
    }

    pub(crate) fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Takes the messages for the indexer of the table that was loaded at `loaded`.
    pub(crate) fn take_requests(&mut self, loaded: Position) -> Vec<IndexRequest> {
        let options = self.options;
        self.requests.drain(..).map(|kind| IndexRequest { loaded, options, kind }).collect()
    }

    pub(crate) fn substitute(&mut self, key: Bytes, entry: RunEntry) {
        self.requests.push(RequestKind::Substitute { key, entry });
    }

    /// Switches to the runs of update `number`, and confirms that to the indexer.
    pub(crate) fn adopt(&mut self, number: u64, manifest: Manifest) {
        let disk =
            self.disk.get_or_insert_with(|| DiskIndex::new(Manifest::default(), &self.options));
        let mut replaced = Vec::new();
        let mut indexed = disk.manifest.indexed;

        // Retire the memtables that the runs now cover. The newest one stays as a cache.
        while let Some((last, memtable)) = disk.frozen.pop_front_if(|it| it.0 <= manifest.indexed) {
            replaced.extend(disk.flushed.replace(memtable));
            indexed = last;
        }
        assert_eq!(indexed, manifest.indexed, "the runs end where a memtable begins");
        let options = self.options.scaled_to(&manifest);

        // An oversized memtable takes too much memory to stay as a cache.
        replaced.extend(disk.flushed.take_if(|it| it.is_full(&options, 2)));
        disk.cache.resize(options.cache_size_bytes);
        disk.cache.retain(&manifest.runs);
        disk.manifest = manifest;
        self.requests.push(RequestKind::Adopted { number, _replaced: replaced });
    }

    /// Requests the flush and the purge that are due. Call only between entries.
    pub(crate) fn request_work(&mut self, meta: &Meta, pins: &mut PinSource) {
        let at = meta.applied.index;
        let revision = meta.revision;
        let compacted = meta.compacted;
        self.count_log.drop_upto(compacted);
        self.release_reclaimed(compacted);
        let options = self.manifest().map_or(self.options, |it| self.options.scaled_to(it));
        let is_full = self.active.is_full(&options, 1);
        let Some(disk) = &mut self.disk else {
            // The index is still in memory: request its move to the disk, once.
            let is_large = is_full || self.active.totals.change_count >= IN_MEMORY_COUNT_MAX;
            if is_large && meta.cluster_version >= VERSION_STORAGE && !self.is_disk_requested {
                self.is_disk_requested = true;
                self.requests
                    .push(RequestKind::Create { size_bytes: self.active.run_size_bytes() });
            }
            return;
        };
        // A purge searches only the runs for compacted records. So if the runs will not cover the
        // compaction revision, flush the active memtable even though it is not full.
        let is_needed_by_purge = disk.frozen_upto < compacted.max(1);
        if (is_full || is_needed_by_purge) && disk.frozen_upto < revision {
            disk.frozen.push_back((revision, std::mem::take(&mut self.active)));
            disk.frozen_upto = revision;
            self.requests.push(RequestKind::Flush { at, revision });
        }
        if disk.purge_requested < compacted {
            disk.purge_requested = compacted;
            self.requests.push(RequestKind::Purge { at, revision: compacted, pins: pins.rotate() });
        }
    }
}
