//! Full disks: no committed entry ends a server, and deleting keys always makes puts resume.

mod exhausted;
mod pages;
mod procedure;
mod small_disk;

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Disk as _, LeaseId, MemberId};
use kvraft_kv::{
    CompactRequest, DeleteRangeRequest, PutRequest, Request, RequestError, RequestOp, Response,
    TxnRequest, VERSION_STORAGE, Versions,
};
use kvraft_replica::{Failure, Frame, OpenOptions, Outcome};

use crate::harness::{A, B, C, ReplicaGroup as Group};

const RESERVE_BYTES: u64 = 1 << 20;
const LEASE: LeaseId = LeaseId(7);
const BATCH_COUNT: usize = 16;

fn set_reserve(options: &mut OpenOptions) {
    options.node.reserve_size_bytes = RESERVE_BYTES;
    options.store.reserve_size_bytes = RESERVE_BYTES;
    options.store.record_segment_size_bytes = 128 << 10;
}

fn start_with_expiring_lease() -> Group {
    start_with_lease(set_reserve, 300)
}

/// A group whose lease outlasts the test, however long its disks take to fill.
fn start_tuned(tune: fn(&mut OpenOptions)) -> Group {
    start_with_lease(tune, 100_000)
}

/// A group at the newest cluster version.
fn start_with_lease(tune: fn(&mut OpenOptions), ttl_s: i64) -> Group {
    let mut group = Group::led_by_a_tuned(tune);
    until(&mut group, |it| it.kv(C).cluster_version() == Versions::OF_BUILD.newest);
    execute(&mut group, &Request::GrantLease { lease: LEASE, ttl_s }).expect("there is space");
    group
}

fn wait(group: &mut Group, time_ms: u64) {
    for _ in 0..time_ms / 100 {
        group.now = group.now + Duration::from_millis(100);
        group.rounds(3);
        assert!(group.fatals.is_empty(), "{:?}", group.fatals);
    }
}

#[track_caller]
fn until(group: &mut Group, is_done: impl Fn(&mut Group) -> bool) {
    for _ in 0..4000 {
        if is_done(group) {
            return;
        }
        wait(group, 100);
    }
    panic!("the condition never held");
}

/// Sends a request to B, and retries it as a server does. Returns `NoSpace` for a rejected write.
fn execute(group: &mut Group, request: &Request) -> Result<Response, RequestError> {
    for _ in 0..100 {
        let ticket = group.propose(B, request.clone());
        until(group, |it| it.reply(ticket).is_some());
        match group.reply(ticket).expect("there is a reply") {
            Outcome::Done(result) => return result.clone(),
            Outcome::Failed(Failure::NoRoom) => return Err(RequestError::NoSpace),
            Outcome::Failed(_) | Outcome::Unknown(_) => {}
            other => panic!("{other:?}"),
        }
    }
    panic!("the request was never executed");
}

fn txn(success: Vec<RequestOp>) -> Request {
    Request::Txn(TxnRequest { success, ..TxnRequest::default() })
}

/// Puts a batch of keys that are attached to the lease. Returns false if there is no space.
fn put_batch(group: &mut Group, key_size: usize, value_size: usize) -> bool {
    let revision = group.kv(B).revision().0;
    let put = |number| {
        let key = format!("{:x<key_size$}", format!("k{revision:05}/{number:02}")).into();
        let value = vec![7; value_size].into();
        RequestOp::Put(PutRequest { key, value, lease: LEASE, ..PutRequest::default() })
    };
    match execute(group, &txn((0..BATCH_COUNT).map(put).collect())) {
        Err(RequestError::NoSpace) => false,
        result => result.is_ok() || panic!("{result:?}"),
    }
}

/// Puts batches until they are rejected even after the journals have been trimmed.
fn fill(group: &mut Group, key_size: usize, value_size: usize) {
    for _ in 0..1000 {
        if !put_batch(group, key_size, value_size) {
            wait(group, 5000);
            if !put_batch(group, key_size, value_size) {
                return;
            }
        }
    }
    panic!("the disks never filled up");
}

/// Sets a disk's capacity so that this many bytes are free, as another program would.
fn leave_free(group: &Group, id: MemberId, free_bytes: u64) {
    group.disks[&id].set_capacity(Some(group.disks[&id].size_bytes() + free_bytes));
}

fn delete(key: Bytes, range_end: Bytes) -> DeleteRangeRequest {
    DeleteRangeRequest { key, range_end, prev_kv: false }
}

