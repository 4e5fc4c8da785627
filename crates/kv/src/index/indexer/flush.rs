//! A flush: reads the records after the last run, sorts them by key, and writes a run.
//!
//! Invariant: a run holds whole revisions. Not counting its last revision, a flushed run is at most
//! a quarter larger than a full memtable. This bounds the memory needed to move a large index to
//! the disk.

mod input;

use kvraft_base::{Damage, Records};

use self::input::{FlushInput, Source};
use super::{IndexStep, Indexer};
use crate::{
    index::{
        Totals,
        runs::{Manifest, RunReader, RunWriter},
    },
    types::work_budget::WorkBudget,
};

#[derive(Debug)]
pub(super) struct Flush {
    input: FlushInput,
    /// Set once all records are counted.
    writer: Option<RunWriter>,
    /// Whether the last entry written is live.
    is_last_live: bool,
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
        let flush = self.flush.get_or_insert_with(|| Flush::new(self.manifest.indexed, boundary));
        let source = Source { records, substitutes: &self.substitutes, options: &self.options };
        if flush.writer.is_none() {
            let Some(count) = flush.input.read(source, budget)? else { return Ok(()) };
            self.last_run_id += 1;
            let size_bytes = self.options.block_size_bytes;
            flush.writer = Some(RunWriter::new(self.last_run_id, count as u64, size_bytes));
        }
        let reader = RunReader { records, cache: &self.cache };
        let is_done = flush.write(source, reader, &self.manifest, budget)?;
        let writer = flush.writer.as_mut().expect("the records are read");
        step.ops = writer.take_rows(if is_done { 0 } else { self.options.commit_size_bytes });
        if !is_done {
            return Ok(());
        }
        self.manifest.runs.extend(writer.run());
        self.manifest.totals = self.manifest.totals.plus(flush.totals);
        self.manifest.indexed = flush.input.upto();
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
    fn new(indexed: i64, upto: i64) -> Self {
        let input = FlushInput::new(indexed, upto);
        Self { input, writer: None, is_last_live: false, totals: Totals::default() }
    }

    /// Continues writing the sorted entries. Returns true when the run is complete.
    fn write(
        &mut self,
        source: Source<'_>,
        reader: RunReader<'_>,
        manifest: &Manifest,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        let writer = self.writer.as_mut().expect("the records are read");
        loop {
            self.input.fill_window(source, budget)?;
            let Some((key, mut entry)) = self.input.peek() else {
                return Ok(writer.finish(budget));
            };
            // The delta depends on the key's previous change, which is in this run or an older one.
            let was_live = if writer.is_last_key(key) {
                self.is_last_live
            } else {
                manifest.was_live(reader, key, &entry)?
            };
            entry.delta = i8::from(entry.is_live()) - i8::from(was_live);
            writer.add(key, &entry);
            self.totals.add(&entry.change, entry.delta);
            self.is_last_live = entry.is_live();
            budget.spend_entry(key.len());
            self.input.advance();
            if budget.is_spent() {
                return Ok(false);
            }
        }
    }
}
