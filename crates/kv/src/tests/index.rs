//! The index on disk, with tiny runs. A state machine whose index stays in memory is the oracle.

mod dead_entries;
mod large_revisions;
mod pinned;
mod range_tombstones;
mod unflushed;

use std::{cell::Cell, collections::VecDeque, ops::Bound, sync::Arc};

use bytes::Bytes;
use kvraft_base::{
    Checkpoint, Damage, Entry, EntryKind, Index, Instant, Position, Records, Revision, RowVisitor,
    TableId, TableOp, Term,
};
use proptest::prelude::*;

use super::{
    harness::{Machine, Memory, compact, put, range_all},
    random,
    script::parse_request,
};
use crate::{
    Answer, ChangesRequest, Command, Cursor, IndexContext, IndexOptions, IndexUpdate, IndexWork,
    Indexer, Kv, Origin, Prefetch, Progress, Query, RangeRequest, ReadCursor, RemovalQueue,
    Request, SpanSet, VERSION_LIMITS, VERSION_STORAGE, Versions, WorkBudget,
};

/// A state machine with its table and indexer, and the oracle.
struct Pair {
    oracle: Machine,
    kv: Kv,
    memory: Memory,
    options: IndexOptions,
    indexer: Indexer,
    removing: RemovalQueue,
    checkpointed: Index,
    /// The updates that have not reached the state machine.
    updates: VecDeque<IndexUpdate>,
    room_bytes: u64,
    /// The size of the index from which only reclaiming has room.
    optional_capacity_bytes: u64,
    dead_bytes_max: u64,
    /// The size of all rows that merges have written.
    merged_bytes: u64,
}

impl Pair {
    fn new(memtable_count_max: u64, version: u32) -> Self {
        let mut pair = Self {
            oracle: Machine::default(),
            kv: Kv::new(),
            memory: Memory::default(),
            options: IndexOptions {
                commit_size_bytes: 200,
                ..IndexOptions::tiny(memtable_count_max)
            },
            indexer: Indexer::default(),
            removing: RemovalQueue::default(),
            checkpointed: Index::ZERO,
            updates: VecDeque::new(),
            room_bytes: u64::MAX,
            optional_capacity_bytes: u64::MAX,
            dead_bytes_max: u64::MAX,
            merged_bytes: 0,
        };
        pair.kv.set_index_options(pair.options);
        pair.request(Request::RaiseVersion { version });
        pair
    }

    /// Applies a request completely.
    fn request(&mut self, request: Request) {
        self.apply(request);
        self.expand(usize::MAX);
        self.compare_state();
    }

    fn expand(&mut self, size_bytes: usize) {
        self.kv.expand_deletion(&self.memory, &mut WorkBudget::of_bytes(size_bytes)).unwrap();
    }

    /// Applies a request in small slices, with background work between them.
    fn apply(&mut self, request: Request) {
        let command = Command::new(Origin::default(), 0, request.clone()).encode();
        let entry =
            Entry::new(Term(1), self.kv.applied().index.next(), EntryKind::Command, command);
        let expected = self.oracle.kv.apply(&self.oracle.memory, &entry).unwrap();
        loop {
            let mut budget = WorkBudget::of_bytes(2_000);
            match self.kv.apply_within(&self.memory, &entry, &mut budget).unwrap() {
                Progress::Done(applied) => break assert_eq!(applied, expected, "{request:?}"),
                Progress::Unfinished => _ = self.work(300) | self.deliver(),
            }
            self.expand(1);
        }
        self.oracle.log.push(entry);
    }

    fn compare_state(&self) {
        assert_eq!(self.kv.state_hash(), self.oracle.kv.state_hash());
        assert_eq!(self.kv.leases, self.oracle.kv.leases);
        if let Some(digest) = self.kv.retained_digest() {
            assert_eq!(Some(digest), self.oracle.kv.retained_digest());
        }
    }

