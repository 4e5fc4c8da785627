//! A query that runs in slices (steps of bounded work) returns the same response as one that runs
//! at once, whatever happens between the slices.

use std::cell::RefCell;

use bytes::Bytes;
use kvraft_base::{Damage, Prng, Records, Revision, RowVisitor, TableId};

use super::{
    deferred::read_all,
    harness::{Machine, Memory, compact, delete_all, put, range_all},
    script::{parse_query, parse_request},
};
use crate::{
    Answer, KeyValue, Query, RangeRequest, RangeStream, ReadCursor, Request, RequestError,
    SortTarget, WorkBudget,
};

fn key(n: u64) -> Bytes {
    Bytes::from(format!("k{n:02}"))
}

/// 40 keys, half of them checkpointed, some deleted, some written twice.
fn filled() -> Machine {
    let mut machine = Machine::default();
    for n in 0..40 {
        machine.request(put(key(n), format!("first {n}")));
    }
    while machine.write_checkpoint(usize::MAX) {}
    for n in (0..40).step_by(3) {
        machine.request(put(key(n), format!("second {n}")));
    }
    machine.run("del k07 k11");
    machine
}

fn queries() -> Vec<Query> {
    let ranges = [
        r"\0 \0",
        r"\0 \0 limit=5",
        r"\0 \0 count",
        r"\0 \0 keys",
        r"\0 \0 rev=30",
        r"\0 \0 min_mod=20",
        r"\0 \0 sort=mod desc limit=3",
        r"\0 \0 sort=value",
        r"\0 \0 desc limit=3",
        "k05 k15",
        "k05",
        "k09 k02",
    ];
    let txn = |count: usize| {
        let ops: Vec<_> = ranges[..count].iter().map(|range| format!("( get {range} )")).collect();
        format!("read txn if then {}", ops.join(" "))
    };
    let comparing = |second: &str| {
        format!(r"read txn if version:\0..\0>0 {second} then ( get \0 \0 ) else ( get k01 \0 )")
    };
    let mut lines = vec![txn(0), txn(1), txn(10), "hashkv".to_owned(), "hashkv 30".to_owned()];
    lines.extend([r"create:\0..\0>0", r"version:\0..\0>1"].map(comparing));
    lines.extend(ranges.map(|range| format!("get {range}")));
    lines.iter().map(|line| parse_query(line)).chain([Query::Hash]).collect()
}

/// Runs a query in the smallest possible steps, and calls `meanwhile` between them to change the
/// state.
fn read(
    machine: &mut Machine,
    query: &Query,
    mut meanwhile: impl FnMut(&mut Machine, usize),
) -> (Result<Answer, RequestError>, usize) {
    let mut reading = ReadCursor::new(query.clone());
    for count in 1.. {
        let mut budget = WorkBudget::of_bytes(1);
        let answer = machine.kv.read_within(&machine.memory, &mut reading, &mut budget).unwrap();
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
        if query == Query::Range(range_all()) {
            assert!(slices >= 40, "only {slices} slices");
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
            machine.request(put(key(prng.below(60)), "meanwhile"));
            let first = prng.below(60);
            let end = prng.below(60);
            machine.run(&format!("del k{first:02} k{end:02}"));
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
                machine.request(put(key(50), "newer"));
                machine.request(compact(machine.kv.revision()));
                while machine.write_checkpoint(usize::MAX) {}
            }
        });
        let after = machine.query(&query);
        // An unfinished query that was reading at the newest revision restarts.
        let has_restarted = match &query {
            Query::Range(range) => range.revision == Revision(0),
            Query::Txn(txn) => txn.success.len() < 5,
            _ => true,
        };
        if slices >= 3 && has_restarted {
            assert_eq!(sliced, after, "{query:?}");
        }
        if query == (Query::HashKv { revision: Revision(30) }) {
            assert_eq!(sliced, Err(RequestError::Compacted));
        }
    }
}

/// No state has both the old branch and the compaction, so `Compacted` would not be linearizable.
#[test]
fn transaction_chooses_its_branch_again_after_a_compaction() {
    let line = r"read txn if version:k50>0 then ( get k50 ) else ( get \0 \0 ) ( get k01 rev=30 )";
    let mut machine = filled();
    let query = parse_query(line);
    let (sliced, _) = read(&mut machine, &query, |machine, count| {
        if count == 10 {
            machine.request(put(key(50), "newer"));
            machine.request(compact(Revision(31)));
        }
    });
    assert_eq!(sliced, Ok(machine.query(&query).unwrap()));
}

