//! Worst-case read leases: the leader's clock is slow, the voters' clocks are fast, and the
//! responses that renew the read lease are late.

use std::time::Duration;

use kvraft_base::MemberId;
use kvraft_raft::{Input, LeaseReads};

use crate::world::{LEADER, World};

const VOTERS: [MemberId; 2] = [MemberId(2), MemberId(3)];

/// However late its last confirmation arrives, a partitioned leader serves no lease read once
/// another leader has committed an entry.
#[test]
fn read_lease_expires_before_another_leader_commits() {
    let mut read_by_lease = 0;

    for seed in 1..=5 {
        for delay_ms in [0, 300, 600, 900] {
            let (reads, successor) = run(seed, delay_ms);
            read_by_lease += reads;
            assert!(successor, "no new leader committed: seed {seed}, delay {delay_ms} ms");
        }
    }
    assert!(read_by_lease > 1000, "too few reads were served by the read lease");
}

/// During a suspend, only the wall clock advances.
#[test]
fn suspend_invalidates_the_read_lease() {
    let mut world = World::new(3, 1, |config| {
        config.lease = Some(LeaseReads { drift_ppm_max: 1000, margin: Duration::ZERO });
    });
    world.start_with_leader();
    world.run_for(200);
    let now = world.clock(LEADER);
    for (suspended_ms, is_served) in [(0, true), (50, false)] {
        let raft = world.node(LEADER).raft.as_mut().unwrap();
        raft.observe_wall_clock(now, now.0 / 1_000_000 + suspended_ms);
        let ticket = world.read(LEADER);
        assert_eq!(world.reads.contains_key(&ticket), is_served, "{suspended_ms} ms");
    }
}

/// Returns the number of reads that the partitioned leader served, and whether another leader has
/// committed.
fn run(seed: u64, delay_ms: u64) -> (usize, bool) {
    let mut world = World::new(3, seed, |config| {
        config.lease = Some(LeaseReads { drift_ppm_max: 100_000, margin: Duration::ZERO });
    });
    for id in world.ids() {
        world.node(id).drift_ppm = if id == LEADER { -49_000 } else { 49_000 };
    }
    world.start_with_leader();
    // Deliver one more heartbeat, hold back its responses, and then partition the leader.
    world.now = world.due(LEADER).unwrap();
    world.turn(LEADER, Vec::new());
    for heartbeat in std::mem::take(&mut world.network) {
        world.deliver(heartbeat);
    }
    let mut answers = std::mem::take(&mut world.network);
    for voter in VOTERS {
        world.blocked.extend([(LEADER, voter), (voter, LEADER)]);
        world.turn(voter, vec![Input::Disconnected { peer: LEADER }]);
    }
    let answered_at = world.now + Duration::from_millis(delay_ms);
    let end = world.now + Duration::from_millis(1700);
    let before = world.reads.len();
    let commit = world.history.commit_max;

    while world.now < end {
        if answered_at <= world.now {
            for answer in answers.drain(..) {
                world.turn(LEADER, vec![Input::Receive(answer)]);
            }
        }
        pass_a_millisecond(&mut world);
    }
    let answered = world.reads.values().skip(before).filter(|read| read.is_ok()).count();
    (answered, commit < world.history.commit_max)
}

/// Advances time by 1 ms, proposes at any new leader, and sends a read to the old leader.
fn pass_a_millisecond(world: &mut World) {
    world.run_for(1);
    for voter in VOTERS {
        if world.leader() == Some(voter) {
            world.propose(voter, b"new");
            world.deliver_all();
        }
    }
    world.read(LEADER);
    world.trace.clear();
}
