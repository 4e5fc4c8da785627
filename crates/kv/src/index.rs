//! The in-memory index of each key's changes. It finds the record that holds `key` at revision `r`
//! without reading the table.
//!
//! Invariant: every indexed change has a record in the overlay or table with the indexed size and
//! checksum.
//!
//! Memory use is about 85 bytes per key plus the key itself, 65 for its second change, and 25 to 50
//! for each further one. [`Index::delete`] and [`Index::compact`] process their keys in slices.

use std::ops::Bound;

use kvraft_base::mix;
use serde::{Deserialize, Serialize};

use crate::{
    history::History,
    key_map::KeyMap,
    rev_key::RevKey,
    span::{Bounds, Span},
    work_budget::WorkBudget,
};

/// One change to one key, with the expected size and checksum of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexedChange {
    /// The change's revision and sub-revision.
    pub(crate) rev: RevKey,
    /// Size of the record's value in the table.
    pub(crate) size_bytes: u32,
    /// CRC-32C of the record's value in the table.
    pub(crate) checksum: u32,
}

impl IndexedChange {
    /// A per-change digest. These are summed, so the total does not depend on the order of changes.
    fn digest(&self) -> u64 {
        let place = u64::from(self.rev.sub) << 1 | u64::from(self.rev.tombstone);
        let row = u64::from(self.size_bytes) << 32 | u64::from(self.checksum);
        mix(mix(mix(self.rev.main.cast_unsigned()) ^ place) ^ row)
    }
}

/// The creation revision and version of a key's newest generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    /// The main revision at which the key was created.
    pub(crate) create_revision: i64,
    /// The number of writes since creation. At least 1.
    pub(crate) version: i64,
}

/// Aggregate counters over all key histories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    /// The number of live keys.
    pub(crate) live_count: u64,
    /// The number of retained changes, including tombstones.
    pub(crate) change_count: u64,
    /// Bytes of all records.
    pub(crate) size_bytes: u64,
    /// A digest of all records.
    pub(crate) digest: u64,
}

impl Totals {
    pub(crate) fn add(&mut self, change: &IndexedChange) {
        self.change_count += 1;
        self.size_bytes += u64::from(change.size_bytes);
        self.digest = self.digest.wrapping_add(change.digest());
    }

    pub(crate) fn remove(&mut self, change: &IndexedChange) {
        self.change_count -= 1;
        self.size_bytes -= u64::from(change.size_bytes);
        self.digest = self.digest.wrapping_sub(change.digest());
    }
}

/// The change histories of all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Index {
    keys: KeyMap<History>,
    totals: Totals,
}

