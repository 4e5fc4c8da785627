//! Tests a group's behaviour when one or all of its servers stall.

use kvraft_base::{Index, MemberId, Position};
use kvraft_raft::Event;
use kvraft_replica::{Failure, Frame, NodeIn, NodeOptions, Outcome, Stall};

use crate::harness::{A, B, C, NodeGroup as Group, SECOND};

fn start_checkpoint(group: &mut Group, id: MemberId, size_bytes: u64) {
    group.input(id, vec![NodeIn::CheckpointStarted { index: Index(1), size_bytes }]);
}

fn stall(group: &mut Group, id: MemberId, stall: Stall) {
    match stall {
        Stall::Journal => group.hung.push(id),
        Stall::Apply => group.lazy.push(id),
        Stall::Table => start_checkpoint(group, id, 0),
        Stall::Checkpoint => {
            group.lazy.push(id);
            start_checkpoint(group, id, 0);
        }
        Stall::Snapshot | Stall::DiskFull | Stall::Core => unreachable!("tested elsewhere"),
    }
    group.put_and_settle(A);
}

fn transfer_count(group: &Group) -> usize {
    group.events.iter().filter(|(_, event)| matches!(event, Event::TransferBegun { .. })).count()
}

#[test]
fn stalled_server_steps_aside_and_returns() {
    for cause in [Stall::Journal, Stall::Apply, Stall::Checkpoint, Stall::Table] {
        for id in [A, B] {
            let mut group = Group::led_by_a();
            stall(&mut group, id, cause);
            group.advance(SECOND);
            assert_eq!(group.nodes[&id].stall(), None, "{cause:?} is reported too early");
            group.advance(SECOND * 11);
            assert_eq!(group.nodes[&id].stall(), Some(cause));
            assert!(
                group.nodes[&id].is_redirecting_for_stall() && !group.follows(C, id),
                "{cause:?}"
            );
            let rejected = group.put(id);
            let served = group.put(C);
            group.settle();
            assert!(matches!(group.reply(rejected), Some(Outcome::Failed(Failure::Stalled))));
            assert!(group.is_done(served));

            group.hung.clear();
            if let Some(write) = group.hung_writes.remove(&id) {
                group.input(id, vec![NodeIn::Durable(write)]);
            }
            group.lazy.clear();
            group.put(C);
            group.advance(SECOND * 3);
            group.put_and_settle(C);
            let term = group.nodes[&id].raft().term_at(Index(1)).expect("the log is short");
            group.input(id, vec![NodeIn::Checkpointed(Position::new(term, Index(1)))]);
            group.assert_put_succeeds(id);
            group.sent.clear();
            group.advance(SECOND * 3);
            assert!(!group.sent.iter().any(|sent| matches!(sent.frame, Frame::Health(_))));
        }
    }
}

#[test]
fn hung_leader_is_replaced_after_two_election_timeouts() {
    let mut group = Group::led_by_a();
    stall(&mut group, A, Stall::Journal);
    group.advance(SECOND * 3 / 2);
    assert!(group.leads(A));
    group.advance(SECOND);
    assert!(group.leads(B) || group.leads(C));
}

/// C needs entries that have left A's memory, and the harness completes no journal read.
#[test]
fn idle_leader_is_replaced_if_a_journal_read_hangs() {
    let mut group = Group::led_by_a_with(NodeOptions::default(), |it| it.window_bytes_max = 1);
    group.isolate(C);
    (0..5).for_each(|_| group.assert_put_succeeds(A));
    group.heal();
    group.advance(SECOND * 3 / 2);
    assert!(group.leads(A));
    group.advance(SECOND * 2);
    assert!(group.leads(B));
}

#[test]
fn hung_leader_without_a_responding_quorum_steps_down_later() {
    let mut group = Group::led_by_a();
    group.nodes.remove(&C);
    stall(&mut group, A, Stall::Journal);
    let timeout = group.nodes[&A].raft().election_timeout();
    group.advance(timeout * 9);
    assert_eq!(group.nodes[&A].raft().leader(), Some(A));
    group.advance(timeout * 3);
    assert_ne!(group.nodes[&A].raft().leader(), Some(A));
}

#[test]
fn leadership_moves_only_to_a_healthy_voter() {
    let mut group = Group::led_by_a();
    stall(&mut group, B, Stall::Apply);
    stall(&mut group, A, Stall::Apply);
    group.advance(SECOND * 30);
    assert!(group.follows(A, C));
    assert_eq!(transfer_count(&group), 1);
}

#[test]
fn cluster_keeps_serving_when_all_tables_are_slow() {
    let mut group = Group::led_by_a();
    for id in [B, C, A] {
        stall(&mut group, id, Stall::Table);
        group.advance(SECOND);
    }
    group.advance(SECOND * 30);
    assert_eq!(transfer_count(&group), 0);
    for id in [A, B, C] {
        assert_eq!(group.nodes[&id].stall(), Some(Stall::Table));
        group.assert_put_succeeds(id);
    }
}

#[test]
fn large_entry_and_large_checkpoint_are_not_stalls() {
    let mut group = Group::led_by_a();
    stall(&mut group, A, Stall::Apply);
    start_checkpoint(&mut group, A, 100 << 20);
    let index = group.status(A).applied;
    for _ in 0..20 {
        group.advance(SECOND * 3);
        assert_eq!(group.nodes[&A].stall(), None);
        group.input(A, vec![NodeIn::Applied { index, answered: Vec::new() }]);
    }
}

#[test]
fn pause_of_the_process_is_not_a_stall() {
    let mut group = Group::led_by_a();
    stall(&mut group, B, Stall::Checkpoint);
    group.advance(SECOND);
    group.now = group.now + SECOND * 60;
    group.input(B, Vec::new());
    assert_eq!(group.nodes[&B].stall(), None);
}
