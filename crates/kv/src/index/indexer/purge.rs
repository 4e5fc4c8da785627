//! A purge: finds the records that a compaction drops.
//!
//! A record is dead if its key has a newer change up to the compaction revision, or if it is a
//! tombstone before that revision. So a purge visits only the updates and deletions since the
//! previous purge, and looks up their predecessors.
//!
//! Invariants:
//! - each key's records are found oldest first, so that the table never has a put without the
//!   tombstone that ended it;
//! - after a crash, the purge starts over and finds the same records.

use kvraft_base::{Damage, Index, Records};

use super::{Compaction, IndexContext, IndexStep, Indexer};
use crate::{
    index::{
        Totals,
        removed::CompactedRecords,
        runs::{Run, RunCursor, RunEntry, RunReader, Target, Wanted},
    },
    types::{record_pin::PinCount, rev_key::RevKey, work_budget::WorkBudget},
};

/// A purge returns the records to remove in batches of `BATCH_FACTOR * memtable_count_max` (16 MiB
/// at most). Batches are large so that many records are removed from each part of the table at
/// once.
const BATCH_FACTOR: u64 = 4;

#[derive(Debug)]
pub(super) struct Purge {
    /// The revisions of the previous purge and of this one.
    from: i64,
    upto: i64,
    /// The runs when the purge began.
    runs: Vec<Run>,
    /// The index of the current run, and the position in it.
    at: usize,
    cursor: Option<RunCursor>,
    /// The entry before the cursor's, and its key.
    previous: Option<RunEntry>,
    previous_key: Vec<u8>,
    batch: Vec<RevKey>,
    dead: Totals,
    /// The size of the dead records' entries in the runs.
    dead_bytes: u64,
}

impl Indexer {
    /// The revision of the newest compaction whose records can be removed now. Compactions are
    /// purged in order, so all earlier ones must be ready as well.
    pub(super) fn next_purge(&self, context: IndexContext<'_>) -> Option<i64> {
        let is_due = |it: &&Compaction| {
            let is_pinned = it.pins.is_pinned(context.now >= it.pins_expire);
            it.at <= context.checkpointed && it.revision <= self.manifest.indexed && !is_pinned
        };
        self.compactions.iter().take_while(is_due).last().map(|it| it.revision)
    }

    /// Starts or continues a purge. It enters the manifest once all its records are removed.
    pub(super) fn step_purge(
        &mut self,
        records: &dyn Records,
        context: IndexContext<'_>,
        budget: &mut WorkBudget,
        step: &mut IndexStep,
    ) -> Result<(), Damage> {
        if self.purge.is_none() {
            let from = self.manifest.purged;
            let runs = &self.manifest.runs;
            self.purge = self.next_purge(context).map(|upto| Purge::new(from, upto, runs.clone()));
        }
        let Some(purge) = &mut self.purge else { return Ok(()) };
        let count_max =
            self.options.scaled_to(&self.manifest).memtable_count_max.saturating_mul(BATCH_FACTOR);
        let is_done =
            purge.advance(RunReader { records, cache: &self.cache }, count_max, budget)?;
        let is_batch_full = purge.batch.len() as u64 >= count_max;
        let is_last_batch = is_done && !purge.batch.is_empty();
        if is_batch_full || is_last_batch {
            self.removed_count += purge.batch.len() as u64;
            step.removed = Some(CompactedRecords {
                loaded: self.loaded,
                at: Index::ZERO,
                records: vec![std::mem::take(&mut purge.batch)],
                pins: PinCount::default(),
            });
            // The next step of the purge waits until these records are removed.
            return Ok(());
        }
        if is_done && let Some(Purge { upto, dead, dead_bytes, .. }) = self.purge.take() {
            self.manifest.purged = upto;
            self.manifest.totals = self.manifest.totals.minus(dead);
            self.dead.size_bytes += dead_bytes;
            self.compactions.retain(|it| it.revision > upto);
            self.commit_manifest(step);
        }
        Ok(())
    }
}

impl Purge {
    fn new(from: i64, upto: i64, runs: Vec<Run>) -> Self {
        Self {
            from,
            upto,
            runs,
            at: 0,
            cursor: None,
            previous: None,
            previous_key: Vec::new(),
            batch: Vec::new(),
            dead: Totals::default(),
            dead_bytes: 0,
        }
    }

    pub(super) fn reads(&self, id: u64) -> bool {
        self.runs.iter().any(|run| run.id == id)
    }

    /// Continues until the batch has `count_max` records. Returns true after the last run.
    fn advance(
        &mut self,
        reader: RunReader<'_>,
        count_max: u64,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        while let Some(run) = self.runs.get(self.at).filter(|run| run.first_revision <= self.upto) {
            let mut cursor = match self.cursor.take() {
                Some(cursor) => cursor,
                None => RunCursor::first(reader, run, Wanted::Superseding(self.from))?,
            };
            while let Some((key, &entry)) = cursor.current() {
                self.visit(reader, (key, &entry), cursor.has_skipped(), budget)?;
                self.previous = Some(entry);
                key.clone_into(&mut self.previous_key);
                budget.spend_entry(key.len());
                cursor.advance(reader)?;
                if budget.is_spent() || self.batch.len() as u64 >= count_max {
                    self.cursor = Some(cursor);
                    return Ok(false);
                }
            }
            self.at += 1;
            self.previous = None;
        }
        Ok(true)
    }

    /// Collects the records that the compaction drops because of one index entry: the record that
    /// the entry supersedes, and the entry's own record if it is a tombstone that does not survive
    /// the compaction.
    fn visit(
        &mut self,
        reader: RunReader<'_>,
        (key, entry): (&[u8], &RunEntry),
        has_skipped: bool,
        budget: &mut WorkBudget,
    ) -> Result<(), Damage> {
        let rev = entry.change.rev;
        if rev.main < self.from || self.upto < rev.main {
            return Ok(());
        }
        if rev.main > self.from && entry.has_predecessor() {
            let follows_same_key = !has_skipped && self.previous_key == key;
            let mut previous = if follows_same_key { self.previous } else { None };
            if previous.is_none() {
                budget.spend_lookup();
                // The predecessor is in an older run, or in a skipped block of this one.
                let runs = &self.runs[..self.at + usize::from(has_skipped)];
                previous = reader.find(runs, Target::preceding(key, rev))?;
            }
            if let Some(previous) = previous.filter(RunEntry::is_live) {
                self.collect(&previous);
            }
        }
        if !rev.tombstone {
            return Ok(());
        }
        // A tombstone survives a compaction at its own revision, if it is the key's last change.
        let mut survives = |compacted: i64| -> Result<bool, Damage> {
            if rev.main != compacted {
                return Ok(rev.main > compacted);
            }
            budget.spend_lookup();
            let last = reader.find(&self.runs[self.at..=self.at], Target::at(key, compacted))?;
            Ok(last.is_some_and(|last| last.change.rev == rev))
        };
        if survives(self.from)? && !survives(self.upto)? {
            self.collect(entry);
        }
        Ok(())
    }

    fn collect(&mut self, entry: &RunEntry) {
        self.batch.push(entry.change.rev);
        self.dead.add(&entry.change, 0);
        self.dead_bytes += u64::from(entry.stored_bytes);
    }
}
