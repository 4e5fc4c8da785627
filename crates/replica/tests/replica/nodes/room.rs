//! Tests a group's behaviour when a member's disk is nearly full.

use std::time::Duration;

use kvraft_base::{Entry, EntryKind, MemberId, Term};
use kvraft_kv::{DeleteRangeRequest, Request};
use kvraft_raft::{Body, Change, Message};
use kvraft_replica::{ClientRequest, Failure, Frame, NodeIn, NodeOptions, Stall};

use crate::harness::{A, B, C, NodeGroup as Group, SECOND, frame_from};

fn measure(group: &mut Group, id: MemberId, left: u64) {
    group.input_and_settle(id, vec![NodeIn::Room(left)]);
}

fn put(group: &mut Group, id: MemberId) -> Result<(), Failure> {
    let ticket = group.put_and_settle(id);
    group.failure(ticket).map_or(Ok(()), Err)?;
    assert!(group.is_done(ticket), "neither applied nor rejected");
    Ok(())
}

#[track_caller]
fn assert_delete_succeeds(group: &mut Group, id: MemberId) {
    let delete = DeleteRangeRequest { key: "k".into(), ..Default::default() };
    let ticket = group.propose(id, Request::DeleteRange(delete));
    group.settle();
    assert!(group.is_done(ticket), "at {id}");
}

/// `LOW` is below the default reserve of 64 MiB, and `VERY_LOW` is below half of it.
const LOW: u64 = 40 << 20;
const VERY_LOW: u64 = 20 << 20;

/// A group in which B is dead, so that the quorum needs C.
fn group_without_b() -> Group {
    let mut group = Group::led_by_a();
    stop_b(&mut group);
    group
}

fn stop_b(group: &mut Group) {
    group.nodes.remove(&B);
    for id in [A, C] {
        group.input(id, vec![NodeIn::Disconnected(B)]);
    }
}

fn assert_no_alarm(group: &Group) {
    assert!(group.nodes.values().all(|node| node.members_refusing_growth().is_empty()));
}

#[test]
fn nearly_full_minority_falls_behind_alone_and_catches_up() {
    for is_learner in [false, true] {
        let mut group = Group::led_by_a();
        if is_learner {
            group.change_and_settle(A, vec![Change::Demote { id: C }]);
            assert!(!group.nodes[&A].raft().members().is_voter(C));
        }
        measure(&mut group, C, LOW);
        assert!([A, B, C].iter().all(|id| put(&mut group, *id).is_ok()));
        measure(&mut group, C, VERY_LOW);
        // A deletion may free space, so it is still replicated.
        assert_delete_succeeds(&mut group, A);
        let last = group.status(A).last;
        for _ in 0..10 {
            assert_eq!(
                [A, B, C].map(|id| put(&mut group, id)),
                [Ok(()), Ok(()), Err(Failure::Stalled)]
            );
            group.advance(SECOND);
            assert_no_alarm(&group);
        }
        assert_eq!(group.status(C).last, last);
        assert_eq!(group.nodes[&C].stall(), Some(Stall::DiskFull));
        measure(&mut group, C, u64::MAX);
        group.advance(Duration::from_secs(3));
        assert_eq!(put(&mut group, C), Ok(()));
    }
}

#[test]
fn nearly_full_leader_transfers_leadership() {
    let mut group = Group::led_by_a();
    measure(&mut group, A, VERY_LOW);
    group.advance(SECOND);
    assert!(group.follows(A, B));
    assert_no_alarm(&group);
    assert_eq!(put(&mut group, C), Ok(()));
}

fn fail_transfers_from(group: &mut Group, leader: MemberId) {
    group.pass = Box::new(move |sent| match &sent.frame {
        Frame::Raft(messages) if sent.from == leader => {
            messages.iter().all(|it| it.body != Body::TimeoutNow)
        }
        _ => true,
    });
}

/// Servers retry after `Busy`, while `NoRoom` reaches the client.
#[test]
fn nearly_full_leader_delays_puts_while_it_looks_for_a_successor() {
    let mut group = Group::led_by_a();
    fail_transfers_from(&mut group, A);
    measure(&mut group, A, VERY_LOW);
    assert_no_alarm(&group);
    assert_eq!([A, B].map(|id| put(&mut group, id)), [Err(Failure::Busy); 2]);
    group.advance(2 * SECOND);
    assert_delete_succeeds(&mut group, B);

    // The peers are healthy, but both attempts to transfer leadership have failed.
    group.advance(3 * SECOND);
    assert_eq!([A, B].map(|id| put(&mut group, id)), [Err(Failure::NoRoom); 2]);
}

