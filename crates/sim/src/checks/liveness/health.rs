//! Checks that a server gives up its leader or a snapshot, or reports a stall or a lack of space,
//! only for a cause. These states in turn excuse failed requests.

use std::time::Duration;

use kvraft_base::{Instant, MemberId};
use kvraft_raft::Status;

use crate::{
    types::Rule,
    wording::plain,
    world::{Cause, Findings, MEASUREMENT_LIFETIME, Notice, Observer, Stage, World},
};

/// The election timeouts within which a disruption may cost a server its leader.
const ELECTION_TIMEOUT_COUNT: u32 = 4;

pub(crate) struct Health;

impl Observer for Health {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let mut fail = |check, id, what: &str| {
            let detail = format!("server {id} {what}; {}", world.describe_causes(id));
            out.fail_under(check, Rule::DegradationHasACause, detail);
        };
        match *notice {
            Notice::Turn(turn) if loses_leader_needlessly(world, turn.status) => {
                fail(Rule::ElectionsAreRare, turn.status.id, "gives up a healthy leader");
            }
            // The next transfer would hide the mistake. Kept parts may have been damaged long ago.
            Notice::SnapshotRejected(id, damage)
                if !world.servers.keys().any(|id| world.had_disk_fault(*id, Instant::ZERO)) =>
            {
                fail(Rule::LogsKeepSyncing, id, &format!("rejects a snapshot: {damage}"));
            }
            Notice::Tick if world.stage < Stage::Divergence => {
                for (id, lanes) in world.servers.running() {
                    if let Some(stall) = lanes.node.stall()
                        && !may_stall(world, id)
                    {
                        fail(Rule::Progress, id, &format!("reports that {stall}"));
                    }
                    if lanes.node.is_disk_scarce() && !may_be_low(world, id) {
                        let free = world.servers[&id].disk.peek_free_bytes();
                        fail(
                            Rule::RoomIsUsed,
                            id,
                            &format!("lacks space with {} bytes", plain(&free)),
                        );
                    }
                }
            }
            _ => {}
        }
    }
}

/// Whether a server's last measurement may have shown too little space for puts.
pub(crate) fn may_be_low(world: &World, id: MemberId) -> bool {
    world.has_cause(id, &[Cause::LowSpace], world.knowledge_since(id, MEASUREMENT_LIFETIME))
}

pub(crate) fn may_stall(world: &World, id: MemberId) -> bool {
    let since = world.ago(world.config.election_timeout + Duration::from_secs(2));
    let causes =
        [Cause::Blocked, Cause::SlowDisk, Cause::Damage, Cause::Snapshot, Cause::PartialSnapshot];
    world.has_cause(id, &causes, since) || may_be_low(world, id)
}

/// Whether a turn ends or transfers a leadership, although no member was disrupted.
fn loses_leader_needlessly(world: &World, status: &Status) -> bool {
    let [_, before] = world.raft_views(status.id);
    if before.leader.is_none()
        || (before.leader, before.transfer) == (status.leader, status.transfer)
    {
        return false;
    }
    let priority = |id| world.config.leader_priority(id);
    let since =
        world.ago(world.config.election_timeout * ELECTION_TIMEOUT_COUNT + MEASUREMENT_LIFETIME);
    let mut involved = status.membership.members.ids().into_iter().chain([status.id]);
    world.stage < Stage::Divergence
        && status.transfer.is_none_or(|to| priority(to) <= priority(status.id))
        && !involved.any(|id| world.is_disrupted(id, since))
}