    fn compare(&self, query: Query) {
        let mut reading = ReadCursor::new(query.clone());
        let mut slice =
            || self.kv.read_within(&self.memory, &mut reading, &mut WorkBudget::of_bytes(100));
        let answer = (0..).find_map(|_| slice().unwrap());
        assert_eq!(answer, Some(self.oracle.query(&query)), "{query:?}");
    }

    /// Compares hashes, counts and watch events at a revision.
    fn compare_at(&self, revision: Revision) {
        self.compare(Query::HashKv { revision });
        self.compare(Query::Hash);
        self.compare(Query::Range(RangeRequest { revision, keys_only: true, ..range_all() }));
        self.compare(Query::Range(RangeRequest { revision, limit: 1, ..range_all() }));
        let mut with_prev = SpanSet::default();
        with_prev.insert(Some((Bound::Included(Bytes::new()), Bound::Unbounded)));
        let from = Cursor::at(revision.0);
        let wanted = ChangesRequest::of_history(from, Arc::new(with_prev));
        let changes =
            |kv: &Kv, memory| kv.changes(memory, &wanted, &mut WorkBudget::UNLIMITED.clone());
        assert_eq!(changes(&self.kv, &self.memory), changes(&self.oracle.kv, &self.oracle.memory));
    }

    fn forward(&mut self) {
        self.kv.take_removed().into_iter().for_each(|it| self.removing.add(Instant::ZERO, it));
        for request in self.kv.take_index_requests() {
            self.indexer.on_request(Instant::ZERO, request);
        }
    }

    fn checkpoint(&mut self, size_bytes: usize) -> bool {
        self.forward();
        let Some(pending) = self.kv.pending_checkpoint(size_bytes) else { return false };
        self.memory.commit(pending.checkpoint());
        self.kv.on_checkpointed(pending.applied());
        self.checkpointed = pending.applied().index;
        true
    }

    /// Runs one step of the indexer. If the indexer has no work, removes one compacted record
    /// instead.
    fn work(&mut self, size_bytes: usize) -> bool {
        self.forward();
        let Self { room_bytes, dead_bytes_max, .. } = *self;
        let context = context(self.checkpointed, !self.removing.is_empty());
        let left_bytes =
            self.optional_capacity_bytes.saturating_sub(self.indexer.status().size_bytes);
        let room_bytes = &|work| {
            if work == IndexWork::Reclaim { room_bytes } else { room_bytes.min(left_bytes) }
        };
        let context = IndexContext { room_bytes, dead_bytes_max, ..context };
        if !self.indexer.has_work(context) {
            let key = self.removing.next_key(Instant::ZERO, self.checkpointed);
            return key.map(|key| self.memory.0.remove(&(TableId::Records, key))).is_some();
        }
        let step = self.indexer.step(&self.memory, context, size_bytes).unwrap();
        for op in &step.ops {
            if step.is_merge
                && let TableOp::Put { value, .. } = op
            {
                self.merged_bytes += value.len() as u64;
            }
        }
        self.memory.commit(Checkpoint { applied: Position::ZERO, ops: step.ops });
        self.updates.extend(step.update);
        step.removed.into_iter().for_each(|it| self.removing.add(Instant::ZERO, it));
        true
    }

    fn deliver(&mut self) -> bool {
        self.updates.pop_front().map(|update| self.kv.on_index_update(update)).is_some()
    }

    fn settle(&mut self) {
        while self.checkpoint(usize::MAX) | self.work(usize::MAX) | self.deliver() {}
    }

