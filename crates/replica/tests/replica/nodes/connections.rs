//! Tests which connection Appends use, and that the control and bulk connections do not interfere.

use std::time::Duration;

use kvraft_base::{
    MemberId, Ticket,
    limits::{FRAME_SIZE_BYTES_MAX, REQUEST_SIZE_BYTES_MAX},
};
use kvraft_kv::Origin;
use kvraft_raft::{Body, Event, PeerState};
use kvraft_replica::{ConnectionKind, Frame, NodeIn, NodeOptions};

use crate::harness::{A, B, C, NodeGroup as Group, SECOND, Sent, SlowLinks, incarnation, proposal};

const HEARTBEAT: Duration = Duration::from_millis(100);

/// A leads, and B is up to date. C has missed about 64 KiB of the log, which is far behind in these
/// tests.
fn c_has_missed_much() -> Group {
    let mut group = Group::led_by_a_with(NodeOptions::default(), |config| {
        config.catch_up_bytes_min = 16 << 10;
        config.append_size_bytes_max = 4 << 10;
    });
    group.isolate(C);
    for _ in 0..64 {
        group.propose(A, Group::put_of(vec![7; 1024]));
        group.settle();
    }
    group.heal();
    group.sent.clear();
    group.events.clear();
    group
}

/// The connection of each Append that carries entries to C.
fn connections(group: &Group) -> Vec<ConnectionKind> {
    let brings = |body: &Body| matches!(body, Body::Append { entries, .. } if !entries.is_empty());
    let connections = |sent: &Sent| match &sent.frame {
        Frame::Raft(messages) if sent.to == C => {
            let count = messages.iter().filter(|message| brings(&message.body)).count();
            vec![sent.kind; count]
        }
        _ => Vec::new(),
    };
    group.sent.iter().flat_map(connections).collect()
}

fn has_conflict_or_loss(group: &Group) -> bool {
    let trouble =
        |event: &Event| matches!(event, Event::ConflictFound { .. } | Event::AppendLost { .. });
    group.events.iter().any(|(_, event)| trouble(event))
}

/// Missed entries use the bulk connection, and new ones the control connection. Nothing is
/// rejected.
#[test]
fn follower_catches_up_on_the_bulk_connection() {
    let mut group = c_has_missed_much();
    group.input_and_settle(A, vec![NodeIn::Connected(C)]);
    group.advance(HEARTBEAT * 3);
    let caught_up = connections(&group);
    let bulk = caught_up.iter().filter(|kind| **kind == ConnectionKind::Bulk).count();
    assert!(bulk > 10, "{caught_up:?}");
    assert_eq!(group.progress(C), (group.status(A).last.index.0, PeerState::Replicate));
    assert!(!has_conflict_or_loss(&group), "{:?}", group.events);
    group.sent.clear();
    group.put_and_settle(A);
    assert_eq!(connections(&group), [ConnectionKind::Control]);
    let to_b = group.sent.iter().all(|sent| sent.to != B || sent.kind == ConnectionKind::Control);
    assert!(to_b, "B has missed nothing");
}

/// Bulk traffic that is delayed by many heartbeats is not considered lost, and nothing is sent
/// twice.
#[test]
fn delayed_bulk_traffic_is_not_retransmitted() {
    let mut group = c_has_missed_much();
    group.hold = Box::new(|sent| sent.kind == ConnectionKind::Bulk);
    group.input_and_settle(A, vec![NodeIn::Connected(C)]);
    group.advance(HEARTBEAT * 3);
    let sent = connections(&group);
    assert!(sent.contains(&ConnectionKind::Bulk));
    for _ in 0..4 {
        group.put(A);
        group.advance(HEARTBEAT);
    }
    let bulk = connections(&group).iter().filter(|kind| **kind == ConnectionKind::Bulk).count();
    assert!(bulk <= 25, "each Append is sent once: {bulk}");
    assert!(!has_conflict_or_loss(&group), "{:?}", group.events);
    assert_eq!(
        connections(&group).last(),
        Some(&ConnectionKind::Bulk),
        "fresh entries wait their turn"
    );
    group.hold = Box::new(|_| false);
    group.release();
    group.advance(HEARTBEAT);
    assert_eq!(group.progress(C).0, group.status(A).last.index.0);
    assert!(!has_conflict_or_loss(&group), "{:?}", group.events);
    group.put_and_settle(A);
    assert_eq!(connections(&group).last(), Some(&ConnectionKind::Control));
}

/// Lost bulk traffic is resent, whether or not its connection closed.
#[test]
fn lost_bulk_is_sent_again() {
    let mut group = c_has_missed_much();
    group.pass = Box::new(|sent| sent.kind == ConnectionKind::Control);
    group.input_and_settle(A, vec![NodeIn::Connected(C)]);
    group.advance(HEARTBEAT * 5);
    assert!(group.progress(C).0 < group.status(A).last.index.0);
    group.heal();
    group.advance(HEARTBEAT * 12);
    assert_eq!(group.progress(C).0, group.status(A).last.index.0);
}

