//! Elections after damage to the last writes of some journals.

use kvraft_base::{HardState, Index, MemberId, MemberInfo, Term};
use kvraft_raft::Change;

use crate::{
    disk::Disk,
    random::heal,
    world::{LEADER, World},
};

/// Reverts a server to `disk`, as the journal does after damage to all later writes.
fn lose_tail(world: &mut World, id: MemberId, disk: Disk, id_max: MemberId) {
    let term_max = Term(100 + id.0);
    let hard_state = HardState { term: term_max.next(), vote: None, ..disk.hard_state };
    world.crash(id);
    world.node(id).disk = Disk { hard_state, lost_tail: Some((term_max, id_max)), ..disk };
}

/// The smallest quorum commits an entry, and every subset of the servers that spares one copy
/// loses its tail.
#[test]
fn entry_survives_while_one_copy_remains() {
    for (count, subset) in (2..=5).flat_map(|count| (1..1 << count).map(move |it| (count, it))) {
        let is_damaged = |id: MemberId| subset >> (id.0 - 1) & 1 == 1;
        let acknowledges = |id: MemberId| id.0 <= count / 2 + 1;
        let mut world = World::new(count, subset, |_| ());
        let (keepers, others): (Vec<_>, Vec<_>) =
            world.ids().into_iter().partition(|id| acknowledges(*id) && !is_damaged(*id));
        if keepers.is_empty() {
            continue;
        }
        world.start_with_leader();
        let before = world.node(LEADER).disk.clone();
        world.ids().into_iter().filter(|id| !acknowledges(*id)).for_each(|id| world.crash(id));
        let ticket = world.propose(LEADER, b"acknowledged");
        world.deliver_all();
        let position = world.proposed[&ticket].unwrap();
        assert_eq!(world.history.commit_max, position.index);
        keepers.iter().for_each(|id| world.crash(*id));
        for id in others {
            if is_damaged(id) {
                lose_tail(&mut world, id, before.clone(), MemberId::ZERO);
            }
            world.start(id, 0).unwrap();
        }
        world.run_for(10_000);
        assert_eq!(world.leader(), None, "{count} servers, damaged {subset:b}");
        heal(&mut world);
        for node in world.nodes.values() {
            assert!(node.disk.contains(position) && !node.status().unwrap().log_incomplete);
        }
    }
}

#[test]
fn leader_reports_the_no_ops_that_it_appends_for_a_damaged_follower() {
    let mut world = World::new(3, 1, |_| ());
    world.node(MemberId(3)).disk.attested = Index(5);
    world.start_with_leader();
    world.run_for(1_000);
    let padded: Vec<_> = world.trace.iter().filter(|line| line.contains("LogPadded")).collect();
    assert_eq!(padded, ["1: LogPadded peer=3 first=2 last=5"]);
}

#[test]
fn leader_is_elected_if_all_servers_are_damaged() {
    for count in 1..=5 {
        let mut world = World::new(count, count, |_| ());
        world.start_with_leader();
        for id in world.ids() {
            let disk = world.node(id).disk.clone();
            lose_tail(&mut world, id, disk, MemberId::ZERO);
        }
        heal(&mut world);
    }
}

/// Servers 1 and 3 commit the entry that makes 3 a voter, and server 1 loses it.
#[test]
fn lost_membership_change_is_not_overwritten() {
    let id = MemberId(3);
    let info = MemberInfo::default();
    for was_learner in [false, true] {
        let mut world = World::with_spares(2, 1, 1, |_| ());
        world.start_with_leader();
        let mut change = Change::AddVoter { id, info: info.clone() };
        if was_learner {
            let add = Change::AddLearner { id, info: info.clone(), promote: false };
            world.change(LEADER, vec![add]);
            world.run_for(500);
            change = Change::Promote { id };
        }
        let before = world.node(LEADER).disk.clone();
        world.crash(MemberId(2));
        world.change(LEADER, vec![change]);
        world.run_for(500);
        assert!(world.history.commit_max > before.last().index);
        world.crash(id);
        lose_tail(&mut world, LEADER, before, id);
        world.start(LEADER, 0).unwrap();
        world.start(MemberId(2), 0).unwrap();
        world.run_for(10_000);
        assert_eq!(world.leader(), None);
        heal(&mut world);
    }
}