    fn crash(&mut self) {
        self.kv = Kv::load(&self.memory, Versions::OF_BUILD).unwrap();
        self.kv.set_index_options(self.options);
        let applied = self.kv.applied();
        self.indexer = Indexer::from_table(applied);
        self.removing = RemovalQueue::from_table(applied);
        self.updates.clear();
        // A backup has the records but no index, even in the middle of a purge.
        let mut backup = self.memory.clone();
        backup.0.retain(|(table, _), _| *table != TableId::Index);
        let mut restored = Kv::load(&backup, Versions::OF_BUILD).unwrap();
        for entry in self.oracle.log.iter().filter(|entry| applied.index < entry.index) {
            self.kv.apply(&self.memory, entry).unwrap();
            restored.apply(&backup, entry).unwrap();
        }
        assert_eq!(restored.retained_digest(), self.oracle.kv.retained_digest());
        self.compare_state();
    }

    /// Finishes all work, and checks that the table has no dead record and no unlisted run.
    fn compare_tables(&mut self) {
        self.settle();
        while self.oracle.write_checkpoint(usize::MAX) {}
        let is_state = |(place, _): &(&(TableId, Bytes), &Bytes)| place.0 != TableId::Index;
        assert!(self.memory.0.iter().filter(is_state).eq(&self.oracle.memory.0));
        assert_eq!(self.kv.stats(), self.oracle.kv.stats());
        assert_eq!(self.kv.retained_digest(), self.oracle.kv.retained_digest());
        let index = self.memory.0.iter().filter(|row| !is_state(row)).skip(1);
        let size_bytes: usize = index.map(|(_, row)| row.len()).sum();
        assert_eq!(size_bytes as u64, self.indexer.status().size_bytes);
    }

    fn put_keys(&mut self, numbers: std::ops::Range<u32>) {
        numbers.for_each(|number| self.request(put(format!("k{number:04}"), "v")));
    }
}

fn context(checkpointed: Index, is_removing: bool) -> IndexContext<'static> {
    let now = Instant::ZERO;
    let dead_bytes_max = u64::MAX;
    IndexContext { now, checkpointed, is_removing, room_bytes: &|_| u64::MAX, dead_bytes_max }
}

#[derive(Clone, Debug)]
enum Step {
    Request(Request),
    /// In `Compact`, `Range` and `Compare`, the number is a distance back from the newest revision.
    Compact(i64),
    Range(RangeRequest, i64),
    Compare(i64),
    Checkpoint(usize),
    Work {
        count: usize,
        size_bytes: usize,
    },
    Deliver,
    Settle,
    Room(u64),
    DeadBytesMax(u64),
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => random::request().prop_map(Step::Request),
        12 => "[abcd]{1,2}".prop_map(|key| Step::Request(put(key, "v"))),
        1 => Just(Step::Request(Request::RaiseVersion { version: VERSION_STORAGE })),
        2 => (0..6_i64).prop_map(Step::Compact),
        4 => (random::range(), 0..8_i64).prop_map(|(range, back)| Step::Range(range, back)),
        2 => (0..8_i64).prop_map(Step::Compare),
        5 => (0..4_000_usize).prop_map(Step::Checkpoint),
        8 => (1..12_usize, 1..1_500_usize)
            .prop_map(|(count, size_bytes)| Step::Work { count, size_bytes }),
        4 => Just(Step::Deliver),
        1 => Just(Step::Settle),
        1 => prop_oneof![1 => Just(0), 1 => 0..3_000_u64, 3 => Just(u64::MAX)].prop_map(Step::Room),
        1 => prop_oneof![Just(0), Just(u64::MAX)].prop_map(Step::DeadBytesMax),
        2 => Just(Step::Crash),
    ]
}

