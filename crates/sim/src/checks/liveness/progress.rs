//! Checks that a repaired majority makes progress, and that all servers converge once they are
//! repaired. The time limit follows from the run's network, disks and data.

use std::time::Duration;

use kvraft_base::{Index, MemberId};
use kvraft_raft::RoleName;
use kvraft_replica::LaneId;

use crate::{
    checks::exemptions,
    types::{ClusterConfig, Rule, broadcast_time},
    world::{Findings, Notice, Observer, Server, Stage, World},
};

/// The time for the server's fixed timers: a stalled disk, a request's timeout, and the expiry of a
/// peer's report.
const TIMERS_TIME: Duration = Duration::from_secs(10);

/// The election timeouts allowed for electing a leader, including failed and repeated campaigns.
const ELECTION_TIMEOUT_COUNT: u32 = 30;

/// The heartbeat intervals that a round trip may take on a lossy network. Detecting a lost Append
/// takes a heartbeat response, which may also be lost.
const LOSSY_HEARTBEAT_COUNT: u32 = 6;

/// The longest usual time from sending an entry to its durable acknowledgement.
pub(crate) fn round_time(world: &World) -> Duration {
    let ClusterConfig { network, free_disks, heartbeat_interval, .. } = world.config;
    let is_lossy = network.loss_ppm > 0 || network.corrupt_ppm > 0 || !network.fifo;
    let lost = heartbeat_interval * if is_lossy { LOSSY_HEARTBEAT_COUNT } else { 0 };
    broadcast_time(&network, free_disks, world.conditions().slowness_max()) + lost
}

/// The time within which the servers must elect a leader, and bring an empty follower up to date.
pub(crate) fn time_limit(world: &World) -> Duration {
    let config = &world.config;
    let size_bytes = world.ledger.size_bytes;
    let longest =
        world.servers.running().map(|(_, it)| it.node.raft().last().index.0).max().unwrap_or(0);
    // An Append carries at least one entry, and a snapshot has several chunks in flight.
    let append_bytes =
        config.catch_up_size_bytes.min(config.window_size_bytes).min(world.append_size_bytes_max());
    let appends = (size_bytes / append_bytes as u64).min(longest);
    let round_count = appends.max(size_bytes / config.chunk_size_bytes as u64);
    let rounds = round_time(world).saturating_mul(u32::try_from(round_count).unwrap_or(u32::MAX));
    // The data may be sent twice: as a snapshot, and as the entries that follow it.
    let transfer = world.conditions().rate_bytes.map_or(0, |rate| 2_000 * size_bytes / rate);
    let busy_until = world.servers.running().map(|(_, lanes)| lanes.busy_until).max();
    let unfinished = busy_until.unwrap_or_default().max(world.now).since(world.now);
    TIMERS_TIME
        + config.election_timeout * ELECTION_TIMEOUT_COUNT
        + rounds
        + Duration::from_millis(transfer)
        + unfinished
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The end of the committed log when the fault phase ended.
    committed: Index,
}

impl Observer for Progress {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        if let Notice::Stage(Stage::Quorum) = notice {
            self.committed = world.ledger.end();
            out.counts.add(exemptions::ONE_WAY_LINKS, u64::from(world.repairs.is_partial));
        }
    }

    fn awaits(&self, world: &World) -> Option<(Rule, &'static str)> {
        match world.stage {
            Stage::Quorum => quorum_lacks(world, self.committed).map(|text| (Rule::Progress, text)),
            Stage::Recovery | Stage::Cleanup | Stage::Service => {
                cluster_lacks(world).map(|text| (Rule::Convergence, text))
            }
            _ => None,
        }
    }
}

/// The repaired servers must apply all committed entries. The leader must too, since only it can
/// renew leases. If a broken server has one-way links, it may be the leader, and the servers
/// that it does not reach then stay behind.
fn quorum_lacks(world: &World, committed: Index) -> Option<&'static str> {
    let Some(leader) = world.leader() else { return Some("the healthy servers have no leader") };
    let status = |id| world.servers.lanes(id).map(|lanes| lanes.node.raft().own_status());
    if world.repairs.is_partial {
        let follows = |id| status(id).is_some_and(|it| it.leader == Some(leader));
        let is_stable = status(leader).is_some_and(|it| it.commit == it.last.index)
            && world.ledger.members_of(leader).1.is_quorum(follows);
        if !is_stable {
            return Some("the leader does not commit its log");
        }
        let must_apply =
            |id: &MemberId| world.repairs.is_repaired(*id) && world.reaches_leader(*id);
        let mut reached = world.members_in_use().into_iter().filter(must_apply);
        return reached
            .any(|id| !world.has_applied_all(id))
            .then_some("a server that reaches the leader does not apply the log");
    }
    let members = world.members_in_use();
    let mut repaired = members.iter().copied().filter(|id| world.repairs.is_repaired(*id));
    // A server applies only durable entries. Under steady writes, a slow disk always lacks a few.
    let keeps_up = world.has_slow_fault(leader)
        && !world.servers[&leader].disk_hangs
        && status(leader).is_some_and(|it| it.applied == it.durable && it.applied >= committed);
    if !(keeps_up || world.has_applied_all(leader)) || !repaired.all(|id| world.has_applied_all(id))
    {
        return Some("a healthy server does not apply the log");
    }
    members
        .iter()
        .any(|id| is_stuck(&world.servers[id]))
        .then_some("a stalled server does not redirect its clients")
}

/// Whether a follower whose disk or `MachineLane` hangs with entries pending still accepts
/// requests, instead of sending its clients to other servers.
fn is_stuck(server: &Server) -> bool {
    if server.paused {
        return false;
    }
    let Some(lanes) = &server.lanes else { return false };
    let status = lanes.node.raft().own_status();
    let is_stalled = (server.disk_hangs && status.durable < status.last.index)
        || (server.hung_lane == Some(LaneId::Machine) && status.applied < status.commit);
    is_stalled && status.role != RoleName::Leader && !lanes.node.is_redirecting_for_stall()
}

/// There must be a leader and no pending membership change, and all members that still have a disk
/// must have applied everything.
fn cluster_lacks(world: &World) -> Option<&'static str> {
    let (_, members) = world.ledger.committed_members();
    let has_all = |id| {
        world.has_applied_all(id) && world.ledger.written(id).last().index == world.ledger.end()
    };
    if !world.leader().is_some_and(|leader| members.contains(leader)) {
        Some("no member leads")
    } else if members.is_joint()
        || members.learners().iter().any(|it| it.promote && !world.is_lost(it.id))
    {
        Some("a membership change does not finish")
    } else if !members.ids().into_iter().all(|id| world.is_lost(id) || has_all(id)) {
        Some("a member does not apply the log")
    } else if !world.members_in_use().into_iter().all(|id| world.are_policies_idle(id)) {
        Some("a member does not catch up or announce itself")
    } else {
        None
    }
}
