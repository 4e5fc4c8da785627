//! A server survives entries that exceed its free space.

use kvraft_base::Disk as _;
use kvraft_replica::{Failure, Frame, NodeIn, OpenOptions, Outcome};

use super::{RESERVE_BYTES, leave_free, set_reserve, start_tuned, until, wait};
use crate::harness::{A, B, C, ReplicaGroup as Group};

const SEGMENT_BYTES: usize = 400_000;

fn set_reserve_and_large_segments(options: &mut OpenOptions) {
    set_reserve(options);
    options.store.segment_size_bytes = SEGMENT_BYTES as u64;
}

/// Starts a group without B, in which C has `free_bytes` in all.
fn start_with_full_follower(tune: fn(&mut OpenOptions), free_bytes: u64) -> Group {
    let mut group = start_tuned(tune);
    // The leader keeps accepting puts, as it does until the follower's report arrives.
    group.pass = Box::new(|sent| !matches!(sent.frame, Frame::Room { .. }));
    group.stop(B);
    [A, C].into_iter().for_each(|id| group.input(id, NodeIn::Disconnected(B)));
    // The first segment is allocated ahead, so this value makes the next one start a new segment.
    group.put(A, SEGMENT_BYTES);
    wait(&mut group, 5000);
    // After the first time, C frees space by trimming its journal.
    for _ in 0..2 {
        // The reserve file counts as free space. It is missing if it does not fit.
        drop(group.disks[&C].remove("reserve"));
        group.disks[&C].sync_dir("").expect("the disk works");
        leave_free(&group, C, free_bytes);
        wait(&mut group, 3000);
    }
    group
}

/// Sends C more values than its free space can hold, with small and with large segments.
fn exhaust_follower(free_bytes: u64, value_size: usize) {
    for tune in [set_reserve, set_reserve_and_large_segments] {
        let mut group = start_with_full_follower(tune, free_bytes);
        for _ in 0..8 {
            group.put(A, value_size);
            group.rounds(6);
            assert!(group.fatals.is_empty(), "{free_bytes}, {value_size}: {:?}", group.fatals);
        }
        wait(&mut group, 2000);
        // With more space, checkpoints may free the journal as fast as it grows.
        if free_bytes < 2 * value_size as u64 {
            assert!(group.status(C).last < group.status(A).last, "{free_bytes}, {value_size}");
        }

        group.disks[&C].set_capacity(None);
        until(&mut group, |it| it.status(C).last == it.status(A).last);
    }
}

/// Each entry fits in the space that the last measurement found, but together they do not.
#[test]
fn follower_survives_several_entries_between_two_measurements() {
    for free_kib in [65, 75, 90, 130] {
        for value_size in [20_000, 30_000, 40_000] {
            exhaust_follower(free_kib << 10, value_size);
        }
    }
}

/// The value exceeds the floor for entries, although the reserve has the documented minimum of nine
/// times the largest request.
#[test]
fn follower_survives_one_entry_that_exceeds_its_free_space() {
    for free_kib in [65, 100, 200, 220, 260, 340] {
        exhaust_follower(free_kib << 10, 110_000);
    }
}

/// A reserve that is derived from the disk's size can be as small as 2.5 times the largest request.
#[test]
fn follower_accepts_the_largest_put_when_its_disk_has_just_become_low() {
    for tune in [set_reserve, set_reserve_and_large_segments] {
        let mut group = start_with_full_follower(tune, RESERVE_BYTES * 9 / 10);
        let ticket = group.put(A, usize::try_from(RESERVE_BYTES * 2 / 5).unwrap());
        wait(&mut group, 1000);
        assert!(matches!(group.reply(ticket), Some(Outcome::Done(Ok(_)))));
    }
}

/// Another program fills the disk between two measurements, so the leader still admits the put.
/// The reserve file covers the put, but not a fully allocated segment, so the files are sparse.
#[test]
fn leader_survives_a_put_that_exceeds_its_free_space() {
    for start in [Group::alone, Group::led_by_a_tuned] {
        for tune in [set_reserve, set_reserve_and_large_segments] {
            for free_kib in [0, 50, 120] {
                let mut group = start(tune);
                group.disks[&A].allow_sparse_files();
                wait(&mut group, 5000);
                leave_free(&group, A, free_kib << 10);
                let ticket = group.put(A, 110_000);
                until(&mut group, |it| it.reply(ticket).is_some());
                assert!(matches!(group.reply(ticket), Some(Outcome::Done(Ok(_)))), "{free_kib}");
                wait(&mut group, 5000);
            }
        }
    }
}

#[test]
fn single_server_rejects_a_put_that_exceeds_its_measured_free_space() {
    let mut group = Group::alone(set_reserve);
    wait(&mut group, 5000);
    leave_free(&group, A, 0);
    wait(&mut group, 3000);
    let ticket = group.put(A, 400_000);
    until(&mut group, |it| it.reply(ticket).is_some());
    assert!(matches!(group.reply(ticket), Some(Outcome::Failed(Failure::NoRoom))));
}