fn run(memtable_count_max: u64, version: u32, steps: Vec<Step>) {
    let mut pair = Pair::new(memtable_count_max, version);
    for step in steps {
        let before = |back: i64| Revision((pair.kv.revision().0 - back).max(1));
        match step {
            Step::Request(request) => pair.request(request),
            Step::Compact(back) => pair.request(compact(before(back))),
            Step::Range(range, back) => {
                pair.compare(Query::Range(RangeRequest { revision: before(back), ..range }));
            }
            Step::Compare(back) => pair.compare_at(before(back)),
            Step::Checkpoint(size_bytes) => _ = pair.checkpoint(size_bytes),
            Step::Work { count, size_bytes } => (0..count).for_each(|_| _ = pair.work(size_bytes)),
            Step::Deliver => _ = pair.deliver(),
            Step::Settle => pair.settle(),
            Step::Room(room_bytes) => pair.room_bytes = room_bytes,
            Step::DeadBytesMax(size_bytes) => pair.dead_bytes_max = size_bytes,
            Step::Crash => pair.crash(),
        }
    }
    pair.room_bytes = u64::MAX;
    pair.compare_tables();
    pair.crash();
    pair.compare_at(pair.kv.compacted().max(Revision(1)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// Also covers stores that start before `VERSION_STORAGE`, whose index moves to the disk after
    /// compactions have already removed part of the history.
    #[test]
    fn index_on_disk_agrees_with_index_in_memory(
        memtable_count_max in 1..12_u64,
        version in VERSION_LIMITS..=VERSION_STORAGE,
        steps in prop::collection::vec(step(), 1..300),
    ) {
        run(memtable_count_max, version, steps);
    }
}

/// A table that counts the records read, and fails every other read of a record if `is_flaky`.
struct Probe<'a> {
    memory: &'a Memory,
    is_flaky: bool,
    record_count: Cell<usize>,
    reads: std::cell::RefCell<Vec<(TableId, Vec<u8>)>>,
}

impl<'a> Probe<'a> {
    fn new(memory: &'a Memory, is_flaky: bool) -> Self {
        Self { memory, is_flaky, record_count: Cell::new(0), reads: Default::default() }
    }
}

impl Records for Probe<'_> {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        self.reads.borrow_mut().push((table, key.to_vec()));
        self.record_count.update(|count| count + usize::from(table == TableId::Records));
        if self.is_flaky && table == TableId::Records && self.record_count.get() % 2 == 1 {
            return Err(Damage::Lost { what: "record".into(), detail: "injected".into() });
        }
        self.memory.read(table, key)
    }

    fn scan(
        &self,
        table: TableId,
        first: &[u8],
        end: Option<&[u8]>,
        visit: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        self.memory.scan(table, first, end, &mut |key, row| {
            self.record_count.update(|count| count + usize::from(table == TableId::Records));
            visit(key, row)
        })
    }
}

fn filled(memtable_count_max: u64, key_count: u32) -> Pair {
    let mut pair = Pair::new(memtable_count_max, VERSION_STORAGE);
    pair.put_keys(0..key_count);
    pair.settle();
    pair
}

fn next_entry(kv: &Kv, request: Request) -> Entry {
    let command = Command::new(Origin::default(), 0, request).encode();
    Entry::new(Term(1), kv.applied().index.next(), EntryKind::Command, command)
}

/// The count must come from the index: visiting all 2,000 keys would cost 128,000 bytes of work
/// budget, far more than the query is given.
#[test]
fn page_with_exact_count_takes_one_slice_at_current_and_recent_revisions() {
    for memtable_count_max in [100, u64::MAX] {
        let mut pair = filled(memtable_count_max, 2_000);
        let past = pair.kv.revision();
        pair.put_keys(1_990..2_020);
        pair.request(parse_request("del k0100 k0105"));
        for (revision, limit, count) in
            [(past, 1, 1_950), (Revision(0), 1, 1_965), (past, 0, 1_950)]
        {
            let key = "k0050".into();
            let count_only = limit == 0;
            let range = RangeRequest { key, limit, count_only, revision, ..range_all() };
            let mut reading = ReadCursor::new(Query::Range(range));
            let mut budget = WorkBudget::of_bytes(30_000);
            let answer = pair.kv.read_within(&pair.memory, &mut reading, &mut budget).unwrap();
            assert!(matches!(answer, Some(Ok(Answer::Range(range))) if range.count == count));
        }
        // `CountLog` no longer covers this old revision, so this query must visit the keys to count
        // them.
        pair.compare(Query::Range(RangeRequest {
            revision: Revision(500),
            limit: 1,
            ..range_all()
        }));
    }
}

