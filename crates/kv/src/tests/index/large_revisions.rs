//! Flushes of a revision that has more changes than a memtable.

use std::cell::Cell;

use bytes::Bytes;
use kvraft_base::{Checkpoint, Damage, Position, Records, Revision, RowVisitor, TableId};
use proptest::prelude::*;

use super::{Pair, context, filled};
use crate::tests::{harness::Memory, script::parse_request};

fn checkpoint_all(pair: &mut Pair) {
    while pair.checkpoint(usize::MAX) {}
}

#[test]
fn flush_of_a_deletion_needs_no_memory_for_each_key() {
    assert_flush_is_small("del k l");
    assert_flush_is_small("txn if then (put z 1) (del k l) (put a 1)");
}

fn assert_flush_is_small(request: &str) {
    const KEY_COUNT: u32 = 4_000;
    let mut pair = filled(64, KEY_COUNT);
    pair.request(parse_request(request));
    checkpoint_all(&mut pair);
    let context = context(pair.checkpointed, false);
    let memory = allocation_counter::measure(|| {
        while pair.indexer.status().indexed < pair.kv.revision().0 {
            assert!(pair.indexer.has_work(context));
            pair.indexer.step(&pair.memory, context, 10_000).unwrap();
        }
    });
    assert!(memory.bytes_max < 16 * u64::from(KEY_COUNT), "{memory:?}");
}

/// A table whose scans fail at every `period`-th record.
struct FlakyScans<'a> {
    memory: &'a Memory,
    period: usize,
    record_count: &'a Cell<usize>,
}

impl Records for FlakyScans<'_> {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        self.memory.read(table, key)
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        let mut outcome = Ok(());
        self.memory.scan(table, first, end, &mut |key, row| {
            self.record_count.update(|count| count + 1);
            if table == TableId::Records && self.record_count.get().is_multiple_of(self.period) {
                outcome = Err(Damage::Lost { what: "record".into(), detail: "injected".into() });
                return std::ops::ControlFlow::Break(());
            }
            visit(key, row)
        })?;
        outcome
    }
}

/// Flushes all requested revisions, and repeats each step that fails.
fn flush_with_failures(pair: &mut Pair, period: usize, size_bytes: usize) {
    let context = context(pair.checkpointed, false);
    let record_count = &Cell::new(0);
    while pair.indexer.has_work(context) {
        let records = FlakyScans { memory: &pair.memory, period, record_count };
        let step = match pair.indexer.step(&records, context, size_bytes) {
            Err(error) if error.to_string().contains("injected") => continue,
            result => result.unwrap(),
        };
        pair.memory.commit(Checkpoint { applied: Position::ZERO, ops: step.ops });
        pair.updates.extend(step.update);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    /// The order of the ranges decides whether the revision's keys ascend. The puts give some
    /// deleted keys an earlier change in the same run.
    #[test]
    fn large_revision_is_indexed_in_any_key_order_despite_failed_reads(
        memtable_count_max in 2..12_u64,
        puts in prop::collection::vec(0..60_u32, 0..8),
        ranges in prop::collection::vec((0..60_u32, 1..60_u32), 1..4),
        period in 2..100_usize,
        size_bytes in 1..5_000_usize,
    ) {
        let mut pair = filled(memtable_count_max, 60);
        for number in puts {
            pair.put_keys(number..number + 1);
        }
        let before = pair.kv.revision();
        let deletions = ranges.iter().map(|(first, count)| {
            format!("(del k{first:04} k{:04})", first + count)
        });
        let deletions: Vec<_> = deletions.collect();
        pair.request(parse_request(&format!("txn if then {}", deletions.join(" "))));
        checkpoint_all(&mut pair);

        flush_with_failures(&mut pair, period, size_bytes);

        pair.compare_tables();
        pair.crash();
        pair.compare_at(before);
        pair.compare_at(Revision(before.0 + 1));
    }
}
