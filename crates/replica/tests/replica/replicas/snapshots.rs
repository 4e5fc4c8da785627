//! Tests of when and how often snapshots are sent, and of cleanup after incomplete ones.

use std::{collections::BTreeSet, time::Duration};

use kvraft_base::{Disk, MemberId, MemberInfo, Members, Position};
use kvraft_raft::{Change, PeerState};
use kvraft_replica::{Frame, NodeIn, NodeOptions};

use crate::harness::{A, B, C, D, ReplicaGroup as Group, SECOND, Sent, SlowLinks, frame_from};

/// Isolates C and writes until the leader's journal no longer has C's next entry.
fn c_falls_behind(group: &mut Group) {
    group.isolate(C);
    let last = group.status(C).last.index;
    for _ in 0..100 {
        if group.status(A).released.index <= last {
            load(group, 50);
        }
    }
    assert!(last < group.status(A).released.index);
    group.heal();
    group.sent.clear();
}

/// Submits `count` puts back to back, at about a megabyte per second.
fn load(group: &mut Group, count: usize) {
    for _ in 0..count {
        group.put(A, 100);
        group.rounds(2);
    }
}

/// The number of snapshot transfers started to this server.
fn transfer_count(group: &Group, to: MemberId) -> usize {
    group.chunks(to).iter().filter(|chunk| chunk.seq == 0).count()
}

/// Under a write load as high as checkpoints allow, a follower behind the journal gets one
/// snapshot, continues from the log after it, and catches up.
#[test]
fn one_snapshot_is_enough_under_steady_load() {
    let mut group = Group::led_by_a();
    c_falls_behind(&mut group);
    load(&mut group, 5000);
    assert_eq!(transfer_count(&group, C), 1);
    assert_eq!(group.progress(C).1, PeerState::Replicate);
    let behind = group.status(A).last.index.0 - group.status(C).last.index.0;
    assert!(behind < 50, "{behind}");
    // The leader has resumed releasing its journal.
    let held = group.status(A).last.index.0 - group.status(A).released.index.0;
    assert!(held < 1000, "{held}");
    // The journal is no longer retained for C, which has caught up.
    group.advance(SECOND);
    c_falls_behind(&mut group);
}

/// A transfer restarts only if the follower lacks its beginning, not on a message about another
/// snapshot.
#[test]
fn message_about_another_snapshot_restarts_no_transfer() {
    let mut group = Group::led_by_a();
    c_falls_behind(&mut group);
    for _ in 0..10_000 {
        if group.chunks(C).is_empty() {
            load(&mut group, 1);
        }
    }
    let position = group.chunks(C)[0].position;
    let position = Position::new(position.term, position.index.prev());
    group.input(A, frame_from(C, &Frame::SnapshotUnknown { position }));
    load(&mut group, 2000);
    assert_eq!(transfer_count(&group, C), 1);
    assert_eq!(group.progress(C).1, PeerState::Replicate);
}

/// A follower that is behind the leader's in-memory log, but not behind its journal, catches up
/// from the journal.
#[test]
fn slightly_lagging_follower_catches_up_from_the_journal() {
    let mut group = Group::led_by_a();
    group.isolate(C);
    let mut size = 0;
    while size < 8 << 10 {
        group.put(A, 500);
        group.rounds(2);
        size += 500;
    }
    assert!(group.status(A).released.index <= group.status(C).last.index);
    group.heal();
    group.sent.clear();
    group.advance(SECOND);
    assert_eq!(group.status(C).applied, group.status(A).commit);
    assert_eq!(transfer_count(&group, C), 0);
}

/// Whether C needs a snapshot after it has missed `count` puts, while the leader retains 64 KiB.
fn needs_snapshot_after(count: usize, is_connected: bool) -> bool {
    let mut group = Group::led_by_a_tuned(|options| {
        options.node.retain_count = 10_000;
        options.store.retained_size_bytes = 64 << 10;
    });
    if is_connected {
        group.input(A, NodeIn::Connected(C));
    }
    group.isolate(C);
    load(&mut group, count);
    group.heal();
    group.input(A, NodeIn::Connected(C));
    group.advance(5 * SECOND);
    assert_eq!(group.status(C).applied, group.status(A).commit);
    !group.chunks(C).is_empty()
}

