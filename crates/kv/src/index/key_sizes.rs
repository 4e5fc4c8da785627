//! The total size of the live keys, which determines the disk space that deleting them takes.
//!
//! The runs do not store this total, and a start must not read them. So it is measured on request,
//! by one walk in slices, and kept up to date from then on.
//!
//! Invariant: `size_bytes` is the total size of the live keys before `next`. A key under a range
//! tombstone counts until the expansion reaches it.

use kvraft_base::{Damage, Records};

use super::Index;
use crate::types::{
    disk_cost,
    span::{Span, successor},
    work_budget::WorkBudget,
};

/// The space for reclaiming the keys that one revision has deleted.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Deletion {
    revision: i64,
    reclaim_bytes: u64,
}

impl Deletion {
    pub(super) fn at(revision: i64) -> Self {
        Self { revision, reclaim_bytes: 0 }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct KeySizes {
    /// The key at which measuring continues, or `None` once all keys are measured.
    next: Option<Vec<u8>>,
    pub(crate) size_bytes: u64,
    /// The sum of [`disk_cost::reclaiming`] over the same keys.
    reclaim_bytes: u64,
    /// A compaction keeps the tombstones of its own revision, so the merge after it must copy the
    /// entries of one deletion. These are the candidates that are not reclaimed yet.
    newest_deletion: Deletion,
    largest_deletion: Deletion,
}

impl Default for KeySizes {
    fn default() -> Self {
        Self {
            next: Some(Vec::new()),
            size_bytes: 0,
            reclaim_bytes: 0,
            newest_deletion: Deletion::default(),
            largest_deletion: Deletion::default(),
        }
    }
}

impl KeySizes {
    pub(crate) fn is_complete(&self) -> bool {
        self.next.is_none()
    }

    /// The space for the merge and the rewrite that follow a compaction.
    pub(crate) fn reclaim_bytes(&self) -> u64 {
        self.reclaim_bytes + self.largest_deletion.reclaim_bytes
    }

    /// Records that a key was created (`delta` is 1) or deleted (-1) at `revision`.
    pub(super) fn on_change(&mut self, key: &[u8], revision: i64, delta: i8) {
        if delta > 0 {
            return self.add_if_measured(key, delta);
        }
        let is_continued = self.newest_deletion.revision == revision;
        let mut deletion = if is_continued { self.newest_deletion } else { Deletion::at(revision) };
        self.on_deleted(key, &mut deletion);
    }

    /// Records one more key of `deletion`, which need not be the newest one.
    pub(super) fn on_deleted(&mut self, key: &[u8], deletion: &mut Deletion) {
        self.add_if_measured(key, -1);
        deletion.reclaim_bytes += disk_cost::reclaiming(key);
        if deletion.revision >= self.newest_deletion.revision {
            self.newest_deletion = *deletion;
        }
        if deletion.reclaim_bytes >= self.largest_deletion.reclaim_bytes {
            self.largest_deletion = *deletion;
        }
    }

    fn add_if_measured(&mut self, key: &[u8], delta: i8) {
        if self.next.as_deref().is_none_or(|next| key < next) {
            self.add(key, delta);
        }
    }

    fn add(&mut self, key: &[u8], delta: i8) {
        let add =
            |sum: u64, size: u64| sum.saturating_add_signed(i64::from(delta) * size.cast_signed());
        self.size_bytes = add(self.size_bytes, key.len() as u64);
        self.reclaim_bytes = add(self.reclaim_bytes, disk_cost::reclaiming(key));
    }
}

impl Index {
    /// Continues measuring the live keys. Nothing changes on an error.
    pub(crate) fn measure_keys(
        &mut self,
        records: &dyn Records,
        budget: &mut WorkBudget,
    ) -> Result<(), Damage> {
        let Some(from) = &self.key_sizes.next else { return Ok(()) };
        // A walk would skip the keys that the expansion has yet to subtract.
        if self.range_tombstone.is_some() {
            return Ok(());
        }
        let mut sizes = KeySizes { next: None, ..self.key_sizes };
        // Include the changes of a partially applied entry, as `on_change` does.
        let mut walk = self.walk(records, (Span::new(b"\0", b"\0"), from), i64::MAX, budget)?;
        while let Some((key, found)) = walk.next_key()? {
            budget.spend_entry(key.len());
            if found.is_some() {
                sizes.add(key, 1);
            }
            if budget.is_spent() {
                sizes.next = Some(successor(key));
                break;
            }
        }
        self.key_sizes = sizes;
        Ok(())
    }

    /// Releases the space for a deletion whose entries no merge has to copy any more.
    pub(super) fn release_reclaimed(&mut self, compacted: i64) {
        let KeySizes { newest_deletion, largest_deletion, .. } = self.key_sizes;
        if largest_deletion.reclaim_bytes == 0 || largest_deletion.revision > compacted {
            return;
        }
        let is_merged =
            self.manifest().is_none_or(|it| it.purged == compacted && it.dead_count() == 0);
        let is_pending =
            |it: &Deletion| it.revision > compacted || (it.revision == compacted && !is_merged);
        self.key_sizes.largest_deletion =
            [largest_deletion, newest_deletion].into_iter().find(is_pending).unwrap_or_default();
    }

    /// The disk space that the memtables will take as runs. An index in memory takes none, because
    /// it moves to the disk only if there is space.
    pub(crate) fn unflushed_disk_bytes(&self) -> u64 {
        let sizes = self.memtables().map(|memtable| {
            disk_cost::index_entries(memtable.totals.change_count, memtable.keys_size_bytes as u64)
        });
        if self.disk.is_some() { sizes.sum() } else { 0 }
    }
}
