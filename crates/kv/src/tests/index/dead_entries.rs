//! The cost of compacted entries in the runs: space, reads and rewriting.

use super::*;

/// Enough free space for flushes and purges, but not for any merge.
const NO_MERGE_BYTES: u64 = 1;

impl Pair {
    /// Compacts all history, including the newest tombstones.
    fn compact_all(&mut self) {
        self.request(put("last", "v"));
        self.request(compact(self.kv.revision()));
        self.settle();
    }

    fn index_size_bytes(&self) -> u64 {
        self.indexer.status().size_bytes
    }

    /// Writes keys of 1 kB that share almost no prefix.
    fn put_long_keys(&mut self, count: u32) {
        for number in 0..count {
            self.request(put(format!("long{number:03}{}", "x".repeat(1_000)), "v"));
        }
        self.settle();
    }

    /// The number of distinct index blocks that a range reads.
    fn blocks_read(&mut self, range: RangeRequest) -> usize {
        self.compare(Query::Range(range.clone()));
        self.kv.set_index_options(IndexOptions { cache_size_bytes: 64 << 20, ..self.options });
        let probe = Probe::new(&self.memory, false);
        self.kv.query(&probe, &Query::Range(range)).unwrap().unwrap();
        probe.reads.into_inner().iter().filter(|(table, _)| *table == TableId::Index).count()
    }
}

#[test]
fn range_reads_few_of_the_blocks_with_compacted_keys() {
    let mut pair = filled(200, 2_000);
    pair.room_bytes = NO_MERGE_BYTES;
    for line in ["del k0001 k0900", "del k0901 k1990", "put k1995 w"] {
        pair.request(parse_request(line));
    }
    let past = pair.kv.revision();
    pair.request(parse_request("del k0900"));
    pair.request(compact(past));
    pair.settle();
    let block_count = pair.memory.0.keys().filter(|(table, _)| *table == TableId::Index).count();
    assert!(block_count > 600, "the compacted keys are still in the runs: {block_count}");
    for revision in [Revision(0), past] {
        for (key, range_end, limit) in
            [("k0001", "l", 1), ("k0001", "k0900", 0), ("\0", "\0", 0), ("k0950", "\0", 0)]
        {
            let key = key.into();
            let range_end = range_end.into();
            let range = RangeRequest { key, range_end, limit, revision, ..range_all() };
            let count = pair.blocks_read(range.clone());
            assert!(count < block_count / 4, "{count} of {block_count} blocks for {range:?}");
        }
    }
}

/// Deletions are spread over several runs, and each read is compared with the index in memory.
#[test]
fn skipping_deleted_keys_misses_no_live_key() {
    for seed in 0..4 {
        let mut prng = kvraft_base::Prng::new(seed);
        let mut pair = filled(40, 300);
        let first = pair.kv.revision().0;
        for _ in 0..12 {
            let from = prng.below(300);
            pair.request(parse_request(&format!("del k{from:04} k{:04}", from + prng.below(90))));
            (0..3).for_each(|_| pair.request(put(format!("k{:04}", prng.below(300)), "again")));
            pair.settle();
        }
        for revision in (first..=pair.kv.revision().0).map(Revision) {
            let key = format!("k{:04}", prng.below(100)).into();
            pair.compare(Query::Range(RangeRequest { key, revision, ..range_all() }));
        }
    }
}

#[test]
fn few_long_compacted_keys_are_reclaimed_also_after_a_restart() {
    for restarts in [false, true] {
        let mut pair = filled(50, 400);
        let before_bytes = pair.index_size_bytes();
        pair.put_long_keys(20);
        pair.request(parse_request("del long lonh"));
        if restarts {
            pair.room_bytes = NO_MERGE_BYTES;
            pair.compact_all();
            assert!(pair.index_size_bytes() > 2 * before_bytes);
            pair.crash();
            pair.room_bytes = u64::MAX;
        } else {
            pair.compact_all();
        }
        pair.compare_tables();
        assert!(pair.index_size_bytes() < before_bytes * 5 / 4, "{:?}", pair.indexer.status());
    }
}

