//! Tests how leader priorities move leadership.

use kvraft_base::MemberId;
use kvraft_raft::Event;
use kvraft_replica::{ClientRequest, Frame, NodeIn, NodeOptions};

use crate::harness::{A, B, C, NodeGroup as Group, SECOND};

/// A group that A leads, with these priorities for A, B and C.
fn with_priorities(priorities: [u8; 3]) -> Group {
    Group::led_by_a_with(NodeOptions::default(), |config| {
        let at = [A, B, C].iter().position(|id| *id == config.id).expect("an initial member");
        config.leader_priority = priorities[at];
    })
}

fn transfers(group: &Group) -> Vec<MemberId> {
    let target = |(_, event): &(MemberId, Event)| match event {
        Event::TransferBegun { to } => Some(*to),
        _ => None,
    };
    group.events.iter().filter_map(target).collect()
}

#[test]
fn leadership_moves_once_to_the_highest_priority() {
    for (priorities, expected) in [
        ([1, 2, 3], vec![C]),
        ([0, 1, 0], vec![B]),
        ([0, 9, 1], vec![B]),
        ([2, 2, 1], vec![]),
        ([0, 0, 0], vec![]),
    ] {
        let mut group = with_priorities(priorities);
        group.advance(SECOND * 30);
        assert_eq!(transfers(&group), expected, "{priorities:?}");
        assert!(group.leads(expected.first().copied().unwrap_or(A)), "{priorities:?}");
    }
}

#[test]
fn default_priorities_send_no_reports() {
    let mut group = Group::led_by_a();
    group.advance(SECOND * 5);
    assert!(!group.sent.iter().any(|sent| matches!(sent.frame, Frame::Priority { .. })));
}

#[test]
fn stalled_voter_does_not_receive_leadership() {
    let mut group = with_priorities([1, 2, 1]);
    group.pass = Box::new(|sent| !matches!(sent.frame, Frame::Priority { .. }));
    group.lazy.push(B);
    group.put_and_settle(A);
    group.advance(SECOND * 10);
    group.heal();
    group.advance(SECOND * 30);
    assert_eq!(transfers(&group), []);
}

/// B is ready as a follower, but loses its peers whenever it leads.
#[test]
fn failing_preferred_voter_causes_ever_fewer_elections() {
    let mut group = with_priorities([1, 2, 1]);
    for _ in 0..600 {
        if group.leads(B) {
            group.isolate(B);
            group.advance(SECOND * 4);
            group.heal();
        }
        group.advance(SECOND / 2);
    }
    let count = transfers(&group).len();
    assert!((5..=8).contains(&count), "{count} transfers in five minutes");
}

#[test]
fn last_resort_wins_an_election_only_with_the_longest_log() {
    for (is_ahead, last_resort, other) in [(false, B, C), (false, C, B), (true, B, C)] {
        let mut group = with_priorities([A, B, C].map(|id| u8::from(id != last_resort)));
        if is_ahead {
            group.isolate(other);
            group.put_and_settle(A);
        }
        group.isolate(A);
        for id in [B, C] {
            group.input(id, vec![NodeIn::Disconnected(A)]);
        }
        group.advance(SECOND / 2);
        assert!(group.leads(if is_ahead { last_resort } else { other }));
        group.advance(SECOND * 5);
        assert!(group.leads(other));
    }
}

#[test]
fn stopping_leader_avoids_the_last_resort() {
    for (priorities, expected) in [([1, 0, 1], C), ([1, 1, 0], B)] {
        let mut group = with_priorities(priorities);
        group.advance(SECOND);
        group.request(A, ClientRequest::Transfer { to: None });
        group.settle();
        assert!(group.leads(expected));
    }
}
