//! One procedure frees a full disk or quota: a deletion, and a compaction up to its revision.

use kvraft_base::Prng;
use kvraft_kv::IndexOptions;
use kvraft_replica::{Fatal, Stall};

use super::*;

/// The index moves to the disk early, and one segment holds all records.
fn index_on_disk(options: &mut OpenOptions) {
    set_reserve(options);
    options.store.record_segment_size_bytes = 32 << 20;
    options.machine.index = IndexOptions { memtable_count_max: 48, ..IndexOptions::default() };
    options.snapshot_chunk_bytes = 16 << 10;
}

fn with_quota(options: &mut OpenOptions) {
    index_on_disk(options);
    options.store.quota_size_bytes = 1 << 20;
    options.machine.checkpoint_size_bytes = 32 << 10;
}

fn limit(group: &Group, id: MemberId, free_bytes: u64) {
    group.disks[&id].allow_sparse_files();
    leave_free(group, id, free_bytes);
}

/// Draws the sizes of a key and a value, which total at least 500 bytes.
fn draw_sizes(prng: &mut Prng) -> (usize, usize) {
    let key_size = prng.one_of(&[10, 250, 1_400, 2_100, 4_100]);
    (key_size, prng.one_of(&[0, 0, 500, 4_000]).max(500_usize.saturating_sub(key_size)))
}

/// Deletes a part of the keys in one request, and compacts. Puts must then resume, and the space
/// must return.
fn free_space(group: &mut Group, prng: &mut Prng, first_revision: i64) {
    let span = group.kv(B).revision().0 - first_revision;
    let end = format!("k{:05}", first_revision + span * prng.one_of(&[2, 3, 4, 4]) / 4 + 1);
    let before = group.replica(B).table.index_status().size_bytes;
    execute(group, &Request::DeleteRange(delete("k".into(), end.into()))).expect("a deletion fits");
    if prng.chance(1, 3) {
        restart(group, &[A, B, C]);
    }
    compact(group, &[A, B, C]);
    if prng.chance(1, 3) {
        restart(group, &[A, B, C]);
    }
    wait(group, 10_000);
    for id in [A, B, C] {
        let replica = group.replica(id);
        let space = replica.table.space();
        let index = replica.table.index_status();
        assert!(!replica.node.is_disk_low(), "{id}: {space:?}");
        assert!(
            index.size_bytes <= before * 3 / 2 + (300 << 10),
            "{id}: {index:?}, {before} before"
        );
    }
    assert!(put_batch(group, 10, 0));
}

#[test]
fn puts_resume_on_a_full_disk() {
    for seed in 0..kvraft_fuzzing::seed_count(40) {
        let mut prng = Prng::new(seed);
        let mut group = start_tuned(index_on_disk);
        let (key_size, value_size) = draw_sizes(&mut prng);
        let free_bytes = prng.between(4, 16) << 20;
        println!("seed {seed}: keys of {key_size}, values of {value_size}, {free_bytes} free");
        [A, B, C].into_iter().for_each(|id| limit(&group, id, free_bytes));
        // The second round starts with the tombstones and the free pages of the first.
        for _ in 0..2 {
            let first_revision = group.kv(B).revision().0;
            fill(&mut group, key_size, value_size);
            free_space(&mut group, &mut prng, first_revision);
        }
    }
}

#[test]
fn puts_resume_below_a_quota_that_still_bounds_the_table() {
    for seed in 0..kvraft_fuzzing::seed_count(32) {
        let mut prng = Prng::new(seed);
        let mut group = start_tuned(with_quota);
        let (key_size, value_size) = draw_sizes(&mut prng);
        println!("seed {seed}: keys of {key_size}, values of {value_size}");
        for _ in 0..4 {
            let first_revision = group.kv(B).revision().0;
            fill(&mut group, key_size, value_size);
            let space = group.replica(B).table.space();
            assert!(space.in_use_bytes < 4 << 20, "{space:?}");
            free_space(&mut group, &mut prng, first_revision);
        }
    }
}

#[test]
fn concurrent_puts_leave_the_space_for_their_deletion() {
    let mut group = start_tuned(index_on_disk);
    [A, B, C].into_iter().for_each(|id| limit(&group, id, 6 << 20));
    wait(&mut group, 2_000);
    for number in 0..400 {
        let key = format!("k{number:03}{}", "x".repeat(4_100)).into();
        group.propose(A, Request::Put(PutRequest { key, ..PutRequest::default() }));
    }
    wait(&mut group, 20_000);
    assert!((1..400).contains(&group.kv(B).stats().key_count));
    assert_eq!(delete_as_advised(&mut group), 0);
    until(&mut group, |it| put_batch(it, 10, 0));
}

/// Waits for up to 30 s, and returns whether C has discarded its table.
fn discards(group: &mut Group) -> bool {
    (0..300).any(|_| {
        group.now = group.now + Duration::from_millis(100);
        group.rounds(3);
        let fatal = group.fatals.pop();
        assert!(matches!(fatal, None | Some((C, Fatal::TableDiscarded))), "{fatal:?}");
        fatal.is_some()
    })
}

#[test]
fn full_follower_recovers_once_the_data_fits_and_a_quorum_holds_it() {
    let mut group = start_tuned(index_on_disk);
    limit(&group, C, 3 << 20);
    (0..60).for_each(|_| assert!(put_batch(&mut group, 10, 8_000)));
    assert!(!discards(&mut group), "the data does not fit");
    assert!(matches!(group.replica(C).node.stall(), Some(Stall::DiskFull | Stall::Snapshot)));

    group.pass = Box::new(|sent| sent.from != B || !matches!(sent.frame, Frame::Integrity(_)));
    execute(&mut group, &Request::DeleteRange(delete("k".into(), "k00054".into()))).unwrap();
    compact(&mut group, &[A, B]);
    assert!(!discards(&mut group), "only one voter has confirmed its data");

    group.heal();
    assert!(discards(&mut group));
    group.start(C);
    until(&mut group, |it| it.kv(C).applied() == it.kv(B).applied());
    assert_eq!(group.kv(C).state_hash(), group.kv(B).state_hash());
    assert!(group.kv(C).stats().key_count > 0);
}

#[test]
fn damaged_table_is_deleted_only_for_a_snapshot_that_fits_in_its_place() {
    let mut group = start_tuned(index_on_disk);
    (0..30).for_each(|_| assert!(put_batch(&mut group, 10, 8_000)));
    wait(&mut group, 5_000);
    group.stop(C);
    (0..60).for_each(|_| assert!(put_batch(&mut group, 10, 8_000)));
    assert!(group.disks[&C].damage("table", 20, 1));
    leave_free(&group, C, 2 << 20);
    group.start(C);
    let is_kept = |it: &Group| it.disks[&C].paths().iter().any(|path| path == "table.damaged");
    assert!(!discards(&mut group));
    assert!(is_kept(&group), "the snapshot is three times as large as the damaged table");

    execute(&mut group, &Request::DeleteRange(delete("k".into(), "k00062".into()))).unwrap();
    compact(&mut group, &[A, B]);
    until(&mut group, |it| it.kv(C).applied() == it.kv(B).applied());
    assert_eq!(group.kv(C).state_hash(), group.kv(B).state_hash());
    assert!(!is_kept(&group));
}