#[test]
fn start_reads_only_the_newest_records_and_finds_leased_keys() {
    let mut pair = Pair::new(20, VERSION_STORAGE);
    for line in ["grant 7 60", "put a 1 lease=7", "put b 1 lease=7", "put c 1 lease=7"] {
        pair.request(parse_request(line));
    }
    for batch in 0..50 {
        pair.put_keys(batch * 10..batch * 10 + 10);
        pair.request(put(if batch < 49 { "b" } else { "c" }, "2"));
        pair.settle();
    }
    let probe = Probe::new(&pair.memory, false);
    let loaded = Kv::load(&probe, Versions::OF_BUILD).unwrap();
    assert!(probe.record_count.get() < 20, "{:?}", probe.record_count);
    assert_eq!(loaded.leases, pair.oracle.kv.leases);
    assert!(pair.indexer.status().run_count < 10, "{:?}", pair.indexer.status());
}

#[test]
fn compaction_takes_one_step_and_frees_the_index_too() {
    let mut pair = filled(20, 500);
    let size_bytes = pair.indexer.status().size_bytes;
    pair.request(parse_request("del k0010 k9"));
    pair.request(put("last", "v"));
    let entry = next_entry(&pair.kv, compact(pair.kv.revision()));
    let progress = pair.kv.clone().apply_within(&pair.memory, &entry, &mut WorkBudget::of_bytes(1));
    assert!(matches!(progress, Ok(Progress::Done(_))));
    pair.request(compact(pair.kv.revision()));
    pair.forward();
    assert!(pair.indexer.has_compacted(entry.index));
    pair.compare_tables();
    assert!(!pair.indexer.has_compacted(entry.index));
    assert!(pair.indexer.status().size_bytes < size_bytes / 10, "{:?}", pair.indexer.status());
}

#[test]
fn index_stays_in_memory_before_the_version_rises_and_without_space() {
    let mut pair = Pair::new(10, VERSION_LIMITS);
    pair.put_keys(0..100);
    pair.settle();
    pair.room_bytes = 100;
    pair.request(Request::RaiseVersion { version: VERSION_STORAGE });
    pair.settle();
    assert!(pair.memory.0.keys().all(|(table, _)| *table != TableId::Index));
    assert!(!pair.kv.is_index_on_disk() && pair.indexer.status().needed_bytes.is_some());
    pair.room_bytes = u64::MAX;
    pair.compare_tables();
    assert_eq!(pair.indexer.status().indexed, pair.kv.revision().0);
}

#[test]
fn migration_resumes_after_a_crash_at_any_step() {
    for step_count in (0..120).step_by(3) {
        let mut pair = Pair::new(8, VERSION_LIMITS);
        (0..2).for_each(|_| pair.put_keys(0..20));
        pair.request(parse_request("del k0003 k0006"));
        pair.request(compact(Revision(30)));
        pair.request(Request::RaiseVersion { version: VERSION_STORAGE });
        pair.checkpoint(usize::MAX);
        (0..step_count).for_each(|_| _ = pair.work(200) | pair.deliver());
        let indexed = pair.indexer.status().indexed;
        pair.crash();
        pair.forward();
        assert_eq!(pair.indexer.status().indexed, indexed);
        pair.compare_at(Revision(35));
        pair.compare_tables();
    }
}

#[test]
fn purge_completes_after_a_crash_at_any_step() {
    for step_count in 0..45 {
        let mut pair = filled(3, 12);
        pair.put_keys(4..12);
        pair.request(parse_request("del k0002 k0006"));
        pair.request(put("last", "v"));
        pair.settle();
        pair.request(compact(pair.kv.revision()));
        pair.checkpoint(usize::MAX);
        (0..step_count).for_each(|_| _ = pair.work(2_000) | pair.deliver());
        pair.crash();
        pair.compare_at(pair.kv.revision());
        pair.compare_tables();
    }
}

