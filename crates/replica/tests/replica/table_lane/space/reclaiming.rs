//! Tests of when, and how fast, upkeep returns the space of a compaction.

use kvraft_replica::{OperationCounts, policy::UpkeepPace};

use super::*;

const KEY_COUNT: u32 = 400;
const VALUE_BYTES: usize = 8_000;

impl Fixture {
    /// 25 segments of live records, and an index on disk.
    fn with_segments() -> Self {
        let options = Options { record_segment_size_bytes: 128 << 10, ..Options::default() };
        let mut table = Self::new(options);
        table.kv.set_index_options(IndexOptions { memtable_count_max: 50, ..Default::default() });
        table.apply(Request::RaiseVersion { version: VERSION_STORAGE });
        table.put(0..KEY_COUNT, VALUE_BYTES);
        table.settle();
        table
    }

    /// Overwrites `count` of every ten keys, and compacts their old values.
    fn overwrite(&mut self, count: u32, value_bytes: usize) {
        for key in (0..KEY_COUNT).filter(|number| number % 10 < count).map(key) {
            let value = vec![8; value_bytes].into();
            self.apply(Request::Put(PutRequest { key, value, ..PutRequest::default() }));
        }
        let revision = self.kv.revision();
        self.apply(Request::Compact(CompactRequest { revision, physical: false }));
        self.checkpoint();
    }

    fn segments(&self) -> Vec<String> {
        self.disk.list("records").expect("the disk works")
    }
}

#[test]
fn cleaning_waits_for_a_backup_and_resumes_without_a_write() {
    for is_low in [false, true] {
        let mut table = Fixture::with_segments();
        let backup = table.lane.begin_backup().unwrap();
        table.overwrite(7, VALUE_BYTES);
        if is_low {
            table.leave_free(8 << 20);
            table.step(vec![TableIn::Demand(DiskDemand::new(0, 8 << 20, 0))]);
        }
        let segments = table.segments();
        table.settle();
        assert!(!table.lane.has_compacted_records());
        assert_eq!(table.segments(), segments);
        drop(backup);
        table.settle();
        assert!(table.segments()[0] > segments[20]);
    }
}

#[test]
fn backup_delays_cleaning_on_a_low_disk_for_at_most_five_minutes() {
    let mut table = Fixture::with_segments();
    let _backup = table.lane.begin_backup().unwrap();
    table.overwrite(7, VALUE_BYTES);
    table.leave_free(8 << 20);
    table.step(vec![TableIn::Demand(DiskDemand::new(0, 8 << 20, 0))]);
    let segments = table.segments();
    table.settle();
    assert_eq!(table.segments(), segments);
    table.now.instant = table.now.instant + SECOND * 300;
    table.settle();
    assert!(table.segments()[0] > segments[20]);
}

#[test]
fn cleaning_waits_for_a_snapshot_that_began_before_a_rewrite() {
    let mut table = Fixture::with_segments();
    table.step(vec![TableIn::Export { to: C, term: Term(1) }]);
    assert!(table.defragment());
    table.overwrite(7, VALUE_BYTES);
    let segments = table.segments();
    table.settle();
    assert_eq!(table.segments(), segments);
    table.step(vec![TableIn::ExportClose { to: C }]);
    table.settle();
    assert!(table.segments()[0] > segments[20]);
}

#[test]
fn backup_delays_neither_overdue_cleaning_nor_a_defragmentation() {
    let mut table = Fixture::with_segments();
    let _backup = table.lane.begin_backup().unwrap();
    table.overwrite(9, 0);
    let segments = table.segments();
    table.settle();
    assert!(table.segments().len() < segments.len());
    assert!(table.defragment());
    assert!(table.segments()[0] > segments[20]);
}

#[test]
fn no_value_is_moved_until_all_compacted_records_are_removed() {
    let mut table = Fixture::with_segments();
    table.lane.set_throttled(true);
    table.overwrite(9, VALUE_BYTES);
    let segments = table.segments();
    table.turn_until(|it| !it.lane.has_compacted_records());
    assert_eq!(table.segments().last(), segments.last());
    table.settle();
    assert!(table.segments()[0] > segments[20]);
}

#[test]
fn pauses_are_short_from_a_large_compaction_until_its_space_is_free() {
    let took = Duration::from_millis(1);
    let counts = OperationCounts { puts: 1, ..OperationCounts::default() };
    let rest = |table: &mut Fixture| {
        UpkeepPace::default().next_slice(&mut table.lane, Instant::ZERO, took, counts, false)
    };
    let mut table = Fixture::with_segments();
    table.overwrite(7, VALUE_BYTES);
    let segments = table.segments();
    table.turn_until(Fixture::is_flushed);
    assert!(table.lane.has_compacted_records());
    while table.segments()[0] <= segments[20] {
        assert_eq!(rest(&mut table), Some(took / 3));
        table.turn();
    }
    table.settle();
    table.overwrite(1, VALUE_BYTES);
    table.turn_until(Fixture::is_flushed);
    assert!(table.lane.has_compacted_records());
    assert_eq!(rest(&mut table), Some(took * 9));
}
