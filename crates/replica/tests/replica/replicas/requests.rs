//! Tests of client responses when a server is overloaded or the leader is lost.

use std::time::Duration;

use bytes::Bytes;
use kvraft_kv::{Query, RangeRequest};
use kvraft_replica::{ClientRequest, Failure, NodeIn, Outcome};

use crate::harness::{A, B, C, ReplicaGroup as Group};

/// Longer than an election plus the new leader's first commit.
const NEXT_LEADER_TIME: Duration = Duration::from_secs(10);

/// A put forwarded to a deposed leader ends as unknown when the next leader's log lacks it.
#[test]
fn put_forwarded_to_a_deposed_leader_is_unknown() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| sent.from != A);
    let ticket = group.put(B, 100);
    while group.status(B).leader == Some(A) {
        assert!(group.reply(ticket).is_none(), "the outcome is still open");
        group.rounds(1);
    }
    group.advance(NEXT_LEADER_TIME);
    let reply = group.reply(ticket);
    assert!(matches!(reply, Some(Outcome::Unknown(Failure::LeaderChanged))), "{reply:?}");
}

#[test]
fn put_forwarded_before_a_disconnect_is_unknown() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| sent.from != A);
    let ticket = group.put(B, 100);
    group.rounds(5);
    assert!(group.reply(ticket).is_none(), "the outcome is still open");
    group.input(B, NodeIn::Disconnected(A));
    group.advance(NEXT_LEADER_TIME);
    let reply = group.reply(ticket);
    assert!(matches!(reply, Some(Outcome::Unknown(_))), "{reply:?}");
}

#[test]
fn a_put_waits_for_a_leader() {
    let mut group = Group::led_by_a();
    group.stop(A);
    let is_led = |group: &Group| group.leads(B) || group.leads(C);
    while group.status(B).leader.is_some() || group.status(C).leader.is_some() {
        group.rounds(1);
    }
    let ticket = group.put(B, 100);
    while !is_led(&group) {
        group.rounds(1);
    }
    group.advance(Duration::from_millis(200));
    assert!(matches!(group.reply(ticket), Some(Outcome::Done(Ok(_)))));
}

/// A put forwarded to a leader with a full queue has no effect and fails immediately, because the
/// transport responds for the leader.
#[test]
fn put_forwarded_to_a_full_leader_fails_as_busy() {
    let mut group = Group::led_by_a();
    group.full = Some(A);
    let ticket = group.put(B, 100);
    group.rounds(5);
    let reply = group.reply(ticket);
    assert!(matches!(reply, Some(Outcome::Failed(Failure::Busy))), "{reply:?}");
    group.full = None;
    let ticket = group.put(B, 100);
    group.rounds(50);
    assert!(matches!(group.reply(ticket), Some(Outcome::Done(Ok(_)))));
}

/// Every server answers linearizable and serializable reads, and leadership is transferred on
/// request.
#[test]
fn every_server_answers_every_kind_of_request() {
    let mut group = Group::led_by_a();
    group.put(A, 100);
    group.rounds(50);
    let all = || RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        ..RangeRequest::default()
    };
    let mut asked = Vec::new();
    for id in [A, B, C] {
        for linearizable in [true, false] {
            for query in [Query::Range(all()), Query::HashKv { revision: Default::default() }] {
                let query = query.into();
                asked.push(group.request(id, ClientRequest::Query { query, linearizable }));
            }
        }
    }
    group.rounds(50);
    for ticket in asked {
        let reply = group.reply(ticket);
        assert!(matches!(reply, Some(Outcome::Answered(Ok(_)))), "{reply:?}");
    }
    for (by, to) in [(A, Some(B)), (B, None)] {
        let ticket = group.request(by, ClientRequest::Transfer { to });
        group.rounds(200);
        let reply = group.reply(ticket);
        assert!(matches!(reply, Some(Outcome::Transferred(Ok(_)))), "{reply:?}");
        let leading: Vec<_> = [A, B, C].into_iter().filter(|id| group.leads(*id)).collect();
        assert!(leading.len() == 1 && leading[0] != by, "{by} has handed over: {leading:?}");
        assert!(to.is_none_or(|to| to == leading[0]), "{leading:?}");
    }
}
