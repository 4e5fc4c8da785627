//! A set-associative cache of the runs' rows. Each set evicts its least recently used row.
//!
//! Invariants: rows never change and run ids are not reused, so nothing needs invalidation. The
//! cached rows total at most the configured size.

use std::{
    fmt,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use kvraft_base::mix;

use super::{BLOCK_SIZE_BYTES, Run};

const WAY_COUNT: usize = 8;
/// The cache starts empty and grows by this factor, so that a small index allocates little.
const GROWTH_FACTOR: usize = 8;

#[derive(Default)]
pub(crate) struct BlockCache {
    set_count_max: usize,
    /// Only one thread uses the cache. It has a mutex so that the public types that contain an index
    /// are `Sync`.
    sets: Mutex<Vec<Set>>,
}

/// The rows of one set, most recently used first.
type Set = [Option<((u64, u32), Bytes)>; WAY_COUNT];

impl BlockCache {
    pub(crate) fn new(size_bytes: usize) -> Self {
        Self { set_count_max: size_bytes / BLOCK_SIZE_BYTES / WAY_COUNT, sets: Mutex::default() }
    }

    /// Changes the size. A cache that has grown beyond it starts empty again.
    pub(crate) fn resize(&mut self, size_bytes: usize) {
        let empty = Self::new(size_bytes);
        if self.lock().len() > empty.set_count_max {
            *self = empty;
        } else {
            self.set_count_max = empty.set_count_max;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Set>> {
        self.sets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, run: u64, number: u32) -> Option<Bytes> {
        self.inspect(run, number, Bytes::clone)
    }

    /// Calls `access` with a cached row, while the cache is locked.
    pub(super) fn inspect<T>(
        &self,
        run: u64,
        number: u32,
        access: impl FnOnce(&Bytes) -> T,
    ) -> Option<T> {
        let mut sets = self.lock();
        let set = set_of(&mut sets, (run, number))?;
        let way = set.iter().position(|it| it.as_ref().is_some_and(|it| it.0 == (run, number)))?;

        // Mark the row as the most recently used.
        set[..=way].rotate_right(1);
        set[0].as_ref().map(|(_, row)| access(row))
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.lock().iter().flatten().flatten().map(|(_, row)| row.len()).sum()
    }

    /// Keeps only the rows of `runs`. Merges have replaced the other runs.
    pub(crate) fn retain(&self, runs: &[Run]) {
        for set in self.lock().iter_mut() {
            let rows = std::mem::take(set).into_iter().flatten();
            let kept = rows.filter(|((id, _), _)| runs.iter().any(|run| run.id == *id));
            set.iter_mut().zip(kept).for_each(|(way, row)| *way = Some(row));
        }
    }

    /// Keeps only the most recently used quarter of each set.
    pub(crate) fn shrink(&self) {
        self.lock().iter_mut().for_each(|set| set[WAY_COUNT / 4..].fill(None));
    }

    /// Adds a row, unless it is oversized because of very long keys.
    pub(super) fn insert(&self, run: u64, number: u32, row: &Bytes) {
        if row.len() > BLOCK_SIZE_BYTES {
            return;
        }
        let mut sets = self.lock();

        // Grow and rehash rather than evict, while the size limit allows it.
        let is_full = set_of(&mut sets, (run, number)).is_none_or(|it| it[WAY_COUNT - 1].is_some());
        if is_full && sets.len() < self.set_count_max {
            let count = (sets.len() * GROWTH_FACTOR).clamp(1, self.set_count_max);
            let old = std::mem::replace(&mut *sets, vec![Set::default(); count]);
            old.into_iter().flatten().flatten().for_each(|(id, row)| put(&mut sets, id, row));
        }
        put(&mut sets, (run, number), row.clone());
    }
}

/// Inserts a row at the front of its set, which evicts the last row of a full set.
fn put(sets: &mut [Set], id: (u64, u32), row: Bytes) {
    if let Some(set) = set_of(sets, id) {
        set.rotate_right(1);
        set[0] = Some((id, row));
    }
}

/// The set that a row hashes to, or `None` if there are no sets.
fn set_of(sets: &mut [Set], (run, number): (u64, u32)) -> Option<&mut Set> {
    let place = mix(run << 32 ^ u64::from(number)).checked_rem(sets.len() as u64)?;
    sets.get_mut(usize::try_from(place).ok()?)
}

impl Clone for BlockCache {
    fn clone(&self) -> Self {
        Self { set_count_max: self.set_count_max, sets: Mutex::new(self.lock().clone()) }
    }
}

impl fmt::Debug for BlockCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockCache").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_stays_within_its_size_and_keeps_a_hot_row() {
        let cache = BlockCache::new(100 * WAY_COUNT * BLOCK_SIZE_BYTES);
        let row = |number: u32| Bytes::copy_from_slice(&number.to_le_bytes());
        for number in 0..5_000 {
            cache.insert(1, number, &row(number));
            assert_eq!(cache.get(1, 0), Some(row(0)));
        }
        assert_eq!((0..5_000).filter_map(|number| cache.get(1, number)).count(), 100 * WAY_COUNT);
        assert_eq!(cache.get(2, 0), None);
        assert!(format!("{cache:?}").len() < 100, "rows are not printed");
        cache.shrink();
        assert_eq!(cache.size_bytes(), 25 * WAY_COUNT * row(0).len());
        assert_eq!(cache.get(1, 4_999), Some(row(4_999)));
        cache.retain(&[]);
        assert_eq!(cache.size_bytes(), 0);
    }
}