fn delete_all() -> Request {
    Request::DeleteRange(delete("k".into(), "l".into()))
}

/// Compacts up to the current revision, and waits until these members have removed the records.
fn compact(group: &mut Group, ids: &[MemberId]) {
    let revision = group.kv(B).revision();
    execute(group, &Request::Compact(CompactRequest { revision, physical: true }))
        .expect("a compaction always fits");
    let index = group.kv(B).applied().index;
    until(group, |it| ids.iter().all(|id| it.replica(*id).table.is_compacted(index)));
    wait(group, 2000);
}

/// Deletes all keys and compacts, in the parts that the rejections name. Returns their number.
fn delete_as_advised(group: &mut Group) -> usize {
    let mut part_count = 0;
    while let Err(rejected) = execute(group, &delete_all()) {
        let RequestError::DeletionTooLarge { key, range_end } = rejected else {
            panic!("{rejected}")
        };
        execute(group, &Request::DeleteRange(delete(key, range_end))).expect("the part fits");
        compact(group, &[A, B, C]);
        part_count += 1;
        assert!(part_count < 30);
    }
    compact(group, &[A, B, C]);
    part_count
}

fn restart(group: &mut Group, ids: &[MemberId]) {
    for id in ids {
        group.stop(*id);
        group.start(*id);
    }
    wait(group, 4000);
}

/// The tombstones take more than the reserve, on disks of three sizes.
#[test]
fn puts_set_aside_the_space_for_every_kind_of_deletion() {
    let in_txn = txn(vec![RequestOp::DeleteRange(delete("k".into(), "l".into()))]);
    for deletion in [Some(in_txn), Some(Request::RevokeLease { lease: LEASE }), None] {
        let mut group = start_with_expiring_lease();
        for (id, free_bytes) in [(A, 12_000 << 10), (B, 12_100 << 10), (C, 12_200 << 10)] {
            leave_free(&group, id, free_bytes);
        }
        fill(&mut group, 4000, 0);
        assert!(group.kv(B).stats().records_size_bytes > RESERVE_BYTES);
        // Without a request, the lease expires.
        if let Some(request) = &deletion {
            execute(&mut group, request).unwrap();
        }
        until(&mut group, |it| it.kv(B).stats().key_count == 0);
        compact(&mut group, &[A, B, C]);
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        execute(&mut group, &Request::Put(put)).unwrap();
    }
}

/// A store whose tombstones need more space than other files have left on these disks.
fn crowded_group(ids: &[MemberId]) -> Group {
    let mut group = start_with_expiring_lease();
    (0..20).for_each(|_| assert!(put_batch(&mut group, 4000, 8000)));
    wait(&mut group, 5000);
    ids.iter().for_each(|id| leave_free(&group, *id, RESERVE_BYTES / 2));
    wait(&mut group, 3000);
    group
}

#[test]
fn deletion_without_space_is_rejected_and_its_advice_makes_puts_resume() {
    let mut group = crowded_group(&[A, B, C]);
    // The sizes of the keys are not stored, so they must be measured again.
    restart(&mut group, &[A, B, C]);
    assert!(!put_batch(&mut group, 10, 0));
    let revoked = execute(&mut group, &Request::RevokeLease { lease: LEASE });
    assert!(matches!(revoked, Err(RequestError::RevocationTooLarge { .. })), "{revoked:?}");
    assert!(delete_as_advised(&mut group) > 0);
    assert!(put_batch(&mut group, 10, 0));
}

/// Each deletion fits, but together they would fill the disks.
#[test]
fn concurrent_deletions_share_the_space() {
    let mut group = crowded_group(&[A, B, C]);
    for first in 1..=20 {
        for revision in first..=20 {
            let [key, end] = ['/', '0'].map(|last| Bytes::from(format!("k{revision:05}{last}")));
            group.propose([A, B, C][revision % 3], Request::DeleteRange(delete(key, end)));
        }
        wait(&mut group, 300);
    }
    let key_count = group.kv(B).stats().key_count;
    assert!((1..20 * BATCH_COUNT as u64).contains(&key_count), "{key_count}");
    compact(&mut group, &[A, B, C]);
}

#[test]
fn expiry_waits_for_space() {
    let mut group = crowded_group(&[A, B, C]);
    wait(&mut group, 310_000);
    assert!(group.kv(B).lease(LEASE).is_some());
    [A, B].iter().for_each(|id| group.disks[id].set_capacity(None));
    until(&mut group, |it| it.kv(B).lease(LEASE).is_none());
}

