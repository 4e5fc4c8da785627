//! Checks replication liveness: a follower that stays connected to a stable leader receives all of
//! the leader's entries within the time that the run's conditions allow.

use std::collections::BTreeMap;

use kvraft_base::{Index, Instant, MemberId, Term};
use kvraft_raft::Status;

use super::{health::may_be_low, progress::time_limit};
use crate::{
    checks::exemptions,
    network::Endpoint,
    types::Rule,
    wording::plain,
    world::{Findings, Notice, Observer, World},
};

/// The log index that a follower must reach. A fault, a restart or a leader change resets the goal.
#[derive(Clone, Copy, Debug)]
struct Goal {
    /// The leader, its term, and the incarnations of leader and follower.
    epoch: (MemberId, Term, u64, u64),
    index: Index,
    since: Instant,
    /// The highest factor by which a fault has slowed the disk of either server since then.
    slowness: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Syncing(BTreeMap<MemberId, Goal>);

impl Observer for Syncing {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Notice::Tick = notice else { return };
        let before = std::mem::take(&mut self.0);
        let Some(leader) = world.leader().filter(|id| is_healthy(world, *id, out)) else { return };
        let status = |id| world.servers.lanes(id).expect("it is healthy").node.raft().own_status();
        let Status { term, last, .. } = status(leader);
        for id in world.ledger.members_of(leader).1.ids() {
            if id == leader || !is_healthy(world, id, out) || !are_connected(world, leader, id) {
                continue;
            }
            let epoch =
                (leader, term, world.servers[&leader].incarnation, world.servers[&id].incarnation);
            let durable = status(id).durable.min(world.ledger.durable(id).last().index);
            let open = before.get(&id).filter(|goal| goal.epoch == epoch && durable < goal.index);
            let mut goal = open.copied().unwrap_or(Goal {
                epoch,
                index: last.index,
                since: world.now,
                slowness: 1,
            });
            goal.slowness = goal.slowness.max(slowness(world, leader)).max(slowness(world, id));
            self.0.insert(id, goal);
            if open.is_some()
                && time_limit(world).saturating_mul(goal.slowness) < world.now.since(goal.since)
            {
                let detail = format!(
                    "follower {id} has replicated only {durable} of {} entries from leader \
                     {leader} after {}; {}",
                    goal.index,
                    plain(&world.now.since(goal.since)),
                    world.describe()
                );
                out.fail(Rule::LogsKeepSyncing, detail);
            }
        }
    }
}

/// Whether a server runs, has space, and is not in a stall longer than `STALL_MAX`. A repair does
/// not shorten a slowed step.
fn is_healthy(world: &World, id: MemberId, out: &mut Findings) -> bool {
    let Some(lanes) = world.servers.lanes(id) else { return false };
    let server = &world.servers[&id];
    !server.paused
        && !server.disk_hangs
        && server.hung_lane.is_none()
        && lanes.long_stall_until <= world.now
        && (world.has_slow_fault(id) || lanes.slowed_until <= world.now)
        && world.repairs.is_repaired(id)
        && !out.counts.add_if(exemptions::LOW_DISK, may_be_low(world, id))
}

fn slowness(world: &World, id: MemberId) -> u32 {
    let factor = u32::try_from(world.servers[&id].disk.trouble().slowness).unwrap_or(u32::MAX);
    if world.has_slow_fault(id) { factor } else { 1 }
}

fn are_connected(world: &World, one: MemberId, other: MemberId) -> bool {
    let one = Endpoint::Server(one);
    let other = Endpoint::Server(other);
    let is_good =
        |from, to| world.network.is_open(from, to) && !world.network.is_slowed(from, to, world.now);
    is_good(one, other) && is_good(other, one)
}
