//! Checks that a server whose permissions are known ignores no restriction that has reached it.

use std::collections::BTreeMap;

use kvraft_base::{EntryKind, Index, Instant, MemberId, Members};
use kvraft_replica::TransientState;

use crate::{
    model::State,
    types::{Counter, Rule},
    world::{Findings, Lifecycle, Notice, Observer, World},
};

#[derive(Debug, Default)]
pub(crate) struct KnownPermissions(BTreeMap<MemberId, Process>);

/// One process, as of the last step of its gate.
#[derive(Debug, Default)]
struct Process {
    has_leader: bool,
    is_receiving_snapshot: bool,
    /// On the server's clock.
    stepped_at: Instant,
    /// The end of the committed log when the process last found a leader, began to receive a
    /// snapshot, or resumed after a pause.
    floor: Index,
}

impl Process {
    fn update(&mut self, world: &World, id: MemberId) {
        let Some(lanes) = world.servers.lanes(id) else { return };
        let now = world.local_time(id);
        let is_receiving_snapshot =
            lanes.transient_states().contains(TransientState::ReceivingSnapshot);
        let was_paused = self.has_leader && now > self.stepped_at + world.config.election_timeout;
        let has_leader = lanes.node.raft().knows_leader();
        let has_found_leader = has_leader && !self.has_leader;
        let has_fallen_behind = is_receiving_snapshot && !self.is_receiving_snapshot;
        if has_found_leader || has_fallen_behind || was_paused {
            self.floor = world.ledger.end();
        }
        self.has_leader = has_leader;
        self.is_receiving_snapshot = is_receiving_snapshot;
        self.stepped_at = now;
    }
}

impl Observer for KnownPermissions {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let id = match *notice {
            Notice::Ended(id) => {
                self.0.remove(&id);
                return;
            }
            Notice::GateStepped(id, _) => return self.0.entry(id).or_default().update(world, id),
            Notice::KnownLocally(id) | Notice::KnownFromLeader(id) | Notice::Admitted(id) => id,
            _ => return,
        };
        // The ledger does not follow a process that has started on an empty disk.
        if world.servers[&id].lifecycle != Lifecycle::InUse {
            return;
        }
        let Some(lanes) = world.servers.lanes(id) else { return };
        let ledger = &world.ledger;
        let applied = lanes.machine.kv().applied().index;
        let is_local = matches!(notice, Notice::KnownLocally(_));
        let newest = if is_local {
            out.counts.add(Counter::PermissionsKnownLocally, 1);
            let mut unapplied = ledger.entries_after(id, applied);
            unapplied.find(|entry| ledger.is_committed_at(entry.position())).map(|it| it.index)
        } else {
            out.counts.add_if(
                Counter::PermissionsKnownFromLeader,
                matches!(notice, Notice::KnownFromLeader(_)),
            );
            let floor = self.0.get(&id).map_or(Index::ZERO, |process| process.floor);
            let known = lanes.node.raft().hard_state().commit.max(floor);
            Some(known).filter(|known| *known > applied)
        };
        let newest = newest.and_then(|index| ledger.model.at(index));
        let states = ledger.model.at(applied).zip(newest);
        let problem = if is_local && applied < addition(world, id) {
            "the state is older than its addition to the cluster"
        } else if states.is_some_and(|(own, newest)| !keeps_access(own, newest)) {
            "a committed entry restricts them"
        } else {
            return;
        };
        let detail = format!("server {id} uses the permissions at index {applied}, but {problem}");
        out.fail(Rule::UnknownPermissionsDeny, detail);
    }
}

/// The index of the entry that added a member. 0 for an initial member.
fn addition(world: &World, id: MemberId) -> Index {
    if id.0 <= world.config.servers {
        return Index::ZERO;
    }
    let mut changes = world.ledger.agreed().iter().filter(|it| it.kind == EntryKind::Config);
    let adding =
        changes.find(|it| Members::decode(it.payload.clone()).is_ok_and(|it| it.contains(id)));
    adding.map_or(Index(u64::MAX), |entry| entry.index)
}

/// Whether every password, role and permission of `before` is still valid `after`.
fn keeps_access(before: &State, after: &State) -> bool {
    let before = &before.accounts;
    let after = &after.accounts;
    if !before.is_enabled() || !after.is_enabled() {
        return !after.is_enabled();
    }
    let keeps_users = before.users.iter().all(|(name, roles)| {
        after.users.get(name).is_some_and(|kept| kept.is_superset(roles))
            && after.passwords.get(name) == before.passwords.get(name)
    });
    let keeps_roles = before.roles.iter().all(|(name, grants)| {
        let kept = after.roles.get(name);
        grants.iter().all(|(keys, kind)| kept.and_then(|it| it.get(keys)) == Some(kind))
    });
    keeps_users && keeps_roles
}
