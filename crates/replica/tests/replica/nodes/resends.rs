//! Tests that a forwarded command takes effect exactly once. `is_done` fails on a second time.

use kvraft_base::{MemberId, Ticket};
use kvraft_replica::{ForwardRefusal, Frame, NodeIn, NotSent};

use crate::harness::{A, B, C, NodeGroup as Group, SECOND, Sent, frame_from};

fn is_forward(sent: &Sent) -> bool {
    matches!(sent.frame, Frame::Forward { .. })
}

fn forwards(group: &Group) -> Vec<Frame> {
    group.sent.iter().filter(|sent| is_forward(sent)).map(|sent| sent.frame.clone()).collect()
}

fn reconnect(group: &mut Group, peer: MemberId) {
    group.input_and_settle(B, vec![NodeIn::Disconnected(peer), NodeIn::Connected(peer)]);
}

/// Lets A append a command of B, without B learning of it.
fn append_unnoticed(group: &mut Group) -> Ticket {
    group.pass = Box::new(|sent| sent.to != B);
    group.put_and_settle(B)
}

#[track_caller]
fn assert_succeeds_once(group: &mut Group, ticket: Ticket) {
    group.heal();
    group.advance(SECOND * 4);
    assert!(group.is_done(ticket) && group.reply(ticket).is_none(), "{:?}", group.reply(ticket));
}

#[test]
fn command_that_a_connection_lost_is_resent() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !is_forward(sent));
    let ticket = group.put_and_settle(B);
    group.heal();
    reconnect(&mut group, A);
    assert!(group.is_done(ticket));
}

#[test]
fn leader_drops_the_copy_of_an_appended_command() {
    let mut group = Group::led_by_a();
    let ticket = append_unnoticed(&mut group);
    reconnect(&mut group, A);
    assert_eq!(forwards(&group).len(), 2);
    assert_succeeds_once(&mut group, ticket);
}

#[test]
fn leader_drops_a_copy_that_arrives_after_later_commands() {
    let mut group = Group::led_by_a();
    let ticket = group.put_and_settle(B);
    group.assert_put_succeeds(B);
    let copy = frame_from(B, &forwards(&group)[0]);
    group.input_and_settle(A, vec![copy]);
    assert_succeeds_once(&mut group, ticket);
}

#[test]
fn rejected_copy_does_not_fail_an_appended_command() {
    let mut group = Group::led_by_a();
    let ticket = append_unnoticed(&mut group);
    reconnect(&mut group, A);
    let attempt = forwards(&group)[0].attempt().unwrap();
    for reason in [ForwardRefusal::Busy, ForwardRefusal::NotLeader { leader: None }] {
        group.input_and_settle(B, vec![frame_from(A, &Frame::ForwardRefused { attempt, reason })]);
    }
    assert_succeeds_once(&mut group, ticket);
}

#[test]
fn unsent_copy_is_sent_again() {
    for error in [NotSent::Full, NotSent::Closed] {
        let mut group = Group::led_by_a();
        group.pass = Box::new(|sent| !is_forward(sent));
        let ticket = group.put_and_settle(B);
        group.send_error = Some(error);
        reconnect(&mut group, A);
        group.send_error = None;
        assert_succeeds_once(&mut group, ticket);
    }
}

#[test]
fn command_that_the_old_leader_lost_goes_to_the_next() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| sent.from != A);
    let ticket = group.put_and_settle(B);
    group.advance(SECOND * 3);
    assert!(group.is_done(ticket));
    assert_succeeds_once(&mut group, ticket);
}

/// The command is committed, but B learns of the next term before it applies the entry.
#[test]
fn command_of_an_earlier_term_is_not_resent_before_it_is_applied() {
    let mut group = Group::led_by_a();
    let ticket = append_unnoticed(&mut group);
    group.isolate(A);
    group.advance(SECOND * 3);
    assert!(group.follows(B, C));
    assert_eq!(forwards(&group).len(), 1);
    assert_succeeds_once(&mut group, ticket);
}

#[test]
fn leader_rejects_a_command_for_another_term() {
    let mut group = Group::led_by_a();
    group.pass = Box::new(|sent| !is_forward(sent));
    let ticket = group.put_and_settle(B);
    let late = frame_from(B, &forwards(&group)[0]);
    group.isolate(A);
    group.advance(SECOND * 3);
    assert!(group.is_done(ticket));
    let leader = if group.leads(B) { B } else { C };
    group.input_and_settle(leader, vec![late]);
    assert_succeeds_once(&mut group, ticket);
}
