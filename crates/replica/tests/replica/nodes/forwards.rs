//! Tests the responses to a follower's clients when the leader rejects a request, steps down,
//! changes or fails.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{MemberId, Ticket, limits::ENTRY_SIZE_BYTES_MAX};
use kvraft_kv::{Command, Origin, Query, RangeRequest, VERSION_RESENDS, Versions};
use kvraft_raft::Change;
use kvraft_replica::{
    Attempt, ClientRequest, Failure, ForwardRefusal, Frame, NodeIn, NodeOptions, NotSent,
};

use crate::harness::{A, B, C, NodeGroup as Group, SECOND, Sent, frame_from, incarnation};

fn attempts(group: &Group) -> Vec<(MemberId, Attempt)> {
    let attempt = |sent: &Sent| match (sent.from, &sent.frame) {
        (B, Frame::Forward { attempt, .. }) => Some((sent.to, *attempt)),
        _ => None,
    };
    group.sent.iter().filter_map(attempt).collect()
}

/// A cluster whose version does not allow resends.
fn earlier_cluster() -> Group {
    let versions = Versions { oldest: 1, newest: VERSION_RESENDS - 1 };
    Group::led_by_a_of(NodeOptions::default(), |_| {}, |_| (versions, versions.newest))
}

/// The forwarding server reports an overloaded leader as busy, not as a leader change.
#[test]
fn overloaded_leader_rejects_a_forward_as_busy() {
    let mut group =
        Group::led_by_a_with(NodeOptions { unapplied_count_max: 2, ..Default::default() }, |_| {});
    group.lazy = vec![A];
    (0..3).for_each(|_| group.assert_put_succeeds(B));
    let late = group.put_and_settle(B);
    assert_eq!(group.failure(late), Some(Failure::Busy));
}

/// A server with a stalled disk could not respond, so it rejects requests immediately and the
/// client can try another.
#[test]
fn server_with_a_stalled_disk_rejects_requests() {
    let mut group = Group::led_by_a();
    group.hung = vec![B];
    let early = group.put_and_settle(B);
    group.advance(SECOND * 2);
    let late = group.put(B);
    let query = Query::Range(RangeRequest::default()).into();
    let read = group.request(B, ClientRequest::Query { query, linearizable: true });
    group.settle();
    assert_eq!(group.failure(late), Some(Failure::Stalled));
    assert_eq!(group.failure(read), Some(Failure::Stalled));
    assert_eq!(attempts(&group).len(), 1);
    // The disk recovers.
    group.hung.clear();
    group.put_and_settle(A);
    let late = group.put_and_settle(B);
    assert!(group.is_done(early) && group.is_done(late));
}

/// A leader that steps down while still connected immediately notifies the servers whose commands
/// it appended. The outcome is unknown, unless the next leader decides it soon.
#[test]
fn deposed_leader_reports_lost_forwards() {
    let mut group = earlier_cluster();
    group.pass = Box::new(|sent| !sent.is_raft());
    let ticket = group.put_and_settle(B);
    assert!(group.reply(ticket).is_none());
    group.advance(SECOND);
    assert!(!group.leads(A), "A has lost its quorum");
    assert!(group.follows(B, A), "B has not noticed anything itself");
    assert!(group.reply(ticket).is_none(), "{:?}", group.reply(ticket));
    group.advance(SECOND * 2);
    assert!(group.is_unknown(ticket), "{:?}", group.reply(ticket));
}

/// The next leader's log ends before the last two writes.
#[test]
fn deposed_leader_forwards_all_its_writes_once_a_later_term_commits() {
    let mut group = Group::led_by_a();
    group.isolate(A);
    let tickets = [A; 3].map(|id| group.put_and_settle(id));
    group.advance(SECOND * 3);
    group.heal();
    group.advance(SECOND);
    assert_eq!(tickets.map(|it| group.is_done(it)), [true; 3]);
}

