//! Tests of upkeep on a nearly full disk, and of the space that a rewrite returns.

mod reclaiming;

use kvraft_kv::{DiskDemand, IndexOptions, VERSION_STORAGE};
use kvraft_replica::RepairIn;

use super::*;
use crate::harness::SECOND;

const RESERVE_BYTES: u64 = 1 << 20;

/// A table lane and its state machine. Upkeep runs only in `turn` and `settle`.
struct Fixture {
    disk: SimDisk,
    lane: TableLane,
    kv: Kv,
    now: Now,
    inbox: Vec<TableIn>,
    /// The number of frames sent to peers.
    sent_count: usize,
}

impl Fixture {
    fn new(options: Options) -> Self {
        let disk = SimDisk::new("disk", DiskCosts::FREE);
        disk.allow_sparse_files();
        drop(table_on(&disk, A));
        let options = Options { reserve_size_bytes: RESERVE_BYTES, ..options };
        let table = Table::open(&disk, &options).expect("the table is new");
        let lane =
            TableLane::new(disk.handle(), options, SNAPSHOT_CHUNK_BYTES, Versions::OF_BUILD, table);
        Self { disk, lane, kv: Kv::new(), now: Now::default(), inbox: Vec::new(), sent_count: 0 }
    }

    /// Eight keys in a record segment, and an index on disk that each change flushes.
    fn with_index() -> Self {
        let options = Options { record_segment_size_bytes: 128 << 10, ..Options::default() };
        let mut table = Self::new(options);
        table.kv.set_index_options(IndexOptions::tiny(1));
        table.apply(Request::RaiseVersion { version: VERSION_STORAGE });
        table.put(0..8, 12_000);
        table.settle();
        assert!(table.is_flushed());
        table
    }

    /// Records that each take 64 KiB of the table's own file. A rewrite copies three in a turn.
    fn with_rows(count: u32, options: Options) -> Self {
        let mut table = Self::new(options);
        table.lane.set_throttled(true);
        table.put(0..count, 60_000);
        table
    }

    fn apply(&mut self, request: Request) {
        let payload = Command::new(Origin::default(), 0, request).encode();
        let entry =
            Entry::new(Term(1), self.kv.applied().index.next(), EntryKind::Command, payload);
        let view = self.lane.begin_backup().expect("the table is intact");
        self.kv.apply(&view, &entry).expect("the table is intact");
    }

    fn put(&mut self, numbers: std::ops::Range<u32>, value_size: usize) {
        for key in numbers.map(key) {
            let value = vec![7; value_size].into();
            self.apply(Request::Put(PutRequest { key, value, ..PutRequest::default() }));
        }
        self.checkpoint();
    }

    /// Deletes the keys before `end`, and compacts them and their tombstones.
    fn remove(&mut self, end: u32) {
        let delete = DeleteRangeRequest { key: key(0), range_end: key(end), prev_kv: false };
        self.apply(Request::DeleteRange(delete));
        self.apply(Request::Put(PutRequest { key: "last".into(), ..PutRequest::default() }));
        let revision = self.kv.revision();
        self.apply(Request::Compact(CompactRequest { revision, physical: false }));
        self.checkpoint();
    }

    fn checkpoint(&mut self) {
        self.step(vec![commit(&self.kv)]);
        assert_eq!(self.lane.checkpointed(), self.kv.applied().index);
        self.kv.on_checkpointed(self.kv.applied());
    }

    fn step(&mut self, inputs: Vec<TableIn>) {
        let removed = self.kv.take_removed().into_iter().map(TableIn::Remove);
        let requests = self.kv.take_index_requests().into_iter().map(Box::new).map(TableIn::Index);
        let mut inbox = removed.chain(requests).chain(inputs).collect();
        let mut outputs = Vec::new();
        self.lane.step(self.now, &mut inbox, &mut outputs);
        for output in outputs {
            match output {
                LaneOutput::Table(input) => self.inbox.push(input),
                LaneOutput::Machine(MachineIn::Indexed(update)) => self.kv.on_index_update(*update),
                LaneOutput::Peer { .. } => self.sent_count += 1,
                LaneOutput::Fatal(fatal) => panic!("{fatal}"),
                _ => {}
            }
        }
    }

    fn turn(&mut self) {
        let inbox = std::mem::take(&mut self.inbox);
        self.step(inbox);
    }

    #[track_caller]
    fn turn_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..1_000 {
            self.turn();
            if is_done(self) {
                return;
            }
        }
        panic!("the condition never held");
    }

    /// Advances the time to the next retry, and runs upkeep until it is idle.
    fn settle(&mut self) {
        self.now.instant = self.now.instant + SECOND;
        self.turn_until(|it| it.inbox.is_empty() && !it.kv.has_index_requests());
    }

    /// Returns whether the defragmentation succeeded.
    fn defragment(&mut self) -> bool {
        self.step(vec![TableIn::Defragment]);
        self.turn_until(|it| it.lane.defragmented().is_some());
        self.lane.defragmented() == Some(Ok(()))
    }

    fn leave_free(&self, free_bytes: u64) {
        self.disk.set_capacity(Some(self.disk.size_bytes() + free_bytes));
    }

    fn is_flushed(&self) -> bool {
        let is_postponed = self.lane.deadline() < Instant::NEVER;
        !is_postponed && self.lane.index_status().indexed == self.kv.revision().0
    }

    fn is_compact(&self) -> bool {
        self.lane.space().free_bytes() < 3 << 19
    }
}

/// A key of 500 bytes that shares almost no prefix with others.
fn key(number: u32) -> Bytes {
    format!("{number:04}{}", "x".repeat(496)).into()
}