impl Index {
    /// Appends a change to a key's history and returns the history's length. `make` receives the
    /// key's generation if the key exists, and returns the change and the new generation, which is
    /// `None` for a tombstone.
    pub(crate) fn record(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<Generation>) -> (IndexedChange, Option<Generation>),
    ) -> usize {
        let Self { keys, totals } = self;
        let mut count = 1;
        keys.update(key, |history| {
            let before = history.as_deref().and_then(History::generation);
            let (change, generation) = make(before);
            assert!(change.rev.tombstone == generation.is_none(), "a tombstone ends a generation");
            totals.add(&change);
            totals.live_count += u64::from(generation.is_some());
            totals.live_count -= u64::from(before.is_some());
            let Some(history) = history else { return Some(History::new(change, generation)) };
            history.push(change, generation);
            count = history.count();
            None
        });
        count
    }

    /// The newest change of a live key.
    pub(crate) fn newest(&self, key: &[u8]) -> Option<&IndexedChange> {
        self.keys.get(key).filter(|history| history.is_live()).map(History::last)
    }

    pub(crate) fn history(&self, key: &[u8]) -> Option<&History> {
        self.keys.get(key)
    }

    /// Iterates in order over a span's keys and histories, starting after `after` if it is given.
    pub(crate) fn walk<'a>(
        &'a self,
        span: Span<'_>,
        after: Option<&[u8]>,
    ) -> impl Iterator<Item = (&'a [u8], &'a History)> + use<'a> {
        // Most reads are for a single key, which needs no search for the range's ends.
        let single = span.single().filter(|_| after.is_none());
        let range = if single.is_some() { None } else { bounds(span, after) };
        let range = range.map(|bounds| self.keys.range(bounds)).into_iter().flatten();
        single.and_then(|key| self.keys.get_entry(key)).into_iter().chain(range)
    }

    /// Whether any key after `after` exists at `revision`. If the budget runs out first, returns
    /// `None` and stores the last key visited in `after`.
    pub(crate) fn any_at(
        &self,
        revision: i64,
        after: &mut Option<Box<[u8]>>,
        budget: &mut WorkBudget,
    ) -> Option<bool> {
        let last = after.take();
        let first = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        for (key, history) in self.keys.range((first, Bound::Unbounded)) {
            budget.spend_key();
            if history.at(revision).is_some() {
                return Some(true);
            }
            if budget.is_spent() {
                *after = Some(key.into());
                return None;
            }
        }
        Some(false)
    }

    /// Deletes a span's live keys in order, starting after `after` if it is given. If the budget
    /// runs out, returns the last key visited. `tombstone` builds a key's tombstone from the key
    /// and its newest change.
    pub(crate) fn delete<E>(
        &mut self,
        span: Span<'_>,
        after: Option<&[u8]>,
        budget: &mut WorkBudget,
        mut tombstone: impl FnMut(&[u8], &IndexedChange, &mut WorkBudget) -> Result<IndexedChange, E>,
    ) -> Result<Option<Box<[u8]>>, E> {
        let Self { keys, totals } = self;
        let Some(bounds) = bounds(span, after) else { return Ok(None) };
        for (key, history) in keys.range_mut(bounds) {
            budget.spend_key();
            if history.is_live() {
                let change = tombstone(key, history.last(), budget)?;
                assert!(change.rev.tombstone, "a delete must write a tombstone");
                totals.add(&change);
                totals.live_count -= 1;
                history.push(change, None);
            }
            if budget.is_spent() {
                return Ok(Some(key.into()));
            }
        }
        Ok(None)
    }

    /// Drops the changes that no read at `revision` or later can see, and adds them to `removed`,
    /// oldest first for each key.
    ///
    /// Starts after `after` if it is given. If the budget runs out, returns the last key visited.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        after: Option<Box<[u8]>>,
        budget: &mut WorkBudget,
        removed: &mut Vec<RevKey>,
    ) -> Option<Box<[u8]>> {
        let Self { keys, totals } = self;
        let first = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let last = last_within_budget(keys.range((first, Bound::Unbounded)), budget);
        let end = last.as_deref().map_or(Bound::Unbounded, Bound::Included);
        keys.retain((first, end), |history| history.compact(revision, totals, removed));
        last
    }

    pub(crate) fn compact_key(&mut self, key: &[u8], revision: i64, removed: &mut Vec<RevKey>) {
        let Self { keys, totals } = self;
        let bounds = (Bound::Included(key), Bound::Included(key));
        keys.retain(bounds, |history| history.compact(revision, totals, removed));
    }

    pub(crate) fn totals(&self) -> Totals {
        self.totals
    }
}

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

/// The bounds of a span's keys after `after`, or `None` if that range is empty.
fn bounds<'a>(span: Span<'a>, after: Option<&'a [u8]>) -> Option<Bounds<'a>> {
    let (first, end) = span.bounds()?;
    match after {
        None => Some((first, end)),
        Some(after) => follows(after, end).then_some((Bound::Excluded(after), end)),
    }
}

/// Whether any key can lie between `after` and `end`. A sorted map rejects inverted bounds.
fn follows(after: &[u8], end: Bound<&[u8]>) -> bool {
    match end {
        Bound::Included(end) | Bound::Excluded(end) => after < end,
        Bound::Unbounded => true,
    }
}