/// A server that sees a new term abandons its forwarded commands, even if the old leader is still
/// connected but silent.
#[test]
fn leader_change_ends_a_forward_as_unknown() {
    let mut group = earlier_cluster();
    group.pass = Box::new(|sent| sent.from != A);
    let ticket = group.put_and_settle(B);
    group.advance(SECOND * 3);
    assert!(group.leads(B) || group.follows(B, C), "{:?}", group.status(B));
    assert!(group.is_unknown(ticket), "{:?}", group.reply(ticket));
}

/// The old leader replicated the command before it failed. The next leader commits it, and the
/// client gets a success.
#[test]
fn forward_committed_by_the_next_leader_succeeds() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !(sent.to == A && sent.is_raft()));
    let ticket = group.put_and_settle(B);
    assert!(!group.is_done(ticket));
    group.isolate(A);
    group.input(B, vec![NodeIn::Disconnected(A)]);
    group.input(C, vec![NodeIn::Disconnected(A)]);
    group.advance(SECOND * 3);
    assert!(group.is_done(ticket));
    assert!(group.reply(ticket).is_none(), "{:?}", group.reply(ticket));
}

/// A command rejected by a former leader was never appended. It is forwarded to the next leader
/// with a new attempt number, and applied once.
#[test]
fn a_refused_command_waits_for_the_next_leader() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !sent.is_raft());
    group.advance(SECOND);
    assert!(!group.leads(A) && group.follows(B, A));
    let ticket = group.put_and_settle(B);
    assert!(group.reply(ticket).is_none(), "{:?}", group.reply(ticket));
    group.heal();
    group.advance(SECOND * 3);
    assert!(group.is_done(ticket));
    assert!(group.reply(ticket).is_none());
    let attempts = attempts(&group);
    let numbers: Vec<u64> = attempts.iter().map(|(_, attempt)| attempt.number).collect();
    assert!(numbers.is_sorted_by(|a, b| a < b), "{attempts:?}");
}

/// A command above the entry size limit is rejected immediately, on both leader and follower.
#[test]
fn command_above_the_entry_limit_is_rejected() {
    let mut group = Group::led_by_a();
    let empty = Command::new(Origin::default(), 0, Group::put_of("")).encode().len();
    let longest = vec![7; ENTRY_SIZE_BYTES_MAX - empty];
    for id in [A, B] {
        let ticket = group.propose(id, Group::put_of(longest.clone()));
        group.settle();
        assert!(group.is_done(ticket), "{:?}", group.reply(ticket));
        let longer = [longest.as_slice(), &[7]].concat();
        let ticket = group.propose(id, Group::put_of(longer));
        assert_eq!(group.failure(ticket), Some(Failure::TooLarge));
    }
}

#[test]
fn a_refused_command_is_not_repeated_at_once() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !sent.is_raft());
    group.advance(SECOND);
    assert!(!group.leads(A) && group.follows(B, A));
    group.put_and_settle(B);
    for _ in 0..10 {
        group.input_and_settle(B, Vec::new());
    }
    assert_eq!(attempts(&group).len(), 1);
    group.advance(Duration::from_millis(100));
    assert_eq!(attempts(&group).len(), 2);
}

/// A cancelled request is removed from wherever it waits: the node or the state machine.
#[test]
fn a_cancelled_request_is_forgotten() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !sent.is_raft());
    let ticket = group.put(B);
    group.input(B, vec![NodeIn::Cancel(ticket)]);
    assert_eq!((group.nodes[&B].waiting_count(), group.cancelled.len()), (0, 0));
    let answered = Ticket(ticket.0 + 1);
    group.input(B, vec![NodeIn::Cancel(answered)]);
    assert_eq!(group.cancelled, [(B, answered)], "the cancellation reaches the machine");
}

