//! Reads changes in revision order for watchers.
//!
//! Invariants:
//! - changes are returned in order and without gaps, excluding those of a partially applied entry;
//! - they end before a deletion that is still being expanded;
//! - one call does a bounded amount of work, and may stop within a revision.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvraft_base::{Damage, Records, Revision, RowVisitor, TableId, Writer};

use crate::{
    api::changes::{
        ChangePage, ChangesError, ChangesRequest, ChangesResponse, Cursor, KeyChange, LostPart,
    },
    machine::kv::Kv,
    types::{
        damage::undecodable,
        indexed_change::IndexedChange,
        key_value::{Fields, encode_deleted, encode_tombstone},
        rev_key::RevKey,
        work_budget::WorkBudget,
    },
};

type RecordVisitor<'a> = dyn FnMut(RevKey, Bytes) -> Result<ControlFlow<()>, Damage> + 'a;

impl Kv {
    /// The newest revision whose changes are all available.
    #[must_use]
    pub fn watchable_revision(&self) -> i64 {
        match self.index.expanding_revision() {
            Some(incomplete) => incomplete - 1,
            None => self.summary.meta.revision,
        }
    }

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
        let revision = self.watchable_revision();
        if revision < from.revision {
            return Ok(None);
        }
        let compacted = if wanted.is_prompt { self.readable_from() } else { self.meta.compacted };
        if from.revision < compacted {
            let found = Err(ChangesError::Compacted(Revision(self.meta.compacted)));
            return Ok(Some(ChangesResponse { wanted: wanted.clone(), found }));
        }
        let mut changes = Vec::new();
        let mut next = Cursor::at(revision + 1);
        let mut add = |rev: RevKey, row: Bytes| {
            if rev.main > revision {
                return Ok(ControlFlow::Break(()));
            }
            budget.spend_put(row.len());
            // The previous value of a change at the compaction revision has been compacted.
            let with_prev = |key: &[u8]| rev.main > compacted && wanted.with_prev.contains(key);
            changes.push(self.change(records, &with_prev, (rev, row), budget)?);
            if budget.is_spent() {
                next = Cursor { revision: rev.main, sub: rev.sub + 1 };
                return Ok(ControlFlow::Break(()));
            }
            Ok::<_, Damage>(ControlFlow::Continue(()))
        };
        self.visit_records(records, from, &mut add)?;
        Ok(Some(ChangesResponse {
            wanted: wanted.clone(),
            found: Ok(ChangePage { changes, next }),
        }))
    }

    /// Passes the records from `from` on to `add`, from both the table and the overlay.
    pub(super) fn visit_records(
        &self,
        records: &dyn Records,
        from: Cursor,
        add: &mut RecordVisitor<'_>,
    ) -> Result<(), Damage> {
        if let Some(rows) = self.overlay.queued_from(from.revision, from.sub) {
            for (rev, row) in rows {
                if add(rev, row)?.is_break() {
                    break;
                }
            }
            return Ok(());
        }
        let mut outcome = Ok(());
        let first = (from.revision, from.sub);
        let scan_table =
            |key: &[u8], visit: &mut RowVisitor<'_>| self.scan_with_lost_keys(records, key, visit);
        self.overlay.scan_records(scan_table, first, &mut |key, row| {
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

    /// Converts a record into a change for watchers.
    pub(super) fn change(
        &self,
        records: &dyn Records,
        with_prev: &dyn Fn(&[u8]) -> bool,
        (rev, row): (RevKey, Bytes),
        budget: &mut WorkBudget,
    ) -> Result<KeyChange, Damage> {
        let fields = Fields::decode(&row).map_err(|error| undecodable("record", &error))?;
        let key = row.slice_ref(fields.key);
        // Look up the previous value only if a watcher wants it, because few do and the lookup
        // dominates the cost here.
        let mut prev_kv = None;
        let mut lost = self.lost.key_of(rev).map(|_| LostPart::Pair);
        if with_prev(&key)
            && let Some(before) = self.predecessor(records, &key, rev, budget)?
        {
            match self.lost.key_of(before.rev) {
                Some(_) => lost = lost.or(Some(LostPart::Previous)),
                None => prev_kv = self.overlay.read_record(records, before.rev)?,
            }
            if let Some(prev_kv) = &prev_kv {
                budget.spend_record(prev_kv.len());
            }
        }

        // A tombstone stores only the key, but its event also has the revision.
        let kv = if rev.tombstone {
            let mut writer = Writer::new();
            encode_deleted(&key, rev.main, &mut writer);
            writer.finish()
        } else {
            row
        };
        let is_delete = rev.tombstone;
        Ok(KeyChange { revision: rev.main, sub: rev.sub, key, is_delete, kv, prev_kv, lost })
    }

    /// The change that holds the value of `key` before the revision of `rev`, if there is one.
    fn predecessor(
        &self,
        records: &dyn Records,
        key: &[u8],
        rev: RevKey,
        budget: &mut WorkBudget,
    ) -> Result<Option<IndexedChange>, Damage> {
        if let Some(compacted) = self.watched_history.predecessors.get(&rev) {
            return Ok(Some(*compacted));
        }
        let found = self.view_at(records, rev.main).find(key, rev.main - 1, budget)?;
        Ok(found.map(|found| found.change))
    }

    /// Visits the table's records from the row key `first` on. A lost record has only its key.
    fn scan_with_lost_keys(
        &self,
        records: &dyn Records,
        first: &[u8],
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        if self.lost.is_empty() {
            return records.scan(TableId::Records, first, None, visit);
        }
        let mut outcome = Ok(());
        records.scan_past_damage(first, None, &mut |row_key, row| {
            let damage = match row {
                Ok(row) => return visit(row_key, row),
                Err(row) => row.damage,
            };
            let Some(key) = RevKey::decode(row_key).ok().and_then(|it| self.lost.key_of(it)) else {
                outcome = Err(damage);
                return ControlFlow::Break(());
            };
            let mut only_key = Writer::new();
            encode_tombstone(key, &mut only_key);
            visit(row_key, &only_key.finish())
        })?;
        outcome
    }
}
