//! The data of replaced members: a server's refusal to replace it, and its deletion.
//!
//! The simulator tracks only the ids in old data. It occupies no space on the new member's disk.

use kvraft_base::MemberId;
use kvraft_replica::startup::{
    ForeignData, Provenance, ReclaimConditions, ReclaimStep, Reclaimer, Responses,
};

use super::{Machine, Machines, Volume};
use crate::{
    checks::{RejoinReport, exemptions},
    types::Counter,
    world::{CLUSTER, World},
};

/// The data that a server has set aside when it rejoined.
#[derive(Debug)]
pub(super) struct OldData {
    provenance: Provenance,
    reclaimer: Reclaimer,
}

impl Machines {
    /// Acts as the operator, who empties an outdated volume whose origin cannot be proven.
    pub(super) fn on_data_refused(
        &mut self,
        world: &mut World,
        machine: MemberId,
        foreign: ForeignData,
        responses: &Responses,
    ) {
        let Machine { server: old, ref startup, .. } = self.all[&machine];
        let volume = self.observed.get(&old).cloned();
        let reports = responses.reports(&startup.settings);
        world.report(&RejoinReport::Refused { server: old, foreign, volume, reports });
        if !world.ledger.committed_members().1.contains(old) {
            world.counts.add(Counter::VolumesUnproven, 1);
            world.counts.add(exemptions::UNPROVEN_VOLUME, 1);
            world.retire(old);
            self.set_volume(world, machine, Volume::Lost);
        }
    }

    /// Moves the data of the stopped server `old` aside, on the volume that `new` takes over.
    pub(super) fn set_aside(&mut self, world: &World, old: MemberId, new: MemberId) {
        let provenance = Provenance::read(&world.servers[&old].copy_disk());
        let earlier = self.old_data.remove(&old).map(|it| it.provenance);
        if let Some(provenance) = Some(provenance).filter(|it| it.has_data).or(earlier) {
            let kept = OldData { provenance, reclaimer: Reclaimer::default() };
            self.old_data.insert(new, kept);
        }
    }

    /// Lets a machine's server delete its old data if it decides so.
    pub(super) fn reclaim_space(&mut self, world: &mut World, machine: MemberId) {
        let id = self.all[&machine].server;
        let server = &world.servers[&id];
        if server.paused {
            return;
        }
        let Some(kept) = self.old_data.get_mut(&id) else { return };
        let Some(lanes) = &server.lanes else { return };
        let has_leader = lanes.node.raft().knows_leader();
        let free_bytes = server.disk.peek_free_bytes();
        let conditions = ReclaimConditions {
            may_have_leader: has_leader,
            is_current_leader: lanes.node.is_current_leader(),
            is_superseded: false,
            free_bytes: free_bytes.or(Some(u64::MAX)),
            reserve_bytes: world.config.disk_reserve,
        };
        if !kept.reclaimer.begin_attempt(server.now(world.now).instant, conditions) {
            return;
        }
        let settings = &self.all[&machine].startup.settings;
        let reports = self.query_peers(world, machine).reports(settings);
        let provenance = &self.old_data[&id].provenance;
        if !matches!(conditions.decide(provenance, CLUSTER, &reports), ReclaimStep::Delete(_)) {
            return;
        }
        self.old_data.remove(&id);
        world.counts.add(Counter::OldDataDeleted, 1);
        world.trace_server(id, "reclaim", id.0, String::new);
        world.report(&RejoinReport::Deleting { server: id, responding_count: reports.len() });
    }
}
