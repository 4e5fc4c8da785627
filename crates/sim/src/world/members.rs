//! The effects of membership changes outside the logs: servers join, leave, transfer leadership and
//! stop.

use std::{sync::Arc, time::Duration};

use kvraft_base::{Index, MemberId, Members, majority};
use kvraft_raft::{Membership, RoleName};
use kvraft_replica::{ClientRequest, NodeIn};
use kvraft_store::Identity;

use crate::{
    checks::change_requests::ConfigStep,
    types::violation::{Check, Violation},
    world::{CLUSTER, Event, LANE_DELAY, World},
};

use super::server::{LaneIn, Lifecycle, Server, Waiter};

/// A removed server is not restarted once it has been started this many times.
const REMOVED_START_COUNT_MAX: u64 = 3;

/// The id of the data directory with which a server first starts.
pub(crate) fn first_directory(id: MemberId) -> u64 {
    (id.0 << 32) + 1
}

impl World {
    /// A new server with a formatted disk, not started yet.
    pub(crate) fn format_server(
        &mut self,
        id: MemberId,
        members: Members,
    ) -> Result<(), Violation> {
        let disk = self.disks.make(id, &self.config);
        let server = Server::new(id, disk, self.first_build(id));
        self.servers.insert(server);
        let directory = self.directory(id);
        let identity =
            Identity { cluster: CLUSTER, member: id, members: members.clone(), directory };
        let server = &self.servers[&id];
        server.format(&identity).map_err(|error| Violation::new(Check::Recovery, error))?;
        self.checks.add_server(id, members);
        Ok(())
    }

    /// A unique id for a data directory created now.
    pub(crate) fn directory(&self, id: MemberId) -> u64 {
        first_directory(id) + self.servers[&id].incarnation
    }

    pub(crate) fn add_server(&mut self, id: MemberId, members: Members) {
        self.trace_server(id, "format", id.0, || format!("{members}"));
        let formatted = self.format_server(id, members);
        self.checks.report(formatted);
    }

    /// Servers that have not been retired or lost their data, whether or not they are members.
    pub(crate) fn servers_in_use(&self) -> Vec<MemberId> {
        let in_use = self.servers.values().filter(|server| server.lifecycle == Lifecycle::InUse);
        in_use.map(|server| server.id).collect()
    }

    /// Members of the committed configuration that have not been retired or lost their data.
    pub(crate) fn members_in_use(&self) -> Vec<MemberId> {
        let (_, members) = self.checks.committed_members();
        self.servers_in_use().into_iter().filter(|id| members.contains(*id)).collect()
    }

    /// Records the active configuration that a server reports.
    pub(crate) fn on_members(&mut self, id: MemberId, membership: &Membership) {
        if !membership.is_pending() {
            self.server(id).members = Some(Arc::clone(&membership.members));
        }
    }

    /// Handles a newly committed configuration. Updates the clients' endpoint lists to match.
    pub(crate) fn on_members_committed(&mut self, before: Index, previous: &Members) {
        let (index, members) = self.checks.committed_members();
        if index == before || self.is_announcement(previous, &members) {
            return;
        }
        self.trace.record(self.now, None, "members", index.0, || format!("{members} at {index}"));
        if members.is_joint() {
            self.sometimes.joint_entered += 1;
        } else {
            self.sometimes.members_changed += 1;
        }
        let is_led_from_outside = self.leader().is_some_and(|leader| !members.contains(leader));
        self.sometimes.leader_removed += u64::from(is_led_from_outside);
        self.repoint_clients();
    }

    pub(crate) fn repoint_clients(&mut self) {
        let able = self.members_in_use();
        for client in self.clients.values_mut() {
            client.repoint(&able, &mut self.operators.prng);
        }
    }

    /// Destroys a server's disk permanently. The server never starts on it again.
    pub(crate) fn destroy(&mut self, id: MemberId) {
        self.sometimes.disks_lost += 1;
        self.crash(id);
        self.server(id).lifecycle = Lifecycle::Destroyed;
        self.checks.on_destroyed(id);
        self.repoint_clients();
    }

    /// Acts as the operator, who gives up an initial member that cannot be admitted to the running
    /// cluster. Too few other initial members are left to confirm that it has never voted with
    /// another disk, so it is right to keep waiting. With `auto-rejoin`, it must replace itself.
    pub(crate) fn abandon_stranded_founders(&mut self) {
        if self.config.auto_rejoin || self.checks.agreed().is_empty() {
            return;
        }
        let founders: Vec<_> = (1..=self.config.servers).map(MemberId).collect();
        let awaits_admission =
            |id| self.servers.lanes(id).is_some_and(|it| it.node.raft().awaits_admission());
        let waiting: Vec<_> = founders.iter().copied().filter(|id| awaits_admission(*id)).collect();
        for id in waiting {
            let members = self.members_in_use();
            let can_confirm = |peer: &&MemberId| {
                **peer != id && members.contains(peer) && self.second_phase.is_repaired(**peer)
            };
            let witness_count = founders.iter().filter(can_confirm).count();
            if members.contains(&id) && witness_count <= founders.len() - majority(founders.len()) {
                self.trace_server(id, "abandon", id.0, String::new);
                self.destroy(id);
            }
        }
    }