#[test]
fn small_dead_share_is_reclaimed_only_when_its_space_is_needed() {
    let mut pair = filled(50, 600);
    pair.request(parse_request("del k0000 k0010"));
    pair.merged_bytes = 0;
    pair.compact_all();
    pair.crash();
    pair.settle();
    let size_bytes = pair.index_size_bytes();
    let purged = pair.indexer.purged();
    assert!(pair.merged_bytes < size_bytes / 2, "{} of {size_bytes}", pair.merged_bytes);

    let needed = IndexContext { dead_bytes_max: 0, ..context(pair.checkpointed, false) };
    assert_eq!(pair.indexer.reclaimed(purged, needed), None);
    let full = IndexContext { room_bytes: &|_| 0, ..needed };
    assert!(matches!(pair.indexer.reclaimed(purged, full), Some(Err(_))));
    pair.dead_bytes_max = 0;
    pair.compare_tables();
    assert_eq!(pair.indexer.reclaimed(purged, needed), Some(Ok(())));
    assert_eq!(pair.indexer.status().run_count, 1);
    assert!(pair.index_size_bytes() < size_bytes);
}

#[test]
fn merge_needs_space_only_for_the_live_entries() {
    let mut pair = filled(50, 100);
    let live_bytes = pair.index_size_bytes();
    pair.put_long_keys(40);
    pair.request(parse_request("del long lonh"));
    pair.room_bytes = live_bytes;
    pair.merged_bytes = 0;
    pair.compact_all();
    assert!(pair.index_size_bytes() > 10 * live_bytes);
    assert_eq!(pair.merged_bytes, 0);

    // The disk fills up during the merge, which then writes nothing more.
    pair.room_bytes = 3 * live_bytes;
    while pair.merged_bytes == 0 {
        assert!(pair.work(300));
    }
    let written_bytes = pair.merged_bytes;
    pair.room_bytes = 100;
    pair.compare_tables();
    assert_eq!(pair.merged_bytes, written_bytes);

    pair.room_bytes = 3 * live_bytes;
    pair.compare_tables();
    assert!(pair.index_size_bytes() < 2 * live_bytes, "{:?}", pair.indexer.status());
}

/// The room is what the index leaves of a fixed capacity, so dead entries take it from their merge.
#[test]
fn dead_entries_are_dropped_when_they_have_taken_the_space_for_other_work() {
    let mut pair = filled(50, 100);
    let live_bytes = pair.index_size_bytes();
    pair.put_long_keys(40);
    pair.optional_capacity_bytes = pair.index_size_bytes();
    pair.room_bytes = 3 * live_bytes;
    pair.request(parse_request("del long lonh"));
    pair.compact_all();
    assert!(pair.index_size_bytes() < 2 * live_bytes, "{:?}", pair.indexer.status());
}

/// Each compaction adds a tiny run and a few dead entries. Neither may rewrite the large old run,
/// although that has few entries.
#[test]
fn frequent_compactions_do_not_rewrite_the_whole_index() {
    let mut pair = filled(40, 0);
    pair.put_long_keys(40);
    let size_bytes = pair.index_size_bytes();
    pair.merged_bytes = 0;
    for number in 0..150 {
        pair.request(put(format!("queue{number:04}"), "v"));
        pair.request(parse_request(&format!("del queue queue{number:04}")));
        pair.request(put(format!("kept{number:04}"), "v"));
        pair.compact_all();
    }
    assert!(pair.merged_bytes < size_bytes, "{} bytes for {size_bytes}", pair.merged_bytes);
}

/// The oldest jobs are live in the runs, if there are any, and deleted in a memtable.
#[test]
fn head_of_a_queue_is_found_without_visiting_the_deleted_keys() {
    for memtable_count_max in [1_000, u64::MAX] {
        let mut pair = filled(memtable_count_max, 2_000);
        let options = IndexOptions { count_log_size_bytes_max: 1 << 20, ..IndexOptions::default() };
        pair.kv.set_index_options(options);
        pair.put_keys(2_000..4_000);
        pair.request(parse_request("del k0000 k3900"));
        let past = pair.kv.revision();
        pair.request(parse_request("del k3900 k3990"));
        for (revision, head, count) in [(Revision(0), "k3990", 10), (past, "k3900", 100)] {
            let range = RangeRequest { limit: 1, revision, ..range_all() };
            let mut reading = ReadCursor::new(Query::Range(range));
            // Visiting the deleted keys would cost 250,000.
            let mut budget = WorkBudget::of_bytes(80_000);
            let answer = pair.kv.read_within(&pair.memory, &mut reading, &mut budget).unwrap();
            let Some(Ok(Answer::Range(found))) = answer else { panic!("{answer:?}") };
            assert_eq!((&found.kvs[0].key[..], found.count), (head.as_bytes(), count));
        }
    }
}

