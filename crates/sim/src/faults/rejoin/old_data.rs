//! The data of replaced members: checks a server's refusal to replace it, and its deletion.
//!
//! The simulator tracks only the ids in old data. It occupies no space on the new member's disk.

use kvraft_base::MemberId;
use kvraft_replica::startup::{
    ForeignData, PeerReport, Provenance, ReclaimConditions, ReclaimStep, Reclaimer, Responses,
};

use super::{Machine, Observed, Volume};
use crate::{
    types::violation::Check,
    world::{CLUSTER, World, members::first_directory},
};

/// The data that a server has set aside when it rejoined.
#[derive(Debug)]
pub(super) struct OldData {
    provenance: Provenance,
    reclaimer: Reclaimer,
}

impl World {
    /// Acts as the operator, who empties an outdated volume whose origin cannot be proven. All
    /// volumes belong to the one simulated cluster, so any other refusal is a bug.
    pub(super) fn on_data_refused(
        &mut self,
        machine: MemberId,
        foreign: ForeignData,
        responses: &Responses,
    ) {
        let Machine { server: old, ref startup, .. } = self.machines.all[&machine];
        let reports = &responses.reports(&startup.settings);
        let is_provable = |volume| is_origin_provable(volume, reports);
        if foreign != ForeignData::Unproven
            || self.machines.observed.get(&old).is_none_or(is_provable)
        {
            let detail = format!("server {old} refuses its own volume: {foreign}");
            return self.checks.fail(Check::RejoinIsSafe, detail);
        }
        if !self.checks.committed_members().1.contains(old) {
            self.sometimes.volumes_unproven += 1;
            self.retire(old);
            self.set_volume(machine, Volume::Lost);
        }
    }

    /// Moves the data of the stopped server `old` aside, on the volume that `new` takes over.
    pub(super) fn set_aside(&mut self, old: MemberId, new: MemberId) {
        let copy = self.servers[&old].disk.copy();
        copy.sever();
        let provenance = Provenance::read(&copy.reboot());
        let earlier = self.machines.old_data.remove(&old).map(|it| it.provenance);
        if let Some(provenance) = Some(provenance).filter(|it| it.has_data).or(earlier) {
            let kept = OldData { provenance, reclaimer: Reclaimer::default() };
            self.machines.old_data.insert(new, kept);
        }
    }

    /// Lets a machine's server delete its old data, and checks that decision.
    pub(super) fn reclaim_space(&mut self, machine: MemberId) {
        let id = self.machines.all[&machine].server;
        let (server, Some(kept)) = (&self.servers[&id], self.machines.old_data.get_mut(&id)) else {
            return;
        };
        let Some(lanes) = server.lanes.as_ref().filter(|_| !server.paused) else { return };
        let (has_leader, free_bytes) =
            (lanes.node.raft().knows_leader(), server.disk.peek_free_bytes());
        let conditions = ReclaimConditions {
            has_leader,
            free_bytes: free_bytes.or(Some(u64::MAX)),
            reserve_bytes: self.config.disk_reserve,
        };
        if !kept.reclaimer.begin_attempt(server.now(self.now).instant, conditions) {
            return;
        }
        let settings = &self.machines.all[&machine].startup.settings;
        let reports = self.query_peers(machine).reports(settings);
        let provenance = &self.machines.old_data[&id].provenance;
        if conditions.decide(provenance, CLUSTER, &reports) != ReclaimStep::Delete {
            return;
        }
        self.machines.old_data.remove(&id);
        self.sometimes.old_data_deleted += 1;
        self.trace_server(id, "reclaim", id.0, String::new);
        let objection = match free_bytes {
            None => "its disk has ample space",
            Some(_) if !has_leader => "it knows no leader",
            Some(_) if reports.is_empty() => "no peer has responded",
            Some(_) => return,
        };
        let detail = format!("server {id} deletes its old data, although {objection}");
        self.checks.fail(Check::RejoinIsSafe, detail);
    }
}

/// Whether the peers that have responded can prove that a volume belongs to their cluster.
fn is_origin_provable(volume: &Observed, reports: &[PeerReport]) -> bool {
    let recorded = &volume.provenance.directories;
    let has_met = |peer: &PeerReport| {
        peer.founding != 0 && recorded.get(&peer.member) == Some(&first_directory(peer.member))
    };
    // A record of an initial member's second, empty directory looks like the record of a twin
    // cluster, which has the same founding id.
    let mut records = reports.iter().flat_map(|peer| &peer.directories).chain(recorded);
    let resembles_twin = records.any(|(id, directory)| *directory != first_directory(*id));
    reports.iter().any(has_met) || (volume.has_founding && !resembles_twin)
}
