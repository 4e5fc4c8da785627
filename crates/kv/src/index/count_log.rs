//! The recent creations and deletions of keys, in revision order.
//!
//! The number of keys at a past revision is their number now, minus the deltas logged since. A full
//! chunk is sorted by key when a count first needs it, so that later counts only search it.
//!
//! Invariant: the log has every creation and deletion after `covers_from`, except for `omissions`.

use std::{collections::VecDeque, sync::OnceLock};

use super::{Count, IndexOptions};
use crate::types::{
    span::{Interval, KeyRange},
    work_budget::WorkBudget,
};

const CHUNK_KEYS_SIZE_BYTES_MAX: usize = 64 << 10;
/// The memory per entry in addition to its key, including its place in the sorted order.
const ENTRY_SIZE_BYTES: usize = 32;
/// Each count checks all omissions, so older ones shorten the log instead.
const OMISSION_COUNT_MAX: usize = if cfg!(test) { 2 } else { 16 };

#[derive(Clone, Debug, Default)]
pub(super) struct CountLog {
    /// The oldest revision at which keys can be counted.
    covers_from: i64,
    chunks: VecDeque<Chunk>,
    /// In revision order.
    omissions: VecDeque<Omission>,
    pub(super) size_bytes: usize,
}

/// The keys of a range tombstone. They are not logged, because they arrive after later changes.
#[derive(Clone, Debug)]
struct Omission {
    keys: KeyRange,
    /// The first revision at which these keys can be counted, or `None` during the expansion.
    revision: Option<i64>,
}

impl Omission {
    fn affects(&self, revision: i64, keys: &Interval<'_>) -> bool {
        self.revision.is_none_or(|first| revision < first) && self.keys.interval().overlaps(keys)
    }
}

#[derive(Clone, Debug, Default)]
struct Chunk {
    /// The keys, concatenated.
    keys: Vec<u8>,
    entries: Vec<Entry>,
    count_max: usize,
    /// The entries' indexes in key order, each with the sum of the deltas up to and including it.
    sorted: OnceLock<Vec<(u16, i16)>>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    main: i64,
    key_start: usize,
    delta: i8,
}

impl CountLog {
    /// An empty log for a store in which no key was created or deleted after `revision`.
    pub(super) fn starting_at(revision: i64) -> Self {
        Self { covers_from: revision, ..Self::default() }
    }

    pub(super) fn push(&mut self, key: &[u8], main: i64, delta: i8, options: &IndexOptions) {
        if self.chunks.back().is_none_or(Chunk::is_full) {
            // The next chunk probably needs as much as the full one, and growing would copy it.
            let sizes = self.chunks.back().map(|full| (full.keys.len(), full.entries.len()));
            let (size_bytes, count) = sizes.unwrap_or_default();
            let keys = Vec::with_capacity(size_bytes);
            let entries = Vec::with_capacity(count);
            let count_max = options.count_chunk_length;
            self.chunks.push_back(Chunk { keys, entries, count_max, sorted: OnceLock::new() });
        }
        let chunk = self.chunks.back_mut().expect("a chunk was just added");
        chunk.entries.push(Entry { main, key_start: chunk.keys.len(), delta });
        chunk.keys.extend_from_slice(key);
        self.size_bytes += key.len() + ENTRY_SIZE_BYTES;
        while self.size_bytes > options.count_log_size_bytes_max {
            self.drop_oldest();
        }
    }

    /// Makes all counts that overlap `keys` unavailable.
    pub(super) fn begin_omission(&mut self, keys: KeyRange) {
        if self.omissions.len() == OMISSION_COUNT_MAX {
            let dropped = self.omissions.pop_front().and_then(|oldest| oldest.revision);
            let dropped = dropped.expect("one range tombstone is expanded at a time");
            self.covers_from = self.covers_from.max(dropped);
        }
        self.omissions.push_back(Omission { keys, revision: None });
    }

    /// Makes those counts available again from `revision` on.
    pub(super) fn end_omission(&mut self, revision: i64) {
        self.omissions.back_mut().expect("an omission has begun").revision = Some(revision);
    }

    /// Drops the chunks that no count at `revision` or later needs.
    pub(super) fn drop_upto(&mut self, revision: i64) {
        while self.chunks.front().is_some_and(|chunk| chunk.last_revision() <= revision) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let Some(chunk) = self.chunks.pop_front() else { return };
        self.size_bytes -= chunk.keys.len() + chunk.entries.len() * ENTRY_SIZE_BYTES;
        self.covers_from = self.covers_from.max(chunk.last_revision());
    }

    /// The sum of the deltas after `revision` in an interval of keys.
    pub(super) fn sum_after(
        &self,
        revision: i64,
        keys: &Interval<'_>,
        budget: &mut WorkBudget,
    ) -> Count {
        let is_omitted = self.omissions.iter().any(|it| it.affects(revision, keys));
        if revision < self.covers_from || is_omitted {
            return Count::Unavailable;
        }
        let mut sum = 0;
        for chunk in self.chunks.iter().rev().take_while(|it| it.last_revision() > revision) {
            // Prefix sums cover a whole chunk, and are built only once it has stopped growing.
            let needs_scan = !chunk.is_full() || chunk.entries[0].main <= revision;
            if needs_scan {
                budget.spend_lookup();
                sum += chunk.scan(revision, keys);
                continue;
            }
            let is_sorted = chunk.sorted.get().is_some();
            sum += chunk.sum_before(keys.end) - chunk.sum_before(Some(&keys.first));
            budget.spend_keys(if is_sorted { 1 } else { chunk.entries.len() });
            // Stop only after sorting a chunk, so that each attempt makes progress.
            if !is_sorted && budget.is_spent() {
                return Count::Unfinished;
            }
        }
        Count::Exact(sum)
    }
}

impl Chunk {
    fn is_full(&self) -> bool {
        self.entries.len() >= self.count_max || self.keys.len() >= CHUNK_KEYS_SIZE_BYTES_MAX
    }

    fn last_revision(&self) -> i64 {
        self.entries.last().map_or(0, |entry| entry.main)
    }

    fn key(&self, at: usize) -> &[u8] {
        let end = self.entries.get(at + 1).map_or(self.keys.len(), |next| next.key_start);
        &self.keys[self.entries[at].key_start..end]
    }

    /// The sum of the deltas of `keys` after `revision`, computed entry by entry.
    fn scan(&self, revision: i64, keys: &Interval<'_>) -> i64 {
        let first = self.entries.partition_point(|entry| entry.main <= revision);
        let inside = (first..self.entries.len()).filter(|at| keys.contains(self.key(*at)));
        inside.map(|at| i64::from(self.entries[at].delta)).sum()
    }

    /// The sum of a full chunk's deltas for the keys before `end`, or for all keys.
    fn sum_before(&self, end: Option<&[u8]>) -> i64 {
        let sorted = self.sorted.get_or_init(|| self.sort());
        let count =
            sorted.partition_point(|(at, _)| end.is_none_or(|end| self.key((*at).into()) < end));
        sorted[..count].last().map_or(0, |(_, sum)| i64::from(*sum))
    }

    fn sort(&self) -> Vec<(u16, i16)> {
        let mut sorted: Vec<_> =
            (0_u16..).zip(&self.entries).map(|(at, it)| (at, it.delta.into())).collect();
        sorted.sort_unstable_by_key(|(at, _)| self.key((*at).into()));

        // Turn the deltas into prefix sums.
        let mut sum: i16 = 0;
        for (_, delta) in &mut sorted {
            sum += *delta;
            *delta = sum;
        }
        sorted
    }
}
