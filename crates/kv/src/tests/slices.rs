//! Sliced queries return the same responses as unsliced ones, whatever happens between slices.

use std::cell::RefCell;

use bytes::Bytes;
use kvraft_base::{Damage, Prng, Records, Revision, RowVisitor, TableId};

use super::{
    deferred::read_all,
    harness::{Machine, Memory},
};
use crate::{
    Answer, CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest,
    Query, RangeRequest, Reading, Request, RequestError, RequestOp, SortOrder, SortTarget,
    TxnRequest, WorkBudget,
};

/// The smallest budget, which allows one step.
fn step() -> WorkBudget {
    WorkBudget::of_bytes(1)
}

fn key(n: u64) -> Bytes {
    Bytes::from(format!("k{n:02}"))
}

fn put(n: u64, value: String) -> Request {
    Request::Put(PutRequest { key: key(n), value: value.into(), ..PutRequest::default() })
}

fn compact(revision: i64) -> Request {
    Request::Compact(CompactRequest { revision: Revision(revision), physical: false })
}

/// 40 keys, half of them checkpointed, some deleted, some written twice.
fn filled() -> Machine {
    let mut machine = Machine::default();
    for n in 0..40 {
        machine.request(put(n, format!("first {n}")));
    }
    while machine.write_checkpoint(usize::MAX) {}
    for n in (0..40).step_by(3) {
        machine.request(put(n, format!("second {n}")));
    }
    let delete = DeleteRangeRequest { key: key(7), range_end: key(11), prev_kv: false };
    machine.request(Request::DeleteRange(delete));
    machine
}

fn all() -> RangeRequest {
    let zero = Bytes::from_static(b"\0");
    RangeRequest { key: zero.clone(), range_end: zero, ..RangeRequest::default() }
}

fn queries() -> Vec<Query> {
    let range = |change: fn(&mut RangeRequest)| {
        let mut range = all();
        change(&mut range);
        range
    };
    let ranges = vec![
        all(),
        range(|range| range.limit = 5),
        range(|range| range.count_only = true),
        range(|range| range.keys_only = true),
        range(|range| range.revision = Revision(30)),
        range(|range| range.min_mod_revision = Revision(20)),
        range(|range| {
            range.sort_target = SortTarget::Mod;
            range.sort_order = SortOrder::Descend;
            range.limit = 3;
        }),
        range(|range| range.sort_target = SortTarget::Value),
        range(|range| {
            range.sort_order = SortOrder::Descend;
            range.limit = 3;
        }),
        RangeRequest { key: key(5), range_end: key(15), ..RangeRequest::default() },
        RangeRequest { key: key(5), ..RangeRequest::default() },
        RangeRequest { key: key(9), range_end: key(2), ..RangeRequest::default() },
    ];
    let txn = |count: usize| {
        let success = ranges.iter().take(count).cloned().map(RequestOp::Range).collect();
        Query::Txn(TxnRequest { success, ..TxnRequest::default() })
    };
    let compare = |target: CompareTarget| Compare {
        result: CompareResult::Greater,
        target,
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
    };
    let comparing = |targets: [CompareTarget; 2]| {
        Query::Txn(TxnRequest {
            compare: targets.map(compare).into(),
            success: vec![RequestOp::Range(all())],
            failure: vec![RequestOp::Range(RangeRequest { key: key(1), ..all() })],
        })
    };
    let mut queries = vec![txn(0), txn(1), txn(10), Query::Hash];
    queries.push(comparing([CompareTarget::Version(0), CompareTarget::Create(Revision(0))]));
    queries.push(comparing([CompareTarget::Version(0), CompareTarget::Version(1)]));
    queries.extend([0, 30].map(|revision| Query::HashKv { revision: Revision(revision) }));
    queries.extend(ranges.into_iter().map(Query::Range));
    queries
}

/// Runs a query in minimal slices, and calls `meanwhile` between them to change the state.
fn read(
    machine: &mut Machine,
    query: &Query,
    mut meanwhile: impl FnMut(&mut Machine, usize),
) -> (Result<Answer, RequestError>, usize) {
    let mut reading = Reading::new(query.clone());
    for count in 1.. {
        let answer = machine.kv.read_within(&machine.memory, &mut reading, &mut step()).unwrap();
        if let Some(answer) = answer {
            return (answer, count);
        }
        assert!(count < 10_000, "a slice makes progress: {query:?}");
        meanwhile(machine, count);
    }
    unreachable!("the loop exits only by returning")
}

