//! Tests when a server with an empty disk may join, and when peers detect that it lost its disk.

use std::time::Duration;

use kvraft_base::{Entry, EntryKind, Index, MemberId, Members, Position, Term};
use kvraft_raft::{Body, Change, Event, Message};
use kvraft_replica::{Fatal, Frame, NodeIn, NodeOptions};

use super::group::{A, B, C, Group, Sent};

/// A, B and C know each other's data directories. A leads.
fn met() -> Group {
    met_with(NodeOptions::default())
}

fn met_with(options: NodeOptions) -> Group {
    let mut group = Group::led_by_a(options);
    for id in [A, B, C] {
        introduce(&mut group, id, id.0, 0, false);
    }
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    group.ended = Some(Vec::new());
    group.events.clear();
    group
}

fn introduce(group: &mut Group, id: MemberId, directory: u64, founding: u64, is_new: bool) {
    let now = group.now;
    let node = group.nodes.get_mut(&id).expect("it was started");
    node.introduce(now, directory, Default::default(), founding, is_new);
}

/// Connects these pairs at both ends.
fn connect(group: &mut Group, pairs: &[(MemberId, MemberId)]) {
    for (one, other) in pairs {
        group.input(*one, vec![NodeIn::Connected(*other)]);
        group.input(*other, vec![NodeIn::Connected(*one)]);
    }
    group.settle();
}

fn three() -> Members {
    Members::new([A, B, C]).expect("three members are a cluster")
}

/// Starts a server with an empty disk.
fn start_empty(group: &mut Group, id: MemberId, directory: u64) {
    group.start(id, &three());
    introduce(group, id, directory, 0, true);
}

fn is_admitted(group: &Group, id: MemberId) -> bool {
    group.events.contains(&(id, Event::Admitted))
}

/// Three servers with empty disks are admitted as soon as all have responded.
#[test]
fn new_servers_that_meet_take_part_at_once() {
    let mut group = met();
    group.nodes.clear();
    for id in [A, B, C] {
        start_empty(&mut group, id, 10 + id.0);
    }
    group.input(A, vec![NodeIn::Connected(B)]);
    assert!(!is_admitted(&group, A), "nobody has answered");
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    assert!([A, B, C].iter().all(|id| is_admitted(&group, *id)));
}

/// Two of three servers with empty disks are a majority, but they give the third time to object.
#[test]
fn a_new_majority_waits_for_the_others_for_a_moment() {
    let mut group = met();
    group.nodes.clear();
    for id in [A, B] {
        start_empty(&mut group, id, 10 + id.0);
    }
    connect(&mut group, &[(A, B)]);
    group.advance(Duration::from_millis(1500));
    assert!(!is_admitted(&group, A) && !is_admitted(&group, B));
    group.advance(Duration::from_millis(1000));
    assert!(is_admitted(&group, A) && is_admitted(&group, B));
    group.advance(Duration::from_secs(5));
    assert!(group.nodes[&A].status().leader.is_some());
}

/// B returns with an empty disk or a newly restored backup. One peer that remembers the old disk is
/// enough to stop it.
#[test]
fn a_server_whose_disk_was_replaced_is_told_and_ends() {
    for (peer, is_empty) in [(A, true), (C, true), (A, false)] {
        let mut group = met();
        group.start(B, &three());
        introduce(&mut group, B, 99, 0, is_empty);
        connect(&mut group, &[(B, peer)]);
        let ended = group.ended.take().unwrap();
        let is_told = |it: &(MemberId, Fatal)| matches!(it, (B, Fatal::DiskReplaced { member: B, peer: by }) if *by == peer);
        assert!(ended.len() == 1 && ended.iter().all(is_told), "{ended:?}");
        assert!(!is_admitted(&group, B));
    }
}

/// Members that joined later detect a sole founder's replaced disk. If none connects, the founder
/// starts the cluster.
#[test]
fn a_lone_founder_waits_a_moment_for_who_may_know_it() {
    let options = NodeOptions { lone_founder_waits: true, ..NodeOptions::default() };
    let mut group = met_with(options);
    let start_alone = |group: &mut Group| {
        group.insert(A, &Members::new([A]).expect("one member is a cluster"));
        introduce(group, A, 99, 0, true);
    };
    start_alone(&mut group);
    connect(&mut group, &[(B, A)]);
    let ended = group.ended.take().unwrap();
    assert!(matches!(ended[..], [(A, Fatal::DiskReplaced { member: A, peer: B })]), "{ended:?}");
    group.pass = Box::new(|sent| sent.to != A);
    start_alone(&mut group);
    group.advance(Duration::from_millis(1900));
    assert!(!group.follows(A, A), "somebody may come");
    group.advance(Duration::from_millis(200));
    assert!(group.follows(A, A));
}

/// A peer that has never met B is not enough, because the absent peer may know it.
#[test]
fn a_server_with_an_empty_disk_waits_for_who_may_know_it() {
    let mut group = met();
    group.pass = Box::new(|sent| sent.from != A && sent.to != A);
    introduce(&mut group, C, C.0, 0, false);
    start_empty(&mut group, B, 99);
    connect(&mut group, &[(B, C)]);
    group.advance(Duration::from_secs(30));
    assert!(!is_admitted(&group, B));
    let is_said = |(id, event): &(MemberId, Event)| {
        *id == B && *event == Event::AdmissionAwaited { silent: vec![A] }
    };
    assert!(group.events.iter().any(is_said), "whom it waits for is said");
    group.pass = Box::new(|_| true);
    connect(&mut group, &[(A, B)]);
    assert_eq!(group.ended.unwrap().len(), 1);
}

