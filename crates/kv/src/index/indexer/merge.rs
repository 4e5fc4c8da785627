//! A merge: combines neighbouring runs into one.
//!
//! Merging is size-tiered: about four runs of equal size become one. The number of runs, and how
//! often an entry is rewritten, are thus logarithmic in the size of the index. All runs are merged
//! to [reclaim](super::reclaim) dead entries.
//!
//! Invariants:
//! - a merge preserves each key's sum of deltas, and every read at the purged revision or later;
//! - a merge is abandoned before it writes more than [`IndexContext::room_bytes`].

use kvraft_base::{Damage, Records, TableOp};

use super::{IndexContext, IndexStep, IndexWork, Indexer};
use crate::{
    index::{
        memtable::ENTRY_SIZE_BYTES,
        runs::{
            BLOCK_SIZE_BYTES, Run, RunCursor, RunEntry, RunReader, RunWriter, Wanted,
            total_size_bytes,
        },
    },
    types::work_budget::WorkBudget,
};

#[derive(Clone, Copy, Debug)]
pub(super) struct MergePlan {
    /// The index of the oldest input run. The merge takes all runs from there on.
    pub(super) first: usize,
    pub(super) work: IndexWork,
    /// Whether the output is only measured, and not written.
    pub(super) is_trial: bool,
}

#[derive(Debug)]
pub(super) struct Merge {
    pub(super) plan: MergePlan,
    /// The ids of the input runs and their cursors, oldest first.
    pub(super) inputs: Vec<u64>,
    cursors: Vec<RunCursor>,
    pub(super) input_bytes: u64,
    writer: RunWriter,
    /// The pages of the output so far, in bytes.
    pub(super) pages_bytes: u64,
    pub(super) purged: i64,
    /// The estimate of the whole index's dead bytes when the merge began.
    pub(super) dead_bytes_before: u64,
    /// The size in the inputs of the entries that were omitted so far.
    pub(super) dropped_bytes: u64,
    /// The newest entry of `key` seen so far whose revision is at most `purged`. It replaces the
    /// key's older entries, so its `delta` includes theirs.
    survivor: Option<RunEntry>,
    key: Vec<u8>,
}

impl Indexer {
    /// The space for merging `runs`. The table rounds a row up to pages, which at most doubles it.
    /// An output with long keys can also exceed its inputs, which only an attempt shows.
    pub(super) fn needed_bytes(&self, runs: &[Run]) -> u64 {
        let abandoned = self.abandoned.filter(|(id, _)| runs.iter().any(|run| run.id == *id));
        total_size_bytes(runs).saturating_mul(2).max(abandoned.map_or(0, |(_, bytes)| bytes))
    }

    pub(super) fn next_merge(&self, context: IndexContext<'_>) -> Option<MergePlan> {
        self.next_reclaim(context).or_else(|| self.next_tier(context))
    }

    /// Plans a merge of the newest runs, from the oldest one that is small compared with them.
    fn next_tier(&self, context: IndexContext<'_>) -> Option<MergePlan> {
        let runs = &self.manifest.runs;
        let is_busy = |run: &Run| self.merges.iter().any(|merge| merge.inputs.contains(&run.id));
        let first_free = runs.iter().rposition(is_busy).map_or(0, |at| at + 1);
        // Treat all tiny runs as equally large, so that they are merged together instead of forming
        // many size tiers.
        let tiny_bytes = (self.options.memtable_count_max / 16).saturating_mul(ENTRY_SIZE_BYTES);
        let weight = |run: &Run| u128::from(run.size_bytes.max(tiny_bytes));
        (first_free..runs.len()).find_map(|first| {
            let newer: u128 = runs[first + 1..].iter().map(weight).sum();
            let work = IndexWork::Optional;
            // A factor of 2.5 is reached by three newer runs of about the same size, not by two.
            let is_outgrown = 5 * weight(&runs[first]) <= 2 * newer;
            let is_due =
                is_outgrown && self.needed_bytes(&runs[first..]) < (context.room_bytes)(work);
            is_due.then_some(MergePlan { first, work, is_trial: false })
        })
    }

