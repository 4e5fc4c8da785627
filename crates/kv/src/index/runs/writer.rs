//! Builds a run from entries in order, from the leaves up. It holds one block per level and the
//! filter in memory.

use bytes::Bytes;
use kvraft_base::{TableId, TableOp, Writer};

use super::{
    Run, RunEntry,
    block::{BlockBuilder, common_prefix},
    entry::{ChildRef, Summary},
    filter::FilterBuilder,
    row_key,
};
use crate::types::work_budget::WorkBudget;

#[derive(Debug)]
pub(crate) struct RunWriter {
    run: Run,
    block_size_bytes: usize,
    /// The open block of each level, from the leaves up. Empty once the tree is complete.
    levels: Vec<Level>,
    filter: FilterBuilder,
    body: Writer,
    row_count: u32,
    /// The rows that the caller has not taken yet, and their size.
    rows: Vec<TableOp>,
    rows_size_bytes: usize,
}

#[derive(Debug, Default)]
struct Level {
    block: BlockBuilder,
    /// The key and revision under which the parent lists this block. It sorts after every item of
    /// the earlier blocks, and at or before this block's first item.
    separator: (Vec<u8>, (i64, u32)),
    summary: Summary,
}

impl RunWriter {
    pub(crate) fn new(id: u64, key_count_max: u64, block_size_bytes: usize) -> Self {
        let filter = FilterBuilder::new(key_count_max);
        let filter_line_count = filter.line_count;
        Self {
            run: Run { id, filter_line_count, first_revision: i64::MAX, ..Run::default() },
            block_size_bytes,
            levels: vec![Level::default()],
            filter,
            body: Writer::new(),
            row_count: 0,
            rows: Vec::new(),
            rows_size_bytes: 0,
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.run.id
    }

    /// Whether the entry that was added last has this key.
    pub(crate) fn is_last_key(&self, key: &[u8]) -> bool {
        self.run.entry_count > 0 && self.levels[0].block.last_key() == key
    }

    /// Adds an entry that sorts after all earlier ones.
    pub(crate) fn add(&mut self, key: &[u8], entry: &RunEntry) {
        let rev = entry.change.rev;
        let is_new_key = !self.is_last_key(key);
        if is_new_key {
            self.filter.add(key);
            self.run.key_count += 1;
        }
        self.run.entry_count += 1;
        self.run.changes_count |= entry.delta != 0;
        self.run.first_revision = self.run.first_revision.min(rev.main);
        self.run.last_revision = self.run.last_revision.max(rev.main);
        self.body.clear();
        entry.encode(&mut self.body);
        if !self.levels[0].block.has_room(key, self.body.as_slice(), self.block_size_bytes) {
            self.close(0);
            let leaf = &mut self.levels[0];
            // Different keys are separated by the shortest distinct prefix, equal ones by revision.
            leaf.separator = if is_new_key {
                let size = (common_prefix(leaf.block.last_key(), key) + 1).min(key.len());
                (key[..size].to_vec(), (0, 0))
            } else {
                (key.to_vec(), (rev.main, rev.sub))
            };
        }
        self.levels[0].block.add(key, entry.delta.into(), self.body.as_slice());
        self.levels[0].summary.add(Summary::of(entry));
    }

    /// Writes a level's open block, and adds it to its parent.
    fn close(&mut self, level: usize) {
        let (block, sum) = self.levels[level].block.finish();
        let separator = std::mem::take(&mut self.levels[level].separator);
        let summary = std::mem::take(&mut self.levels[level].summary);
        let mut body = Writer::new();
        ChildRef { number: self.write(block), summary }.encode(separator.1, &mut body);
        if level + 1 == self.levels.len() {
            self.levels.push(Level::default());
        }
        let key = &separator.0;
        let body = body.as_slice();
        if !self.levels[level + 1].block.has_room(key, body, self.block_size_bytes) {
            self.close(level + 1);
        }
        let parent = &mut self.levels[level + 1];
        let is_first = parent.block.is_empty();
        parent.block.add(key, sum, body);
        parent.summary.add(summary);
        if is_first {
            parent.separator = separator;
        }
    }

    /// Queues a row and returns its number.
    fn write(&mut self, value: Bytes) -> u32 {
        let number = self.row_count;
        self.row_count += 1;
        self.run.size_bytes += value.len() as u64;
        self.rows_size_bytes += value.len();
        let key = Bytes::copy_from_slice(&row_key(self.run.id, number));
        self.rows.push(TableOp::Put { table: TableId::Index, key, value });
        number
    }

    /// Writes the remaining blocks and the filter. Returns false if the budget runs out first.
    pub(crate) fn finish(&mut self, budget: &mut WorkBudget) -> bool {
        if self.run.entry_count == 0 {
            return true;
        }

        // Close all levels below the root. Closing one can add a level.
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.close(level);
            level += 1;
        }
        if let Some(mut root) = self.levels.pop() {
            let (block, sum) = root.block.finish();
            let number = self.write(block);
            self.run.root = number;
            self.run.sum = sum;
            self.run.height = u8::try_from(level + 1).expect("each level halves the block count");
            self.levels.clear();
        }
        while let Some(row) = self.filter.next_row() {
            budget.spend_put(row.len());
            self.write(row);
            if budget.is_spent() {
                return false;
            }
        }
        true
    }

    /// The finished run, or `None` if it has no entries.
    pub(crate) fn run(&self) -> Option<Run> {
        (self.run.entry_count > 0).then_some(self.run)
    }

    /// Takes the queued rows if they total at least `size_bytes_min`.
    pub(crate) fn take_rows(&mut self, size_bytes_min: usize) -> Vec<TableOp> {
        if self.rows_size_bytes < size_bytes_min {
            return Vec::new();
        }
        self.rows_size_bytes = 0;
        std::mem::take(&mut self.rows)
    }
}
