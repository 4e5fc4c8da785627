//! The hash of records that members compare: `HashKV`, or a part of it.
//!
//! Invariant: the result depends only on the part, and on the log index at which the hash began.

use kvraft_base::{Damage, Records, Revision};

use crate::{machine::kv::Kv, read::hash::HashCursor, types::work_budget::WorkBudget};

/// Selects the records of consecutive, whole revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashPart {
    /// The first revision.
    pub first: Revision,
    /// The part ends with the revision at which its records reach this size.
    pub size_bytes: u64,
}

impl HashPart {
    /// All records. Their hash equals `HashKV`.
    pub const WHOLE: Self = Self { first: Revision(0), size_bytes: u64::MAX };
}

/// A hash in progress.
#[derive(Clone, Debug)]
pub struct RecordHash {
    /// The store's revision and compaction revision when the hash began.
    revision: Revision,
    compacted: Revision,
    cursor: HashCursor,
}

/// The result of [`RecordHash::advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashProgress {
    /// The budget is spent.
    Unfinished,
    /// A compaction has changed which records count, so the hash cannot be completed.
    Compacted,
    /// The hash is complete.
    Done {
        /// The CRC-32C of the part.
        hash: u32,
        /// The first revision of the next part, or `None` after the last one.
        next: Option<Revision>,
    },
}

impl RecordHash {
    /// Starts a hash at the current revision.
    #[must_use]
    pub fn new(kv: &Kv, part: HashPart) -> Self {
        let revision = kv.revision();
        let cursor = HashCursor::of_part(revision.0, part.first.0, part.size_bytes);
        Self { revision, compacted: kv.compacted(), cursor }
    }

    /// Continues the hash. `kv` may have applied further entries.
    ///
    /// # Errors
    /// [`Damage`] if a required record is missing or corrupt in the table.
    pub fn advance(
        &mut self,
        kv: &Kv,
        records: &dyn Records,
        budget: &mut WorkBudget,
    ) -> Result<HashProgress, Damage> {
        if kv.compacted() != self.compacted || kv.compacting().is_some() {
            return Ok(HashProgress::Compacted);
        }
        // The records of a deletion are incomplete until it is expanded.
        if kv.is_expanding() {
            return Ok(HashProgress::Unfinished);
        }
        if !self.cursor.advance(&kv.view_at(records, self.revision.0), budget)? {
            return Ok(HashProgress::Unfinished);
        }
        Ok(HashProgress::Done { hash: self.cursor.sum(), next: self.cursor.next_part() })
    }
}
