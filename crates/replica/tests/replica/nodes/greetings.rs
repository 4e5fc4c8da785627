//! Tests when a server with an empty disk may join, and when peers detect that it lost its disk.

use std::time::Duration;

use kvraft_base::{Entry, EntryKind, Index, MemberId, Members, Position, Term};
use kvraft_raft::{Body, Change, Event, Message};
use kvraft_replica::{Fatal, Frame, NodeIn, NodeOptions};

use crate::harness::{A, B, C, D, NodeGroup as Group, Sent, founders, frame_from};

/// A group in which A leads, and A, B and C know each other's data directories.
fn greeted_group() -> Group {
    met_with(NodeOptions::default())
}

fn met_with(options: NodeOptions) -> Group {
    let mut group = Group::led_by_a_with(options, |_| {});
    for id in [A, B, C] {
        group.introduce(id, id.0, 0, false);
    }
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    group.ended = Some(Vec::new());
    group.events.clear();
    group
}

/// Connects these pairs at both ends.
fn connect(group: &mut Group, pairs: &[(MemberId, MemberId)]) {
    for (one, other) in pairs {
        group.input(*one, vec![NodeIn::Connected(*other)]);
        group.input(*other, vec![NodeIn::Connected(*one)]);
    }
    group.settle();
}

fn start_empty(group: &mut Group, id: MemberId, directory: u64) {
    group.start(id, &founders());
    group.introduce(id, directory, 0, true);
}

fn is_admitted(group: &Group, id: MemberId) -> bool {
    group.events.contains(&(id, Event::Admitted))
}

#[test]
fn new_servers_are_admitted_once_all_respond() {
    let mut group = greeted_group();
    group.nodes.clear();
    for id in [A, B, C] {
        start_empty(&mut group, id, 10 + id.0);
    }
    group.input(A, vec![NodeIn::Connected(B)]);
    assert!(!is_admitted(&group, A), "no peer has responded");
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    assert!([A, B, C].iter().all(|id| is_admitted(&group, *id)));
}

/// Two of three servers with empty disks are a majority, but they wait in case the third reports an
/// existing cluster.
#[test]
fn new_majority_is_admitted_after_a_delay_with_etcds_rule() {
    let mut group = met_with(NodeOptions { founds_with_majority: true, ..NodeOptions::default() });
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
    assert!(group.status(A).leader.is_some());
}

fn empty_with_auto_rejoin(ids: &[MemberId]) -> Group {
    let founds_with_majority = true;
    empty_with(NodeOptions { auto_rejoin: true, founds_with_majority, ..Default::default() }, ids)
}

fn empty_with(options: NodeOptions, ids: &[MemberId]) -> Group {
    let mut group = met_with(options);
    group.nodes.clear();
    for id in ids {
        start_empty(&mut group, *id, 10 + id.0);
    }
    group
}

#[test]
fn cluster_is_founded_only_with_all_initial_members_by_default_and_with_auto_rejoin() {
    for mut group in [empty_with(NodeOptions::default(), &[A, B]), empty_with_auto_rejoin(&[A, B])]
    {
        connect(&mut group, &[(A, B)]);
        group.advance(Duration::from_secs(60));
        assert!(!is_admitted(&group, A) && !is_admitted(&group, B), "C may have data");
        assert!(group.events.contains(&(A, Event::AdmissionAwaited { silent: vec![C] })));
        start_empty(&mut group, C, 13);
        connect(&mut group, &[(A, C), (B, C)]);
        group.advance(Duration::from_secs(5));
        assert!([A, B, C].iter().all(|id| is_admitted(&group, *id)));
        assert!(group.status(C).leader.is_some());
    }
}

/// C starts last, so the others elect a leader while its delay still runs.
#[test]
fn cluster_tolerates_the_loss_of_its_first_leader_at_once() {
    let options = NodeOptions { founding_delay: Duration::from_secs(30), ..NodeOptions::default() };
    let mut group = empty_with(options, &[A, B]);
    connect(&mut group, &[(A, B)]);
    group.advance(Duration::from_secs(30));
    start_empty(&mut group, C, 13);
    // C learns that the others are empty, and nothing of their election.
    group.pass = Box::new(|sent| {
        sent.to != C || matches!(&sent.frame, Frame::DiskIdentity(greeting) if greeting.is_new)
    });
    connect(&mut group, &[(A, C), (B, C)]);
    group.advance(Duration::from_secs(5));
    let (leader, survivor) = if group.leads(A) { (A, B) } else { (B, A) };
    assert!(group.leads(leader) && !is_admitted(&group, C));
    group.isolate(leader);
    group.input(C, vec![NodeIn::Disconnected(leader)]);
    group.advance(Duration::from_secs(10));
    assert!(group.leads(survivor) || group.leads(C));
}