    /// Handles a server that exits because it was removed. A supervisor may restart it a few times.
    pub(crate) fn on_removed(&mut self, id: MemberId, index: Index) {
        self.sometimes.removed_stopped += 1;
        let (_, members) = self.checks.committed_members();
        if members.contains(id) || members.id_max() < id {
            let detail =
                format!("server {id} wrongly exited as removed at {index}; members: {members}");
            self.checks.fail(Check::RemovedNeverLeads, detail);
        }
        self.kill(id);
        let may_restart = self.servers[&id].incarnation < REMOVED_START_COUNT_MAX;
        if may_restart && !self.second_phase.has_begun() && self.operators.prng.chance(1, 3) {
            let delay =
                self.operators.prng.duration(Duration::from_millis(10), Duration::from_secs(1));
            self.after(delay, Event::Restart { server: id });
        } else {
            self.server(id).lifecycle = Lifecycle::Retired;
        }
    }

    /// Handles an appended configuration. The server of each new member is set up shortly
    /// afterwards, unless the operator set it up before requesting the change.
    pub(crate) fn on_config_step(&mut self, step: &ConfigStep) {
        if self.is_announcement(&step.before, &step.next) {
            return self.check_announcement(step);
        }
        self.checks.report(self.operators.change_requests.on_step(step));
        if self.config.auto_rejoin {
            return self.check_replacement(step);
        }
        let missing = step.next.ids().into_iter().filter(|id| !self.servers.contains_key(id));
        for server in missing.collect::<Vec<_>>() {
            let delay = self.operators.set_up_delay();
            self.after(delay, Event::SetUp { server });
        }
    }

    /// Sets up the server of a new member, unless it has been removed again.
    pub(crate) fn on_set_up(&mut self, id: MemberId) {
        let (_, members) = self.checks.committed_members();
        if !members.has_removed(id) {
            self.set_up(id, &members);
        }
    }

    /// Formats a disk for a new server and starts it. Its initial configuration lists the other
    /// members, and itself as a learner.
    pub(crate) fn set_up(&mut self, id: MemberId, known: &Members) {
        let mut draft = known.draft();
        draft.voters.remove(&id);
        draft.voters_outgoing.clear();
        // Omit the other learners, because the cluster may already have the maximum number.
        draft.learners = [(id, false)].into();
        draft.id_max = draft.id_max.max(id);
        draft.infos.clear();
        // `finish` fails if no other voter is left for the initial configuration.
        if let Ok(members) = draft.finish()
            && !self.servers.contains_key(&id)
        {
            self.sometimes.servers_set_up += 1;
            self.add_server(id, members);
            self.start(id);
        }
    }

    /// Shuts a server down permanently, if its removal is committed.
    pub(crate) fn on_retire(&mut self, id: MemberId) {
        let (_, members) = self.checks.committed_members();
        let is_left = members.has_removed(id);
        let is_in_use = |server: &Server| server.lifecycle == Lifecycle::InUse;
        if is_left && self.servers.get(&id).is_some_and(is_in_use) {
            self.kill(id);
            self.server(id).lifecycle = Lifecycle::Retired;
        }
    }

    // Stopping.

    /// Stops a process gracefully. A leader first transfers leadership, and waits at most one
    /// election timeout for that.
    pub(crate) fn stop_gracefully(&mut self, id: MemberId) {
        let Some(lanes) = &self.servers[&id].lanes else { return };
        self.sometimes.stops += 1;
        let incarnation = self.servers[&id].incarnation;
        if lanes.node.status().role != RoleName::Leader {
            return self.on_stop(id, incarnation);
        }
        self.sometimes.stops_of_leaders += 1;
        let ticket = self.server(id).ticket(Waiter::Stop);
        let request = ClientRequest::Transfer { to: None };
        self.deliver_to(id, LANE_DELAY, LaneIn::Node(NodeIn::Client { ticket, request }));
        let timeout = self.config.election_timeout;
        self.after(timeout, Event::Stop { server: id, incarnation });
    }

    pub(crate) fn on_stop(&mut self, id: MemberId, incarnation: u64) {
        if self.servers[&id].incarnation == incarnation && !self.second_phase.has_begun() {
            self.kill(id);
        }
    }
}
