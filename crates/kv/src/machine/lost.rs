//! Tracks the lost records, which the table knows only by revision. In slices, it first searches
//! the index for their keys. After each change to the state, it then checks whether they were
//! overwritten, and whether a flush can pass them.
//!
//! Invariant: nothing here is replicated state, or affects the result of an entry.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use kvraft_base::{Index as LogIndex, LeaseId, Records, Revision};

use crate::{
    api::lost::{LostRecord, LostRecords},
    index::{Found, Generation, runs::RunEntry},
    machine::kv::Kv,
    types::{
        indexed_change::IndexedChange, meta::Meta, rev_key::RevKey, version::StateError,
        work_budget::WorkBudget,
    },
};

#[derive(Clone, Debug, Default)]
pub(crate) struct LostTracker {
    /// `None` until the search has found the key, or if a compaction has dropped the change.
    changes: BTreeMap<RevKey, Option<LostChange>>,
    /// The key at which the search continues.
    search_from: Option<Vec<u8>>,
    /// The position of the check in progress.
    check_from: Option<Bound<RevKey>>,
    /// The state in which the last check began.
    checked: Option<Stamp>,
    is_report_due: bool,
}

/// The applied index, the size of the overlay, and whether the index is on the disk. It changes
/// with every entry and checkpoint.
type Stamp = (LogIndex, usize, bool);

#[derive(Clone, Debug)]
struct LostChange {
    key: Bytes,
    change: IndexedChange,
    obsolete_at: Option<i64>,
    is_substituted: bool,
}

impl LostTracker {
    /// The key of the record `rev`, if that is lost.
    pub(crate) fn key_of(&self, rev: RevKey) -> Option<&Bytes> {
        self.changes.get(&rev)?.as_ref().map(|lost| &lost.key)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether a record after `revision` is lost.
    pub(crate) fn has_any_after(&self, revision: i64) -> bool {
        self.changes.last_key_value().is_some_and(|(rev, _)| rev.main > revision)
    }

    fn report(&self) -> LostRecords {
        let describe = |lost: &LostChange| LostRecord {
            key: lost.key.clone(),
            revision: Revision(lost.change.rev.main),
            is_tombstone: lost.change.rev.tombstone,
            obsolete_at: lost.obsolete_at.map(Revision),
        };
        LostRecords::new(self.changes.values().flatten().map(describe).collect())
    }
}

impl Kv {
    /// Sets the lost records, by their keys in the table.
    pub fn set_lost_records(&mut self, row_keys: &[Bytes]) {
        // Keep the keys that were already found, and search only if one is missing.
        let mut known = std::mem::take(&mut self.lost.changes);
        let revs = row_keys.iter().filter_map(|row_key| RevKey::decode(row_key).ok());
        let changes: BTreeMap<_, _> = revs.map(|rev| (rev, known.remove(&rev).flatten())).collect();
        let search_from = changes.values().any(Option::is_none).then(Vec::new);
        self.lost = LostTracker { changes, search_from, is_report_due: true, ..Default::default() };
    }

    /// Whether [`Kv::track_lost_records`] has work to do.
    #[must_use]
    pub fn is_tracking_lost_records(&self) -> bool {
        let lost = &self.lost;
        let is_outdated = !lost.is_empty() && lost.checked != Some(self.stamp());
        lost.is_report_due || lost.check_from.is_some() || is_outdated
    }

    /// Does one slice of tracking. Returns the lost records if they have changed.
    ///
    /// # Errors
    /// [`StateError`] if the index or the state is missing or corrupt in the table.
    pub fn track_lost_records(
        &mut self,
        records: &dyn Records,
        budget: &mut WorkBudget,
    ) -> Result<Option<LostRecords>, StateError> {
        if !self.is_tracking_lost_records() {
            return Ok(None);
        }
        if let Some(first) = self.lost.search_from.take() {
            self.search_lost(records, &first, budget)?;
        }
        if self.lost.search_from.is_some() || !self.check_lost(records, budget)? {
            return Ok(None);
        }
        Ok(std::mem::take(&mut self.lost.is_report_due).then(|| self.lost.report()))
    }

    fn stamp(&self) -> Stamp {
        (self.meta.applied.index, self.overlay.size_bytes(), self.is_index_on_disk())
    }

