//! External hints that the leader has failed. False hints do not affect servers that still receive
//! its heartbeats, and true hints speed up the next election.

use std::time::Duration;

use kvraft_base::MemberId;
use kvraft_raft::{Input, LeaseReads, RoleName};

use crate::world::{LEADER, World};

/// Starts three servers, with the first as leader.
fn led(seed: u64, lease: bool) -> World {
    let mut world = World::new(3, seed, |config| {
        let leases = LeaseReads { drift_ppm_max: 10_000, margin: Duration::ZERO };
        config.lease = lease.then_some(leases);
    });
    world.start_with_leader();
    world
}

fn term(world: &mut World) -> u64 {
    world.node(LEADER).status().unwrap().term.0
}

/// With false hints to every server each millisecond, the leader stays and no pre-vote starts.
#[test]
fn lies_move_nobody_who_hears_the_leader() {
    for (seed, lease) in [(1, false), (2, true), (3, false), (4, true)] {
        let mut world = led(seed, lease);
        let before = term(&mut world);
        for _ in 0..10_000 {
            world.run_for(1);
            for id in world.ids() {
                world.turn(id, vec![Input::LeaderSuspected]);
                let role = world.node(id).status().unwrap().role;
                assert!(id == LEADER || role == RoleName::Follower, "whoever hears it stays");
            }
        }
        assert_eq!((world.leader(), term(&mut world)), (Some(LEADER), before));
    }
}

/// Partitions the leader and returns the time until another server leads. The server `told`, if
/// any, receives a hint every 50 ms.
fn silent_for(seed: u64, told: Option<MemberId>) -> Duration {
    let mut world = led(seed, false);
    let others: Vec<MemberId> = world.ids().into_iter().filter(|id| *id != LEADER).collect();
    for id in &others {
        world.blocked.extend([(LEADER, *id), (*id, LEADER)]);
    }
    let began = world.now;
    let mut next_hint = began + Duration::from_millis(300);
    while others.iter().all(|id| world.leader() != Some(*id)) {
        world.run_for(1);
        assert!(world.now.since(began) < Duration::from_secs(30), "no new leader was elected");
        if let Some(told) = told.filter(|_| next_hint <= world.now) {
            next_hint = world.now + Duration::from_millis(50);
            world.turn(told, vec![Input::LeaderSuspected]);
        }
    }
    world.now.since(began)
}

/// With hints about a silent leader, a server takes over within half an election timeout. Without
/// them, it takes more than a full one.
#[test]
fn the_truth_makes_an_election_sooner() {
    for seed in 1..=20 {
        let alone = silent_for(seed, None);
        let told = silent_for(seed, Some(MemberId(2)));
        assert!(Duration::from_millis(900) <= alone, "{alone:?}");
        assert!(told < Duration::from_millis(600), "{told:?}");
    }
}