/// The cluster has grown, and all initial members have lost their disks. The later member has never
/// met A.
#[test]
fn empty_initial_members_found_no_cluster_after_a_later_member_has_connected() {
    let options = NodeOptions { founding_delay: Duration::from_secs(2), ..NodeOptions::default() };
    let mut group = empty_with(options, &[A, B, C]);
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    group.advance(Duration::from_secs(1));
    group.start(D, &founders());
    group.introduce(D, 14, 0, false);
    connect(&mut group, &[(A, D), (B, D), (C, D)]);
    group.advance(Duration::from_secs(60));
    assert!(![A, B, C].iter().any(|id| is_admitted(&group, *id)));
    assert!(!group.noted.contains(&D), "the empty disks must not be recorded");
}

#[test]
fn auto_rejoin_founds_no_cluster_if_a_later_member_connects() {
    let mut group = empty_with_auto_rejoin(&[A, B, C]);
    let later = MemberId(4);
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    group.start(later, &founders());
    group.introduce(later, 14, 7, false);
    connect(&mut group, &[(A, later)]);
    let ended = group.ended.take().unwrap();
    assert!(matches!(ended[..], [(A, Fatal::DiskReplaced { member: A, .. })]), "{ended:?}");
    assert!(!group.noted.contains(&later), "the empty disk must not be recorded");
    for id in [B, C] {
        group.input(id, vec![NodeIn::Disconnected(A)]);
    }
    group.advance(Duration::from_secs(60));
    assert!(![A, B, C].iter().any(|id| is_admitted(&group, *id)));
}

/// The fifth member never starts.
#[test]
fn auto_rejoin_admits_a_late_founder_before_the_cluster_has_a_founding_id() {
    let mut group = empty_with_auto_rejoin(&[]);
    let members = Members::new((1..=5).map(MemberId)).unwrap();
    for id in [A, B, C] {
        group.start(id, &members);
        group.introduce(id, id.0, 0, false);
    }
    group.advance(Duration::from_secs(5));
    group.insert(D, &members);
    group.introduce(D, D.0, 0, true);
    connect(&mut group, &[(A, D), (B, D), (C, D)]);
    group.advance(Duration::from_secs(5));
    assert!(is_admitted(&group, D));
}

fn recreate_volume(group: &mut Group, id: MemberId) {
    for peer in [A, B, C].into_iter().filter(|peer| *peer != id) {
        group.input(peer, vec![NodeIn::Disconnected(id)]);
    }
    start_empty(group, id, 20 + id.0);
}

#[test]
fn first_start_completes_after_one_volume_is_recreated() {
    let all = [(A, B), (A, C), (B, C)];
    for (started, pairs) in [(&[A, B][..], &all[..1]), (&[A, B, C][..], &all[..])] {
        let mut group = empty_with_auto_rejoin(started);
        connect(&mut group, pairs);
        recreate_volume(&mut group, B);
        if !started.contains(&C) {
            start_empty(&mut group, C, 13);
        }
        connect(&mut group, &all);
        group.advance(Duration::from_secs(8));
        assert!([A, B, C].iter().all(|id| is_admitted(&group, *id)), "{:?}", group.ended);
        assert!(group.status(B).leader.is_some());
    }
}

/// B and C may have elected a leader without A, and their volumes may be only unmounted.
#[test]
fn first_start_stays_blocked_after_a_majority_of_volumes_is_recreated() {
    let mut group = empty_with_auto_rejoin(&[A, B, C]);
    let all = [(A, B), (A, C), (B, C)];
    connect(&mut group, &all);
    recreate_volume(&mut group, B);
    recreate_volume(&mut group, C);
    connect(&mut group, &all);
    group.advance(Duration::from_secs(30));
    assert!(![A, B, C].iter().any(|id| is_admitted(&group, *id)));
    assert!(group.events.contains(&(B, Event::AdmissionAwaited { silent: vec![A] })));
}

