//! Requests during the expansion of a range tombstone. The oracle deletes key by key.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, LeaseId, Revision, Term};
use proptest::prelude::*;

use super::{Pair, Probe, filled};
use crate::{
    Answer, ChangesRequest, Command, Cursor, DeleteRangeRequest, HashPart, HashProgress, Kv,
    Origin, Progress, PutRequest, Query, RangeRequest, ReadCursor, RecordHash, Request, SpanSet,
    VERSION_STORAGE, WorkBudget,
    tests::{
        harness::{compact, delete_all, put, range_all},
        random,
    },
    types::{disk_cost, span::KeyRange, version::VERSION_DELETION_LIMITS},
};

#[derive(Clone, Debug)]
enum Step {
    Request(Request),
    /// The number is a distance back from the newest revision.
    Compact(i64),
    Read(RangeRequest, i64),
    Expand(usize),
    Measure,
    Settle,
    Checkpoint,
    Crash,
}

fn grant(lease: i64) -> Request {
    Request::GrantLease { lease: LeaseId(lease), ttl_s: 9 }
}

fn leased_put(key: String, lease: i64) -> Request {
    Request::Put(PutRequest { key: key.into(), lease: LeaseId(lease), ..PutRequest::default() })
}

fn compare_leases(pair: &Pair) {
    let found = &pair.kv.leases;
    let expected = &pair.oracle.kv.leases;
    for key in ["", "a", "ab", "b", "bc", "c", "d", "dd"].map(str::as_bytes) {
        assert_eq!(found.of_key(key), expected.of_key(key));
        assert_eq!(found.attached_from(key), expected.attached_from(key));
        for lease in (1..4).map(LeaseId) {
            assert_eq!(found.key_from(lease, key), expected.key_from(lease, key));
            assert!(found.keys(lease).eq(expected.keys(lease)));
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    let delete = ("[abc]{1,2}", "[bcde\\x00]").prop_map(|(key, end)| DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: false,
    });
    let quota = "[abcd]{1,2}"
        .prop_map(|prefix| Request::SetQuota { prefix: prefix.into(), size_bytes_max: Some(60) });
    prop_oneof![
        80 => "[abcd]{1,2}".prop_map(|key| Step::Request(put(key, "v"))),
        40 => ("[abcd]{1,2}", 1..4_i64).prop_map(|(key, lease)| Step::Request(leased_put(key, lease))),
        6 => (1..4_i64).prop_map(|lease| Step::Request(grant(lease))),
        4 => (1..4_i64).prop_map(|id| Step::Request(Request::RevokeLease { lease: LeaseId(id) })),
        40 => random::request().prop_map(Step::Request),
        16 => delete.prop_map(Request::DeleteRange).prop_map(Step::Request),
        1 => quota.prop_map(Step::Request),
        6 => (0..12_i64).prop_map(Step::Compact),
        40 => (random::range(), 0..12_i64).prop_map(|(range, back)| Step::Read(range, back)),
        20 => (1..6_000_usize).prop_map(Step::Expand),
        10 => Just(Step::Measure),
        10 => Just(Step::Settle),
        10 => Just(Step::Checkpoint),
        3 => Just(Step::Crash),
    ]
}

/// Checks that watchers get exactly the oracle's events before the range tombstone.
fn compare_events(pair: &Pair, from: Revision) {
    let mut with_prev = SpanSet::default();
    with_prev.insert(Some((Bound::Included(Bytes::new()), Bound::Unbounded)));
    let from = Cursor::at(from.max(pair.kv.compacted()).0);
    let wanted = ChangesRequest::of_history(from, Arc::new(with_prev));
    let page = |kv: &Kv, memory| {
        let response = kv.changes(memory, &wanted, &mut WorkBudget::UNLIMITED.clone()).unwrap();
        response.map(|response| response.found.unwrap())
    };
    let end = pair.kv.index.expanding_revision().unwrap();
    let Some(found) = page(&pair.kv, &pair.memory) else { return assert!(from.revision >= end) };
    let mut expected = page(&pair.oracle.kv, &pair.oracle.memory).unwrap();
    expected.changes.retain(|change| change.revision < end);
    expected.next = Cursor::at(end);
    assert_eq!(found, expected);
}

fn compare_reads(pair: &Pair, range: RangeRequest, revision: Revision) {
    pair.compare(Query::Range(RangeRequest { revision, count_only: true, ..range.clone() }));
    pair.compare(Query::Range(RangeRequest { revision, ..range }));
    pair.compare(Query::Range(RangeRequest { revision, keys_only: true, ..range_all() }));
    match pair.kv.is_expanding() {
        true => compare_events(pair, revision),
        false => pair.compare_at(revision),
    }
}

fn measure(pair: &mut Pair) -> bool {
    pair.kv.measure_keys(&pair.memory, &mut WorkBudget::of_bytes(1)).unwrap()
}

fn run(steps: Vec<Step>) {
    let mut pair = Pair::new(6, VERSION_STORAGE);
    for key in ["a", "ab", "b", "bb", "c", "cb", "d"] {
        pair.request(put(key, "v"));
    }
    (1..4).for_each(|lease| pair.request(grant(lease)));
    pair.settle();
    for step in steps {
        let before = |back: i64| Revision((pair.kv.revision().0 - back).max(1));
        match step {
            Step::Request(request) => pair.apply(request),
            Step::Compact(back) => pair.apply(compact(before(back))),
            Step::Read(range, back) => compare_reads(&pair, range, before(back)),
            Step::Expand(size_bytes) => pair.expand(size_bytes),
            Step::Measure => _ = measure(&mut pair),
            Step::Settle => pair.settle(),
            Step::Checkpoint => _ = pair.checkpoint(1_000),
            Step::Crash => pair.crash(),
        }
        assert_eq!(pair.kv.stats().key_count, pair.oracle.kv.stats().key_count);
        compare_leases(&pair);
        if !pair.kv.is_expanding() {
            pair.compare_state();
        }
    }
    pair.expand(usize::MAX);
    while !measure(&mut pair) {}
    let live = pair.oracle.range(range_all()).kvs;
    let keys_size_bytes: usize = live.iter().map(|kv| kv.key.len()).sum();
    assert_eq!(pair.kv.index.key_sizes.size_bytes, keys_size_bytes as u64);
    let measured = pair.kv.query(&pair.memory, &Query::KeysSize(delete_all(false))).unwrap();
    assert_eq!(measured, Ok(Answer::KeysSize(keys_size_bytes as u64)));
    pair.compare_tables();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn results_and_tables_do_not_depend_on_the_expansion(
        steps in prop::collection::vec(step(), 1..200),
    ) {
        run(steps);
    }
}

#[test]
fn large_deletion_takes_one_slice_and_few_reads() {
    let mut pair = filled(256, 2_000);
    pair.request(grant(1));
    pair.request(leased_put("k0007".to_owned(), 1));
    let command = Command::new(Origin::default(), 0, Request::DeleteRange(delete_all(false)));
    let index = pair.kv.applied().index.next();
    let entry = Entry::new(Term(1), index, EntryKind::Command, command.encode());
    let table = Probe::new(&pair.memory, false);
    let progress = pair.kv.apply_within(&table, &entry, &mut WorkBudget::of_bytes(1)).unwrap();
    let expected = pair.oracle.kv.apply(&pair.oracle.memory, &entry).unwrap();
    assert_eq!(progress, Progress::Done(expected));
    assert!(table.reads.borrow().len() < 50);
}

#[test]
fn checkpoints_and_hashes_wait_for_the_expansion_but_puts_do_not() {
    let mut pair = filled(16, 100);
    pair.apply(Request::DeleteRange(delete_all(false)));
    pair.apply(put("k0050", "again"));
    pair.compare(Query::Range(range_all()));
    let hash = |kv: &Kv, memory: &super::Memory| {
        let mut hash = RecordHash::new(kv, HashPart::WHOLE);
        hash.advance(kv, memory, &mut WorkBudget::UNLIMITED.clone()).unwrap()
    };
    assert!(!pair.checkpoint(usize::MAX));
    assert!(!pair.kv.can_read(&ReadCursor::new(Query::Hash)));
    assert_eq!(hash(&pair.kv, &pair.memory), HashProgress::Unfinished);

    pair.expand(usize::MAX);
    assert!(pair.kv.can_read(&ReadCursor::new(Query::Hash)));
    assert_eq!(hash(&pair.kv, &pair.memory), hash(&pair.oracle.kv, &pair.oracle.memory));
    pair.compare_tables();
}

#[test]
fn overlay_size_grows_during_the_expansion() {
    let mut pair = filled(256, 6_000);
    pair.apply(Request::DeleteRange(delete_all(false)));
    let size_before = pair.kv.overlay_size_bytes();
    while pair.kv.is_expanding() && pair.kv.overlay_size_bytes() == size_before {
        pair.expand(2_000);
    }
    assert!(pair.kv.is_expanding());
}

#[test]
fn expansion_reports_a_wrong_count_as_damage() {
    for count in [99, 101] {
        let mut pair = filled(16, 100);
        let keys = KeyRange::new(b"\0", b"\0").unwrap();
        let revision = pair.kv.revision().0 + 1;
        let at = pair.kv.applied().index.next();
        pair.kv.index.add_range_tombstone(keys, count, revision, at);
        let mut budget = WorkBudget::UNLIMITED;
        let damage = pair.kv.expand_deletion(&pair.memory, &mut budget).unwrap_err();
        assert!(format!("{damage:?}").contains("key count differs"));
    }
}

#[test]
fn limited_deletion_uses_a_range_tombstone_only_if_it_certainly_fits() {
    let cost = 100 * disk_cost::deletion(b"k0000");
    for (bytes_max, is_expanding) in [(cost - 1, false), (cost, false), (1_000 * cost, true)] {
        let mut pair = filled(16, 100);
        pair.request(Request::RaiseVersion { version: VERSION_DELETION_LIMITS });
        let mut command =
            Command::new(Origin::default(), 0, Request::DeleteRange(delete_all(false)));
        command.deletion_bytes_max = Some(bytes_max);
        let index = pair.kv.applied().index.next();
        let entry = Entry::new(Term(1), index, EntryKind::Command, command.encode());
        let mut budget = WorkBudget::UNLIMITED;
        let progress = pair.kv.apply_within(&pair.memory, &entry, &mut budget).unwrap();
        let expected = pair.oracle.kv.apply(&pair.oracle.memory, &entry).unwrap();
        assert_eq!(progress, Progress::Done(expected));
        assert_eq!(pair.kv.is_expanding(), is_expanding);
        pair.expand(usize::MAX);
        pair.compare_state();
    }
}
