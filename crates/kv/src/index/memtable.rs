//! A memtable: the changes of an interval of revisions, in memory and by key.
//!
//! Memory use is about 90 bytes per key plus the key itself, 65 for its second change, and 25 to 50
//! for each further one.
//!
//! Invariant: a key's weight is 1 if it is live now, minus 1 if it was live before the interval.

use std::{collections::BTreeMap, ops::Bound};

use serde::{Deserialize, Deserializer, Serialize};

use super::{Generation, IndexOptions, Totals};
use crate::{
    index::{history::History, key_map::KeyMap},
    types::{
        indexed_change::IndexedChange,
        rev_key::RevKey,
        span::{Bounds, Interval},
        work_budget::WorkBudget,
    },
};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Memtable {
    #[serde(deserialize_with = "deserialize_keys")]
    pub(super) keys: KeyMap<History>,
    pub(super) totals: Totals,
    #[serde(skip)]
    pub(super) keys_size_bytes: usize,
}

/// The effect of adding a change.
pub(crate) struct Recorded {
    pub(crate) change: IndexedChange,
    /// The change in the number of live keys.
    pub(crate) delta: i8,
    /// Whether the memtable has an earlier change of the key.
    pub(crate) has_earlier: bool,
}

impl Memtable {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.keys.get(key).is_some()
    }

    /// Appends a change to a key's history. `make` receives the key's generation if the key is
    /// live, and returns the change and the new generation, which is `None` for a tombstone.
    /// `older` is the generation of a key that this memtable does not contain.
    pub(crate) fn record(
        &mut self,
        key: &[u8],
        older: Option<Generation>,
        make: impl FnOnce(Option<Generation>) -> (IndexedChange, Option<Generation>),
    ) -> Recorded {
        let mut recorded = None;
        self.keys.update(key, |history| {
            let (new, added) = append(history, older, make);
            let delta = added.delta;
            recorded = Some(added);
            (new, delta)
        });
        let recorded = recorded.expect("`update` calls its closure");
        self.totals.add(&recorded.change, recorded.delta);
        self.keys_size_bytes += if recorded.has_earlier { 0 } else { key.len() };
        recorded
    }

    /// Appends a tombstone to the history of each of `keys`, which are live and ascend.
    pub(super) fn delete_ascending<'k>(
        &mut self,
        keys: impl ExactSizeIterator<Item = &'k [u8]>,
        mut tombstone: impl FnMut(&[u8]) -> IndexedChange,
    ) {
        self.keys.update_ascending(keys, |key, history| {
            // Any generation marks the key as live, and a tombstone needs no more than that.
            let older = Some(Generation::default());
            let (new, recorded) = append(history, older, |_| (tombstone(key), None));
            self.totals.add(&recorded.change, recorded.delta);
            self.keys_size_bytes += if recorded.has_earlier { 0 } else { key.len() };
            (new, recorded.delta)
        });
    }

    /// The net number of live keys that this memtable's changes add within the key range `keys`.
    pub(super) fn sum(&self, keys: &Interval<'_>) -> i64 {
        self.keys.weight_before(keys.end) - self.keys.weight_before(Some(&keys.first))
    }

    /// Whether the memtable has reached `factor` times any of its limits.
    pub(super) fn is_full(&self, options: &IndexOptions, factor: u64) -> bool {
        let Totals { change_count, size_bytes, .. } = self.totals;
        change_count / factor >= options.memtable_count_max
            || size_bytes / factor >= options.memtable_size_bytes_max
            || self.keys_size_bytes as u64 / factor >= options.keys_size_bytes_max()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let count = usize::try_from(self.totals.change_count).expect("the changes are in memory");
        count * CHANGE_MEMORY_BYTES + self.keys_size_bytes
    }

    /// An estimate of the size of this memtable as a run.
    pub(super) fn run_size_bytes(&self) -> u64 {
        self.totals.change_count * ENTRY_SIZE_BYTES + self.keys_size_bytes as u64
    }

    /// Drops the changes that no read at `revision` or later can see, and adds them to `removed`,
    /// oldest first for each key. Only valid if this memtable holds all changes.
    ///
    /// Starts after `after` if it is given. If the budget runs out, returns the last key visited.
    /// `inspect` receives each history before it changes.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        after: Option<Box<[u8]>>,
        budget: &mut WorkBudget,
        removed: &mut Vec<RevKey>,
        inspect: impl FnMut(&History),
    ) -> Option<Box<[u8]>> {
        let first = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let last = last_within_budget(self.keys.iter_from(first), budget);
        let end = last.as_deref().map_or(Bound::Unbounded, Bound::Included);
        self.compact_within((first, end), revision, removed, inspect);
        last
    }

    pub(crate) fn compact_key(&mut self, key: &[u8], revision: i64, removed: &mut Vec<RevKey>) {
        let bounds = (Bound::Included(key), Bound::Included(key));
        self.compact_within(bounds, revision, removed, |_| ());
    }

    fn compact_within(
        &mut self,
        bounds: Bounds<'_>,
        revision: i64,
        removed: &mut Vec<RevKey>,
        mut inspect: impl FnMut(&History),
    ) {
        let Self { keys, totals, keys_size_bytes } = self;
        keys.retain(bounds, |key, history| {
            inspect(history);
            let stays = history.compact(revision, totals, removed);
            if !stays {
                *keys_size_bytes = keys_size_bytes.saturating_sub(key.len());
            }
            stays
        });
    }
}

/// Appends a change as [`Memtable::record`] describes. Returns a new history if there was none.
fn append(
    history: Option<&mut History>,
    older: Option<Generation>,
    make: impl FnOnce(Option<Generation>) -> (IndexedChange, Option<Generation>),
) -> (Option<History>, Recorded) {
    let before = history.as_deref().map_or(older, History::generation);
    let (change, generation) = make(before);
    assert!(change.rev.tombstone == generation.is_none(), "a tombstone ends a generation");
    let delta = i8::from(generation.is_some()) - i8::from(before.is_some());
    let recorded = Recorded { change, delta, has_earlier: history.is_some() };
    let Some(history) = history else { return (Some(History::new(change, generation)), recorded) };
    history.push(change, generation);
    (None, recorded)
}

/// The typical memory of a change, without its key.
const CHANGE_MEMORY_BYTES: usize = 80;

/// The approximate size of an entry in a run, without its key.
pub(super) const ENTRY_SIZE_BYTES: u64 = 24;

/// The key at which the budget runs out, or `None` if the budget covers all keys.
fn last_within_budget<'a>(
    histories: impl Iterator<Item = (&'a [u8], &'a History)>,
    budget: &mut WorkBudget,
) -> Option<Box<[u8]>> {
    for (key, history) in histories {
        match history.count() {
            1 if history.is_live() => budget.spend_skip(),
            count => budget.spend_changes(count),
        }
        if budget.is_spent() {
            return Some(key.into());
        }
    }
    None
}

/// Only a memtable that holds all changes is serialized, so each live key has weight 1.
fn deserialize_keys<'de, D: Deserializer<'de>>(input: D) -> Result<KeyMap<History>, D::Error> {
    let mut keys = KeyMap::default();
    for (key, history) in BTreeMap::<Box<[u8]>, History>::deserialize(input)? {
        let weight = history.is_live().into();
        keys.update(&key, |_| (Some(history), weight));
    }
    Ok(keys)
}
