//! Tests a group's behaviour when a member's disk is nearly full.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{MemberId, Ticket};
use kvraft_kv::{Command, DeleteRangeRequest, Origin, Request};
use kvraft_raft::Change;
use kvraft_replica::{ClientRequest, Failure, Frame, NodeIn, NodeOptions, Outcome, Stall};

use super::group::{A, B, C, Group, incarnation};

fn group() -> Group {
    Group::led_by_a(NodeOptions::default())
}

/// Reports a server's free disk space.
fn measure(group: &mut Group, id: MemberId, left: u64) {
    group.input(id, vec![NodeIn::Room(left)]);
    group.settle();
}

fn put(group: &mut Group, id: MemberId) -> Result<(), Failure> {
    let ticket = group.put(id);
    group.settle();
    match group.reply(id, ticket) {
        Some(Outcome::Failed(failure)) => Err(*failure),
        _ => {
            assert!(group.is_done(id, ticket), "neither done nor refused");
            Ok(())
        }
    }
}

fn delete(group: &mut Group, id: MemberId, ticket: Ticket) {
    let origin = Origin { member: id, incarnation: incarnation(id), ticket };
    let delete = DeleteRangeRequest { key: Bytes::from_static(b"k"), ..Default::default() };
    let command = Command::new(origin, 0, Request::DeleteRange(delete)).encode();
    let request = ClientRequest::Propose(command);
    group.input(id, vec![NodeIn::Client { ticket, request }]);
    group.settle();
}

/// Below the default reserve of 64 MiB, and below half of it.
const LOW: u64 = 40 << 20;
const VERY_LOW: u64 = 20 << 20;

/// A group in which B is dead, so that the quorum needs C.
fn group_without_b() -> Group {
    let mut group = group();
    group.nodes.remove(&B);
    for id in [A, C] {
        group.input(id, vec![NodeIn::Disconnected(B)]);
    }
    group
}

fn assert_no_alarm(group: &Group) {
    assert!(group.nodes.values().all(|node| node.members_refusing_growth().is_empty()));
}

#[test]
fn nearly_full_minority_falls_behind_alone_and_catches_up() {
    for is_learner in [false, true] {
        let mut group = group();
        if is_learner {
            group.change(A, vec![Change::Demote { id: C }]);
            group.settle();
            assert!(!group.nodes[&A].raft().members().is_voter(C));
        }
        measure(&mut group, C, LOW);
        assert!([A, B, C].iter().all(|id| put(&mut group, *id).is_ok()));
        measure(&mut group, C, VERY_LOW);
        // A deletion may free space, so it is still replicated.
        delete(&mut group, A, Ticket(1_001));
        let last = group.nodes[&A].status().last;
        for _ in 0..10 {
            assert_eq!(
                [A, B, C].map(|id| put(&mut group, id)),
                [Ok(()), Ok(()), Err(Failure::Stalled)]
            );
            group.advance(Duration::from_secs(1));
            assert_no_alarm(&group);
        }
        assert_eq!(group.nodes[&C].status().last, last);
        assert_eq!(group.nodes[&C].stall(), Some(Stall::DiskFull));
        measure(&mut group, C, u64::MAX);
        group.advance(Duration::from_secs(3));
        assert_eq!(put(&mut group, C), Ok(()));
    }
}

#[test]
fn nearly_full_leader_transfers_leadership() {
    let mut group = group();
    measure(&mut group, A, VERY_LOW);
    group.advance(Duration::from_secs(1));
    assert!(group.follows(A, B));
    assert_no_alarm(&group);
    assert_eq!(put(&mut group, C), Ok(()));
}

#[test]
fn nearly_full_majority_rejects_puts_and_accepts_deletes() {
    for full in [[A, C], [B, C]] {
        let mut group = group();
        for id in full {
            measure(&mut group, id, VERY_LOW);
        }
        for (id, ticket) in [(A, 1_001), (B, 1_002), (C, 1_003)] {
            group.advance(Duration::from_secs(7));
            assert_eq!(put(&mut group, id), Err(Failure::NoRoom), "at {id}, {full:?} are full");
            delete(&mut group, id, Ticket(ticket));
            assert!(group.is_done(id, Ticket(ticket)), "deleted at {id}");
            assert_eq!(group.nodes[&id].members_refusing_growth().len(), 2);
        }
        for id in full {
            measure(&mut group, id, u64::MAX);
        }
        assert!([A, B, C].iter().all(|id| put(&mut group, *id).is_ok()), "there is room");
    }
}

/// B stops without closing its connections, as a server with a blocked core thread does.
#[test]
fn paused_follower_uses_its_reserve_once_the_quorum_needs_it() {
    let mut group = group();
    measure(&mut group, C, VERY_LOW);
    assert_eq!(put(&mut group, A), Ok(()));
    group.nodes.remove(&B);
    group.advance(Duration::from_secs(8));
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
    delete(&mut group, C, Ticket(1_001));
    assert!(group.is_done(C, Ticket(1_001)));
}

#[test]
fn quota_of_a_voter_rejects_puts_but_that_of_a_learner_does_not() {
    let mut group = group();
    group.input(C, vec![NodeIn::OverQuota(true)]);
    group.settle();
    assert_eq!(put(&mut group, B), Err(Failure::NoRoom));
    group.change(A, vec![Change::Demote { id: C }]);
    group.settle();
    assert!([A, B, C].iter().all(|id| put(&mut group, *id).is_ok()));
}

/// Deletes and compactions free space in the table's file, not on the disk. Writes that fit there
/// are accepted, as long as the log also has space.
#[test]
fn room_within_the_table_counts() {
    let mut group = group_without_b();
    measure(&mut group, C, 40 << 20);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
    let table_has_room = |group: &mut Group, has_room| {
        group.input(C, vec![NodeIn::TableRoom(has_room)]);
        group.settle();
    };
    table_has_room(&mut group, true);
    assert!([A, C].iter().all(|id| put(&mut group, *id).is_ok()), "the table takes it");
    measure(&mut group, C, 20 << 20);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom), "the log has no room");
    measure(&mut group, C, 40 << 20);
    assert_eq!(put(&mut group, A), Ok(()));
    table_has_room(&mut group, false);
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
}

/// A full member that is permanently gone does not block writes.
#[test]
fn a_silent_peer_is_not_waited_for() {
    let mut group = group();
    group.input(C, vec![NodeIn::OverQuota(true)]);
    group.settle();
    assert_eq!(put(&mut group, A), Err(Failure::NoRoom));
    group.pass = Box::new(|sent| sent.from != C && sent.to != C);
    group.advance(Duration::from_secs(5));
    assert_eq!(put(&mut group, A), Ok(()));
}

/// A leader with an older build keeps sending entries. A follower without space waits until it has
/// some, and then catches up.
#[test]
fn a_follower_without_room_takes_no_entries() {
    let mut group = group();
    group.pass = Box::new(|sent| !matches!(sent.frame, Frame::Room { .. } | Frame::Health(_)));
    measure(&mut group, C, 1 << 20);
    let before = group.nodes[&C].status().last;
    for _ in 0..3 {
        assert_eq!(put(&mut group, A), Ok(()));
        group.advance(Duration::from_millis(500));
    }
    assert_eq!(group.nodes[&C].status().last, before);
    assert!(group.follows(C, A), "it hears its leader");
    measure(&mut group, C, u64::MAX);
    group.advance(Duration::from_secs(3));
    assert_eq!(group.nodes[&C].status().last, group.nodes[&A].status().last);
}