#[test]
fn merged_runs_stay_until_the_state_machine_has_switched() {
    let mut pair = Pair::new(10, VERSION_STORAGE);
    pair.put_keys(0..10);
    pair.settle();
    let is_index = |place: &&(TableId, Bytes)| place.0 == TableId::Index;
    let first_run: Vec<_> = pair.memory.0.keys().filter(is_index).skip(1).cloned().collect();
    pair.put_keys(10..50);
    while pair.checkpoint(usize::MAX) | pair.work(usize::MAX) {}
    assert!(pair.indexer.status().run_count < 5, "{:?}", pair.indexer.status());
    assert!(first_run.iter().all(|place| pair.memory.0.contains_key(place)));
    pair.settle();
    assert!(!first_run.is_empty() && !pair.memory.0.contains_key(&first_run[0]));
}

#[test]
fn restored_table_is_indexed_before_it_is_loaded() {
    let mut pair = filled(u64::MAX, 60);
    pair.put_keys(0..30);
    // Compact without removing the records from the table, because a restored backup may also
    // contain compacted records.
    pair.request(compact(Revision(80)));
    pair.checkpoint(usize::MAX);
    let mut indexer = Indexer::for_restored(&pair.memory, IndexOptions::tiny(8)).unwrap().unwrap();
    while indexer.has_work(context(Index::ZERO, false)) {
        let ops = indexer.step(&pair.memory, context(Index::ZERO, false), 1_000).unwrap().ops;
        pair.memory.commit(Checkpoint { applied: Position::ZERO, ops });
    }
    assert!(Indexer::for_restored(&pair.memory, IndexOptions::tiny(8)).unwrap().is_none());
    let probe = Probe::new(&pair.memory, false);
    Kv::load(&probe, Versions::default()).unwrap();
    assert_eq!(probe.record_count.get(), 0);
    pair.crash();
    pair.compare_at(Revision(85));
    pair.compare_tables();
}

#[test]
fn response_in_progress_delays_the_purge() {
    let mut pair = filled(4, 8);
    (0..2).for_each(|_| pair.request(put("large", vec![0; 2 << 20])));
    let old = Revision(pair.kv.revision().0 - 1);
    let answer =
        pair.kv.query(&pair.memory, &Query::Range(RangeRequest { revision: old, ..range_all() }));
    pair.request(compact(pair.kv.revision()));
    pair.settle();
    assert!(pair.indexer.has_compacted(pair.kv.applied().index));
    drop(answer);
    pair.compare_tables();
}

#[test]
fn entry_continues_after_a_failed_read_of_a_record() {
    let mut pair = filled(4, 12);
    for line in [
        "put k0001 w prev",
        "txn if value:k0004=v then ( put k0002 w prev ) ( get k0003 k0009 sort=value ) \
         ( del k0009 k1 prev )",
    ] {
        let entry = next_entry(&pair.kv, parse_request(line));
        let expected = pair.oracle.kv.apply(&pair.oracle.memory, &entry).unwrap();
        let probe = Probe::new(&pair.memory, true);
        assert!(pair.kv.apply(&probe, &entry).is_err() && pair.kv.is_applying());
        assert_eq!((0..50).find_map(|_| pair.kv.apply(&probe, &entry).ok()), Some(expected));
        pair.compare_state();
    }
}

#[test]
fn prefetch_covers_the_reads_of_an_entry() {
    let mut pair = filled(20, 300);
    pair.crash();
    let line = "txn if value:k0004=v then ( put k0102 w prev ) ( put new w ) ( get k0203 k0209 ) \
                ( del k0250 k0260 prev )";
    let entry = next_entry(&pair.kv, parse_request(line));
    let ahead = Probe::new(&pair.memory, false);
    let probe = Probe::new(&pair.memory, false);
    let mut prefetch = Prefetch::new(&pair.kv);
    prefetch.add_entry(&pair.kv, &entry);
    (0..3).for_each(|part| prefetch.fetch(&ahead, part, 3));
    pair.kv.apply(&probe, &entry).unwrap();
    let ahead = ahead.reads.into_inner();
    let reads = probe.reads.into_inner();
    assert!(reads.len() > 20 && reads.iter().all(|read| ahead.contains(read)));
}