#[test]
fn member_that_was_full_before_its_election_delays_puts_too() {
    let mut group = Group::led_by_a();
    measure(&mut group, C, VERY_LOW);
    group.advance(10 * SECOND);
    fail_transfers_from(&mut group, C);
    group.request(A, ClientRequest::Transfer { to: Some(C) });
    group.settle();
    group.advance(2 * SECOND);
    assert!(group.leads(C));
    assert_no_alarm(&group);
    assert_eq!(put(&mut group, A), Err(Failure::Busy));

    group.advance(3 * SECOND);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
}

#[test]
fn nearly_full_majority_rejects_puts_and_accepts_deletes() {
    for full in [[A, C], [B, C]] {
        let mut group = Group::led_by_a();
        for id in full {
            measure(&mut group, id, VERY_LOW);
        }
        for id in [A, B, C] {
            group.advance(Duration::from_secs(7));
            assert_eq!(put(&mut group, id), Err(Failure::NoRoom), "at {id}, {full:?} are full");
            assert_delete_succeeds(&mut group, id);
            assert_eq!(group.nodes[&id].members_refusing_growth().len(), 2);
        }
        for id in full {
            measure(&mut group, id, u64::MAX);
        }
        assert!([A, B, C].iter().all(|id| put(&mut group, *id).is_ok()), "there is room");
    }
}

/// C is short of space and drops entries. Then B hangs with its connections open, like a server
/// with a blocked core thread. The quorum now needs C, so puts are rejected but deletes succeed.
#[test]
fn paused_follower_uses_its_reserve_once_the_quorum_needs_it() {
    let mut group = Group::led_by_a();
    measure(&mut group, C, VERY_LOW);
    assert_eq!(put(&mut group, A), Ok(()));
    group.nodes.remove(&B);
    group.advance(Duration::from_secs(8));
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
    assert_delete_succeeds(&mut group, C);
}

#[test]
fn paused_follower_resumes_for_a_configuration_that_it_has_not_received() {
    let mut group = Group::led_by_a();
    measure(&mut group, C, VERY_LOW);
    assert_eq!(put(&mut group, A), Ok(()));
    group.change_and_settle(A, vec![Change::Demote { id: B }]);
    group.advance(Duration::from_secs(8));
    assert!(!group.nodes[&C].raft().members().is_voter(B));
    assert_delete_succeeds(&mut group, A);
}

#[test]
fn quota_of_a_voter_rejects_puts_but_that_of_a_learner_does_not() {
    let mut group = Group::led_by_a();
    group.input_and_settle(C, vec![NodeIn::OverQuota(true)]);
    assert_eq!(put(&mut group, B), Err(Failure::NoRoom));
    group.change_and_settle(A, vec![Change::Demote { id: C }]);
    assert!([A, B, C].iter().all(|id| put(&mut group, *id).is_ok()));
}

/// Deletes and compactions free space in the table's file, not on the disk. Writes that fit there
/// are accepted, as long as the log also has space.
#[test]
fn room_within_the_table_counts() {
    let mut group = group_without_b();
    measure(&mut group, C, 40 << 20);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
    group.input_and_settle(C, vec![NodeIn::TableRoom(true)]);
    assert!([A, C].iter().all(|id| put(&mut group, *id).is_ok()), "the table takes it");
    measure(&mut group, C, 20 << 20);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom), "the log has no room");
    measure(&mut group, C, 40 << 20);
    assert_eq!(put(&mut group, A), Ok(()));
    group.input_and_settle(C, vec![NodeIn::TableRoom(false)]);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
}

#[test]
fn unreachable_full_member_does_not_block_writes() {
    let mut group = Group::led_by_a();
    group.input_and_settle(C, vec![NodeIn::OverQuota(true)]);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
    group.isolate(C);
    group.advance(Duration::from_secs(5));
    assert_eq!(put(&mut group, A), Ok(()));
}

/// A leader with an older build keeps sending entries. A follower without space waits until it has
/// some, and then catches up.
#[test]
fn a_follower_without_room_takes_no_entries() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !matches!(sent.frame, Frame::Room { .. } | Frame::Health(_)));
    measure(&mut group, C, 1 << 20);
    let before = group.status(C).last;
    for _ in 0..3 {
        assert_eq!(put(&mut group, A), Ok(()));
        group.advance(Duration::from_millis(500));
    }
    assert_eq!(group.status(C).last, before);
    assert!(group.follows(C, A), "heartbeats still arrive");
    measure(&mut group, C, u64::MAX);
    group.advance(Duration::from_secs(3));
    assert_eq!(group.status(C).last, group.status(A).last);
}

#[test]
fn full_member_blocks_writes_only_until_its_disk_hangs() {
    let mut group = Group::led_by_a();
    group.input_and_settle(C, vec![NodeIn::OverQuota(true)]);
    group.advance(10 * SECOND);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
    group.hung.push(C);
    group.advance(5 * SECOND);
    assert_eq!(put(&mut group, A), Ok(()));
}

