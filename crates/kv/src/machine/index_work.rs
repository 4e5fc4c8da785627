//! Exchanges requests and updates between the state's index and the [`Indexer`](crate::Indexer).

use crate::{
    index::{IndexOptions, IndexRequest, IndexUpdate},
    machine::kv::{Kv, Summary},
};

impl Kv {
    /// Sets the sizes of the index's parts. Call it before applying entries.
    pub fn set_index_options(&mut self, options: IndexOptions) {
        self.index.set_options(options);
        self.request_index_work();
    }

    /// Whether the index has moved to the disk, so that a lookup may read the table.
    #[must_use]
    pub fn is_index_on_disk(&self) -> bool {
        self.index.manifest().is_some()
    }

    /// The memory of the index's changes that await a flush. It is 0 for an index in memory.
    #[must_use]
    pub fn unflushed_size_bytes(&self) -> usize {
        self.index.unflushed_size_bytes()
    }

    /// Whether too much memory awaits a flush. The caller must then call [`Kv::expedite_flush`], and
    /// neither start nor continue an entry.
    #[must_use]
    pub fn is_flush_overdue(&self) -> bool {
        // A flush may be unable to pass a lost record until a compaction has been applied.
        let may_be_blocked =
            || self.index.manifest().is_some_and(|it| self.lost.has_any_after(it.indexed));
        self.index.is_flush_overdue(self.is_applying()) && !may_be_blocked()
    }

    /// Makes the next flush urgent. It starts once its entries are checkpointed.
    pub fn expedite_flush(&mut self) {
        self.index.expedite_flush();
    }

    /// Whether [`Kv::take_index_requests`] has anything to return.
    #[must_use]
    pub fn has_index_requests(&self) -> bool {
        self.index.has_requests()
    }

    /// Takes the messages for the indexer. It must receive them in order, after the results of
    /// [`Kv::take_removed`], and before the next checkpoint.
    #[must_use]
    pub fn take_index_requests(&mut self) -> Vec<IndexRequest> {
        self.index.take_requests(self.loaded)
    }

    /// Switches to a new list of runs. Later calls must be passed a view of the table that has
    /// them. An update for a table that a snapshot has replaced is ignored.
    pub fn on_index_update(&mut self, update: IndexUpdate) {
        let IndexUpdate { loaded, number, manifest } = update;
        if loaded != self.loaded {
            return;
        }
        self.index.adopt(number, manifest);
        if !self.is_applying() {
            self.request_index_work();
            self.summary = Summary::of(self.meta, &self.index, &self.sessions, &self.leases);
        }
    }

    /// Requests the flush and the purge that are due. Call only between entries.
    pub(crate) fn request_index_work(&mut self) {
        self.index.request_work(&self.meta, &mut self.pins);
    }
}
