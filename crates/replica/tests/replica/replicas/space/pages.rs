//! Commits that take far more pages than the size of their rows suggests.

use kvraft_base::Prng;
use kvraft_replica::TableIn;

use super::*;

fn with_large_commits(options: &mut OpenOptions) {
    set_reserve(options);
    options.store.rewrite_from_bytes = u64::MAX;
    options.machine.checkpoint_size_bytes = 4 << 20;
    options.snapshot_chunk_bytes = kvraft_replica::SNAPSHOT_CHUNK_BYTES;
}

fn start_without_segments() -> Group {
    let mut group = Group::led_by_a_tuned(|options| {
        with_large_commits(options);
        options.versions.newest = VERSION_STORAGE - 1;
    });
    group.disks[&C].allow_sparse_files();
    wait(&mut group, 5000);
    group
}

fn put(key: String, size_bytes: usize) -> RequestOp {
    let value = vec![7; size_bytes].into();
    RequestOp::Put(PutRequest { key: key.into(), value, ..PutRequest::default() })
}

/// Writes records of which every `stride`th is obsolete.
fn put_interleaved(group: &mut Group, count: usize, size_bytes: usize, stride: usize) {
    for first in (0..count).step_by(stride) {
        let numbers = (first + 1..first + stride).chain([0]);
        let puts = numbers.map(|number| put(format!("k{number}"), size_bytes));
        execute(group, &txn(puts.collect())).expect("the disk has room");
    }
}

/// Leaves C's table without free pages.
fn defragment(group: &mut Group) {
    wait(group, 5000);
    group.replica(C).inboxes.table.push(TableIn::Defragment);
    wait(group, 5000);
}

/// Like [`leave_free`] for C, but `free_bytes` includes the reserve file.
fn leave_in_total(group: &Group, free_bytes: u64) {
    if group.disks[&C].peek_size("reserve").is_some() {
        group.disks[&C].remove("reserve").expect("the file exists");
        group.disks[&C].sync_dir("").expect("the disk works");
    }
    leave_free(group, C, free_bytes);
}

/// Raises C's free space in steps. Its checkpoint must wait, and succeed by `free_bytes_max`.
fn assert_checkpoint_waits(group: &mut Group, free_bytes_max: u64) {
    let index = group.kv(B).applied().index;
    // With permission from its peers, C would discard its table.
    group.isolate(C);
    for step in 1..=32 {
        leave_in_total(group, free_bytes_max * step / 32);
        wait(group, 2000);
        if group.replica(C).table.checkpointed() >= index {
            assert!(step > 2, "the checkpoint did not wait");
            group.heal();
            return;
        }
    }
    panic!("the checkpoint still waits");
}

#[test]
fn checkpoint_of_scattered_rows_waits_until_its_copied_pages_fit() {
    let mut group = start_tuned(with_large_commits);
    group.disks[&C].allow_sparse_files();
    for first in (100..12_000).step_by(100) {
        for id in first..first + 100 {
            group.propose(A, Request::GrantLease { lease: LeaseId(id), ttl_s: 100_000 });
        }
        wait(&mut group, 300);
    }
    defragment(&mut group);
    for id in (100..12_000).step_by(150) {
        group.propose(A, Request::RevokeLease { lease: LeaseId(id) });
    }
    group.rounds(20);
    assert_checkpoint_waits(&mut group, RESERVE_BYTES);
}

#[test]
fn checkpoint_of_a_large_value_waits_while_a_backup_retains_the_free_pages() {
    let mut group = start_without_segments();
    put_interleaved(&mut group, 1400, 1900, 2);
    wait(&mut group, 5000);
    let _backup = group.replica(C).table.begin_backup().unwrap();
    compact(&mut group, &[C]);
    assert!(group.replica(C).table.space().free_bytes() > RESERVE_BYTES);
    // The value takes 1 MiB of pages.
    execute(&mut group, &txn(vec![put("large".into(), 530_000)])).unwrap();
    assert_checkpoint_waits(&mut group, 1200 << 10);
}

#[test]
fn compaction_of_scattered_records_finishes_on_a_low_disk() {
    for seed in 0..4 {
        let mut prng = Prng::new(seed);
        let (mut group, count, size_bytes, stride) = if seed == 0 {
            (start_tuned(with_large_commits), 40_000, 1, 120)
        } else {
            (start_without_segments(), 4_000, prng.one_of(&[200, 400]), prng.one_of(&[8, 20]))
        };
        group.disks[&C].allow_sparse_files();
        put_interleaved(&mut group, count, size_bytes, stride);
        defragment(&mut group);
        leave_in_total(&group, prng.between(200 << 10, 300 << 10));
        compact(&mut group, &[C]);
    }
}

#[test]
fn compaction_on_a_low_disk_waits_until_a_backup_ends() {
    let mut group = start_without_segments();
    put_interleaved(&mut group, 4_000, 400, 8);
    defragment(&mut group);
    leave_in_total(&group, 300 << 10);
    let backup = group.replica(C).table.begin_backup().unwrap();
    compact(&mut group, &[B]);
    wait(&mut group, 10_000);
    assert!(group.replica(C).table.has_compacted_records());
    drop(backup);
    until(&mut group, |it| !it.replica(C).table.has_compacted_records());
}