#[test]
fn sliced_query_matches_unsliced_query() {
    let mut machine = filled();
    for query in queries() {
        let whole = machine.query(&query);
        let (sliced, slices) = read(&mut machine, &query, |_, _| ());
        assert_eq!(sliced, whole, "{query:?}");
        if query == Query::Range(all()) {
            assert!(40 <= slices, "only {slices} slices");
        }
    }
}

/// Writes and checkpoints during a query do not affect its response.
#[test]
fn a_sliced_query_sees_one_revision() {
    for (seed, query) in queries().into_iter().enumerate() {
        let mut machine = filled();
        let mut prng = Prng::new(seed as u64);
        let before = machine.query(&query);
        let (sliced, _) = read(&mut machine, &query, |machine, _| {
            machine.request(put(prng.below(60), "meanwhile".into()));
            let (first, end) = (prng.below(60), prng.below(60));
            let delete =
                DeleteRangeRequest { key: key(first), range_end: key(end), prev_kv: false };
            machine.request(Request::DeleteRange(delete));
            machine.write_checkpoint(1 + usize::try_from(prng.below(2000)).unwrap());
        });
        assert_eq!(sliced, before, "{query:?}");
    }
}

/// A compaction during a query restarts it, so the response reflects the current state.
#[test]
fn compaction_restarts_a_query() {
    for query in queries() {
        let mut machine = filled();
        let (sliced, slices) = read(&mut machine, &query, |machine, count| {
            if count == 2 {
                machine.request(put(50, "newer".into()));
                let revision = machine.kv.revision().0;
                machine.request(compact(revision));
                while machine.write_checkpoint(usize::MAX) {}
            }
        });
        let after = machine.query(&query);
        // An unfinished query that was reading at the newest revision restarts.
        let has_restarted = match &query {
            Query::Range(range) => range.revision == Revision(0),
            Query::Txn(txn) => txn.success.len() < 5,
            Query::HashKv { .. }
            | Query::Hash
            | Query::Lease { .. }
            | Query::Leases
            | Query::Metadata { .. }
            | Query::Auth(_)
            | Query::CheckAccess(_)
            | Query::OnBehalfOf { .. } => true,
            Query::RangePage(_) | Query::Pairs(_) => unreachable!("not one of the test queries"),
        };
        if 3 <= slices && has_restarted {
            assert_eq!(sliced, after, "{query:?}");
        }
        if query == (Query::HashKv { revision: Revision(30) }) {
            assert_eq!(sliced, Err(RequestError::Compacted));
        }
    }
}

/// The memory for selecting pairs is bounded. Values count only if they decide the order.
#[test]
fn a_huge_response_is_deferred_unless_it_is_sorted_by_value() {
    let mut machine = Machine::default();
    let value = "x".repeat(1 << 20);
    let count = crate::ANSWER_SIZE_BYTES_MAX as u64 / (1 << 20) + 1;
    for n in 0..count {
        machine.request(put(n, value.clone()));
    }
    for keys_only in [false, true] {
        let query = Query::Range(RangeRequest { keys_only, ..all() });
        let Ok(Answer::Range(range)) = read(&mut machine, &query, |_, _| ()).0 else { panic!() };
        let kvs = range.deferred.map_or(range.kvs, |mut it| read_all(&machine, &mut it).unwrap());
        assert_eq!(kvs.len() as u64, count);
    }
    let by_value = RangeRequest { sort_target: SortTarget::Value, ..all() };
    let (answer, _) = read(&mut machine, &Query::Range(by_value), |_, _| ());
    assert_eq!(answer, Err(RequestError::AnswerTooLarge));
    let before = machine.kv.revision();
    let ops = vec![RequestOp::Put(PutRequest { key: key(1), ..PutRequest::default() })];
    let success = ops.into_iter().chain([RequestOp::Range(all())]).collect();
    let txn = Request::Txn(TxnRequest { success, ..TxnRequest::default() });
    assert_eq!(machine.request(txn).result, Err(RequestError::AnswerTooLarge));
    let zero = Bytes::from_static(b"\0");
    let delete = DeleteRangeRequest { key: zero.clone(), range_end: zero, prev_kv: true };
    let applied = machine.request(Request::DeleteRange(delete.clone()));
    assert_eq!(applied.result, Err(RequestError::AnswerTooLarge));
    assert_eq!(machine.kv.revision(), before, "a rejected request changed the store");
    let part = RangeRequest { limit: 100, ..all() };
    let (answer, _) = read(&mut machine, &Query::Range(part), |_, _| ());
    assert!(answer.is_ok());

    // Once all members support version 6, only the pairs that a transaction returns count toward
    // the limit, not all that it visits.
    let keys = RangeRequest { keys_only: true, ..all() };
    let (sort_target, sort_order) = (SortTarget::Mod, SortOrder::Descend);
    let newest = RangeRequest { sort_target, sort_order, limit: 1, ..all() };
    for version in [5, 6] {
        machine.request(Request::RaiseVersion { version });
        for range in [&keys, &newest] {
            let put = PutRequest { key: key(count), ..PutRequest::default() };
            let success = vec![RequestOp::Put(put), RequestOp::Range(range.clone())];
            let txn = Request::Txn(TxnRequest { success, ..TxnRequest::default() });
            assert_eq!(machine.request(txn).result.is_ok(), version == 6, "{range:?}");
        }
    }
    machine.request(Request::RaiseVersion { version: 7 });
    assert!(machine.request(Request::DeleteRange(delete)).result.unwrap().has_deferred());
}

