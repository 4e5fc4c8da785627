//! A flush: reads the records after the last run, sorts them by key, and writes a run.
//!
//! Invariant: a run holds whole revisions. Not counting its last revision, a flushed run is at most
//! a quarter larger than a full memtable. This bounds the memory needed to move a large index to
//! the disk.

use std::ops::ControlFlow;

use kvraft_base::{Damage, DamagedRow, Records};

use super::{IndexStep, Indexer, Substitutes};
use crate::{
    index::{
        EntryBatch, IndexOptions, Totals,
        runs::{Manifest, RunEntry, RunReader, RunWriter},
    },
    types::{damage::undecodable, rev_key::RevKey, work_budget::WorkBudget},
};

#[derive(Debug)]
pub(super) struct Flush {
    /// The last revision of the run.
    upto: i64,
    batch: EntryBatch,
    /// The last record read.
    last: Option<RevKey>,
    /// Set once all records are read.
    writer: Option<RunWriter>,
    written_count: usize,
    totals: Totals,
}

impl Indexer {
    /// Continues the oldest requested flush, which first reads all records of its next run.
    pub(super) fn step_flush(
        &mut self,
        records: &dyn Records,
        budget: &mut WorkBudget,
        step: &mut IndexStep,
    ) -> Result<(), Damage> {
        let Some(&(_, boundary)) = self.flushes.front() else { return Ok(()) };
        let flush = self.flush.get_or_insert_with(|| Flush::new(boundary));
        if flush.writer.is_none() {
            let indexed = self.manifest.indexed;
            if !flush.read(records, &self.substitutes, indexed, &self.options, budget)? {
                return Ok(());
            }
            flush.batch.sort();
            self.last_run_id += 1;
            let count = flush.batch.len() as u64;
            let size_bytes = self.options.block_size_bytes;
            flush.writer = Some(RunWriter::new(self.last_run_id, count, size_bytes));
        }
        let reader = RunReader { records, cache: &self.cache };
        let is_done = flush.write(reader, &self.manifest, budget)?;
        let writer = flush.writer.as_mut().expect("the records are read");
        step.ops = writer.take_rows(if is_done { 0 } else { self.options.commit_size_bytes });
        if !is_done {
            return Ok(());
        }
        self.manifest.runs.extend(writer.run());
        self.manifest.totals = self.manifest.totals.plus(flush.totals);
        self.manifest.indexed = flush.upto;
        self.flush = None;
        self.substitutes.retain(|rev, _| rev.main > self.manifest.indexed);

        // A large flush takes several runs, so its request stays queued until the last one.
        if self.manifest.indexed == boundary {
            self.boundary = boundary;
            self.flushes.pop_front();
        }
        self.commit_manifest(step);
        Ok(())
    }
}

impl Flush {
    fn new(upto: i64) -> Self {
        Self {
            upto,
            batch: EntryBatch::default(),
            last: None,
            writer: None,
            written_count: 0,
            totals: Totals::default(),
        }
    }

    /// Continues reading the records after revision `indexed`. Returns true after the last one.
    fn read(
        &mut self,
        records: &dyn Records,
        substitutes: &Substitutes,
        indexed: i64,
        options: &IndexOptions,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let (main, sub) =
            self.last.map_or((indexed + 1, 0), |it| (it.main, it.sub.saturating_add(1)));
        let first = RevKey { main, sub, tombstone: false }.encode();
        let end = RevKey { main: self.upto + 1, sub: 0, tombstone: false }.encode();
        let mut outcome = Ok(true);
        records.scan_past_damage(&first, Some(&end), &mut |row_key, row| {
            let (key, entry) = match decode(row_key, row, substitutes) {
                Ok(decoded) => decoded,
                Err(damage) => {
                    outcome = Err(damage);
                    return ControlFlow::Break(());
                }
            };
            let rev = entry.change.rev;
            // A full batch ends the run early, but only between two revisions.
            if let Some(last) = self.last
                && last.main < rev.main
                && self.is_full(options)
            {
                self.upto = last.main;
                return ControlFlow::Break(());
            }
            self.batch.push(key, entry);
            self.last = Some(rev);
            budget.spend_put(entry.change.size_bytes as usize);
            outcome = Ok(!budget.is_spent());
            if budget.is_spent() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        outcome
    }

    fn is_full(&self, options: &IndexOptions) -> bool {
        let exceeds = |size: usize, max: u64| size as u64 > max.saturating_add(max / 4);
        exceeds(self.batch.len(), options.memtable_count_max)
            || exceeds(self.batch.keys_size_bytes(), options.keys_size_bytes_max())
    }

    /// Continues writing the sorted entries. Returns true when the run is complete.
    fn write(
        &mut self,
        reader: RunReader<'_>,
        manifest: &Manifest,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let writer = self.writer.as_mut().expect("the records are read");
        while let Some((key, mut entry)) = self.batch.get(self.written_count) {
            // The delta depends on the key's previous change, which is in this batch or in a run.
            let previous = self.written_count.checked_sub(1).and_then(|at| self.batch.get(at));
            let was_live = match previous.filter(|(previous, _)| *previous == key) {
                Some((_, previous)) => previous.is_live(),
                None => manifest.was_live(reader, key, &entry)?,
            };
            entry.delta = i8::from(entry.is_live()) - i8::from(was_live);
            writer.add(key, &entry);
            self.totals.add(&entry.change, entry.delta);
            self.written_count += 1;
            budget.spend_entry(key.len());
            if budget.is_spent() {
                return Ok(false);
            }
        }
        Ok(writer.finish(budget))
    }
}

/// The key and entry of a record, or its substitute if it is damaged.
fn decode<'a>(
    row_key: &[u8],
    row: Result<&'a [u8], DamagedRow>,
    substitutes: &'a Substitutes,
) -> Result<(&'a [u8], RunEntry), Damage> {
    let invalid = |error| undecodable(format!("record {}", row_key.escape_ascii()), &error);
    let rev = RevKey::decode(row_key).map_err(invalid)?;
    match row {
        Ok(row) => RunEntry::of_record(rev, row).map_err(invalid),
        Err(row) => substitutes.get(&rev).map(|(key, entry)| (&key[..], *entry)).ok_or(row.damage),
    }
}
