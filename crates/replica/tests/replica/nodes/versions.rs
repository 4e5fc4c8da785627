//! Tests when a leader raises the cluster version, and which responses it ignores.

use std::time::Duration;

use kvraft_base::{EntryKind, Index, MemberId, MemberInfo};
use kvraft_kv::{Command, Request, Versions};
use kvraft_raft::Change;
use kvraft_replica::{Frame, NodeIn, NodeOptions, Round};

use crate::harness::{A, B, C, NodeGroup as Group, frame_from, incarnation};

const OLD: Versions = Versions { oldest: 1, newest: 1 };
const NEW: Versions = Versions { oldest: 1, newest: 2 };
const INTERVAL: Duration = Duration::from_secs(2);

/// A leads, and every server's state has version 1.
fn group(known: impl Fn(MemberId) -> Versions) -> Group {
    Group::led_by_a_of(NodeOptions::default(), |_| {}, |id| (known(id), 1))
}

/// The versions that A's log raises the cluster to.
fn raises(group: &Group) -> Vec<u32> {
    let of_a = group.written.range((A, Index::ZERO)..(B, Index::ZERO));
    let commands = of_a.filter(|(_, entry)| entry.kind == EntryKind::Command);
    let decoded = commands.filter_map(|(_, entry)| Command::decode(entry.payload.clone()).ok());
    decoded
        .filter_map(|command| match command.request {
            Request::RaiseVersion { version } => Some(version),
            _ => None,
        })
        .collect()
}

#[test]
fn version_supported_by_all_is_raised_once() {
    let mut group = group(|_| NEW);
    group.advance(INTERVAL);
    assert_eq!(raises(&group), [2]);
    group.sent.clear();
    group.advance(INTERVAL * 3);
    assert_eq!(raises(&group), [2]);
    let asks = |frame: &Frame| matches!(frame, Frame::VersionsWanted { .. });
    assert!(!group.sent.iter().any(|sent| asks(&sent.frame)), "nothing is left to raise");
}

#[test]
fn one_old_or_silent_member_blocks_the_raise() {
    let mut mixed = group(|id| if id == C { OLD } else { NEW });
    mixed.advance(INTERVAL * 3);
    assert_eq!(raises(&mixed), [0; 0]);
    let mut silent = group(|_| NEW);
    silent.pass =
        Box::new(|sent| !(sent.from == C && matches!(sent.frame, Frame::Versions { .. })));
    silent.advance(INTERVAL * 3);
    assert_eq!(raises(&silent), [0; 0]);
    silent.heal();
    silent.advance(INTERVAL);
    assert_eq!(raises(&silent), [2]);
}

/// A new cluster does not wait for a member that was never started, but does for one that has
/// connected before.
#[test]
fn member_that_never_connected_does_not_block_the_raise() {
    for (has_come, raised) in [(false, vec![2]), (true, vec![])] {
        let mut group = group(|_| NEW);
        group.isolate(C);
        group.introduce(A, 1, 0, false);
        group.input(A, vec![NodeIn::Connected(B)]);
        if has_come {
            group.input(A, vec![NodeIn::Connected(C), NodeIn::Disconnected(C)]);
        }
        group.advance(INTERVAL * 3);
        assert_eq!(raises(&group), raised);
    }
}

/// A leads a new cluster, and has a connection to B only.
fn new_cluster(known: impl Fn(MemberId) -> Versions) -> Group {
    let mut group = group(known);
    group.introduce(A, 1, 0, false);
    group.input(A, vec![NodeIn::Connected(B)]);
    group
}

#[test]
fn new_cluster_waits_for_an_added_member_that_has_not_started() {
    let mut group = new_cluster(|_| NEW);
    let id = MemberId(4);
    let info = MemberInfo::default();
    let promote = false;
    group.change(A, vec![Change::AddLearner { id, info, promote }]);
    group.advance(INTERVAL * 3);
    assert!(group.nodes[&A].raft().members().contains(id));
    assert_eq!(raises(&group), [0; 0]);
}

#[test]
fn founder_that_reports_an_old_build_counts_before_its_greeting() {
    let mut group = new_cluster(|id| if id == C { OLD } else { NEW });
    group.advance(INTERVAL * 3);
    assert_eq!(raises(&group), [0; 0]);
}

#[test]
fn only_silent_members_are_polled_again() {
    let mut group = group(|_| NEW);
    group.pass = Box::new(|sent| !(sent.from == C && matches!(sent.frame, Frame::Versions { .. })));
    group.advance(INTERVAL / 2);
    group.sent.clear();
    group.heal();
    group.advance(INTERVAL / 5);
    assert_eq!(raises(&group), [2]);
    let asked = group.sent.iter().filter_map(|sent| match sent.frame {
        Frame::VersionsWanted { round } => Some((sent.to, round.number)),
        _ => None,
    });
    assert_eq!(asked.collect::<Vec<_>>(), [(C, 1)]);
}

#[test]
fn silent_learner_blocks_the_raise() {
    let mut group = group(|_| NEW);
    let id = MemberId(4);
    let info = MemberInfo::default();
    let promote = false;
    group.change(A, vec![Change::AddLearner { id, info, promote }]);
    group.advance(INTERVAL * 3);
    assert_eq!(raises(&group), [0; 0], "the learner has not responded");
}

/// After it removes itself, a leader with an older build leads briefly as a non-member. Its own
/// supported versions still count.
#[test]
fn removed_leader_raises_only_to_its_own_version() {
    let mut group = group(|_| NEW);
    group.pass = Box::new(|sent| !matches!(sent.frame, Frame::Versions { .. }));
    group.advance(INTERVAL);
    group.pass = Box::new(|_| false);
    group.change(A, vec![Change::Remove { id: A }]);
    assert_eq!(group.members(A), "(2 3)");
    let round = Round { incarnation: incarnation(A), number: 1 };
    let versions = Versions { newest: NEW.newest + 1, ..NEW };
    let answer = Frame::Versions { round, versions }.encode();
    let inbox = [B, C].map(|from| NodeIn::Frame { from, frame: answer.clone() });
    group.input(A, inbox.into());
    assert_eq!(raises(&group), [NEW.newest]);
}

/// The leader ignores a version response from another round or incarnation, or from a connection
/// that has since closed, because the member may run a different build by now.
#[test]
fn answer_counts_in_its_round_and_on_its_connection() {
    let mut group = group(|_| NEW);
    group.pass = Box::new(|sent| !matches!(sent.frame, Frame::Versions { .. }));
    group.advance(INTERVAL);
    let answer = |from: MemberId, incarnation: u64, number: u64| {
        let round = Round { incarnation, number };
        frame_from(from, &Frame::Versions { round, versions: NEW })
    };
    let life = incarnation(A);
    let round = 1;
    let lost = [answer(B, life, round), answer(C, life, round), NodeIn::Disconnected(C)];
    for inbox in [
        vec![answer(B, life, round), answer(C, life, round + 1)],
        vec![answer(C, life, round - 1), answer(C, life - 1, round)],
        lost.into(),
    ] {
        group.input(A, inbox);
        assert_eq!(raises(&group), [0; 0]);
    }
    group.input(A, vec![answer(C, life, round)]);
    assert_eq!(raises(&group), [2]);
}