/// Under a heavy load, a short stall of a follower's disk is enough to exceed `retained-size`.
#[test]
fn leader_retains_more_entries_for_a_connected_follower() {
    assert!(!needs_snapshot_after(500, true));
    assert!(needs_snapshot_after(500, false));
    assert!(needs_snapshot_after(2000, true), "the extra retention is bounded");
}

#[test]
fn extra_retention_is_limited_in_entries_and_ends_when_the_follower_catches_up() {
    let mut group = Group::led_by_a_tuned(|options| options.node.retain_count = 100);
    let held = |group: &Group| group.status(A).last.index.0 - group.status(A).released.index.0;
    group.input(A, NodeIn::Connected(C));
    group.isolate(C);
    load(&mut group, 600);
    assert!(600 <= held(&group), "{}", held(&group));
    group.heal();
    group.advance(5 * SECOND);
    assert!(held(&group) < 300, "{}", held(&group));
    group.isolate(C);
    load(&mut group, 1200);
    assert!(group.status(C).last.index < group.status(A).released.index);
}

/// During a transfer, the journal is released up to the snapshot's position and no further.
#[test]
fn journal_is_released_up_to_the_snapshot() {
    let mut group = c_has_half_a_snapshot();
    let position = group.chunks(C).last().expect("C is sent a snapshot").position;
    let before = group.status(A).released.index.0;
    let begun = group.chunks(C).len();
    group.pass = Box::new(|sent| sent.from != C);
    load(&mut group, 1000);
    assert!(begun < group.chunks(C).len(), "the transfer continues");
    // Only whole segments are released, and each holds a few of these entries.
    let released = group.status(A).released.index.0;
    let end = position.index.0;
    assert!(before < end - 20 && end - 5 < released && released <= end, "{before} {released}");
}

/// No snapshot is opened for an unreachable follower. When it reconnects it gets a current one, not
/// one from when it fell behind.
#[test]
fn unreachable_follower_gets_a_current_snapshot_on_reconnect() {
    let mut group = Group::led_by_a();
    group.input(A, NodeIn::Disconnected(C));
    c_falls_behind(&mut group);
    assert!(group.sent.is_empty());
    group.isolate(C);
    load(&mut group, 2000);
    assert!(group.chunks(C).is_empty(), "no chunk goes to an unreachable follower");
    let back_at = group.status(A).released.index;
    group.heal();
    group.input(A, NodeIn::Connected(C));
    load(&mut group, 2000);
    assert_eq!(transfer_count(&group, C), 1);
    assert_eq!(group.progress(C).1, PeerState::Replicate);
    let is_new = |sent: &Sent| match &sent.frame {
        Frame::SnapshotChunk(chunk) => back_at <= chunk.position.index,
        _ => true,
    };
    assert!(group.sent.iter().all(is_new), "the snapshot is current");
}

/// A follower that takes a minute to install a snapshot gets no other one meanwhile, and then
/// catches up from the journal, which was retained for it.
#[test]
fn slow_install_causes_no_second_snapshot() {
    let mut group = Group::led_by_a();
    c_falls_behind(&mut group);
    let until = group.now + Duration::from_secs(60);
    group.slow = Some((C, until));
    while group.now < until {
        group.put(A, 100);
        group.rounds(5);
        // Advance in steps short enough for heartbeats to be sent on time.
        group.now = group.now + Duration::from_millis(50);
    }
    load(&mut group, 100);
    let positions: BTreeSet<Position> =
        group.chunks(C).iter().map(|chunk| chunk.position).collect();
    assert_eq!(positions.len(), 1, "{positions:?}");
    assert_eq!(group.progress(C).1, PeerState::Replicate);
    let behind = group.status(A).last.index.0 - group.status(C).last.index.0;
    assert!(behind < 50, "{behind}");
}

/// The initial configuration of a joining server's directory.
fn joining(members: &Members, id: MemberId) -> Members {
    let mut draft = members.draft();
    draft.learners.insert(id, false);
    draft.finish().expect("a configuration with one more learner")
}

