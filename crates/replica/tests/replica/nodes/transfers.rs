//! Tests when a snapshot transfer to a follower starts, restarts and ends.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{Index, MemberId, Position, Term};
use kvraft_raft::{Body, Message};
use kvraft_replica::{Frame, NodeIn, NodeOptions, SnapshotChunk, TableIn};

use crate::harness::{A, B, C, NodeGroup as Group, SECOND, frame_from};

/// A leads, and its journal no longer has the entries that C missed.
fn c_needs_a_snapshot() -> Group {
    c_needs_a_snapshot_from(1)
}

/// Like `c_needs_a_snapshot`, with a leader that keeps this many bytes of entries in memory.
fn c_needs_a_snapshot_from(window_bytes_max: usize) -> Group {
    let mut group =
        Group::led_by_a_with(NodeOptions { retain_count: 0, ..NodeOptions::default() }, |config| {
            config.window_bytes_max = window_bytes_max
        });
    group.isolate(C);
    let mut checkpoints: Vec<Position> = Vec::new();
    for _ in 0..20 {
        group.put_and_settle(A);
        checkpoints.push(group.status(A).last);
    }
    for position in checkpoints {
        group.input_and_settle(A, vec![NodeIn::Checkpointed(position)]);
    }
    assert!(group.status(A).released.index.0 > 0);
    group.heal();
    group.input_and_settle(A, vec![NodeIn::Connected(C)]);
    group.advance(Duration::from_millis(300));
    group
}

fn exports(group: &Group) -> Vec<(MemberId, Term)> {
    let export = |input: &TableIn| match input {
        TableIn::Export { to, term } => Some((*to, *term)),
        _ => None,
    };
    group.table.iter().filter_map(export).collect()
}

fn is_closed(group: &Group) -> bool {
    let last = group.table.iter().rev().find(|input| {
        matches!(input, TableIn::Export { to: C, .. } | TableIn::ExportClose { to: C })
    });
    matches!(last, Some(TableIn::ExportClose { .. }))
}

/// A leader that steps down ends its transfers, so none continues in an old term.
#[test]
fn a_transfer_ends_with_its_leadership() {
    let mut group = c_needs_a_snapshot();
    let term = group.status(A).term;
    assert_eq!(exports(&group), [(C, term)]);
    assert!(!is_closed(&group));
    group.isolate(A);
    group.advance(SECOND);
    assert!(!group.leads(A));
    // The transfer ends in the next turn at the latest.
    group.input(A, Vec::new());
    assert!(is_closed(&group), "{:?}", group.table);
}

/// If a follower restarts during a transfer, its first message restarts the snapshot.
#[test]
fn a_restarted_follower_gets_the_snapshot_again() {
    let mut group = c_needs_a_snapshot();
    let position = group.status(A).released;
    group.input(A, vec![NodeIn::ExportOpened { to: C, position }]);
    group.advance(Duration::from_millis(600));
    let unknown = Frame::SnapshotUnknown { position }.encode();
    let unknown_from = |from| NodeIn::Frame { from, frame: unknown.clone() };
    group.input(A, vec![unknown_from(B)]);
    assert_eq!(exports(&group).len(), 1, "B receives nothing");
    group.input(A, vec![unknown_from(C), unknown_from(C), unknown_from(C)]);
    assert_eq!(exports(&group).len(), 2, "{:?}", group.table);
    assert!(!is_closed(&group));
}

/// A leader that learns of a newer leader and of a follower's restart in the same turn sends no
/// snapshot in the new term.
#[test]
fn deposed_leader_does_not_restart_a_snapshot() {
    let mut group = c_needs_a_snapshot();
    let status = group.status(A);
    let position = status.released;
    group.input(A, vec![NodeIn::ExportOpened { to: C, position }]);
    group.advance(Duration::from_millis(600));
    let body = Body::Heartbeat { round: 1, commit: Index::ZERO };
    let message = Message { from: B, to: A, term: Term(9), body };
    let heartbeat = frame_from(B, &Frame::Raft(vec![message]));
    group.input(A, vec![heartbeat, frame_from(C, &Frame::SnapshotUnknown { position })]);
    assert!(group.follows(A, B));
    assert_eq!(exports(&group), [(C, status.term)]);
}