#[test]
fn prefetch_of_a_page_covers_its_reads_and_stops_at_its_limit() {
    let mut pair = filled(20, 300);
    pair.request(parse_request("del k0101 k0105"));
    pair.put_keys(300..400);
    pair.settle();
    pair.crash();
    let query = Query::Range(RangeRequest { key: "k0100".into(), limit: 5, ..range_all() });
    let ahead = Probe::new(&pair.memory, false);
    let probe = Probe::new(&pair.memory, false);
    let mut prefetch = Prefetch::new(&pair.kv);
    prefetch.add_query(&pair.kv, &query);
    prefetch.fetch(&ahead, 0, 1);
    pair.kv.query(&probe, &query).unwrap().unwrap();
    let ahead = ahead.reads.into_inner();
    let reads = probe.reads.into_inner();
    assert!(reads.len() > 5 && reads.iter().all(|read| ahead.contains(read)));
    assert!(ahead.len() < 2 * reads.len(), "{} reads instead of {}", ahead.len(), reads.len());
}

#[test]
fn missing_or_mutated_index_rows_are_damage_or_harmless() {
    let pair = filled(10, 45);
    let is_index = |place: &&(TableId, Bytes)| place.0 == TableId::Index;
    let serve = |memory: &Memory| -> Result<(), crate::StateError> {
        let kv = Kv::load(memory, Versions::OF_BUILD)?;
        for number in 0..45 {
            let key = format!("k{number:04}").into();
            drop(kv.query(memory, &Query::Range(RangeRequest { key, ..Default::default() }))?);
        }
        drop(kv.query(memory, &Query::Range(RangeRequest { limit: 2, ..range_all() }))?);
        Ok(())
    };
    let mut places = pair.memory.0.keys().filter(is_index);
    let manifest = places.next().unwrap();
    for place in places {
        let mut memory = pair.memory.clone();
        memory.0.remove(place);
        assert!(serve(&memory).is_err(), "{place:?} is missing");
    }
    for at in 0..pair.memory.0[manifest].len() {
        let mut memory = pair.memory.clone();
        let mut row = pair.memory.0[manifest].to_vec();
        row[at] ^= 0x81;
        memory.0.insert(manifest.clone(), row.into());
        drop(serve(&memory));
    }
}

/// A tombstone can be missing after a restore, because a backup salvaged from a damaged directory
/// may lack any record.
#[test]
fn key_is_counted_once_if_a_restored_history_lacks_its_deletion() {
    let mut pair = Pair::new(u64::MAX, VERSION_STORAGE);
    pair.request(put("twice", "first"));
    pair.request(parse_request("del twice"));
    pair.put_keys(0..30);
    pair.request(put("twice", "second"));
    pair.checkpoint(usize::MAX);
    let mut records = pair.memory.0.keys().filter(|(table, _)| *table == TableId::Records);
    let tombstone = records.nth(1).unwrap().clone();
    pair.memory.0.remove(&tombstone);
    let mut indexer = Indexer::for_restored(&pair.memory, IndexOptions::tiny(8)).unwrap().unwrap();
    while indexer.has_work(context(Index::ZERO, false)) {
        let ops = indexer.step(&pair.memory, context(Index::ZERO, false), 1_000).unwrap().ops;
        pair.memory.commit(Checkpoint { applied: Position::ZERO, ops });
    }
    pair.kv = Kv::load(&pair.memory, Versions::OF_BUILD).unwrap();
    pair.compare(Query::Range(RangeRequest { count_only: true, ..range_all() }));
}