    /// Starts a merge if one is due, and continues the newest merge.
    pub(super) fn step_merge(
        &mut self,
        records: &dyn Records,
        context: IndexContext<'_>,
        budget: &mut WorkBudget,
        step: &mut IndexStep,
    ) -> Result<(), Damage> {
        if let Some(plan) = self.next_merge(context) {
            self.start_merge(records, plan)?;
        }
        let Some(merge) = self.merges.last_mut() else { return Ok(()) };
        let is_done = merge.advance(RunReader { records, cache: &self.cache }, budget)?;
        let rows = merge.writer.take_rows(if is_done { 0 } else { self.options.commit_size_bytes });
        let size_bytes = rows.iter().map(pages_bytes).sum::<u64>();
        merge.pages_bytes += size_bytes;
        if !merge.plan.is_trial {
            let is_out_of_space = size_bytes >= (context.room_bytes)(merge.plan.work);
            if is_out_of_space {
                // Record the size reached, or the merge would be planned again with the same space.
                self.abandoned = merge.inputs.last().map(|id| (*id, merge.pages_bytes));
                self.obsolete.extend(self.merges.pop().map(|merge| merge.writer.id()));
                return Ok(());
            }
            step.ops = rows;
        }
        if !is_done {
            return Ok(());
        }

        let merge = self.merges.pop().expect("the merge was advanced above");
        let output = merge.writer.run();
        self.dead.on_merged(&merge, total_size_bytes(output.as_slice()));
        if merge.plan.is_trial {
            return Ok(());
        }
        // The inputs have not moved, because only merges of newer runs have completed meanwhile.
        let inputs = merge.plan.first..merge.plan.first + merge.inputs.len();
        let replaced = self.manifest.runs.splice(inputs, output).map(|run| run.id);
        assert!(replaced.eq(merge.inputs.iter().copied()), "a merge replaces its inputs");
        self.obsolete.extend(merge.inputs);
        self.commit_manifest(step);
        Ok(())
    }

    fn start_merge(&mut self, records: &dyn Records, plan: MergePlan) -> Result<(), Damage> {
        let id = self.new_run_id();
        let runs = &self.manifest.runs[plan.first..];
        // A merge of all runs keeps only the keys that still have records, so the number of records
        // bounds its number of keys.
        let count_max = if plan.first == 0 { self.manifest.totals.change_count } else { u64::MAX };
        let key_count = runs.iter().map(|run| run.key_count).sum::<u64>().min(count_max);
        let reader = RunReader { records, cache: &self.cache };
        let cursors = runs.iter().map(|run| RunCursor::first(reader, run, Wanted::All));
        self.merges.push(Merge {
            plan,
            inputs: runs.iter().map(|run| run.id).collect(),
            cursors: cursors.collect::<Result<_, _>>()?,
            input_bytes: total_size_bytes(runs),
            writer: RunWriter::new(id, key_count, self.options.block_size_bytes),
            purged: self.manifest.purged,
            dead_bytes_before: self.dead.size_bytes,
            pages_bytes: 0,
            dropped_bytes: 0,
            survivor: None,
            key: Vec::new(),
        });
        Ok(())
    }
}

/// An upper bound on the space of a row: pages are allocated in powers of two.
pub(super) fn pages_bytes(op: &TableOp) -> u64 {
    const OVERHEAD_BYTES: usize = BLOCK_SIZE_BYTES.next_power_of_two() - BLOCK_SIZE_BYTES;
    let TableOp::Put { value, .. } = op else { return 0 };
    (value.len() + OVERHEAD_BYTES).next_power_of_two().min(2 * value.len()) as u64
}

impl Merge {
    /// Continues merging. Returns true when the new run is complete.
    fn advance(&mut self, reader: RunReader<'_>, budget: &mut WorkBudget) -> Result<bool, Damage> {
        loop {
            let heads =
                self.cursors.iter().enumerate().filter_map(|(at, it)| Some((at, it.current()?)));
            // Among equal keys, `min_by_key` returns the first, which is in the oldest run.
            let Some((at, (key, &entry))) = heads.min_by_key(|(_, (key, _))| *key) else { break };
            let is_purged = entry.change.rev.main <= self.purged;
            // A key's entries up to `purged` collapse into one, which is written after the last.
            let replaces_survivor = is_purged && self.key == key;
            if !replaces_survivor && let Some(survivor) = self.survivor.take() {
                self.dropped_bytes +=
                    write_survivor(&mut self.writer, &self.key, &survivor, self.purged);
            }
            if is_purged {
                self.dropped_bytes += self.survivor.map_or(0, |it| u64::from(it.stored_bytes));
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
            self.dropped_bytes +=
                write_survivor(&mut self.writer, &self.key, &survivor, self.purged);
        }
        Ok(self.writer.finish(budget))
    }
}

/// Writes `entry`, the newest entry of `key` up to revision `purged`. A tombstone is omitted unless
/// it hides a put in an older run, or is exactly at `purged`, in which case its record still
/// exists. Returns the size of the entry if it is omitted.
fn write_survivor(writer: &mut RunWriter, key: &[u8], entry: &RunEntry, purged: i64) -> u64 {
    if entry.is_live() || entry.has_predecessor() || entry.change.rev.main == purged {
        writer.add(key, entry);
        return 0;
    }
    entry.stored_bytes.into()
}
