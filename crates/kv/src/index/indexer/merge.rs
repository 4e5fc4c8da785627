//! A merge: combines neighbouring runs into one.
//!
//! Merging is size-tiered: about four runs of equal size become one. The number of runs, and how
//! often an entry is rewritten, are thus logarithmic in the number of entries. All runs are merged
//! when most entries are dead.
//!
//! Invariant: a merge preserves each key's sum of deltas, and every read at the purged revision or
//! later.

use kvraft_base::{Damage, Records};

use super::{IndexContext, IndexStep, Indexer};
use crate::{
    index::runs::{Run, RunCursor, RunEntry, RunReader, RunWriter, Wanted},
    types::work_budget::WorkBudget,
};

#[derive(Debug)]
pub(super) struct Merge {
    /// The ids of the input runs and their cursors, oldest first.
    inputs: Vec<u64>,
    cursors: Vec<RunCursor>,
    writer: RunWriter,
    purged: i64,
    /// The newest entry of `key` seen so far whose revision is at most `purged`. It replaces the
    /// key's older entries, so its `delta` includes theirs.
    survivor: Option<RunEntry>,
    key: Vec<u8>,
}

impl Indexer {
    /// The index of the oldest run of the next merge, which takes all runs from there on.
    pub(super) fn next_merge(&self, context: IndexContext<'_>) -> Option<usize> {
        let runs = &self.manifest.runs;
        let is_busy = |run: &Run| self.merges.iter().any(|merge| merge.inputs.contains(&run.id));
        let first_free = runs.iter().rposition(is_busy).map_or(0, |at| at + 1);
        // Treat all tiny runs as equally large, so that they are merged together instead of forming
        // many size tiers.
        let weight = |run: &Run| run.entry_count.max(self.options.memtable_count_max / 16);
        let entry_count: u64 = runs.iter().map(|run| run.entry_count).sum();
        let is_mostly_dead = entry_count > 2 * self.manifest.totals.change_count
            && self.cleaned < self.manifest.purged;
        (first_free..runs.len()).find(|at| {
            let newer: u64 = runs[at + 1..].iter().map(weight).sum();
            let is_due = 5 * weight(&runs[*at]) <= 2 * newer || (*at == 0 && is_mostly_dead);
            // Require twice the free space that the merge needs, so that the merge does not fill
            // the disk and cause puts to be rejected.
            let size_bytes: u64 = runs[*at..].iter().map(|run| run.size_bytes).sum();
            is_due && 2 * size_bytes < (context.room_bytes)()
        })
    }

    pub(super) fn step_merge(
        &mut self,
        records: &dyn Records,
        context: IndexContext<'_>,
        budget: &mut WorkBudget,
        step: &mut IndexStep,
    ) -> Result<(), Damage> {
        if let Some(first) = self.next_merge(context) {
            let id = self.new_run_id();
            let (runs, purged) = (&self.manifest.runs[first..], self.manifest.purged);
            // A merge of all runs keeps only the keys that still have records, so the number of
            // records bounds its number of keys.
            let count_max = if first == 0 { self.manifest.totals.change_count } else { u64::MAX };
            let key_count = runs.iter().map(|run| run.key_count).sum::<u64>().min(count_max);
            let writer = RunWriter::new(id, key_count, self.options.block_size_bytes);
            let reader = RunReader { records, cache: &self.cache };
            self.merges.push(Merge::new(reader, runs, writer, purged)?);
            self.cleaned = if first == 0 { purged } else { self.cleaned };
        } else if (context.room_bytes)() == 0 {
            self.obsolete.extend(self.merges.drain(..).map(|merge| merge.writer.id()));
            self.cleaned = 0;
        }
        let Some(merge) = self.merges.last_mut() else { return Ok(()) };
        let is_done = merge.advance(RunReader { records, cache: &self.cache }, budget)?;
        step.ops = merge.writer.take_rows(if is_done { 0 } else { self.options.commit_size_bytes });
        let Some(merge) = self.merges.pop_if(|_| is_done) else { return Ok(()) };
        let runs = &mut self.manifest.runs;
        let first = runs.iter().position(|run| run.id == merge.inputs[0]);
        let first = first.expect("a run is the input of at most one merge");
        runs.splice(first..first + merge.inputs.len(), merge.writer.run());
        self.obsolete.extend(merge.inputs);
        self.commit_manifest(step);
        Ok(())
    }
}

impl Merge {
    fn new(
        reader: RunReader<'_>,
        runs: &[Run],
        writer: RunWriter,
        purged: i64,
    ) -> Result<Self, Damage> {
        let cursors = runs.iter().map(|run| RunCursor::first(reader, run, Wanted::All));
        Ok(Self {
            inputs: runs.iter().map(|run| run.id).collect(),
            cursors: cursors.collect::<Result<_, _>>()?,
            writer,
            purged,
            survivor: None,
            key: Vec::new(),
        })
    }

    /// Continues merging. Returns true when the new run is complete.
    fn advance(&mut self, reader: RunReader<'_>, budget: &mut WorkBudget) -> Result<bool, Damage> {
        loop {
            let heads =
                self.cursors.iter().enumerate().filter_map(|(at, it)| Some((at, it.current()?)));
            // Among equal keys, `min_by_key` returns the first, which is in the oldest run.
            let Some((at, (key, &entry))) = heads.min_by_key(|(_, (key, _))| *key) else { break };
            let is_purged = entry.change.rev.main <= self.purged;
            if let Some(survivor) = self.survivor.take_if(|_| !is_purged || self.key != key) {
                write_survivor(&mut self.writer, &self.key, &survivor, self.purged);
            }
            if is_purged {
                let delta = (entry.delta + self.survivor.map_or(0, |it| it.delta)).clamp(-1, 1);
                self.survivor = Some(RunEntry { delta, ..entry });
                key.clone_into(&mut self.key);
            } else {
                self.writer.add(key, &entry);
            }
            budget.spend_entry(key.len());
            self.cursors[at].advance(reader)?;
            if budget.is_spent() {
                return Ok(false);
            }
        }
        if let Some(survivor) = self.survivor.take() {
            write_survivor(&mut self.writer, &self.key, &survivor, self.purged);
        }
        Ok(self.writer.finish(budget))
    }
}

/// Writes `entry`, the newest entry of `key` up to revision `purged`. A tombstone is omitted unless
/// it hides a put in an older run, or is exactly at `purged`, in which case its record still
/// exists.
fn write_survivor(writer: &mut RunWriter, key: &[u8], entry: &RunEntry, purged: i64) {
    if entry.is_live() || entry.has_predecessor() || entry.change.rev.main == purged {
        writer.add(key, entry);
    }
}
