//! Tests of the comparison of the members' records.

use std::time::Duration;

use kvraft_kv::{CompactRequest, Request, Versions};
use kvraft_replica::{HashKind, IntegrityEvent, IntegrityOptions, OpenOptions};

use crate::harness::{A, C, ReplicaGroup as Group};

/// A slice hashes one record in 8 ms, and a part has 1 KiB.
fn slow_hashes(options: &mut OpenOptions) {
    options.node.version_interval = Duration::from_millis(2);
    options.integrity = IntegrityOptions {
        scrub_interval: None,
        comparison_interval: Some(Duration::from_millis(20)),
        retry_interval: Duration::from_millis(2),
        slice_size_bytes: 1,
    };
}

#[test]
fn records_are_compared_although_compactions_interrupt_every_whole_hash() {
    let mut group = Group::led_by_a_tuned(slow_hashes);
    for _ in 0..30 {
        group.put(A, 500);
        group.rounds(10);
    }
    assert_eq!(group.kv(C).cluster_version(), Versions::OF_BUILD.newest);
    for round in 0..10 {
        if round == 1 {
            group.integrity.clear();
        }
        group.put(A, 500);
        let revision = group.kv(A).revision();
        group.propose(A, Request::Compact(CompactRequest { revision, physical: false }));
        group.advance(Duration::from_millis(100));
    }
    let events = || group.integrity.iter().map(|(_, event)| event);
    let compared = events().filter(|it| matches!(it, IntegrityEvent::Compared(HashKind::Records)));
    assert!(compared.count() >= 5, "{:?}", group.integrity);
    assert!(!events().any(|it| matches!(it, IntegrityEvent::Diverged { .. })));
}
