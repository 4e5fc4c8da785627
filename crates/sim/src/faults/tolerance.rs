//! Determines which failures the cluster can tolerate under every outcome of the pending membership
//! changes. Faults and operator requests stay within that limit.

use std::sync::Arc;

use kvraft_base::{MemberId, Members};
use kvraft_raft::Change;
use kvraft_replica::DamageStatus;

use crate::{
    checks::{ChangeRequests, exemptions, reachable},
    world::{Lifecycle, World},
};

/// Every configuration that may become active, also if `command` is requested.
pub(super) fn reachable_members(world: &World, command: Option<&[Change]>) -> Vec<Arc<Members>> {
    let requests = world.observer::<ChangeRequests>();
    let open: Vec<&[Change]> = requests.open().chain(command).collect();
    reachable(world.ledger.possible_members(), &open)
}

/// Whether a server is healthy, now or as soon as it is set up. A flipped record does not count,
/// because the holder of its intact copy is protected.
pub(super) fn is_healthy(world: &World, id: MemberId) -> bool {
    // A server that has detected damage in its table is not healthy, because it may be about to
    // discard that table.
    let damage = world.servers.lanes(id).map(|lanes| lanes.table.damage_status());
    damage.is_none_or(|damage| damage == DamageStatus::default())
        && !world.may_wait_for_others(id)
        && world
            .servers
            .get(&id)
            .is_none_or(|it| it.lifecycle == Lifecycle::InUse && !it.lacks_data())
}

pub(super) const NEEDS_DATA: &str =
    "had no effect: no quorum would be left without this server's data";

/// Counts a fault that is skipped for the sake of the quorum, and returns its note.
pub(super) fn spare(world: &mut World, note: &'static str) -> &'static str {
    world.counts.add(exemptions::QUORUM_NEEDS_DATA, 1);
    note
}

/// Whether a quorum of healthy servers remains under every outcome of these and the pending changes.
pub(super) fn leaves_quorums(world: &World, changes: &[Change]) -> bool {
    let holders = world.last_copy_holders();
    reachable_members(world, Some(changes)).iter().all(|members| {
        members.is_quorum(|id| is_healthy(world, id))
            && holders.iter().all(|id| members.voters().contains(id))
    })
}

/// Whether the cluster can tolerate the permanent loss of this server's disk under all pending
/// changes.
pub(super) fn may_lose(world: &World, id: MemberId) -> bool {
    !world.last_copy_holders().contains(&id)
        && reachable_members(world, None).iter().all(|members| {
            !members.learners().iter().any(|learner| learner.promote && learner.id == id)
                && members.is_quorum(|other| other != id && is_healthy(world, other))
        })
}

/// Whether a healthy quorum remains while this server repairs its data. Unlike a lost learner, a
/// damaged one can still be promoted, possibly before any healthy learner.
pub(super) fn may_damage(world: &World, id: MemberId) -> bool {
    let counts = |other| other != id && is_healthy(world, other);
    !world.last_copy_holders().contains(&id)
        && reachable_members(world, None).iter().all(|members| {
            let mut promoted = members.draft();
            for learner in members.learners() {
                if learner.promote && !counts(learner.id) {
                    promoted.learners.remove(&learner.id);
                    promoted.voters.extend([learner.id]);
                }
            }
            members.is_quorum(counts) && promoted.finish().is_ok_and(|next| next.is_quorum(counts))
        })
}

/// Whether a quorum remains without this server, even if the learners are promoted.
pub(super) fn may_wipe(world: &World, id: MemberId) -> bool {
    let counts = |it| it != id && world.servers.contains_key(&it) && is_healthy(world, it);
    !world.last_copy_holders().contains(&id)
        && reachable_members(world, None).iter().all(|members| {
            let mut promoted = members.draft();
            promoted.voters.extend(std::mem::take(&mut promoted.learners).into_keys());
            members.is_quorum(counts) && promoted.finish().is_ok_and(|it| it.is_quorum(counts))
        })
}

/// Whether every other voter is healthy, and at least one has a log as up to date as this server's.
pub(super) fn can_others_lead(world: &World, id: MemberId) -> bool {
    !world.last_copy_holders().contains(&id)
        && reachable_members(world, None).iter().all(|members| {
            let others = || members.voters().iter().filter(|other| **other != id);
            others().all(|other| is_healthy(world, *other))
                && others().any(|other| world.ledger.is_as_up_to_date(*other, id))
        })
}
