//! Reads changes in revision order for watchers.
//!
//! Invariants:
//! - changes are returned in order and without gaps, excluding those of a partially applied entry;
//! - one call does a bounded amount of work, and may stop within a revision.

use std::{ops::ControlFlow, sync::Arc};

use bytes::Bytes;
use kvraft_base::{Damage, Records, Revision, Writer};

use crate::{
    damage::undecodable,
    key_value::{Fields, encode_deleted},
    kv::Kv,
    rev_key::RevKey,
    span_set::SpanSet,
    work_budget::WorkBudget,
};

/// A position in the sequence of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Cursor {
    /// The revision of the next change.
    pub revision: i64,
    /// The number of earlier changes in that revision.
    pub sub: u32,
}

impl Cursor {
    /// The position before the first change of `revision`.
    #[must_use]
    pub fn at(revision: i64) -> Self {
        Self { revision, sub: 0 }
    }
}

/// The consumer of a stream of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Feed {
    /// Watchers that are up to date. They also receive changes that were compacted in the meantime,
    /// as long as those are still available.
    Live,
    /// A watcher that is catching up from history. Its requests for compacted revisions are
    /// rejected.
    CatchUp,
}

/// A request for the changes starting at a position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesRequest {
    /// The requesting feed.
    pub feed: Feed,
    /// The position of the first change.
    pub from: Cursor,
    /// The keys whose previous value a watcher needs. Previous values of other keys are not read,
    /// because a large deletion could otherwise use unbounded memory.
    pub with_prev: Arc<SpanSet<Bytes>>,
}

/// One change to one key, as sent to watchers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The revision of the change.
    pub revision: i64,
    /// The key.
    pub key: Bytes,
    /// Whether the key was deleted.
    pub is_delete: bool,
    /// The encoded key-value pair, as sent to watchers.
    pub kv: Bytes,
    /// The encoded previous pair, if it was requested and is available.
    pub prev_kv: Option<Bytes>,
}

/// The response to a [`ChangesRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesResponse {
    /// The request.
    pub wanted: ChangesRequest,
    /// The changes, or the reason why they cannot be read.
    pub found: Result<ChangePage, ChangesError>,
}

/// The reason why the requested changes cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangesError {
    /// The requested position is before this compaction revision.
    Compacted(Revision),
    /// A record that the changes need is damaged on this server, and was not repaired in time.
    Damaged {
        /// The store's current revision.
        newest: Revision,
    },
}

/// A page of consecutive changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangePage {
    /// The changes, in order.
    pub changes: Vec<KeyChange>,
    /// The position to continue from. All changes before its revision have been read.
    pub next: Cursor,
}

impl Kv {
    /// Reads the requested changes within the budget. Returns `None` if there are none yet.
    ///
    /// # Errors
    /// [`Damage`] if a required record is missing or corrupt in the table.
    pub fn changes(
        &self,
        records: &dyn Records,
        wanted: &ChangesRequest,
        budget: &mut WorkBudget,
    ) -> Result<Option<ChangesResponse>, Damage> {
        let from = wanted.from;
        let revision = self.summary.meta.revision;
        if revision < from.revision {
            return Ok(None);
        }
        let queued = self.overlay.queued_from(from.revision, from.sub);
        if from.revision < self.meta.compacted && (queued.is_none() || wanted.feed == Feed::CatchUp)
        {
            let found = Err(ChangesError::Compacted(Revision(self.meta.compacted)));
            return Ok(Some(ChangesResponse { wanted: wanted.clone(), found }));
        }
        let mut changes = Vec::new();
        let mut next = Cursor::at(revision + 1);
        let mut add = |rev: RevKey, row: Bytes| {
            budget.spend_put(row.len());
            let change = self.change(records, &wanted.with_prev, (rev, row), budget)?;
            if let Some(prev_kv) = &change.prev_kv {
                budget.spend_record(prev_kv.len());
            }
            changes.push(change);
            if budget.is_spent() {
                next = Cursor { revision: rev.main, sub: rev.sub + 1 };
                return Ok(ControlFlow::Break(()));
            }
            Ok::<_, Damage>(ControlFlow::Continue(()))
        };
        match queued {
            Some(rows) => {
                for (rev, row) in rows {
                    if add(rev, row)?.is_break() {
                        break;
                    }
                }
            }
            None => self.scan_from(records, from, &mut add)?,
        }
        Ok(Some(ChangesResponse {
            wanted: wanted.clone(),
            found: Ok(ChangePage { changes, next }),
        }))
    }

    fn scan_from(
        &self,
        records: &dyn Records,
        from: Cursor,
        add: &mut dyn FnMut(RevKey, Bytes) -> Result<ControlFlow<()>, Damage>,
    ) -> Result<(), Damage> {
        let mut outcome = Ok(());
        let first = (from.revision, from.sub);
        self.overlay.scan_records(records, first, &mut |key, row| {
            let added = RevKey::decode(key)
                .map_err(|error| undecodable("key of a record", &error))
                .and_then(|rev| add(rev, Bytes::copy_from_slice(row)));
            added.unwrap_or_else(|damage| {
                outcome = Err(damage);
                ControlFlow::Break(())
            })
        })?;
        outcome
    }

    fn change(
        &self,
        records: &dyn Records,
        with_prev: &SpanSet<Bytes>,
        (rev, row): (RevKey, Bytes),
        budget: &mut WorkBudget,
    ) -> Result<KeyChange, Damage> {
        let fields = Fields::decode(&row).map_err(|error| undecodable("record", &error))?;
        let key = row.slice_ref(fields.key);
        // Look up the previous value only if a watcher wants it, because few do and the lookup
        // dominates the cost here. A change at or before the compaction revision gets no previous
        // value, because that value has been compacted.
        let mut prev_kv = None;
        if rev.main > self.meta.compacted
            && with_prev.contains(&key)
            && let Some(before) =
                self.view_at(records, rev.main).find(&key, rev.main - 1, budget)?
        {
            prev_kv = self.overlay.read_record(records, before.change.rev)?;
        }
        let kv = if rev.tombstone {
            let mut writer = Writer::new();
            encode_deleted(&key, rev.main, &mut writer);
            writer.finish()
        } else {
            row
        };
        Ok(KeyChange { revision: rev.main, key, is_delete: rev.tombstone, kv, prev_kv })
    }
}
