//! The state that a table's writer and readers share: open files, cached blocks, and the damage
//! found so far.
//!
//! The cache is bounded in bytes and evicts with the CLOCK algorithm. No file is read under any of
//! these locks.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;

use super::{DamagedRecord, block::Block, files::Files};

/// The maximum number of damaged records remembered until `Table::take_damaged_records` is called.
const DAMAGED_COUNT_MAX: usize = 1024;

/// Memory per cached block for its map entry, queue entry, key and allocation headers.
const ENTRY_OVERHEAD_BYTES: usize = 384;

/// A value of at least this size is cached only from its second read. Most are read once, as the
/// previous value of an event, and keeping those for seconds fragments the heap.
const LARGE_VALUE_BYTES: usize = 2048;

/// The number of first reads of large values that are remembered.
const FIRST_READ_COUNT: usize = 4096;

/// A block with its unverified bytes. Each reader verifies the value that it takes.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) block: Block,
    pub(super) data: Bytes,
}

impl Loaded {
    /// Whether `key` lies between the block's first and last live records.
    fn spans(&self, key: &[u8]) -> bool {
        self.block.records().next().is_some_and(|first| first.key <= key)
            && self.block.records().next_back().is_some_and(|last| key <= last.key)
    }

    fn size_bytes(&self) -> usize {
        self.data.len() + self.block.size_in_memory() + ENTRY_OVERHEAD_BYTES
    }
}

#[derive(Debug)]
struct Entry {
    loaded: Arc<Loaded>,
    /// The table's epoch when the block's index row was read. Commits that change index rows
    /// increase the epoch, so in any other epoch the cached row may be wrong.
    epoch: u64,
    is_referenced: bool,
}

#[derive(Debug, Default)]
struct Cache {
    /// Blocks by row key.
    entries: BTreeMap<Bytes, Entry>,
    /// The keys of `entries` and of some removed entries, next eviction candidate first.
    clock: VecDeque<Bytes>,
    /// The result of the last search, unless `entries` has changed since. The keys of a range were
    /// often written together, so their records share a block.
    recent: Option<(Arc<Loaded>, u64)>,
    size_bytes: usize,
    /// A direct-mapped table of the hashed row keys of large values that were read.
    first_reads: Vec<u32>,
}

impl Cache {
    /// Records a read, and returns whether it repeats a recent one.
    fn record_read(&mut self, row_key: &[u8]) -> bool {
        let hash = kvraft_base::checksum(row_key);
        self.first_reads.resize(FIRST_READ_COUNT, 0);
        std::mem::replace(&mut self.first_reads[hash as usize % FIRST_READ_COUNT], hash) == hash
    }

    fn remove(&mut self, row_key: &[u8]) {
        self.size_bytes -= self.entries.remove(row_key).map_or(0, |it| it.loaded.size_bytes());
    }

    fn shrink_to(&mut self, size_bytes: usize) {
        // Removed blocks leave their keys in the queue, so rebuild it to bound its size.
        if self.clock.len() > 2 * self.entries.len() {
            self.clock = self.entries.keys().cloned().collect();
        }
        while self.size_bytes > size_bytes {
            let key = self
                .clock
                .pop_front()
                .expect("the eviction queue `clock` contains every cached block");
            // A block that was used since the last visit gets a second chance.
            if self.entries.get_mut(&key).is_some_and(|it| std::mem::take(&mut it.is_referenced)) {
                self.clock.push_back(key);
            } else {
                self.remove(&key);
            }
        }
    }
}

#[derive(Debug)]
pub(in crate::table) struct Shared {
    /// The open segment files, which include all those that the newest commit lists. `None` until a
    /// record is appended.
    files: Mutex<Option<Arc<Files>>>,
    cache: Mutex<Cache>,
    cache_size_bytes_max: usize,
    damaged: Mutex<BTreeMap<Bytes, DamagedRecord>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    pub(in crate::table) fn new(cache_size_bytes_max: usize) -> Self {
        Self {
            files: Mutex::default(),
            cache: Mutex::default(),
            cache_size_bytes_max,
            damaged: Mutex::default(),
        }
    }