#[test]
fn skipping_deleted_keys_costs_no_more_than_visiting_them() {
    let mut pair = filled(100, 200);
    pair.request(parse_request("del k0000 k0020"));
    let budgets = Vec::from_iter(0..100_000);
    let cost = |deleted_count: usize| {
        let key = format!("k{:04}", 20 - deleted_count).into();
        let query = Query::Range(RangeRequest { key, range_end: "k0022".into(), ..range_all() });
        budgets.partition_point(|size_bytes| {
            let mut reading = ReadCursor::new(query.clone());
            let mut budget = WorkBudget::of_bytes(*size_bytes);
            pair.kv.read_within(&pair.memory, &mut reading, &mut budget).unwrap().is_none()
        })
    };
    let base = cost(0);
    let visit = cost(1) - cost(0);
    for count in 2..20 {
        assert!(cost(count) <= base + count * visit, "{count} deleted keys");
    }
    assert!(cost(20) < base + 20 * visit, "no key was skipped");
}

/// Compares with the set of live keys at each revision, because the oracle also skips keys.
#[test]
fn skipping_in_memtables_misses_no_live_key() {
    let name = |number: &u64| format!("k{number:04}");
    for (seed, memtable_count_max) in (0..).zip([40, 150, 290, u64::MAX]) {
        let mut prng = kvraft_base::Prng::new(seed);
        let mut pair = filled(memtable_count_max, 300);
        pair.kv
            .set_index_options(IndexOptions { count_log_size_bytes_max: 8 << 10, ..pair.options });
        let mut live = std::collections::BTreeSet::from_iter(0..300);
        let mut states = Vec::new();
        for _ in 0..25 {
            let from = prng.below(300);
            let length = prng.below(60);
            let again = prng.below(300);
            pair.request(parse_request(&format!("del {} {}", name(&from), name(&(from + length)))));
            pair.request(put(name(&again), "again"));
            live.retain(|number| !(from..from + length).contains(number));
            live.insert(again);
            states.push((pair.kv.revision(), live.clone()));
            if prng.chance(1, 4) {
                pair.settle();
            }
            for (revision, live) in &states {
                let first = prng.below(150);
                let end = 150 + prng.below(160);
                let key = name(&first).into();
                let range_end = name(&end).into();
                let range = RangeRequest { key, range_end, revision: *revision, ..range_all() };
                let answer = pair.kv.query(&pair.memory, &Query::Range(range)).unwrap();
                let Ok(Answer::Range(found)) = answer else { panic!("{answer:?}") };
                let found = Vec::from_iter(found.kvs.into_iter().map(|kv| kv.key));
                assert_eq!(found, Vec::from_iter(live.range(first..end).map(name)));
            }
        }
    }
}

#[test]
fn one_step_deletes_as_many_replaced_runs_as_one_step_merges() {
    const STEP_BYTES: usize = 1 << 20;
    let mut pair = filled(50, 50);
    pair.room_bytes = NO_MERGE_BYTES;
    pair.put_keys(50..300);
    pair.settle();
    pair.room_bytes = u64::MAX;
    assert!(pair.work(STEP_BYTES) && pair.deliver());
    assert!(pair.indexer.has_temporary_rows());
    assert!(pair.work(STEP_BYTES));
    assert!(!pair.indexer.has_temporary_rows());
}

/// The inputs have only leaves. The output also has inner blocks, which repeat the long prefix.
#[test]
fn merge_that_outgrows_its_estimate_is_abandoned_until_it_fits() {
    let mut pair = filled(2, 2);
    pair.room_bytes = NO_MERGE_BYTES;
    for number in 0..16 {
        pair.request(put(format!("{number:x>1100}"), "v"));
    }
    pair.settle();
    pair.room_bytes = 2 * pair.index_size_bytes() + 1;
    let step_count = (0..10).take_while(|_| pair.work(usize::MAX)).count();
    assert!((1..10).contains(&step_count), "{step_count}");
    assert_eq!(pair.merged_bytes, 0);
    pair.room_bytes *= 3;
    pair.compare_tables();
    assert_eq!(pair.indexer.status().run_count, 1);
}
