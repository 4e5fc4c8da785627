//! Tests that steer a run at moments that plans cannot express.

mod draws;
mod founding;
mod outages;
mod transitions;

use std::{fmt::Write as _, time::Duration};

use kvraft_base::Instant;
use kvraft_replica::{LaneId, Stall};

use super::simulation::Simulation;
use crate::{network::Endpoint, world::Stage};

fn run_until(run: &mut Simulation, seconds: u64) {
    while run.world.now < Instant::ZERO + Duration::from_secs(seconds) {
        assert!(run.step().unwrap(), "the run ends early");
    }
}

#[test]
fn server_with_a_hung_lane_steps_aside_and_recovers() {
    let mut plan = "seed 1\nset servers 3\nset first-phase 30.000s\n".to_owned();
    plan += "client 1 home 1 session 3600.000s attempt 1.000s operation 60.000s\n";
    for value in 0..50 {
        writeln!(plan, "client 1 after 0.500s put k v{value}").unwrap();
    }
    for (lane, causes) in [
        (LaneId::Journal, [Stall::Journal; 2]),
        (LaneId::Table, [Stall::Table, Stall::Checkpoint]),
        (LaneId::Machine, [Stall::Apply, Stall::Checkpoint]),
    ] {
        for is_leader in [true, false] {
            let mut run = Simulation::new(&plan.parse().unwrap(), false).unwrap();
            run_until(&mut run, 4);
            let leader = run.world.leader().unwrap();
            let id = *run.world.servers.keys().find(|id| (**id == leader) == is_leader).unwrap();
            run.world.set_hung_lane(id, Some(lane));
            run_until(&mut run, 20);
            let node = &run.world.servers[&id].lanes.as_ref().unwrap().node;
            assert!(node.stall().is_some_and(|it| causes.contains(&it)), "{:?}", node.stall());
            assert!(
                node.is_redirecting_for_stall() && run.world.leader().is_some_and(|it| it != id)
            );
            let committed = run.world.ledger.agreed().len();
            run_until(&mut run, 23);
            assert!(run.world.ledger.agreed().len() > committed, "the others continue");
            while run.step().unwrap() {}
            assert_eq!(run.world.servers[&id].lanes.as_ref().unwrap().node.stall(), None);
        }
    }
}

#[test]
fn stage_timeout_describes_the_unfinished_work() {
    let patient_client = "client 1 home 1 operation 600s\nclient 1 after 2s get k";
    let watcher = 2_000;
    let operator = 4_000;
    for (lines, stage, client, expected) in [
        (patient_client, Stage::Quorum, 1, "client 1 of server 1: "),
        ("set watchers 1", Stage::Faults, watcher, "a watcher does not catch up"),
        ("", Stage::Quorum, operator, "fails a write with"),
        ("large-values 2 1000", Stage::Cleanup, operator, "a large value is not written"),
        ("reclaim", Stage::Cleanup, operator, "the last outcome was"),
        ("expect-low-latency\nset network-loss 300000", Stage::Faults, 1, " took "),
    ] {
        let plan = format!("set first-phase 1s\n{lines}");
        let mut run = Simulation::new(&plan.parse().unwrap(), false).unwrap();
        let violation = loop {
            match run.step() {
                Ok(is_running) => assert!(is_running, "no violation with {plan}"),
                Err(violation) => break violation,
            }
            if run.world.stage >= stage {
                run.world.network.disconnect(Endpoint::Client(client));
            }
        };
        assert!(violation.message().contains(expected), "{plan}: {violation}");
    }
}
