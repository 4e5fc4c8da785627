//! A leader without its applied state may know only the members' ids. A configuration that it
//! appended would erase their names and addresses on the other servers.

use kvraft_base::{Index, MemberId, Position};
use kvraft_raft::{Change, Refusal};

use crate::world::{LEADER, World};

#[test]
fn leader_without_state_appends_no_configuration() {
    let mut world = World::new(3, 1, |_| {});
    world.start_with_leader();
    world.settle(LEADER, Some(Index(1)));
    // Only the leader has the joint configuration, which leaves it no successor.
    world.change(LEADER, [2, 3].map(|id| Change::Demote { id: MemberId(id) }).into());
    world.network.clear();
    world.crash(MemberId(3));
    world.crash(LEADER);
    world.node(LEADER).disk.table = Position::ZERO;
    world.start(LEADER, 0).unwrap();
    let has_committed = (0..10_000).any(|_| {
        world.run_for(10);
        world.history.commit_max > Index(2)
    });
    assert!(has_committed);

    assert!(world.node(LEADER).members.is_joint());
    world.change(LEADER, vec![Change::Remove { id: MemberId(3) }]);
    assert_eq!(world.proposed.values().last(), Some(&Err(Refusal::Busy)));
}