/// The memory for selecting pairs is limited. Values count toward the limit only if the range is
/// sorted by value.
#[test]
fn a_huge_response_is_deferred_unless_it_is_sorted_by_value() {
    let mut machine = Machine::default();
    let value = "x".repeat(1 << 20);
    let count = crate::machine::read_cursor::ANSWER_SIZE_BYTES_MAX as u64 / (1 << 20) + 1;
    for n in 0..count {
        machine.request(put(key(n), &value));
    }
    for keys_only in [false, true] {
        let query = Query::Range(RangeRequest { keys_only, ..range_all() });
        let Ok(Answer::Range(range)) = read(&mut machine, &query, |_, _| ()).0 else { panic!() };
        let kvs = range.deferred.map_or(range.kvs, |mut it| read_all(&machine, &mut it).unwrap());
        assert_eq!(kvs.len() as u64, count);
    }
    let by_value = RangeRequest { sort_target: SortTarget::Value, ..range_all() };
    let (answer, _) = read(&mut machine, &Query::Range(by_value), |_, _| ());
    assert_eq!(answer, Err(RequestError::AnswerTooLarge));
    let before = machine.kv.revision();
    let put_and_read = parse_request(r"txn if then ( put k01 '' ) ( get \0 \0 )");
    assert_eq!(machine.request(put_and_read).result, Err(RequestError::AnswerTooLarge));
    let delete = delete_all(true);
    let applied = machine.request(Request::DeleteRange(delete.clone()));
    assert_eq!(applied.result, Err(RequestError::AnswerTooLarge));
    assert_eq!(machine.kv.revision(), before, "a rejected request changed the store");
    let part = RangeRequest { limit: 100, ..range_all() };
    let (answer, _) = read(&mut machine, &Query::Range(part), |_, _| ());
    assert!(answer.is_ok());

    // Once all members support version 6, only the pairs that a transaction returns count toward
    // the limit, not all that it visits.
    for version in [5, 6] {
        machine.request(Request::RaiseVersion { version });
        for options in ["keys", "sort=mod desc limit=1"] {
            let line = format!(r"txn if then ( put k{count} '' ) ( get \0 \0 {options} )");
            assert_eq!(machine.run(&line).result.is_ok(), version == 6, "{line}");
        }
    }
    machine.request(Request::RaiseVersion { version: 7 });
    assert!(machine.request(Request::DeleteRange(delete)).result.unwrap().has_deferred());
}

/// A page of a `RangeStream` stays within the message size that clients accept, even if its limit
/// allows many large pairs.
#[test]
fn range_page_is_bounded_in_bytes() {
    let mut machine = Machine::default();
    for n in 0..4 {
        machine.request(put(key(n), "v".repeat(1 << 20)));
    }
    let part = |first: u64| {
        let range = RangeRequest { key: key(first), limit: 10_000, ..range_all() };
        let Ok(Answer::Range(part)) = machine.query(&Query::RangePage(range)) else {
            panic!("a range")
        };
        let kvs = part.deferred.map_or(part.kvs, |mut it| read_all(&machine, &mut it).unwrap());
        (kvs.len(), part.more)
    };
    assert_eq!((part(0), part(2), part(4)), ((2, true), (2, true), (0, false)));
}

/// The last key also fills the second page.
#[test]
fn range_stream_reports_more_only_if_a_key_follows() {
    let mut machine = Machine::default();
    for n in 0..12 {
        machine.request(put(key(n), "v".repeat(if n < 10 { 1 } else { 1 << 20 })));
    }
    for limit in 10..=13 {
        let mut stream = RangeStream::new(RangeRequest { limit, ..range_all() }, 1 << 20);
        let end = (0..3).find_map(|_| {
            let Ok(Answer::Range(mut part)) = machine.query(&stream.next_query().0) else {
                panic!()
            };
            if let Some(mut deferred) = part.deferred.take() {
                part.kvs = read_all(&machine, &mut deferred).unwrap();
            }
            stream.on_part(&part, &Vec::from_iter(part.kvs.iter().map(KeyValue::encode))).unwrap()
        });
        assert_eq!(end.map(|it| (it.count, it.more)), Some((12, limit < 12)), "limit {limit}");
    }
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
        // Skip ranges that read records while selecting pairs: `upcoming_records` cannot predict
        // those reads exactly.
        if range.is_filtered() || range.sort_target == SortTarget::Value {
            continue;
        }
        let mut reading = ReadCursor::new(query.clone());
        let mut is_done = false;
        let mut is_forecast = range.can_stop_at_limit();
        while !is_done {
            let mut upcoming = Vec::new();
            let memory = &machine.memory;
            machine.kv.upcoming_records(memory, &reading, &mut slice(), &mut upcoming).unwrap();
            let table = RecordingTable(&machine.memory, RefCell::default());
            let answer = machine.kv.read_within(&table, &mut reading, &mut slice()).unwrap();
            let read = table.1.into_inner();
            // `upcoming_records` does not charge the budget for a pair's size in memory, so it may
            // list one extra record.
            let is_right = upcoming.starts_with(&read) && upcoming.len() <= read.len() + 1;
            assert!(if is_forecast { is_right } else { upcoming.is_empty() }, "{query:?}");
            // The first `read_within` call selects the pairs, so all later reads can be predicted.
            is_forecast = true;
            read_count += read.len();
            is_done = answer.is_some();
        }
    }
    assert!(read_count > 70, "{read_count}");
}