/// A page of a stream stays within the size that clients accept, however small the stream's first
/// keys were.
#[test]
fn range_page_is_bounded_in_bytes() {
    let mut machine = Machine::default();
    for n in 0..4 {
        machine.request(put(n, "v".repeat(1 << 20)));
    }
    let part = |first: u64| {
        let range = RangeRequest { key: key(first), limit: 10_000, ..all() };
        let Ok(Answer::Range(part)) = machine.query(&Query::RangePage(range)) else {
            panic!("a range")
        };
        let kvs = part.deferred.map_or(part.kvs, |mut it| read_all(&machine, &mut it).unwrap());
        (kvs.len(), part.more)
    };
    assert_eq!((part(0), part(2), part(4)), ((2, true), (2, true), (0, false)));
}

/// A table that records which rows are read.
struct RecordingTable<'a>(&'a Memory, RefCell<Vec<Bytes>>);

impl Records for RecordingTable<'_> {
    fn read(&self, table: TableId, key: &[u8]) -> Result<Option<Bytes>, Damage> {
        self.1.borrow_mut().push(Bytes::copy_from_slice(key));
        self.0.read(table, key)
    }

    fn scan(
        &self,
        _: TableId,
        _: &[u8],
        _: Option<&[u8]>,
        _: &mut RowVisitor<'_>,
    ) -> Result<(), Damage> {
        unreachable!("a range reads records one by one")
    }
}

#[test]
fn upcoming_records_predict_the_next_slice() {
    let mut machine = filled();
    while machine.write_checkpoint(usize::MAX) {}
    let slice = || WorkBudget::of_bytes(30_000);
    let mut read_count = 0;
    for query in queries() {
        let Query::Range(range) = &query else { continue };
        // These read records to select their pairs, which is not forecast exactly.
        if range.is_filtered() || range.sort_target == SortTarget::Value {
            continue;
        }
        let (mut reading, mut is_done) = (Reading::new(query.clone()), false);
        let mut is_forecast = range.is_natural();
        while !is_done {
            let mut upcoming = Vec::new();
            machine.kv.upcoming_records(&reading, &mut slice(), &mut upcoming);
            let table = RecordingTable(&machine.memory, RefCell::default());
            let answer = machine.kv.read_within(&table, &mut reading, &mut slice()).unwrap();
            let read = table.1.into_inner();
            // The forecast ignores a pair's size in memory, so it may list one extra record.
            let is_right = upcoming.starts_with(&read) && upcoming.len() <= read.len() + 1;
            assert!(if is_forecast { is_right } else { upcoming.is_empty() }, "{query:?}");
            // The first slice selects the pairs. From then on their order is known.
            is_forecast = true;
            read_count += read.len();
            is_done = answer.is_some();
        }
    }
    assert!(read_count > 70, "{read_count}");
}