/// The snapshot ends before the last two writes.
#[test]
fn snapshot_of_a_later_term_ends_all_writes_of_a_deposed_leader() {
    let mut group =
        Group::led_by_a_with(NodeOptions { retain_count: 0, ..NodeOptions::default() }, |_| {});
    let term = Term(9);
    let position = Position::new(term, group.status(A).last.index.next());
    group.isolate(A);
    let tickets = [A; 3].map(|id| group.put_and_settle(id));
    let chunk = SnapshotChunk { term, position, seq: 0, bytes: Bytes::new() };
    group.input_and_settle(A, vec![frame_from(B, &Frame::SnapshotChunk(chunk))]);
    group.input(A, vec![NodeIn::ImportReady { from: B, term, position }]);
    group.input(A, vec![NodeIn::Reloaded { position, members: None }]);
    assert_eq!(tickets.map(|it| group.is_unknown(it)), [true; 3]);
}

/// A follower keeps a partial snapshot while its leader may resume the transfer. It discards it
/// when another server leads, because the rest will never arrive.
#[test]
fn partial_snapshot_is_discarded_under_a_new_leader() {
    let mut group = c_needs_a_snapshot();
    let status = group.status(A);
    let term = status.term;
    let position = status.released;
    let chunk = SnapshotChunk { term, position, seq: 0, bytes: Bytes::new() };
    group.input(C, vec![frame_from(A, &Frame::SnapshotChunk(chunk))]);
    assert!(matches!(group.table.last(), Some(TableIn::Import { from: A, .. })));
    // The leader is unreachable, but may return.
    group.isolate(C);
    group.advance(Duration::from_secs(3));
    assert!(!group.follows(C, A));
    assert!(!group.table.iter().any(|input| matches!(input, TableIn::ImportDrop)));
    let term = Term(group.status(C).term.0 + 1);
    let notice = Message { from: B, to: C, term, body: Body::SnapshotNotice { position } };
    group.input(C, vec![frame_from(B, &Frame::Raft(vec![notice]))]);
    assert!(group.follows(C, B));
    assert!(matches!(group.table.last(), Some(TableIn::ImportDrop)), "{:?}", group.table);
}

/// A late first chunk of an older snapshot does not replace a partially received newer one, because
/// the leader would not resend the newer one's first chunk.
#[test]
fn a_late_chunk_does_not_replace_a_newer_snapshot() {
    let mut group = c_needs_a_snapshot();
    let status = group.status(A);
    let term = status.term;
    let older = status.released;
    let newer = Position { index: older.index.next(), ..older };
    let receive = |group: &mut Group, position| {
        let chunk = SnapshotChunk { term, position, seq: 0, bytes: Bytes::new() };
        group.input(C, vec![frame_from(A, &Frame::SnapshotChunk(chunk))]);
    };
    let imports = |group: &Group| {
        let imports = group.table.iter().filter(|input| matches!(input, TableIn::Import { .. }));
        imports.count()
    };
    receive(&mut group, older);
    receive(&mut group, newer);
    assert_eq!(imports(&group), 2, "{:?}", group.table);
    receive(&mut group, older);
    assert_eq!(imports(&group), 2, "{:?}", group.table);
}

/// After a snapshot, the journal is retained while the following entries may still be lost in
/// transit. This holds even if they are sent from memory, because a retransmission needs the
/// preceding entry's term, which is lost once that entry is released.
#[test]
fn journal_is_retained_until_entries_after_a_snapshot_arrive() {
    let mut group = c_needs_a_snapshot_from(1 << 20);
    let status = group.status(A);
    let term = status.term;
    let position = status.released;
    group.input(A, vec![NodeIn::ExportOpened { to: C, position }]);
    group.put_and_settle(A);
    group.pass = Box::new(|sent| sent.from != A || sent.to != C);
    let frame = Frame::SnapshotChunk(SnapshotChunk { term, position, seq: 0, bytes: Bytes::new() });
    group.input(C, vec![frame_from(A, &frame)]);
    group.input(C, vec![NodeIn::ImportReady { from: A, term, position }]);
    group.input_and_settle(C, vec![NodeIn::Reloaded { position, members: None }]);
    let settled = |group: &mut Group| {
        let last = group.status(A).last;
        group.input(A, vec![NodeIn::Checkpointed(last)]);
        group.put_and_settle(A);
        group.status(A).released
    };
    settled(&mut group);
    settled(&mut group);
    assert_eq!(settled(&mut group), position);
    group.heal();
    group.advance(Duration::from_millis(300));
    assert_eq!(group.status(C).last, group.status(A).last);
    assert!(position < settled(&mut group));
    assert_eq!(exports(&group).len(), 1, "{:?}", group.table);
}
