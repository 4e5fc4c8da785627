//! Tests of replicas whose key index is on the disk. The harness replays each flight recording.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use kvraft_base::Damage;
use kvraft_kv::{IndexOptions, Prefetch, Query, RangeRequest};
use kvraft_replica::{ClientRequest, MachineIn, Outcome, ReadAhead};
use kvraft_store::{TableReader, TableView};

use crate::harness::{A, C, ReplicaGroup as Group};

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

    fn fetch(&mut self, _: &TableView, _: Vec<Bytes>) -> Result<(), Damage> {
        Ok(())
    }

    fn start(&mut self, _: TableReader, _: Prefetch) -> bool {
        self.started_count.fetch_add(1, Relaxed);
        true
    }
}

#[test]
fn requests_wait_for_a_prefetch_only_while_the_disk_is_cold() {
    let (mut group, disk) = (group_with_tiny_runs(), SlowDisk::default());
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