#[test]
fn response_to_another_attempt_is_ignored() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| sent.from != A);
    let ticket = group.put_and_settle(B);
    let (_, attempt) = attempts(&group)[0];
    assert_eq!((attempt.incarnation, attempt.ticket), (incarnation(B), ticket));
    let reason = ForwardRefusal::Busy;
    let strange = [
        Attempt { incarnation: attempt.incarnation + 1, ..attempt },
        Attempt { number: attempt.number + 1, ..attempt },
        Attempt { ticket: ticket.next(), ..attempt },
    ];
    for attempt in strange {
        for frame in [Frame::ForwardRefused { attempt, reason }, Frame::ForwardLost { attempt }] {
            group.input(B, vec![frame_from(A, &frame)]);
        }
    }
    let frame = Frame::ForwardRefused { attempt, reason }.encode();
    group.input(B, vec![NodeIn::Frame { from: C, frame: frame.clone() }]);
    assert!(group.reply(ticket).is_none(), "only the leader can refuse it");
    group.input(B, vec![NodeIn::Frame { from: A, frame }]);
    assert_eq!(group.failure(ticket), Some(Failure::Busy));
}

/// A command that could not be sent fails as busy if the queue was full, and is retried if the
/// connection was closed.
#[test]
fn an_undelivered_command_has_had_no_effect() {
    let mut group = Group::led_by_a();
    let tickets = [NotSent::Full, NotSent::Closed].map(|error| {
        group.send_error = Some(error);
        group.put(B)
    });
    group.send_error = None;
    group.settle();
    assert_eq!(group.failure(tickets[0]), Some(Failure::Busy));
    assert!(group.reply(tickets[1]).is_none());
    group.advance(Duration::from_millis(50));
    assert!(group.is_done(tickets[1]) && !group.is_done(tickets[0]));
}

#[test]
fn a_parked_command_is_forwarded_as_soon_as_the_leader_reconnects() {
    let mut group = Group::led_by_a();
    group.send_error = Some(NotSent::Closed);
    let ticket = group.put(B);
    group.settle();
    group.send_error = None;
    assert!(group.reply(ticket).is_none());
    group.input_and_settle(B, vec![NodeIn::Connected(A)]);
    assert!(group.is_done(ticket));
}

/// If no leader is elected, a waiting request times out as a definite failure.
#[test]
fn a_parked_request_ends_as_failed() {
    let parked_time_max = Duration::from_secs(4);
    let mut group =
        Group::led_by_a_with(NodeOptions { parked_time_max, ..Default::default() }, |_| {});
    group.pass = Box::new(|_| false);
    group.input(B, vec![NodeIn::Disconnected(A), NodeIn::Disconnected(C)]);
    group.advance(SECOND);
    let ticket = group.put(B);
    group.advance(parked_time_max - Duration::from_millis(1));
    assert!(group.reply(ticket).is_none());
    group.advance(Duration::from_millis(40));
    assert_eq!(group.failure(ticket), Some(Failure::NoLeader));
    assert_eq!(group.nodes[&B].waiting_count(), 0);
}

/// A leader that drops a forwarded request because its inbox is full still sends a rejection.
#[test]
fn only_dropped_forwards_get_a_refusal() {
    let attempt = Attempt { incarnation: 1, ticket: Ticket(2), number: 3 };
    let forward =
        Frame::Forward { attempt, scope: None, command: Bytes::from_static(b"c") }.encode();
    let change = Frame::ForwardChange { attempt, changes: vec![Change::Remove { id: A }] }.encode();
    for dropped in [&forward, &change] {
        let answer = Frame::answer_to_dropped(dropped).unwrap();
        let reason = ForwardRefusal::Busy;
        assert_eq!(Frame::decode(answer).unwrap(), Frame::ForwardRefused { attempt, reason });
    }
    let lost = Frame::ForwardLost { attempt }.encode();
    assert_eq!(Frame::answer_to_dropped(&lost), None);
    assert_eq!(Frame::answer_to_dropped(&forward.slice(..4)), None);
}
