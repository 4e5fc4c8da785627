//! Flushes of a revision that has more changes than a memtable.

use std::cell::Cell;

use bytes::Bytes;
use kvraft_base::{
    CheckedRowVisitor, Checkpoint, Damage, DamagedRow, Position, Records, Revision, RowVisitor,
    TableId,
};
use proptest::prelude::*;

use super::{Pair, context, filled};
use crate::{
    WorkBudget,
    tests::{harness::Memory, script::parse_request},
    types::rev_key::RevKey,
};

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

/// A table that reports the records for which `is_damaged` holds as damaged.
struct DamagedTable<'a> {
    memory: &'a Memory,
    is_damaged: &'a dyn Fn(&[u8]) -> bool,
}

impl Records for DamagedTable<'_> {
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
        self.memory.scan(table, first, end, visit)
    }

    fn scan_past_damage(
        &self,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut CheckedRowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.memory.scan(TableId::Records, first, end, &mut |key, row| {
            if !(self.is_damaged)(key) {
                return visit(key, Ok(row));
            }
            let damage = Damage::Lost { what: "record".into(), detail: "injected".into() };
            visit(key, Err(DamagedRow { remains: vec![0; row.len()], checksum: 0, damage }))
        })
    }
}

/// Runs one step of the indexer. Returns false if it stops at a damaged record.
fn try_step(pair: &mut Pair, is_damaged: &dyn Fn(&[u8]) -> bool, size_bytes: usize) -> bool {
    let records = DamagedTable { memory: &pair.memory, is_damaged };
    let step = match pair.indexer.step(&records, context(pair.checkpointed, false), size_bytes) {
        Err(error) if error.to_string().contains("injected") => return false,
        result => result.unwrap(),
    };
    pair.memory.commit(Checkpoint { applied: Position::ZERO, ops: step.ops });
    pair.updates.extend(step.update);
    true
}

/// Flushes all requested revisions, while every `period`-th read of a record fails.
fn flush_with_failures(pair: &mut Pair, period: usize, size_bytes: usize) {
    let read_count = Cell::new(0_usize);
    let is_damaged = |_: &[u8]| {
        read_count.update(|count| count + 1);
        read_count.get().is_multiple_of(period)
    };
    while pair.indexer.has_work(context(pair.checkpointed, false)) {
        try_step(pair, &is_damaged, size_bytes);
    }
}

/// Reports a record as lost, so that the state machine sends the indexer a substitute.
fn report_lost(pair: &mut Pair, row_key: &[u8]) {
    pair.kv.set_lost_records(&[Bytes::copy_from_slice(row_key)]);
    while pair.kv.is_tracking_lost_records() {
        pair.kv.track_lost_records(&pair.memory, &mut WorkBudget::of_bytes(1_000)).unwrap();
    }
    pair.forward();
}

/// A tail is read twice, so the record is lost before its first read or before its second.
#[test]
fn tombstone_that_is_lost_during_a_flush_is_replaced_by_its_substitute() {
    const KEY_COUNT: u32 = 20;
    let mut second_read_count = 0;
    for sub in 0..KEY_COUNT {
        for (intact_read_count, size_bytes) in [(0, 1), (0, 5_000), (1, 1), (1, 5_000)] {
            let mut pair = filled(4, KEY_COUNT);
            let before = pair.kv.revision();
            pair.request(parse_request("del k l"));
            checkpoint_all(&mut pair);
            let lost = RevKey { main: before.0 + 1, sub, tombstone: true }.encode();
            let read_count = Cell::new(0);
            let is_damaged = |row_key: &[u8]| {
                let is_lost_record = row_key == &lost[..];
                read_count.update(|count| count + u32::from(is_lost_record));
                is_lost_record && read_count.get() > intact_read_count
            };

            let mut is_reported = false;
            while pair.indexer.has_work(context(pair.checkpointed, false)) {
                if !try_step(&mut pair, &is_damaged, size_bytes) {
                    assert!(!is_reported, "the substitute of tombstone {sub} is not used");
                    report_lost(&mut pair, &lost);
                    is_reported = true;
                }
            }
            assert!(is_reported || intact_read_count > 0);
            second_read_count += u32::from(is_reported && intact_read_count > 0);

            assert_eq!(pair.indexer.status().indexed, before.0 + 1);
            pair.crash();
            pair.compare_at(before);
            pair.compare_at(Revision(before.0 + 1));
        }
    }
    assert!(second_read_count >= KEY_COUNT, "only {second_read_count} cases reach the tail");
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
