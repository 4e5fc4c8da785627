//! External hints that the leader has failed. False hints do not affect servers that still receive
//! its heartbeats, and true hints speed up the next election.

use std::time::Duration;

use kvraft_base::MemberId;
use kvraft_raft::{Input, LeaseReads, RoleName};

use crate::world::{LEADER, World};

/// Starts three servers, with the first as leader.
fn cluster_with_leader(seed: u64, lease: bool) -> World {
    let mut world = World::new(3, seed, |config| {
        let settings = LeaseReads { drift_ppm_max: 10_000, margin: Duration::ZERO };
        config.lease = lease.then_some(settings);
    });
    world.start_with_leader();
    world
}

fn term(world: &mut World) -> u64 {
    world.node(LEADER).status().unwrap().term.0
}

/// With false hints to every server each millisecond, the leader stays and no pre-vote starts.
#[test]
fn false_hints_do_not_disturb_a_live_leader() {
    for (seed, lease) in [(1, false), (2, true), (3, false), (4, true)] {
        let mut world = cluster_with_leader(seed, lease);
        let before = term(&mut world);
        for _ in 0..10_000 {
            world.run_for(1);
            for id in world.ids() {
                world.turn(id, vec![Input::LeaderSuspected]);
                let role = world.node(id).status().unwrap().role;
                assert!(
                    id == LEADER || role == RoleName::Follower,
                    "a false hint started a pre-vote"
                );
            }
        }
        assert_eq!((world.leader(), term(&mut world)), (Some(LEADER), before));
    }
}

/// Partitions the leader and returns the time until another server leads. The server `hinted`, if
/// any, receives a hint every 50 ms.
fn failover_time(seed: u64, hinted: Option<MemberId>) -> Duration {
    let mut world = cluster_with_leader(seed, false);
    let others: Vec<MemberId> = world.ids().into_iter().filter(|id| *id != LEADER).collect();
    for id in &others {
        world.blocked.extend([(LEADER, *id), (*id, LEADER)]);
    }
    let began = world.now;
    let mut next_hint = began + Duration::from_millis(300);
    while others.iter().all(|id| world.leader() != Some(*id)) {
        world.run_for(1);
        assert!(world.now.since(began) < Duration::from_secs(30), "no new leader was elected");
        if let Some(hinted) = hinted
            && next_hint <= world.now
        {
            next_hint = world.now + Duration::from_millis(50);
            world.turn(hinted, vec![Input::LeaderSuspected]);
        }
    }
    world.now.since(began)
}

/// With hints about a silent leader, a server takes over within half an election timeout. Without
/// hints, it takes about a full election timeout or more.
#[test]
fn true_hints_speed_up_the_election() {
    for seed in 1..=20 {
        let alone = failover_time(seed, None);
        let hinted = failover_time(seed, Some(MemberId(2)));
        assert!(Duration::from_millis(900) <= alone, "{alone:?}");
        assert!(hinted < Duration::from_millis(600), "{hinted:?}");
    }
}
