//! Queues are bounded: excess requests are rejected, and queued ones are not lost.

use kvraft_base::Ticket;
use kvraft_raft::{Input, Output, Refusal};

use crate::world::World;

/// Maximum number of reads that may await confirmation at a server.
const READS_MAX: u64 = 65_536;

#[test]
fn pending_reads_are_bounded_at_leader_and_follower() {
    let mut world = World::new(3, 1, |_| {});
    for id in world.ids() {
        world.start(id, 0).unwrap();
    }
    world.run_for(5000);
    let leader = world.leader().unwrap();
    let follower = world.ids().into_iter().find(|id| *id != leader).unwrap();
    for id in [leader, follower] {
        let now = world.clock(id);
        let raft = world.node(id).raft.as_mut().unwrap();
        for number in 0..READS_MAX + 10 {
            raft.step(now, Input::Read { ticket: Ticket(number) });
        }
        let mut out = Output::default();
        raft.finish(now, &mut out);
        let refused: Vec<_> = (READS_MAX..READS_MAX + 10)
            .map(|number| (Ticket(number), Err(Refusal::Busy)))
            .collect();
        assert_eq!(out.reads, refused, "at {id}");
    }
}

#[test]
fn applied_entries_stay_in_memory_only_while_a_follower_needs_them() {
    let mut world = World::new(3, 1, |_| {});
    world.start_with_leader();
    let leader = world.leader().unwrap();
    let followers = Vec::from_iter(world.ids().into_iter().filter(|id| *id != leader));
    let sizes_mib = |world: &mut World| {
        [leader, followers[0]]
            .map(|id| world.node(id).raft.as_ref().unwrap().window_size_bytes() >> 20)
    };
    world.crash(followers[1]);
    world.propose_batch(leader, &[&vec![7; 512 << 10][..]; 6]);
    world.run_for(500);
    assert_eq!(sizes_mib(&mut world), [3, 0]);
    world.start(followers[1], 0).unwrap();
    world.run_for(2000);
    assert_eq!(sizes_mib(&mut world), [0, 0]);
}