    /// Locks the set of open files. The writer adds files before a commit and drops files after it,
    /// so a read transaction that begins under this lock finds all of its files in the set.
    pub(in crate::table) fn files(&self) -> MutexGuard<'_, Option<Arc<Files>>> {
        lock(&self.files)
    }

    pub(in crate::table) fn publish(&self, files: Arc<Files>) {
        let previous = self.files().replace(files);
        // Drop the old set after releasing the lock, because closing a removed file makes the file
        // system free its blocks, and readers must not wait for that.
        drop(previous);
    }

    /// Returns the cached block whose range includes `key`, and the epoch in which its index row
    /// was read.
    pub(super) fn find(&self, key: &[u8]) -> Option<(Arc<Loaded>, u64)> {
        let cache = &mut *lock(&self.cache);
        if let Some(recent) = cache.recent.as_ref().filter(|(loaded, _)| loaded.spans(key)) {
            return Some(recent.clone());
        }
        let bounds = (Bound::Included(key), Bound::Unbounded);
        let (_, entry) = cache.entries.range_mut::<[u8], _>(bounds).next()?;
        if key < entry.loaded.block.records().next()?.key {
            return None;
        }
        entry.is_referenced = true;
        Some(cache.recent.insert((Arc::clone(&entry.loaded), entry.epoch)).clone())
    }

    pub(super) fn insert(&self, row_key: Bytes, loaded: Loaded, epoch: u64) {
        // One large value must not evict much of the cache.
        if loaded.size_bytes() > self.cache_size_bytes_max / 8 {
            return;
        }
        let cache = &mut *lock(&self.cache);
        let is_large = loaded.block.record_count() == 1 && loaded.data.len() >= LARGE_VALUE_BYTES;
        if is_large && !cache.entries.contains_key(&row_key) && !cache.record_read(&row_key) {
            return;
        }
        cache.recent = None;
        // Evict cached blocks within this block's key range. Cleaning has merged them into this
        // block, and `find` would otherwise stop at one of them instead of reaching this one.
        let first = loaded.block.records().next().map_or(&row_key[..], |record| record.key);
        let bounds = (Bound::Included(first.min(&row_key[..])), Bound::Excluded(&row_key[..]));
        while let Some((stale, _)) = cache.entries.range::<[u8], _>(bounds).next() {
            cache.remove(&stale.clone());
        }
        cache.size_bytes += loaded.size_bytes();
        let entry = Entry { loaded: Arc::new(loaded), epoch, is_referenced: false };
        match cache.entries.insert(row_key.clone(), entry) {
            Some(old) => cache.size_bytes -= old.loaded.size_bytes(),
            None => cache.clock.push_back(row_key),
        }
        cache.shrink_to(self.cache_size_bytes_max);
    }

    pub(in crate::table) fn cached_bytes(&self) -> usize {
        lock(&self.cache).size_bytes
    }

    pub(in crate::table) fn evict_unused(&self) {
        let cache = &mut *lock(&self.cache);
        cache.recent = None;
        let unused = cache.entries.extract_if(.., |_, it| !std::mem::take(&mut it.is_referenced));
        cache.size_bytes -= unused.map(|(_, it)| it.loaded.size_bytes()).sum::<usize>();
        cache.shrink_to(self.cache_size_bytes_max);
    }

    pub(super) fn report(&self, record: &DamagedRecord) {
        let mut damaged = lock(&self.damaged);
        if damaged.len() < DAMAGED_COUNT_MAX {
            damaged.insert(record.key.clone(), record.clone());
        }
    }

    pub(in crate::table) fn take_damaged(&self) -> Vec<DamagedRecord> {
        std::mem::take(&mut *lock(&self.damaged)).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(shared: &Shared, first: u8, last: u8) {
        let mut block = Block::default();
        (first..=last).for_each(|key| block.push(&[key], 0, 0));
        shared.insert(vec![last].into(), Loaded { block, data: vec![last; 1000].into() }, 0);
    }

    #[test]
    fn cache_stays_within_its_size_and_keeps_referenced_blocks() {
        let shared = Shared::new(20_000);
        for key in 0..200 {
            insert(&shared, key, key);
            assert_eq!(shared.find(&[0]).unwrap().0.data[0], 0);
            assert!(lock(&shared.cache).size_bytes <= 20_000);
        }
        assert!(shared.find(&[1]).is_none());
    }

    #[test]
    fn large_value_is_cached_from_its_second_read() {
        let shared = Shared::new(1 << 20);
        for is_cached in [false, true] {
            let mut block = Block::new(1, 0);
            block.push(b"k", LARGE_VALUE_BYTES, 0);
            shared.insert("k".into(), Loaded { block, data: vec![0; LARGE_VALUE_BYTES].into() }, 0);
            assert_eq!(shared.find(b"k").is_some(), is_cached);
        }
    }

    #[test]
    fn only_blocks_that_are_read_again_stay_cached() {
        let shared = Shared::new(20_000);
        (0..5).for_each(|key| insert(&shared, key, key));
        let block_bytes = shared.cached_bytes() / 5;
        for _ in 0..2 {
            assert!(shared.find(&[3]).is_some());
            shared.evict_unused();
            assert_eq!(shared.cached_bytes(), block_bytes);
        }
        shared.evict_unused();
        assert_eq!((shared.cached_bytes(), lock(&shared.cache).clock.len()), (0, 0));
    }

    #[test]
    fn repeated_search_finds_a_block_that_was_replaced_in_between() {
        let shared = Shared::new(20_000);
        insert(&shared, 1, 2);
        insert(&shared, 3, 3);
        let find = |key| shared.find(&[key]).map(|(loaded, _)| loaded.data[0]);
        assert_eq!([1, 2, 0, 3, 4, 1].map(find), [Some(2), Some(2), None, Some(3), None, Some(2)]);
        insert(&shared, 1, 5);
        assert_eq!(find(1), Some(5));
    }

    #[test]
    fn merged_block_replaces_its_parts() {
        let shared = Shared::new(20_000);
        for (first, last) in [(0, 1), (2, 3), (4, 5), (1, 4)] {
            insert(&shared, first, last);
        }
        assert_eq!([1, 3, 4, 5].map(|key| shared.find(&[key]).unwrap().0.data[0]), [4, 4, 4, 5]);
    }
}