/// A joining server that is behind the journal gets a snapshot whose configuration predates its
/// addition, then the log. It does not consider itself removed, and becomes a voter.
#[test]
fn a_joiner_begins_with_a_snapshot() {
    let mut group = Group::led_by_a();
    load(&mut group, 1000);
    assert!(group.status(A).released.index.0 > 100);
    let update = Change::Update { id: B, info: MemberInfo::default().into() };
    group.change(A, vec![update]);
    load(&mut group, 200);
    let add = Change::AddLearner { id: D, info: MemberInfo::default(), promote: true };
    let members = group.change(B, vec![add]);
    group.start_new(D, joining(&members, D));
    group.advance(SECOND);
    assert_eq!(transfer_count(&group, D), 1);
    assert_eq!(group.members(D), "(1 2 3 4)");
    assert_eq!(group.status(D).applied, group.status(A).commit);
    assert!(group.fatals.is_empty(), "{:?}", group.fatals);
    // Until D received the entry that adds it, its transport used the initial configuration from
    // its disk.
    let of_d = group.reported.iter().filter(|(id, _)| *id == D);
    let reported: Vec<&Members> = of_d.map(|(_, membership)| &*membership.members).collect();
    assert_eq!(reported.first(), Some(&&joining(&members, D)));
    assert!(reported.iter().all(|members| members.contains(D)), "{reported:?}");
    // It restarts from its own disk.
    group.stop(D);
    load(&mut group, 10);
    group.start(D);
    group.advance(Duration::from_millis(500));
    assert_eq!(group.status(D).applied, group.status(A).commit);
}

fn is_chunk(sent: &Sent) -> bool {
    matches!(sent.frame, Frame::SnapshotChunk(_))
}

/// C is behind and has received part of a snapshot of a few megabytes.
fn c_has_half_a_snapshot() -> Group {
    let mut group =
        Group::led_by_a_with(NodeOptions { snapshot_rate: 2 << 20, ..NodeOptions::default() });
    for _ in 0..64 {
        group.put(A, 50_000);
        group.rounds(10);
    }
    c_falls_behind(&mut group);
    for _ in 0..20_000 {
        if group.chunks(C).len() >= 10 {
            return group;
        }
        group.rounds(1);
    }
    panic!("no more than {} chunks", group.chunks(C).len());
}

/// Sends C a snapshot of `count` values over slow links. Returns the time from the first chunk
/// until C has all of them.
fn transfer_over(links: (u32, Duration), count: usize, value_size: usize) -> (Group, Duration) {
    let mut group = Group::led_by_a();
    for _ in 0..count {
        group.put(A, value_size);
        group.rounds(10);
    }
    c_falls_behind(&mut group);
    let mut links = SlowLinks::new(&mut group, links.0, links.1);
    let mut elapsed = Duration::ZERO;
    let step = Duration::from_millis(10);
    for _ in 0..10_000 {
        if group.status(C).applied == group.status(A).commit {
            return (group, elapsed);
        }
        links.carry(&mut group);
        group.rounds(3);
        group.now = group.now + step;
        if group.sent.iter().any(is_chunk) {
            elapsed += step;
        }
    }
    let chunks: Vec<_> = group.chunks(C).iter().map(|it| (it.seq, it.bytes.len())).collect();
    panic!("C did not catch up: {chunks:?}");
}

/// With a fixed window of four chunks, the transfer would take 16 round trips.
#[test]
fn window_grows_on_a_long_link() {
    let round_trip = Duration::from_millis(300);
    let (_, elapsed) = transfer_over((1_000_000, round_trip), 64, 70_000);
    assert!(elapsed < round_trip * 9, "{elapsed:?}");
}

/// Each chunk takes two seconds, and the first ones were lost while C was isolated.
#[test]
fn large_chunks_do_not_flood_a_slow_link() {
    let (group, _) = transfer_over((2_000, Duration::from_millis(40)), 5, 500_000);
    let large = group.chunks(C).iter().filter(|chunk| chunk.bytes.len() > 500_000).count();
    assert!((5..=8).contains(&large), "{large}");
}