/// B returns with an older copy of its disk. The leader detects this from what B acknowledged.
#[test]
fn a_server_with_an_older_disk_is_told_and_ends() {
    let mut group = met();
    group.put(A);
    group.settle();
    group.advance(Duration::from_millis(200));
    group.start(B, &three());
    introduce(&mut group, B, B.0, 0, false);
    group.input(B, vec![NodeIn::Connected(A)]);
    group.settle();
    let ended = group.ended.take().unwrap();
    assert!(matches!(ended[..], [(B, Fatal::DiskOlder { peer: A, .. })]), "{ended:?}");
}

/// C acknowledged an entry that a later leader replaces with one from an earlier term. Its log now
/// ends before the position that A remembers, although its disk is intact.
#[test]
fn a_server_whose_log_was_replaced_goes_on() {
    let mut group = met();
    let prev = group.nodes[&C].status().last;
    let append = |from, leads: u64, written: u64| {
        let entry =
            Entry::new(Term(written), prev.index.next(), EntryKind::Noop, Default::default());
        let body = Body::Append { prev, commit: Index::ZERO, entries: vec![entry] };
        let message = Message { from, to: C, term: Term(leads), body };
        vec![NodeIn::Frame { from, frame: Frame::Raft(vec![message]).encode() }]
    };
    group.input(C, append(A, 8, 8));
    group.settle();
    group.input(C, append(B, 9, prev.term.0));
    group.settle();
    assert_eq!(group.nodes[&C].status().last, Position::new(prev.term, prev.index.next()));
    connect(&mut group, &[(A, C)]);
    let confirms = |sent: &Sent| match &sent.frame {
        Frame::Greeting(greeting) => sent.to == C && greeting.confirmed.term == Term(8),
        _ => false,
    };
    assert!(group.said.iter().any(confirms), "A remembers");
    assert!(group.ended.unwrap().is_empty());
}

/// The leader was started on an older copy of its disk. C, which has committed more, detects this
/// from the leader's log. A peer that has not sent a greeting may belong to another cluster.
#[test]
fn a_server_that_has_committed_more_than_the_leader_ends() {
    let mut group = met();
    let commit = group.nodes[&C].status().commit;
    assert!(Index::ZERO < commit);
    let body = Body::Append {
        prev: Position::new(Term(9), commit),
        commit: Index::ZERO,
        entries: Vec::new(),
    };
    let message = Message { from: A, to: C, term: Term(9), body };
    let append = || {
        let frame = Frame::Raft(vec![message.clone()]).encode();
        vec![NodeIn::Frame { from: A, frame }]
    };
    group.input(C, vec![NodeIn::Disconnected(A), NodeIn::Connected(A)]);
    group.input(C, append());
    assert!(group.ended.as_ref().unwrap().is_empty(), "A has not greeted again");
    group.settle();
    group.input(C, append());
    let ended = group.ended.take().unwrap();
    let [(C, Fatal::OthersOlder { leader: A, commit: known, .. })] = ended[..] else {
        panic!("{ended:?}")
    };
    assert_eq!(known, commit);
}

/// C was removed and returns with an empty disk. It keeps sending greetings, which must not cause
/// disk writes on the others.
#[test]
fn greetings_of_a_removed_server_are_not_written_down() {
    let mut group = met();
    group.change(A, vec![Change::Remove { id: C }]);
    group.settle();
    group.advance(Duration::from_secs(3));
    start_empty(&mut group, C, 99);
    // The others have forgotten C, as they do when they meet a peer after its removal.
    introduce(&mut group, A, A.0, 0, false);
    introduce(&mut group, B, B.0, 0, false);
    group.noted.clear();
    group.said.clear();
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    group.advance(Duration::from_secs(5));
    let greets = |sent: &&Sent| sent.from == C && matches!(sent.frame, Frame::Greeting(_));
    assert!(20 < group.said.iter().filter(greets).count(), "C does not give up");
    group.noted.retain(|id| *id != C);
    group.noted.sort();
    assert_eq!(group.noted, [A, B], "they have met each other");
}

/// B and C were removed and return with empty disks. They would be a majority of the initial
/// members, but A's greeting shows that it is not new.
#[test]
fn removed_servers_with_empty_disks_begin_no_other_cluster() {
    let mut group = met();
    group.change(A, vec![Change::Remove { id: B }, Change::Remove { id: C }]);
    group.settle();
    group.advance(Duration::from_secs(3));
    assert_eq!(group.members(A), "(1)");
    // A has forgotten their disks.
    introduce(&mut group, A, A.0, 0, false);
    for id in [B, C] {
        start_empty(&mut group, id, 90 + id.0);
    }
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    group.advance(Duration::from_secs(30));
    assert!(!is_admitted(&group, B) && !is_admitted(&group, C));
}

/// Two clusters founded separately with the same ids do not mix, even if one has a leader in the
/// other's terms.
#[test]
fn servers_of_another_beginning_are_not_listened_to() {
    let mut group = met();
    for (id, founding) in [(A, 7), (B, 7), (C, 8)] {
        introduce(&mut group, id, id.0, founding, false);
    }
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    let strangers =
        |event: &Event| matches!(event, Event::StrangerMet { is_other_state: true, .. });
    let told: Vec<_> =
        group.events.iter().filter(|(_, it)| strangers(it)).map(|(id, _)| *id).collect();
    assert_eq!(told.len(), 4, "both sides say so: {told:?}");
    let before = group.nodes[&C].status().last;
    let ticket = group.put(A);
    group.settle();
    group.advance(Duration::from_secs(5));
    assert!(group.is_done(A, ticket));
    assert_eq!(group.nodes[&C].status().last, before);
    assert!(group.follows(B, A) && !group.follows(C, A));
}