/// B returns with an empty disk or a newly restored backup. One peer that remembers the old disk is
/// enough to stop it.
#[test]
fn server_with_a_replaced_disk_exits() {
    for (peer, is_empty) in [(A, true), (C, true), (A, false)] {
        let mut group = greeted_group();
        group.start(B, &founders());
        group.introduce(B, 99, 0, is_empty);
        connect(&mut group, &[(B, peer)]);
        let ended = group.ended.take().unwrap();
        let is_replaced = |it: &(MemberId, Fatal)| matches!(it, (B, Fatal::DiskReplaced { member: B, peer: by }) if *by == peer);
        assert!(ended.len() == 1 && ended.iter().all(is_replaced), "{ended:?}");
        assert!(!is_admitted(&group, B));
    }
}

#[test]
fn peer_is_accepted_again_after_a_delayed_greeting_from_another_disk() {
    let mut group = greeted_group();
    group.advance(Duration::from_secs(2));
    let greeting = group.sent.drain(..).find_map(|sent| match sent.frame {
        Frame::DiskIdentity(greeting) if (sent.from, sent.to) == (B, A) => Some(greeting),
        _ => None,
    });
    let mut delayed = greeting.unwrap();
    delayed.directory = 99;
    group.input_and_settle(A, vec![frame_from(B, &Frame::DiskIdentity(delayed))]);
    assert!(group.events.contains(&(A, Event::StrangerMet { peer: B, is_other_state: false })));
    group.advance(Duration::from_secs(2));
    group.assert_put_succeeds(B);
}

/// If the only initial member's disk was replaced, members that joined later detect it. If none of
/// them connects, that member starts a new cluster.
#[test]
fn sole_founder_waits_briefly_for_peers() {
    let options = NodeOptions { founding_delay: Duration::from_secs(2), ..NodeOptions::default() };
    let mut group = met_with(options);
    let start_alone = |group: &mut Group| {
        group.insert(A, &Members::new([A]).expect("one member is a cluster"));
        group.introduce(A, 99, 0, true);
    };
    start_alone(&mut group);
    connect(&mut group, &[(B, A)]);
    let ended = group.ended.take().unwrap();
    assert!(matches!(ended[..], [(A, Fatal::DiskReplaced { member: A, peer: B })]), "{ended:?}");
    group.pass = Box::new(|sent| sent.to != A);
    start_alone(&mut group);
    group.advance(Duration::from_millis(1900));
    assert!(!group.leads(A), "a peer may still connect");
    group.advance(Duration::from_millis(200));
    assert!(group.leads(A));
}

/// A response from a peer with no record of B does not admit B, because the absent peer may know
/// B's old disk.
#[test]
fn server_with_an_empty_disk_waits_for_absent_peers() {
    let mut group = greeted_group();
    group.isolate(A);
    group.introduce(C, C.0, 0, false);
    start_empty(&mut group, B, 99);
    connect(&mut group, &[(B, C)]);
    group.advance(Duration::from_secs(30));
    assert!(!is_admitted(&group, B));
    let is_awaiting_a = |(id, event): &(MemberId, Event)| {
        *id == B && *event == Event::AdmissionAwaited { silent: vec![A] }
    };
    assert!(group.events.iter().any(is_awaiting_a), "the event names the silent peer");
    group.heal();
    connect(&mut group, &[(A, B)]);
    assert_eq!(group.ended.take().unwrap().len(), 1);
}

/// B returns with an older copy of its disk. The leader detects this from what B acknowledged.
#[test]
fn server_with_an_older_disk_exits() {
    let mut group = greeted_group();
    group.put_and_settle(A);
    group.advance(Duration::from_millis(200));
    group.start(B, &founders());
    group.introduce(B, B.0, 0, false);
    group.input_and_settle(B, vec![NodeIn::Connected(A)]);
    let ended = group.ended.take().unwrap();
    assert!(matches!(ended[..], [(B, Fatal::DiskOlder { peer: A, .. })]), "{ended:?}");
}