/// The bytes of all frames from one server to another.
fn sent_bytes(group: &Group, from: MemberId, to: MemberId) -> usize {
    let sent = group.sent.iter().filter(|sent| (sent.from, sent.to) == (from, to));
    sent.map(|sent| sent.frame.encode().len()).sum()
}

fn run(group: &mut Group, links: &mut SlowLinks, duration: Duration) {
    let end = group.now + duration;
    while group.now < end {
        links.carry(group);
        group.settle();
        group.advance(Duration::from_millis(10));
    }
}

/// At 2 Mbit/s, each workload occupies a connection for several election timeouts.
#[test]
fn large_writes_on_a_slow_link_are_sent_once_in_one_term() {
    for (server, count, size_bytes) in
        [(A, 1, 1_000_000), (B, 1, 1_000_000), (A, 100, 10_000), (B, 100, 10_000)]
    {
        let mut group = Group::led_by_a();
        let term = group.status(A).term;
        let mut links = SlowLinks::new(&mut group, 2_000, Duration::from_millis(40));
        let mut put = || group.propose(server, Group::put_of(vec![7; size_bytes]));
        let tickets: Vec<_> = (0..count).map(|_| put()).collect();
        run(&mut group, &mut links, SECOND * 10);
        assert!(tickets.iter().all(|ticket| group.is_done(*ticket)), "{server} {count}");
        assert!([A, B, C].iter().all(|id| group.status(*id).term == term && group.follows(*id, A)));
        assert!(sent_bytes(&group, A, C) < 1_100_000, "{server} {count}");
    }
}

/// The bulk connection may outlive the control connection.
#[test]
fn reconnect_does_not_repeat_entries_on_the_bulk_connection() {
    let mut group = Group::led_by_a();
    let mut links = SlowLinks::new(&mut group, 2_000, Duration::from_millis(40));
    let ticket = group.propose(A, Group::put_of(vec![7; 500_000]));
    run(&mut group, &mut links, SECOND);
    group.input(A, vec![NodeIn::Disconnected(C), NodeIn::Connected(C)]);
    run(&mut group, &mut links, SECOND * 3);
    assert!(group.is_done(ticket));
    assert!(sent_bytes(&group, A, C) < 600_000);
}

/// The follower rejects every Append behind a lost one, but only the first rejection counts.
#[test]
fn loss_on_a_slow_link_causes_one_retransmission() {
    let mut group = Group::led_by_a();
    group.isolate(C);
    group.propose(A, Group::put_of(vec![7; 100_000]));
    group.settle();
    let mut links = SlowLinks::new(&mut group, 4_000, Duration::from_millis(40));
    (0..9).for_each(|_| _ = group.propose(A, Group::put_of(vec![7; 100_000])));
    run(&mut group, &mut links, SECOND * 6);
    assert_eq!(group.progress(C).0, group.status(A).last.index.0);
    assert!(sent_bytes(&group, A, C) < 2_000_000);
}

/// Each write of a burst has its own Append, and none waits for room in the window.
#[test]
fn appends_to_a_distant_follower_take_one_round_trip() {
    let mut group = Group::led_by_a();
    let round_trip = Duration::from_millis(400);
    let mut links = SlowLinks::new(&mut group, 100_000, round_trip);
    let tickets: Vec<_> = (0..200).map(|_| group.put(A)).collect();
    run(&mut group, &mut links, round_trip + HEARTBEAT);
    assert!(tickets.iter().all(|ticket| group.is_done(*ticket)));
}

/// The messages that one call of `step` sends to one peer share a frame, up to the frame size
/// limit.
#[test]
fn oversized_batch_is_split_into_frames() {
    let mut group = Group::led_by_a();
    let value = vec![7; REQUEST_SIZE_BYTES_MAX / 2];
    let origin = |ticket| Origin { member: A, incarnation: incarnation(A), ticket: Ticket(ticket) };
    let inputs = (1..=8).map(|ticket| proposal(origin(ticket), Group::put_of(value.clone())));
    group.input_and_settle(A, inputs.collect());
    assert!((1..=8).all(|ticket| group.is_done(Ticket(ticket))));
    let sizes: Vec<usize> = group.sent.iter().map(|sent| sent.frame.encode().len()).collect();
    assert!(sizes.iter().all(|size| *size <= FRAME_SIZE_BYTES_MAX), "{sizes:?}");
    let is_full = |size: &&usize| FRAME_SIZE_BYTES_MAX / 4 < **size;
    assert!(sizes.iter().filter(is_full).count() > 3, "{sizes:?}");
}