#[test]
fn minority_without_space_limits_no_deletion_and_postpones_its_checkpoint() {
    let mut group = crowded_group(&[C]);
    execute(&mut group, &delete_all()).unwrap();
    let index = group.kv(B).applied().index;
    wait(&mut group, 5000);
    restart(&mut group, &[C]);
    assert_eq!(group.kv(C).stats().key_count, 0);
    assert!(group.replica(C).table.checkpointed() < index);
    group.disks[&C].set_capacity(None);
    until(&mut group, |it| it.replica(C).table.checkpointed() >= index);
}

#[test]
fn checkpoint_without_segments_waits_until_its_pages_fit() {
    let mut group = Group::led_by_a_tuned(|options| {
        set_reserve(options);
        options.versions.newest = VERSION_STORAGE - 1;
        options.machine.checkpoint_size_bytes = 4 << 20;
    });
    wait(&mut group, 5000);
    // The value takes 1 MiB of pages.
    let value = vec![7; 530_000].into();
    let put = Request::Put(PutRequest { key: "k".into(), value, ..PutRequest::default() });
    group.disks[&C].allow_sparse_files();
    execute(&mut group, &put).unwrap();
    let index = group.kv(B).applied().index;
    leave_free(&group, C, 800_000 - kvraft_store::reserved_bytes(&group.disks[&C]));
    wait(&mut group, 5000);
    assert!(group.replica(C).table.checkpointed() < index);
    group.disks[&C].set_capacity(None);
    until(&mut group, |it| it.replica(C).table.checkpointed() >= index);
}

#[test]
fn checkpoint_with_a_small_reserve_leaves_room_for_copied_pages() {
    let mut group = start_tuned(|options| {
        set_reserve(options);
        options.machine.checkpoint_size_bytes = 4 << 20;
    });
    wait(&mut group, 5000);
    assert!(put_batch(&mut group, 10, 20_000));
    let index = group.kv(B).applied().index;
    group.disks[&C].remove("reserve").unwrap();
    for (free_bytes, fits) in [(360_000, false), (400_000, true)] {
        leave_free(&group, C, free_bytes);
        wait(&mut group, 5000);
        assert_eq!(group.replica(C).table.checkpointed() >= index, fits);
    }
}

#[test]
fn quota_of_the_file_system_rejects_puts_until_space_is_freed() {
    // Only the reserve file is free when the quota is reached. With the other tests' reserve, it is
    // no larger than one step in the growth of the table's file.
    let mut group = start_tuned(|options| {
        set_reserve(options);
        options.node.reserve_size_bytes = 3 * RESERVE_BYTES;
        options.store.reserve_size_bytes = 3 * RESERVE_BYTES;
    });
    for disk in group.disks.values() {
        disk.set_quota(disk.size_bytes() + 8 * RESERVE_BYTES);
    }
    fill(&mut group, 10, 2000);
    restart(&mut group, &[A, B, C]);
    assert!(!put_batch(&mut group, 10, 0));
    delete_as_advised(&mut group);
    assert!(put_batch(&mut group, 10, 0));
    assert!(group.disks.values().all(|disk| disk.peek_size("probe").is_none()));
}

#[test]
fn follower_without_its_table_saves_space_for_the_snapshot() {
    let mut group = start_tuned(|options| {
        set_reserve(options);
        options.raft.window_bytes_max = 16 << 20;
    });
    (0..5).for_each(|_| assert!(put_batch(&mut group, 10, 1000)));
    wait(&mut group, 5000);
    group.stop(C);
    assert!(group.disks[&C].damage("table", 20, 1));
    leave_free(&group, C, 8 * RESERVE_BYTES);
    group.pass = Box::new(|sent| !matches!(sent.frame, Frame::SnapshotChunk(_)));
    group.start(C);
    (0..10).for_each(|_| assert!(put_batch(&mut group, 10, 6000)));
    wait(&mut group, 2000);
    assert!(group.status(C).state_missing);
    let log_bytes = group.replica(C).node.raft().window_size_bytes() as u64;
    assert!((RESERVE_BYTES / 4..RESERVE_BYTES / 2).contains(&log_bytes), "{log_bytes}");
    group.heal();
    until(&mut group, |it| it.kv(C).applied() == it.kv(B).applied());
}