/// Each chunk takes several timeouts, and the first ones were lost while C was isolated.
#[test]
fn chunks_cross_a_thin_link_once() {
    let (group, elapsed) = transfer_over((200, Duration::from_millis(40)), 12, 100_000);
    let large = group.chunks(C).iter().filter(|chunk| chunk.bytes.len() > 100_000).count();
    assert_eq!(large, 12);
    assert!(elapsed < SECOND * 52, "the values alone take 48 s: {elapsed:?}");
}

/// The rate limit holds even if the receiver keeps up.
#[test]
fn snapshots_are_paced() {
    let mut group = c_has_half_a_snapshot();
    let before = group.chunks(C).len();
    group.advance(Duration::from_millis(500));
    let left = group.chunks(C).len() - before;
    // The rate allows one megabyte in half a second, and each chunk holds two or three 50 kB
    // values.
    assert!((7..=11).contains(&left), "{left}");
}

#[test]
fn transfer_resumes_after_a_reconnect() {
    let mut group = c_has_half_a_snapshot();
    group.input(A, NodeIn::Disconnected(C));
    group.input(C, NodeIn::Disconnected(A));
    group.isolate(C);
    group.advance(Duration::from_secs(20));
    group.heal();
    group.input(A, NodeIn::Connected(C));
    group.input(C, NodeIn::Connected(A));
    group.advance(Duration::from_secs(4));
    assert_eq!(group.progress(C).1, PeerState::Replicate);
    assert_eq!(transfer_count(&group, C), 1);
    assert_eq!(group.status(C).applied, group.status(A).commit);
}

/// A receiver that restarts during a transfer removes the partial snapshot and starts over.
#[test]
fn an_interrupted_import_leaves_nothing() {
    let mut group = c_has_half_a_snapshot();
    assert!(group.has_partial_snapshot(C));
    group.stop(C);
    group.pass = Box::new(|sent| !is_chunk(sent));
    group.start(C);
    assert!(!group.has_partial_snapshot(C));
    group.heal();
    group.advance(Duration::from_secs(5));
    assert_eq!(group.status(C).applied, group.status(A).commit);
    assert!(!group.has_partial_snapshot(C));
}

/// A new leader's snapshot replaces a partially received one, which leaves no files behind.
#[test]
fn newer_snapshot_replaces_a_partial_one() {
    let mut group = c_has_half_a_snapshot();
    group.isolate(A);
    group.advance(Duration::from_secs(6));
    assert!(group.leads(B), "C's log is too short to win");
    assert_eq!(group.status(C).applied, group.status(B).commit);
    let from_b = |sent: &&Sent| is_chunk(sent) && sent.from == B;
    assert!(group.sent.iter().any(|sent| from_b(&sent)));
    assert!(!group.has_partial_snapshot(C));
}

/// A server that has lost its table does not fall back to its initial configuration: its journal
/// records the current one, although the configuration entries are gone. It keeps its term, and
/// recovers its state from the leader's snapshot.
#[test]
fn server_without_its_table_keeps_the_current_membership() {
    let mut group = Group::led_by_a();
    group.change(A, vec![Change::Remove { id: B }]);
    let add = Change::AddLearner { id: D, info: MemberInfo::default(), promote: true };
    let members = group.change(A, vec![add]);
    group.start_new(D, joining(&members, D));
    load(&mut group, 3000);
    group.stop(C);
    group.disks[&C].reboot().remove("table").expect("there is a table");
    group.isolate(C);
    group.start(C);
    let term = group.status(C).term;
    assert!(group.status(C).state_missing && group.status(C).released.index.0 > 100);
    assert_eq!(group.members(C), "(1 3 4)");
    group.sent.clear();
    group.advance(Duration::from_secs(6));
    assert!(group.sent.iter().all(|sent| sent.from != C || sent.to != B), "B is not a member");
    assert_eq!(group.status(C).term, term);
    group.heal();
    group.advance(Duration::from_secs(2));
    assert!(!group.status(C).state_missing);
    assert_eq!(group.members(C), "(1 3 4)");
    assert_eq!(group.status(C).applied, group.status(A).commit);
    assert_eq!(group.progress(C).1, PeerState::Replicate, "new entries are sent immediately");
    let ended: Vec<MemberId> = group.fatals.iter().map(|(id, _)| *id).collect();
    assert_eq!(ended, [B], "only the removed server exits");
}
