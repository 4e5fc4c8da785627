//! Applies a large deletion as a range tombstone, and expands that while later entries are applied.
//!
//! The index counts the keys for the response without visiting them. The expansion then writes the
//! same records as an ordinary deletion, so each member may choose either way.
//!
//! An ordinary deletion pauses all writes for about a second per million keys. It remains because
//! transactions, quotas and limits need the keys before the next entry.
//!
//! Invariants, until the expansion ends:
//! - no checkpoint starts, so a crash leaves no trace of the range tombstone;
//! - watchers receive no change from the deletion's revision on, and hashes of records wait;
//! - the state hash lacks the deletion's records, and must not be compared.

use kvraft_base::{Damage, Index, Records};

use crate::{
    api::{request::DeleteRangeRequest, response::DeleteRangeResponse},
    index::Count,
    machine::{
        deletion_limit::DeletionLimit,
        kv::{Kv, Summary},
    },
    types::{span::KeyRange, version::VERSION_STORAGE, work_budget::WorkBudget},
};

impl Kv {
    /// Whether an applied deletion still lacks some of its records. The caller must then call
    /// [`Kv::expand_deletion`].
    #[must_use]
    pub fn is_expanding(&self) -> bool {
        self.index.expanding_revision().is_some()
    }

    /// Applies a deletion as a range tombstone. Returns `None` and changes nothing if the deletion
    /// is small, or must visit its keys first.
    pub(super) fn delete_with_range_tombstone(
        &mut self,
        records: &dyn Records,
        at: Index,
        delete: &DeleteRangeRequest,
        limit: Option<&DeletionLimit>,
    ) -> Result<Option<DeleteRangeResponse>, Damage> {
        let is_supported = self.is_index_on_disk() && self.cluster_version() >= VERSION_STORAGE;
        if !is_supported || self.is_expanding() || delete.prev_kv {
            return Ok(None);
        }
        let Some(range) = KeyRange::new(&delete.key, &delete.range_end) else { return Ok(None) };
        let keys = range.interval();
        // The results of later entries depend on the usage of quotas.
        if self.quotas.overlaps(&keys) || !self.index.has_room_for_expansion() {
            return Ok(None);
        }
        // A count at the current revision takes logarithmic time.
        let mut budget = WorkBudget::UNLIMITED;
        let count = self.index.count(records, &keys, self.meta.revision, &mut budget)?;
        let Count::Exact(deleted) = count else { return Ok(None) };
        if deleted.unsigned_abs() < self.index.range_tombstone_count_min() {
            return Ok(None);
        }
        // Each record contains its key. This bound differs between members, but a member that
        // visits the keys instead also admits every deletion that the bound admits.
        let keys_size_bytes_max = self.index.totals().size_bytes;
        if limit.is_some_and(|limit| !limit.admits(deleted.unsigned_abs(), keys_size_bytes_max)) {
            return Ok(None);
        }
        self.meta.revision += 1;
        self.leases.begin_range_deletion(range.clone());
        self.index.add_range_tombstone(range, deleted.unsigned_abs(), self.meta.revision, at);
        Ok(Some(DeleteRangeResponse { revision: self.revision(), deleted, ..Default::default() }))
    }

    /// Continues to write the records of an applied deletion, if there is one. This may be called
    /// between the slices of a later entry.
    ///
    /// # Errors
    /// [`Damage`] if the index is missing or corrupt in the table.
    pub fn expand_deletion(
        &mut self,
        records: &dyn Records,
        budget: &mut WorkBudget,
    ) -> Result<(), Damage> {
        let Some(revision) = self.index.expanding_revision() else { return Ok(()) };
        let write = |key: &[u8]| {
            self.leases.remove_stored(key);
            self.overlay.expand_record(revision, key)
        };
        let Some(digest) = self.index.expand(records, budget, write)? else { return Ok(()) };
        self.leases.finish_range_deletion();
        self.overlay.finish_expansion(revision, digest);
        // The digest is a sum, so the order of its terms does not matter.
        self.meta.changes_digest = self.meta.changes_digest.wrapping_add(digest);
        self.summary.meta.changes_digest = self.meta.changes_digest;
        if !self.is_applying() {
            self.request_index_work();
            self.summary = Summary::of(self.meta, &self.index, &self.sessions, &self.leases);
        }
        Ok(())
    }
}
