//! Determines which failures the cluster can tolerate under every outcome of the pending membership
//! changes. Faults and operator requests stay within that limit.

use std::sync::Arc;

use kvraft_base::{MemberId, Members};
use kvraft_raft::Change;
use kvraft_replica::DamageStatus;

use crate::{
    checks::change_requests::reachable,
    world::{
        World,
        server::{Lifecycle, Server},
    },
};

/// No further change is requested once this many requests have an unknown outcome.
const OPEN_COUNT_MAX: usize = 4;

impl World {
    /// Every configuration that may become active.
    pub(crate) fn reachable_members(&self, command: Option<&[Change]>) -> Vec<Arc<Members>> {
        let open: Vec<&[Change]> = self.operators.change_requests.open().chain(command).collect();
        reachable(self.checks.possible_members(), &open)
    }

    /// Whether a server is healthy, now or as soon as it is set up.
    pub(crate) fn is_healthy(&self, id: MemberId) -> bool {
        let is_in_use = |server: &Server| server.lifecycle == Lifecycle::InUse;
        // A server that has detected damage in its table is not healthy, because it may be about to
        // discard that table.
        let damage = self.servers.lanes(id).map(|lanes| lanes.table.damage_status());
        !self.disks.is_damaged(id)
            && !self.cold_rot.is_outstanding()
            && damage.is_none_or(|damage| damage == DamageStatus::default())
            && !self.may_wait_for_others(id)
            && self.servers.get(&id).is_none_or(is_in_use)
    }

    /// Whether this is an initial member that has never had a log entry. Such a server may have to
    /// contact most other initial members before it can vote.
    pub(crate) fn may_wait_for_others(&self, id: MemberId) -> bool {
        id.0 <= self.config.servers && !self.checks.has_log(id)
    }

    pub(crate) fn may_request(&mut self, changes: &[Change]) -> bool {
        let is_allowed = self.operators.change_requests.open().count() < OPEN_COUNT_MAX
            && self.leaves_quorums(changes);
        self.sometimes.change_forbidden += u64::from(!is_allowed);
        is_allowed
    }

    /// Whether a quorum of healthy servers remains under every outcome of these and the pending
    /// changes.
    pub(crate) fn leaves_quorums(&self, changes: &[Change]) -> bool {
        let reachable = self.reachable_members(Some(changes));
        reachable.iter().all(|members| members.is_quorum(|id| self.is_healthy(id)))
    }

    /// Whether the cluster can tolerate the permanent loss of this server's disk under all pending
    /// changes.
    pub(crate) fn may_lose(&self, id: MemberId) -> bool {
        let reachable = self.reachable_members(None);
        let mut promoted = reachable.iter().flat_map(|members| members.learners());
        !promoted.any(|learner| learner.promote && learner.id == id)
            && reachable
                .iter()
                .all(|members| members.is_quorum(|other| other != id && self.is_healthy(other)))
    }

    /// Whether every other voter is healthy, and at least one has a log as up to date as this
    /// server's.
    pub(crate) fn can_others_lead(&self, id: MemberId) -> bool {
        self.reachable_members(None).iter().all(|members| {
            let others = || members.voters().iter().filter(|other| **other != id);
            others().all(|other| self.is_healthy(*other))
                && others().any(|other| self.checks.is_as_up_to_date(*other, id))
        })
    }

    /// Returns false if some voter has permanently lost its disk and one more failure could cost
    /// the remaining voters their quorum.
    pub(crate) fn has_spare_voters(&self) -> bool {
        let (_, members) = self.checks.committed_members();
        let voters = members.voters();
        let is_there = |id: MemberId| !self.is_lost(id);
        let without = |spared: MemberId| members.is_quorum(|id| id != spared && is_there(id));
        voters.iter().all(|id| is_there(*id)) || voters.iter().all(|id| without(*id))
    }
}
