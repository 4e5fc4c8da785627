//! Makes one of a server's state machines hang, and checks that a stalled server gives up
//! leadership and sends its clients to other servers.

use kvraft_base::MemberId;
use kvraft_raft::RoleName;

use crate::world::{World, server::LaneId};

impl World {
    /// Makes one of a server's state machines hang, or none if `lane` is `None`. Resumes the one
    /// that hung before.
    pub(crate) fn set_hung_lane(&mut self, id: MemberId, lane: Option<LaneId>) {
        let resumed = std::mem::replace(&mut self.server(id).hung_lane, lane);
        if let Some(resumed) = resumed {
            self.run_if_ready(id, resumed);
            self.schedule_wake(id, resumed);
        }
    }

    /// Whether every follower whose disk or `MachineLane` hangs with entries pending rejects
    /// requests, so that its clients move to other servers.
    pub(super) fn have_stalled_stepped_aside(&self) -> bool {
        self.members_in_use().iter().all(|id| {
            let server = &self.servers[id];
            let Some(lanes) = server.lanes.as_ref().filter(|_| !server.paused) else { return true };
            let status = lanes.node.raft().own_status();
            let is_stuck = (server.disk_hangs && status.durable < status.last.index)
                || (server.hung_lane == Some(LaneId::Machine) && status.applied < status.commit);
            !is_stuck || status.role == RoleName::Leader || lanes.node.is_stepping_aside()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{fmt::Write as _, time::Duration};

    use kvraft_base::Instant;
    use kvraft_replica::Stall;

    use super::*;
    use crate::run::simulation::Phase;

    fn run_until(world: &mut World, phase: &mut Phase, seconds: u64) {
        while world.now < Instant::ZERO + Duration::from_secs(seconds) {
            assert!(phase.step(world).unwrap(), "the run ends early");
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
                let mut world = World::new(&plan.parse().unwrap()).unwrap();
                let mut phase = Phase::begin(&mut world);
                run_until(&mut world, &mut phase, 4);
                let leader = world.leader().unwrap();
                let id = *world.servers.keys().find(|id| (**id == leader) == is_leader).unwrap();
                world.set_hung_lane(id, Some(lane));
                run_until(&mut world, &mut phase, 20);
                let node = &world.servers[&id].lanes.as_ref().unwrap().node;
                assert!(node.stall().is_some_and(|it| causes.contains(&it)), "{:?}", node.stall());
                assert!(node.is_stepping_aside() && world.leader().is_some_and(|it| it != id));
                let committed = world.checks.agreed().len();
                run_until(&mut world, &mut phase, 23);
                assert!(world.checks.agreed().len() > committed, "the others continue");
                while phase.step(&mut world).unwrap() {}
                assert_eq!(world.servers[&id].lanes.as_ref().unwrap().node.stall(), None);
                world.sever_all();
            }
        }
    }
}
