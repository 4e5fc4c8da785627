//! A range tombstone: the deletion of a key range whose keys do not all have a tombstone yet.
//!
//! The deletion freezes the active memtable, and the expansion adds each key's tombstone to that
//! frozen memtable. Later changes go to newer memtables, so they may affect the same keys.
//!
//! The range exists only in memory. Watchers, `HashKV` and etcd's backups need a record for each
//! deleted key, so storing it would only move that work to them. Watch events wait for the
//! expansion. The index sums only the number of keys, so a deletion that needs their sizes still
//! pauses later writes.
//!
//! Invariants:
//! - lookups and walks return the same live keys as after the expansion;
//! - no checkpoint includes the deletion until it is expanded. So its memtable is not flushed, and
//!   no later compaction purges the keys that the expansion has yet to visit.

use kvraft_base::{Damage, Index as LogIndex, Records};

use super::{Found, Index, RequestKind, Totals, key_sizes::Deletion};
use crate::types::{
    damage::lost, indexed_change::IndexedChange, rev_key::RevKey, span::KeyRange,
    work_budget::WorkBudget,
};

/// A range tombstone causes a flush, so it needs this fraction of a memtable's changes.
const MEMTABLE_DIVISOR: u64 = 16;

#[derive(Clone, Debug)]
pub(super) struct RangeTombstone {
    keys: KeyRange,
    revision: i64,
    /// The key at which the expansion continues.
    from: Vec<u8>,
    /// The number of deleted keys that have no tombstone yet.
    remaining_count: u64,
    /// The digest of the tombstones so far.
    digest: u64,
    space: Deletion,
}

impl RangeTombstone {
    /// Replaces `found`, the newest change of `key` up to `revision`, if this deletion follows it.
    /// Only the main revision of the resulting tombstone is known.
    pub(super) fn mask(&self, key: &[u8], revision: i64, found: Found) -> Found {
        let is_deleted = found.change.rev.main < self.revision && found.is_live();
        if !is_deleted || !self.keys.interval().contains(key) {
            return found;
        }
        if revision < self.revision {
            // The deletion has detached the key's lease. A change from a memtable has no `lease`, so
            // clear its `generation`, which would select the current one.
            let generation = found.lease.and(found.generation);
            return Found { generation, ..found };
        }
        let rev = RevKey { main: self.revision, sub: 0, tombstone: true };
        let change = IndexedChange { rev, size_bytes: 0, checksum: 0 };
        Found { change, generation: None, lease: None }
    }
}

impl Index {
    /// The revision of the range tombstone, if there is one.
    pub(crate) fn expanding_revision(&self) -> Option<i64> {
        self.range_tombstone.as_ref().map(|tombstone| tombstone.revision)
    }

    /// The number of keys from which a deletion is worth a range tombstone: 16,384 by default.
    pub(crate) fn range_tombstone_count_min(&self) -> u64 {
        (self.options.memtable_count_max / MEMTABLE_DIVISOR).max(1)
    }

    /// Deletes the `count` live keys of a range, as the only change of the entry `at`.
    pub(crate) fn add_range_tombstone(
        &mut self,
        keys: KeyRange,
        count: u64,
        revision: i64,
        at: LogIndex,
    ) {
        assert!(self.range_tombstone.is_none(), "one range tombstone is expanded at a time");
        let disk = self.disk.as_mut().expect("only an index on disk has range tombstones");
        disk.frozen.push_back((revision, std::mem::take(&mut self.active)));
        disk.frozen_upto = revision;
        self.requests.push(RequestKind::Flush { at, revision });
        self.count_log.begin_omission(keys.clone());
        self.range_tombstone = Some(RangeTombstone {
            keys,
            revision,
            from: Vec::new(),
            remaining_count: count,
            digest: 0,
            space: Deletion::at(revision),
        });
    }

    /// Adds the next keys' tombstones, whose records `write` creates. After the last key, removes
    /// the range tombstone and returns the digest of all of them. Nothing changes on an error.
    pub(crate) fn expand(
        &mut self,
        records: &dyn Records,
        budget: &mut WorkBudget,
        mut write: impl FnMut(&[u8]) -> IndexedChange,
    ) -> Result<Option<u64>, Damage> {
        let Some(tombstone) = &self.range_tombstone else { return Ok(None) };
        let revision = tombstone.revision;
        let rest = (tombstone.keys.span(), &tombstone.from[..]);
        let slice = self.keys_to_delete(records, rest, revision - 1, budget)?;

        // The response has already reported the index's count, so the walk must agree with it.
        let count = slice.iter().len() as u64;
        let is_short = slice.next.is_none() && count < tombstone.remaining_count;
        if is_short || count > tombstone.remaining_count {
            let detail =
                format!("its key count differs from the keys deleted at revision {revision}");
            return Err(lost("key index", detail));
        }

        let tombstone = self.range_tombstone.as_mut().expect("it was found above");
        let mut frozen = self.disk.iter_mut().flat_map(|disk| &mut disk.frozen);
        let (_, memtable) =
            frozen.find(|(last, _)| *last == revision).expect("the deletion is not flushed");
        memtable.delete_ascending(slice.iter().map(|(key, _)| key), |key| {
            let change = write(key);
            tombstone.digest = tombstone.digest.wrapping_add(change.digest());
            tombstone.remaining_count -= 1;
            self.key_sizes.on_deleted(key, &mut tombstone.space);
            change
        });
        if let Some(next) = slice.next {
            tombstone.from = next;
            return Ok(None);
        }
        self.count_log.end_omission(revision);
        Ok(self.range_tombstone.take().map(|tombstone| tombstone.digest))
    }

    /// Like [`Index::totals`], but with the numbers of keys and changes after the expansion.
    pub(crate) fn visible_totals(&self) -> Totals {
        let remaining_count = self.range_tombstone.as_ref().map_or(0, |it| it.remaining_count);
        let mut totals = self.totals();
        totals.live_count = totals.live_count.wrapping_sub(remaining_count);
        totals.change_count += remaining_count;
        totals
    }
}