/// An entry takes up to three times its size, in the journal and the table.
#[test]
fn follower_accepts_no_more_unsynced_entries_than_its_disk_holds() {
    let options = NodeOptions { reserve_size_bytes: 16_000, ..NodeOptions::default() };
    let mut group = Group::led_by_a_with(options, |_| {});
    measure(&mut group, C, 100_000);
    let before = group.status(C).last.index;
    group.hung.push(C);
    for _ in 0..12 {
        group.propose(A, Group::put_of(vec![7; 10_000]));
        group.settle();
    }
    assert_eq!(group.status(C).last.index.0 - before.0, 3);

    group.hung.clear();
    let write = group.hung_writes[&C];
    group.input_and_settle(C, vec![NodeIn::Durable(write)]);
    group.advance(3 * SECOND);
    assert_eq!(group.status(C).last, group.status(A).last);
}

#[test]
fn unsynced_limit_also_applies_to_entries_that_write_no_values() {
    let options = NodeOptions { reserve_size_bytes: 16_000, ..NodeOptions::default() };
    let mut group = Group::led_by_a_with(options, |_| {});
    measure(&mut group, C, 100_000);
    let before = group.status(C).last.index;
    group.hung.push(C);
    for _ in 0..12 {
        let delete = DeleteRangeRequest { key: vec![7; 10_000].into(), ..Default::default() };
        group.propose(A, Request::DeleteRange(delete));
        group.settle();
    }
    assert_eq!(group.status(C).last.index.0 - before.0, 3);
}

#[test]
fn follower_reports_a_full_disk_until_a_dropped_entry_fits() {
    let options = NodeOptions { reserve_size_bytes: 16_000, ..NodeOptions::default() };
    let mut group = Group::led_by_a_with(options, |_| {});
    // This space allows puts, but not one of the following size.
    measure(&mut group, C, 30_000);
    group.propose(A, Group::put_of(vec![7; 20_000]));
    group.advance(10 * SECOND);
    assert_eq!(group.nodes[&C].stall(), Some(Stall::DiskFull));

    measure(&mut group, C, 50_000);
    group.advance(3 * SECOND);
    assert_eq!(group.status(C).last, group.status(A).last);
    assert_eq!(group.nodes[&C].stall(), None);
}

/// A group with a reserve of 16,000 bytes, in which the quorum needs C.
fn small_group_without_b() -> Group {
    let options = NodeOptions { reserve_size_bytes: 16_000, ..NodeOptions::default() };
    let mut group = Group::led_by_a_with(options, |_| {});
    stop_b(&mut group);
    group
}

#[test]
fn follower_without_room_acknowledges_a_resent_entry() {
    let mut group = small_group_without_b();
    group.pass = Box::new(|sent| sent.from != C);
    let ticket = group.propose(A, Group::put_of(vec![7; 6000]));
    group.settle();
    let is_append = |it: &Message| matches!(it.body, Body::Append { .. });
    let append = group.sent.iter().rev().find(|sent| {
        sent.to == C
            && matches!(&sent.frame, Frame::Raft(messages) if messages.iter().any(is_append))
    });
    let resent = frame_from(A, &append.unwrap().frame);
    measure(&mut group, C, 5000);

    group.heal();
    group.input_and_settle(C, vec![resent]);
    assert!(group.is_done(ticket));
}

#[test]
fn follower_with_free_pages_needs_space_only_for_its_journal() {
    let mut group = small_group_without_b();
    group.input_and_settle(C, vec![NodeIn::TableRoom(true)]);
    measure(&mut group, C, 8500);
    let ticket = group.propose(A, Group::put_of(vec![7; 6400]));
    group.settle();
    assert!(group.is_done(ticket));
}

#[test]
fn accepted_large_entry_does_not_make_the_disk_low() {
    let mut group = small_group_without_b();
    let ticket = group.propose(A, Group::put_of(vec![7; 20_000]));
    group.settle();
    assert!(group.is_done(ticket));
    measure(&mut group, C, 30_000);
    assert_eq!(put(&mut group, A), Ok(()));
}

/// No leader resends such an entry, so the follower must not wait for it to fit.
#[test]
fn large_entry_of_an_earlier_term_does_not_make_the_disk_low() {
    let mut group = small_group_without_b();
    measure(&mut group, C, 30_000);
    let prev = group.status(C).last;
    let term = Term(prev.term.0 - 1);
    let payload = vec![7; 20_000].into();
    let entry = Entry::new(term, prev.index.next(), EntryKind::Command, payload);
    let body = Body::Append { prev, commit: prev.index, entries: vec![entry] };
    let delayed = Frame::Raft(vec![Message { from: B, to: C, term, body }]);
    group.input_and_settle(C, vec![frame_from(B, &delayed)]);
    assert_no_alarm(&group);
    assert_eq!(put(&mut group, A), Ok(()));
}
