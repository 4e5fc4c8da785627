//! Tests of replicas whose key index is on the disk. The harness replays each flight recording.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use kvraft_kv::{
    CompactRequest, DeleteRangeRequest, IndexOptions, Prefetch, PutRequest, Query, RangeRequest,
    Request,
};
use kvraft_replica::{ClientRequest, MachineIn, Outcome, ReadAhead, TableIn};
use kvraft_store::TableReader;

use crate::harness::{A, B, C, ReplicaGroup as Group};

/// Writes until A's on-disk key index covers `revision`.
fn fill(group: &mut Group, revision: i64) {
    for _ in 0..5_000 {
        if group.replica(A).table.index_status().indexed >= revision {
            return group.rounds(100);
        }
        group.put(A, 100);
        group.rounds(3);
    }
    panic!("the index did not move to the disk");
}

fn group_with_tiny_runs() -> Group {
    Group::led_by_a_tuned(|options| options.machine.index = IndexOptions::tiny(16))
}

#[test]
fn follower_receives_the_index_in_a_snapshot() {
    let mut group = group_with_tiny_runs();
    fill(&mut group, 1);
    group.stop(C);
    let revision = group.kv(A).revision().0;
    fill(&mut group, revision + 300);
    group.start(C);
    for _ in 0..3_000 {
        if group.kv(C).applied() == group.kv(A).applied() {
            break;
        }
        group.rounds(10);
    }
    assert!(!group.chunks(C).is_empty() && group.kv(C).is_index_on_disk());
    assert_eq!(group.kv(C).state_hash(), group.kv(A).state_hash());
    assert_eq!(group.kv(C).retained_digest(), group.kv(A).retained_digest());
}

/// Proposes a request, and returns whether it was applied.
fn is_accepted(group: &mut Group, request: Request) -> bool {
    let ticket = group.propose(A, request);
    for _ in 0..100 {
        group.rounds(2);
        if let Some(outcome) = group.reply(ticket) {
            return matches!(outcome, Outcome::Done(Ok(_)));
        }
    }
    panic!("the request got no response");
}

/// A put whose key has 1 kB, and shares almost no prefix with others.
fn long_put(number: usize) -> Request {
    let key = format!("long {number:03}{}", "x".repeat(1_000)).into();
    Request::Put(PutRequest { key, ..PutRequest::default() })
}

/// Checkpoints all servers, and runs until their upkeep is complete.
fn settle(group: &mut Group) {
    for _ in 0..2 {
        group.rounds(10);
        for id in [A, B, C] {
            group.replica(id).inboxes.machine.push(MachineIn::Checkpoint);
        }
        group.rounds(40);
    }
}

/// Deletes and compacts the first `count` long keys.
fn remove_long_keys(group: &mut Group, count: usize) {
    // A compaction keeps the tombstones of its own revision, so the last deletion has only one.
    for end in [count - 1, count] {
        let key = "long".into();
        let range_end = format!("long {end:03}").into();
        let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
        assert!(is_accepted(group, Request::DeleteRange(delete)));
    }
    compact(group);
}

fn compact(group: &mut Group) {
    let compact = CompactRequest { revision: group.kv(A).revision(), physical: false };
    assert!(is_accepted(group, Request::Compact(compact)));
}

const QUOTA_BYTES: u64 = 200 << 10;

fn group_with_quota() -> Group {
    let mut group = Group::led_by_a_tuned(|options| {
        options.machine.index = IndexOptions { block_size_bytes: 4_000, ..IndexOptions::tiny(4) };
        options.store.quota_size_bytes = QUOTA_BYTES;
    });
    fill(&mut group, 1);
    // Remove this history now, so that later compactions free only the space of long keys.
    compact(&mut group);
    (0..2).for_each(|_| settle(&mut group));
    assert!(!group.replica(A).table.has_compacted_records());
    group
}

/// The dead entries are too few for an ordinary merge, but the quota needs their space.
#[test]
fn puts_resume_after_a_small_deletion_at_the_quota() {
    let mut group = group_with_quota();
    let count = (0..200).take_while(|number| is_accepted(&mut group, long_put(*number))).count();
    settle(&mut group);
    assert!(count < 200 && !is_accepted(&mut group, long_put(count)));
    remove_long_keys(&mut group, count / 6);
    settle(&mut group);
    assert!(is_accepted(&mut group, long_put(count)), "{:?}", group.replica(A).table.space());
}

#[test]
fn defragmentation_shrinks_the_index_and_its_copy_does_not_exceed_the_quota() {
    let mut group = group_with_quota();
    let mut numbers = 0..;
    while group.replica(A).table.space().in_use_bytes < QUOTA_BYTES * 3 / 4 {
        assert!(numbers.by_ref().take(4).all(|number| is_accepted(&mut group, long_put(number))));
        settle(&mut group);
    }
    let before_bytes = group.replica(A).table.index_status().size_bytes;
    remove_long_keys(&mut group, 5);
    group.replica(A).inboxes.table.push(TableIn::Defragment);
    let mut peak_bytes = 0;
    let is_done = (0..500).any(|_| {
        group.replica(A).inboxes.machine.push(MachineIn::Checkpoint);
        group.rounds(1);
        assert!(group.replica(A).node.members_refusing_growth().is_empty());
        let table = &group.replica(A).table;
        peak_bytes = peak_bytes.max(table.space().in_use_bytes);
        table.defragmented() == Some(Ok(()))
    });
    assert!(is_done);
    assert!(peak_bytes > QUOTA_BYTES, "the copy took the table only to {peak_bytes} bytes");
    let after = group.replica(A).table.index_status();
    assert!(after.run_count == 1 && after.size_bytes < before_bytes, "{after:?}");
}

/// A fake prefetcher. It reports a cache miss once after `has_missed` is set, and counts the
/// prefetches that start but never finishes them.
#[derive(Clone, Debug, Default)]
struct SlowDisk {
    has_missed: Arc<AtomicBool>,
    started_count: Arc<AtomicUsize>,
}

impl ReadAhead for SlowDisk {
    fn is_wanted(&mut self) -> bool {
        self.has_missed.swap(false, Relaxed)
    }

    fn start(&mut self, _: TableReader, _: Prefetch) -> bool {
        self.started_count.fetch_add(1, Relaxed);
        true
    }
}

#[test]
fn requests_wait_for_a_prefetch_only_while_the_disk_is_cold() {
    let mut group = group_with_tiny_runs();
    let disk = SlowDisk::default();
    fill(&mut group, 100);
    group.replica(A).machine.set_read_ahead(Box::new(disk.clone()));
    disk.has_missed.store(true, Relaxed);
    group.rounds(1);
    for number in 1..=8 {
        let get = Query::Range(RangeRequest { key: "absent".into(), ..RangeRequest::default() });
        let ticket = match number % 2 {
            0 => group.request(A, ClientRequest::Query { query: get.into(), linearizable: false }),
            _ => group.put(A, number),
        };
        group.rounds(50);
        assert!(group.reply(ticket).is_none() && group.leads(A));
        assert_eq!(disk.started_count.load(Relaxed), number);
        group.replica(A).inboxes.machine.push(MachineIn::Prefetched { has_missed: false });
        group.rounds(2);
        assert!(matches!(
            group.reply(ticket),
            Some(Outcome::Done(Ok(_)) | Outcome::Answered(Ok(_)))
        ));
    }
    let ticket = group.put(A, 9);
    group.rounds(50);
    assert!(matches!(group.reply(ticket), Some(Outcome::Done(Ok(_)))));
    assert_eq!(disk.started_count.load(Relaxed), 8);
}
