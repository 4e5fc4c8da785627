//! Entries that are too large to apply in one slice (a step of bounded work). For every entry in
//! every test, `harness` also checks that slicing does not affect the result.

use kvraft_base::{Entry, EntryKind, Index, LeaseId, Revision, Term};

use super::harness::{Machine, compact, delete_all, put, range_all};
use crate::{
    Action, Applied, Command, Kv, Origin, Progress, Query, RangeRequest, ReadCursor, Request,
    RequestOp, Response, ResponseOp, TxnRequest, Versions, WorkBudget,
};

const KEY_COUNT: usize = 500;

/// A machine with `KEY_COUNT` keys, half of them checkpointed.
fn filled() -> Machine {
    let mut machine = Machine::default();
    for n in 0..KEY_COUNT {
        machine.request(put(format!("k{n:04}"), "v"));
        if n == KEY_COUNT / 2 {
            while machine.write_checkpoint(usize::MAX) {}
        }
    }
    machine
}

/// Builds the next entry without applying it.
fn next(machine: &Machine, request: Request) -> Entry {
    let command = Command::new(Origin::default(), 0, request);
    let index = machine.kv.applied().index.next();
    Entry::new(Term(1), index, EntryKind::Command, command.encode())
}

fn deleted(applied: Option<Applied>) -> (i64, usize) {
    match applied.unwrap().result.unwrap() {
        Response::DeleteRange(delete) => (delete.deleted, delete.prev_kvs.len()),
        other => panic!("{other:?}"),
    }
}

/// A large deletion takes several slices, and readers see all keys until the last one. Keep-alives
/// proceed in the meantime.
#[test]
fn large_delete_is_sliced_and_atomic() {
    let mut machine = filled();
    let queries = [Query::Range(range_all()), Query::HashKv { revision: Revision(0) }];
    let before = queries.clone().map(|query| machine.query(&query));
    let queued = machine.checkpoint(usize::MAX);
    let entry = next(&machine, Request::DeleteRange(delete_all(false)));
    let keep_alive = ReadCursor::new(Query::CheckAccess(Action::KeepAlive { lease: LeaseId(7) }));
    let (applied, count) = machine.apply_in_slices(&entry, 16 << 10, |machine| {
        assert!(machine.kv.can_read(&keep_alive));
        assert_eq!(queries.clone().map(|query| machine.query(&query)), before);
        assert_eq!(machine.checkpoint(usize::MAX), queued, "a partial entry was queued");
    });
    assert_eq!(deleted(applied), (KEY_COUNT as i64, 0));
    assert!((5..20).contains(&count), "{count} slices");
    assert_eq!(machine.range(range_all()).count, 0);
}

#[test]
fn reading_previous_pairs_counts_against_the_budget() {
    let mut machine = filled();
    let entry = next(&machine, Request::DeleteRange(delete_all(true)));
    let (applied, count) = machine.apply_in_slices(&entry, 16 << 10, |_| ());
    assert_eq!(deleted(applied), (KEY_COUNT as i64, KEY_COUNT));
    assert!(KEY_COUNT / 5 < count, "{count} slices");
}

/// A transaction's counts, comparisons and deletes are also applied in slices (steps of bounded
/// work), even if they are many operations that each match no key.
#[test]
fn transaction_with_many_ranges_is_sliced() {
    let mut machine = filled();
    let count_all = RangeRequest { count_only: true, ..range_all() };
    let ranges = (0..64).map(|_| RequestOp::Range(count_all.clone()));
    let deletes = (0..64).map(|_| RequestOp::DeleteRange(delete_all(false)));
    let success = ranges.chain(deletes).collect();
    let entry = next(&machine, Request::Txn(TxnRequest { success, ..TxnRequest::default() }));
    let (applied, count) = machine.apply_in_slices(&entry, 16 << 10, |_| ());
    let Ok(Response::Txn(txn)) = applied.unwrap().result else { panic!("wrong response") };
    let counts = txn.responses.iter().map(|response| match response {
        ResponseOp::Range(range) => range.count,
        ResponseOp::DeleteRange(delete) => delete.deleted,
        ResponseOp::Put(_) | ResponseOp::Txn(_) => panic!("{response:?}"),
    });
    let found = vec![KEY_COUNT as i64; 65];
    assert_eq!(counts.collect::<Vec<_>>(), [found, vec![0; 63]].concat());
    assert!(KEY_COUNT * 128 / 256 < count, "{count} slices");
}

/// During a compaction, reads of the newest revision proceed, and reads of data that it may remove
/// wait until it ends.
#[test]
fn only_old_revisions_wait_for_a_compaction() {
    let mut machine = filled();
    machine.request(Request::DeleteRange(delete_all(false)));
    let revision = machine.kv.revision();
    let old = Query::Range(RangeRequest { revision: Revision(revision.0 - 1), ..range_all() });
    let mut begun = ReadCursor::new(old.clone());
    let mut budget = WorkBudget::of_bytes(1);
    assert_eq!(machine.kv.read_within(&machine.memory, &mut begun, &mut budget).unwrap(), None);
    let entry = next(&machine, compact(revision));
    let (_, count) = machine.apply_in_slices(&entry, 4 << 10, |machine| {
        assert!(machine.kv.can_read(&ReadCursor::new(Query::Range(range_all()))));
        let range = machine.range(range_all());
        assert_eq!((range.revision, range.count), (revision, 0));
        assert!(!machine.kv.can_read(&begun));
        for query in [old.clone(), Query::Hash, Query::HashKv { revision: Revision(0) }] {
            assert!(!machine.kv.can_read(&ReadCursor::new(query)));
        }
    });
    assert!(count > 5, "{count} slices");
    assert!(machine.kv.can_read(&begun));
    assert_eq!(machine.query(&old), Err(crate::RequestError::Compacted));
}

/// An interrupted entry leaves no trace and is reapplied to the checkpointed state.
#[test]
fn crash_during_an_entry_reapplies_it() {
    let mut machine = filled();
    let mut uninterrupted = machine.clone();
    let entry = next(&machine, Request::DeleteRange(delete_all(true)));
    let (expected, _) = uninterrupted.apply_in_slices(&entry, usize::MAX, |_| ());
    for slices in 1..20 {
        for _ in 0..slices {
            let mut budget = WorkBudget::of_bytes(1 << 10);
            let progress = machine.kv.apply_within(&machine.memory, &entry, &mut budget).unwrap();
            assert_eq!(progress, Progress::Unfinished);
        }
        machine.write_checkpoint(2000);
        machine.kv = Kv::load(&machine.memory, Versions::OF_BUILD).unwrap();
        let checkpointed = usize::try_from(machine.kv.applied().index.0).unwrap();
        for entry in &machine.log[checkpointed..] {
            machine.kv.apply(&machine.memory, entry).unwrap();
        }
    }
    let (applied, _) = machine.apply_in_slices(&entry, 1 << 10, |_| ());
    assert_eq!(applied, expected);
    assert_eq!(machine.kv.state_hash(), uninterrupted.kv.state_hash());
    assert_eq!(machine.kv.applied().index, Index(KEY_COUNT as u64 + 1));
}