/// A free page that was never written has no disk space yet.
#[test]
fn index_write_into_free_pages_waits_on_a_full_disk() {
    let mut table = Fixture::with_index();
    // With a pending compaction, the indexer flushes regardless of the free space.
    table.remove(1);
    assert!(table.lane.space().free_bytes() > 16 << 10);
    table.leave_free(0);
    let before = table.disk.contents("table");
    table.settle();
    assert!(table.disk.contents("table") == before);
    table.disk.set_capacity(None);
    table.settle();
    assert!(table.is_flushed());
}

#[test]
fn index_write_needs_no_more_space_than_its_pages() {
    let mut table = Fixture::with_index();
    table.kv.set_index_options(IndexOptions { memtable_count_max: 3_000, ..Default::default() });
    table.put(8..3_008, 0);
    table.leave_free(3_000 * 500 * 3 / 2);
    table.settle();
    assert!(table.is_flushed());
}

#[test]
fn index_flush_uses_the_reserve_file() {
    let mut table = Fixture::with_index();
    table.put(8..9, 0);
    table.disk.create("reserve").unwrap().allocate(RESERVE_BYTES / 2).unwrap();
    table.leave_free(0);
    table.settle();
    assert!(table.is_flushed());
}

#[test]
fn merge_that_drops_dead_entries_uses_the_reserve() {
    let mut table = Fixture::with_index();
    let before_bytes = table.lane.index_status().size_bytes;
    table.remove(7);
    table.leave_free(RESERVE_BYTES / 2);
    table.settle();
    assert!(table.is_flushed());
    assert!(table.lane.index_status().size_bytes < before_bytes / 2);
}

#[test]
fn mostly_live_segment_is_cleaned_when_puts_lack_space() {
    for (free_bytes, deletion_bytes) in [(RESERVE_BYTES / 4, 0), (8 << 20, 8 << 20)] {
        let mut table = Fixture::with_index();
        let segments = table.disk.list("records").unwrap();
        table.remove(2);
        table.settle();
        table.leave_free(0);
        assert!(!table.defragment());
        let error = table.lane.defragmented().unwrap().unwrap_err();
        assert!(error.is_out_of_space() && error.detail.contains("record segment"), "{error}");
        assert_eq!(table.disk.list("records").unwrap(), segments);
        table.leave_free(free_bytes);
        table.step(vec![TableIn::Demand(DiskDemand::new(0, deletion_bytes, 0))]);
        table.settle();
        assert!(!table.disk.list("records").unwrap().contains(&segments[0]), "{free_bytes} free");
    }
}

#[test]
fn follower_requests_a_discard_while_it_retries_an_index_write() {
    let mut table = Fixture::with_index();
    table.remove(1);
    table.leave_free(0);
    table.step(vec![TableIn::Repair(RepairIn::Members(founders()))]);
    for is_dropping in [false, true] {
        table.step(vec![TableIn::Repair(RepairIn::DroppingEntries(is_dropping))]);
        (0..10).for_each(|_| table.settle());
        assert!(!table.is_flushed());
        assert_eq!(table.sent_count > 0, is_dropping);
    }
}

#[test]
fn small_rewrite_uses_the_reserve_and_a_large_one_leaves_half_of_it() {
    let below_half = RESERVE_BYTES * 7 / 16;
    for (live_count, spare_bytes, fits) in
        [(2, below_half, true), (20, below_half, false), (20, RESERVE_BYTES, true)]
    {
        let mut table = Fixture::with_rows(48, Options::default());
        table.remove(48 - live_count);
        table.settle();
        table.leave_free(table.lane.space().in_use_bytes + spare_bytes);
        assert_eq!(table.defragment(), fits, "{live_count} rows, {spare_bytes} spare bytes");
    }
}

#[test]
fn rows_removed_during_a_rewrite_are_reclaimed_by_the_next() {
    for is_automatic in [false, true] {
        let rewrite_from_bytes = if is_automatic { 1 << 20 } else { u64::MAX };
        let mut table =
            Fixture::with_rows(48, Options { rewrite_from_bytes, ..Options::default() });
        table.step(vec![TableIn::Defragment]);
        (0..15).for_each(|_| table.turn());
        table.remove(44);
        table.turn_until(|it| it.lane.defragmented() == Some(Ok(())));
        assert!(!table.is_compact(), "{:?}", table.lane.space());
        if is_automatic {
            table.settle();
        } else {
            assert!(table.defragment());
        }
        assert!(table.is_compact(), "{:?}", table.lane.space());
    }
}

#[test]
fn defragmentation_restarts_an_automatic_rewrite_that_has_copied_removed_rows() {
    let options = Options { rewrite_from_bytes: 1 << 20, ..Options::default() };
    let mut table = Fixture::with_rows(100, options);
    table.remove(52);
    table.turn_until(|it| it.disk.open("table.new").is_ok());
    (0..14).for_each(|_| table.turn());
    table.remove(96);
    assert!(table.disk.open("table.new").is_ok());
    assert!(table.defragment());
    assert!(table.is_compact(), "{:?}", table.lane.space());
}

#[test]
fn index_write_waits_while_a_backup_retains_the_free_pages() {
    let mut table = Fixture::with_index();
    table.kv.set_index_options(IndexOptions { memtable_count_max: 500, ..Default::default() });
    table.put(8..3_008, 0);
    table.settle();
    let backup = table.lane.begin_backup().unwrap();
    table.remove(3_008);
    table.settle();
    table.put(0..500, 0);
    table.remove(1);
    table.leave_free(120 << 10);
    (0..3).for_each(|_| table.settle());
    assert!(!table.is_flushed());
    drop(backup);
    (0..3).for_each(|_| table.settle());
    assert!(table.is_flushed());
}
