//! Conditions that last for the whole run. No repair ends them, so the cluster must make progress
//! in spite of them. A long link is the setting `network-delay`, and a `bad-sector` fault lasts
//! unless the plan repairs it.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId, Prng};
use kvraft_raft::CONTROL_BACKLOG_BYTES_MAX;

use crate::{
    checks::{exemptions, may_be_low},
    plan::{DISK_RESERVE_BYTES, FaultKind, Plan, directive::Condition},
    types::{Counter, Draft, election_timeout_min},
    world::{Actor, Conditions, Draw, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let conditions = conditions_of(&world.plan);
        let has_small_disks = conditions.capacity_bytes.is_some();
        world.counts.add_if(Counter::SlowDiskThroughout, !conditions.slowness.is_empty());
        world.counts.add_if(Counter::ThinLinkThroughout, conditions.rate_bytes.is_some());
        world.counts.add_if(Counter::SmallDiskThroughout, has_small_disks);
        world.set_conditions(conditions);
        has_small_disks.then(|| Box::<SmallDisks>::default() as _)
    },
    draw: Some(Draw::of::<Condition>(draw)),
};

/// A thin link carries this much in an election timeout. A server lets a quarter of that wait ahead
/// of a heartbeat.
pub(crate) const THIN_LINK_BYTES: u64 = 256 << 10;

/// The time for which a server without space may apply nothing, before its disk is enlarged.
const STUCK_TIME_MAX: Duration = Duration::from_secs(5);

/// The operator of a cluster with small disks. A server without space for entries or for a snapshot
/// must keep its table while the other voters form no quorum, so its disk is then enlarged.
#[derive(Default)]
struct SmallDisks {
    /// The applied index of each follower that lacks space, and the time since which it has been there.
    lagging: BTreeMap<MemberId, (Index, Instant)>,
}

impl Actor for SmallDisks {
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        let Signal::Tick = signal else { return };
        let before = std::mem::take(&mut self.lagging);
        let Some(leader) = world.leader() else { return };
        let Some(status) = world.servers.lanes(leader).map(|it| it.node.status()) else { return };
        for peer in &status.peers {
            let Some(lanes) = world.servers.lanes(peer.id) else { continue };
            if !lacks_space(world, peer.id)
                || has_quorum_without(world, peer.id, leader)
                || world.stage == Stage::Faults
                || world.conditions().enlarged.contains(&peer.id)
            {
                continue;
            }
            let applied = lanes.machine.kv().applied().index;
            let since =
                before.get(&peer.id).filter(|it| it.0 == applied).map_or(world.now, |it| it.1);
            self.lagging.insert(peer.id, (applied, since));
            if world.now.since(since) > STUCK_TIME_MAX + world.config.election_timeout * 4 {
                world.enlarge_disk(peer.id);
                world.counts.add(exemptions::ENLARGED_DISK, 1);
            }
        }
    }
}

/// Whether a server drops entries or a snapshot, and its disk's free space justifies that.
fn lacks_space(world: &World, id: MemberId) -> bool {
    world.servers.lanes(id).is_some_and(|it| it.table.lacks_space()) && may_be_low(world, id)
}

/// Whether the other voters that `id` knows form a quorum that can take over its data.
fn has_quorum_without(world: &World, id: MemberId, leader: MemberId) -> bool {
    // A voter stops counting once the leader appends its removal, which may then wait for `id`.
    // If `id` has only paused replication, it must resume without a larger disk.
    let is_paused = world.servers.lanes(id).is_some_and(|it| it.node.is_replication_paused());
    let (_, latest) = world.ledger.members_of(leader);
    world.ledger.members_of(id).1.is_quorum(|other| {
        world.repairs.is_repaired(other)
            && world.ledger.committed_members().1.is_voter(other)
            && (is_paused || latest.is_voter(other))
            && world.servers.lanes(other).is_some()
            && !lacks_space(world, other)
    })
}

/// The combined conditions of a plan.
pub(crate) fn conditions_of(plan: &Plan) -> Conditions {
    let mut conditions = Conditions::default();
    for condition in plan.all::<Condition>() {
        match *condition {
            Condition::SlowDisk { server, factor } => {
                conditions.slowness.insert(server, factor);
            }
            Condition::ThinLink { rate_bytes } => conditions.rate_bytes = Some(rate_bytes),
            Condition::SmallDisk { capacity_bytes, server } => {
                conditions.capacity_bytes = Some(capacity_bytes);
                conditions.small_server = server;
            }
        }
    }
    conditions
}

fn draw(draft: &mut Draft, prng: &mut Prng) {
    let mut slowness = 1;
    if draft.allows(FaultKind::Lag) && prng.chance(1, 16) {
        draft.config.network.delay_min =
            prng.duration(Duration::from_millis(40), Duration::from_millis(150));
    }
    if draft.allows(FaultKind::Slow) && prng.chance(1, 12) {
        let server = MemberId(prng.between(1, draft.config.servers));
        slowness = prng.between(3, 12);
        draft.config.free_disks = false;
        let server = prng.one_of(&[None, Some(server)]);
        draft.add(Condition::SlowDisk { server, factor: slowness });
    }
    draft.raise_election_timeout(election_timeout_min(
        &draft.config.network,
        draft.config.free_disks,
        slowness,
    ));
    if draft.allows(FaultKind::Throttle) && prng.chance(1, 12) {
        let timeout_ms =
            u64::try_from(draft.config.election_timeout.as_millis()).unwrap_or(u64::MAX);
        draft.config.catch_up_size_bytes =
            draft.config.catch_up_size_bytes.min(CONTROL_BACKLOG_BYTES_MAX);
        let rate_bytes = (THIN_LINK_BYTES * 1_000).div_ceil(timeout_ms);
        draft.add(Condition::ThinLink { rate_bytes });
    } else if draft.allows(FaultKind::NearlyFull) && draft.config.servers <= 3 && prng.chance(1, 24)
    {
        draft.config.disk_reserve = DISK_RESERVE_BYTES / 2;
        draft.config.quota = 0;
        let (capacity_mib, server) = match draft.config.servers == 3 && prng.chance(1, 3) {
            true => (prng.between(10, 14), Some(MemberId(prng.between(1, 3)))),
            false => (prng.between(20, 36), None),
        };
        draft.add(Condition::SmallDisk { capacity_bytes: capacity_mib << 20, server });
    }
}