    /// Continues searching the index for the keys of the lost records, from the key `first` on.
    fn search_lost(
        &mut self,
        records: &dyn Records,
        first: &[u8],
        budget: &mut WorkBudget,
    ) -> Result<(), StateError> {
        let LostTracker { changes, search_from, .. } = &mut self.lost;
        let main = |rev: Option<&RevKey>| rev.map_or(0, |rev| rev.main);
        let revisions = main(changes.keys().next())..=main(changes.keys().next_back());
        *search_from =
            self.index.search(records, first, revisions, budget, &mut |key, change| {
                if let Some(slot @ None) = changes.get_mut(&change.rev) {
                    *slot = Some(LostChange {
                        key: Bytes::copy_from_slice(key),
                        change: *change,
                        obsolete_at: None,
                        is_substituted: false,
                    });
                }
            })?;
        Ok(())
    }

    /// Continues checking the lost changes. Returns true after the last one.
    fn check_lost(
        &mut self,
        records: &dyn Records,
        budget: &mut WorkBudget,
    ) -> Result<bool, StateError> {
        if self.lost.check_from.is_none() {
            self.lost.checked = Some(self.stamp());
        }
        let mut from = self.lost.check_from.take().unwrap_or(Bound::Unbounded);
        while let Some((&rev, lost)) = self.lost.changes.range((from, Bound::Unbounded)).next() {
            if let Some(mut lost) = lost.clone() {
                self.check_change(records, &mut lost, budget)?;
                self.lost.changes.insert(rev, Some(lost));
            }
            from = Bound::Excluded(rev);
            budget.spend_changes(1);
            if budget.is_spent() {
                self.lost.check_from = Some(from);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Records whether a lost change has become obsolete, and sends a substitute for its flush.
    fn check_change(
        &mut self,
        records: &dyn Records,
        lost: &mut LostChange,
        budget: &mut WorkBudget,
    ) -> Result<(), StateError> {
        let rev = lost.change.rev;
        if lost.obsolete_at.is_none() {
            lost.obsolete_at =
                match self.index.find(records, &lost.key, self.meta.revision, budget)? {
                    // A compaction keeps the tombstones of its own revision.
                    _ if rev.tombstone => Some(rev.main + 1),
                    Some(newest) if newest.change.rev == rev => None,
                    Some(newest) => Some(newest.change.rev.main),
                    None => Some(self.meta.compacted),
                };
            self.lost.is_report_due |= lost.obsolete_at.is_some();
        }
        let needs_flush = self.index.manifest().is_some_and(|it| it.indexed < rev.main);
        if needs_flush
            && !lost.is_substituted
            && let Some(entry) = self.substitute_for(records, lost, budget)?
        {
            self.index.substitute(lost.key.clone(), entry);
            lost.is_substituted = true;
        }
        Ok(())
    }

    /// The entry of a lost record for a run. A memtable has no lease and version of an overwritten
    /// value, so that has no entry until a durable compaction has hidden it from all reads.
    fn substitute_for(
        &self,
        records: &dyn Records,
        LostChange { key, change, obsolete_at, .. }: &LostChange,
        budget: &mut WorkBudget,
    ) -> Result<Option<RunEntry>, StateError> {
        let mut find = |revision| self.index.find(records, key, revision, budget);
        let entry = |generation, lease| {
            Some(RunEntry { change: *change, generation, lease, delta: 0, stored_bytes: 0 })
        };
        let rev = change.rev;
        if rev.tombstone {
            return Ok(entry(None, LeaseId::NONE));
        }
        if obsolete_at.is_none() {
            // A partially applied entry may have changed the key.
            let newest = find(i64::MAX)?.filter(|newest| newest.change.rev == rev);
            return Ok(newest.and_then(|it| entry(it.generation, self.leases.of_key(key))));
        }
        let durable = Meta::load(records, self.versions)?.unwrap_or(Meta::FRESH);
        let is_hidden = find(durable.compacted)?.is_some_and(|kept| kept.change.rev > rev);
        if !is_hidden {
            return Ok(None);
        }
        // The flush needs the generation only to see whether the change created the key.
        let was_live = find(rev.main - 1)?.as_ref().is_some_and(Found::is_live);
        let generation = Generation { create_revision: rev.main, version: 1 + i64::from(was_live) };
        Ok(entry(Some(generation), LeaseId::NONE))
    }
}