/// C acknowledged an entry that a later leader replaces with one from an earlier term. Its log now
/// ends before the position that A remembers, although its disk is intact.
#[test]
fn overwritten_log_is_not_mistaken_for_an_older_disk() {
    let mut group = greeted_group();
    let prev = group.status(C).last;
    let append = |from, leads: u64, written: u64| {
        let entry =
            Entry::new(Term(written), prev.index.next(), EntryKind::Noop, Default::default());
        let body = Body::Append { prev, commit: Index::ZERO, entries: vec![entry] };
        let message = Message { from, to: C, term: Term(leads), body };
        vec![frame_from(from, &Frame::Raft(vec![message]))]
    };
    group.input_and_settle(C, append(A, 8, 8));
    group.input_and_settle(C, append(B, 9, prev.term.0));
    assert_eq!(group.status(C).last, Position::new(prev.term, prev.index.next()));
    connect(&mut group, &[(A, C)]);
    let confirms = |sent: &Sent| match &sent.frame {
        Frame::DiskIdentity(greeting) => sent.to == C && greeting.confirmed.term == Term(8),
        _ => false,
    };
    assert!(group.sent.iter().any(confirms), "A remembers");
    assert!(group.ended.take().unwrap().is_empty());
}

/// The leader was started on an older copy of its disk. C, which has committed more, detects this
/// from the leader's log. C exits only once the leader has sent a greeting, because until then the
/// leader may belong to another cluster.
#[test]
fn follower_exits_if_it_committed_more_than_the_leader() {
    let mut group = greeted_group();
    let commit = group.status(C).commit;
    assert!(commit > Index::ZERO);
    let body = Body::Append {
        prev: Position::new(Term(9), commit),
        commit: Index::ZERO,
        entries: Vec::new(),
    };
    let message = Message { from: A, to: C, term: Term(9), body };
    let append = || vec![frame_from(A, &Frame::Raft(vec![message.clone()]))];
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
fn greetings_of_a_removed_server_are_not_persisted() {
    let mut group = greeted_group();
    group.change_and_settle(A, vec![Change::Remove { id: C }]);
    group.advance(Duration::from_secs(3));
    start_empty(&mut group, C, 99);
    // Make A and B forget C's data directory, as they would when they record a new peer after C's
    // removal.
    group.introduce(A, A.0, 0, false);
    group.introduce(B, B.0, 0, false);
    group.noted.clear();
    group.sent.clear();
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    group.advance(Duration::from_secs(5));
    let greets = |sent: &&Sent| sent.from == C && matches!(sent.frame, Frame::DiskIdentity(_));
    assert!(group.sent.iter().filter(greets).count() > 20, "C does not give up");
    group.noted.retain(|id| *id != C);
    group.noted.sort();
    assert_eq!(group.noted, [A, B], "only A and B persisted a peer");
}

/// B and C were removed and return with empty disks. They would be a majority of the initial
/// members, but do not start a new cluster, because A's greeting shows that A already has data.
#[test]
fn removed_servers_with_empty_disks_found_no_cluster() {
    let mut group = met_with(NodeOptions { founds_with_majority: true, ..NodeOptions::default() });
    group.change_and_settle(A, vec![Change::Remove { id: B }, Change::Remove { id: C }]);
    group.advance(Duration::from_secs(3));
    assert_eq!(group.members(A), "(1)");
    // Make A forget the data directories of B and C.
    group.introduce(A, A.0, 0, false);
    for id in [B, C] {
        start_empty(&mut group, id, 90 + id.0);
    }
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    group.advance(Duration::from_secs(30));
    assert!(!is_admitted(&group, B) && !is_admitted(&group, C));
}

/// Servers of two clusters that were founded separately with the same ids ignore each other, even a
/// leader with a valid term.
#[test]
fn peers_with_another_founding_id_are_ignored() {
    let mut group = greeted_group();
    for (id, founding) in [(A, 7), (B, 7), (C, 8)] {
        group.introduce(id, id.0, founding, false);
    }
    connect(&mut group, &[(A, B), (A, C), (B, C)]);
    let strangers =
        |event: &Event| matches!(event, Event::StrangerMet { is_other_state: true, .. });
    let reporters: Vec<_> =
        group.events.iter().filter(|(_, it)| strangers(it)).map(|(id, _)| *id).collect();
    assert_eq!(reporters.len(), 4, "both sides report it: {reporters:?}");
    let before = group.status(C).last;
    let ticket = group.put_and_settle(A);
    group.advance(Duration::from_secs(5));
    assert!(group.is_done(ticket));
    assert_eq!(group.status(C).last, before);
    assert!(group.follows(B, A) && !group.follows(C, A));
}
