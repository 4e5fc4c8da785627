//! Drives the policies of [`kvraft_replica::policy`] that the plan enables.
//!
//! Each decision that has an effect appears in the trace under its policy's name.

use std::time::Duration;

use kvraft_base::{Instant, MemberId, MemberInfo, Members, Ticket};
use kvraft_kv::{CompactRequest, Query, RangeRequest, Request};
use kvraft_raft::{Change, RoleName};
use kvraft_replica::{
    ClientRequest, Outcome,
    policy::{
        Admission, Announcer, Compactor, GateRound, MemberRequest, MemberView, Need,
        PermissionGate, Retention, UnknownCause, UpkeepPace, delegation::AccessRequest,
    },
};

use super::requests::{Caller, as_server};
use crate::{
    wording::plain,
    world::{
        Stage, TICK, World, cluster::members::has_same_roles, host::server::Lanes,
        observers::Notice,
    },
};

/// A policy that sends requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Policy {
    Announce,
    CatchUp,
    Compact,
}

/// The policies' state in one process.
#[derive(Debug)]
pub(crate) struct Policies {
    announcer: Announcer,
    /// `None` without the setting `catch-up`.
    gate: Option<PermissionGate>,
    /// The round and the simulated time in which the gate's last read began.
    read: Option<(GateRound, Instant)>,
    /// Whether the gate waits for the leader's auth status.
    is_asking_leader: bool,
    pace: UpkeepPace,
    compactor: Option<(Retention, Compactor)>,
    /// The policies that have a pending request.
    waiting: Vec<Policy>,
}

impl Policies {
    pub(in crate::world) fn new(id: MemberId) -> Self {
        Self {
            announcer: Announcer::new(id, |_| false),
            gate: None,
            read: None,
            is_asking_leader: false,
            pace: UpkeepPace::default(),
            compactor: None,
            waiting: Vec::new(),
        }
    }
}

/// A server's configured name and address. The port changes with each restart.
pub(crate) fn own_info(id: MemberId, incarnation: u64) -> MemberInfo {
    let client_addresses = vec![format!("s{id}:{}", 2379 + incarnation % 2)];
    MemberInfo { name: format!("server {id}"), client_addresses, ..MemberInfo::default() }
}

impl World {
    /// Whether the servers leave the choice of a leader to the coordinator.
    pub(crate) fn defers_to_coordinator(&self) -> bool {
        self.config.coordinator && self.config.coord_chooses_leader
    }

    /// Whether a configuration change may result from a member announcing its name and addresses.
    pub(crate) fn is_announcement(&self, before: &Members, next: &Members) -> bool {
        self.config.announces && has_same_roles(before, next)
    }

    pub(crate) fn local_time(&self, id: MemberId) -> Instant {
        self.servers[&id].clock.monotonic(self.now)
    }

    fn record_decision(
        &mut self,
        id: MemberId,
        policy: &'static str,
        detail: impl FnOnce() -> String,
    ) {
        self.trace_server(id, policy, id.0, detail);
    }

    pub(in crate::world) fn start_policies(&mut self, id: MemberId) {
        let now = self.local_time(id);
        let is_gated = self.config.has_permission_gate;
        let gate =
            PermissionGate::new(self.config.election_timeout, self.config.request_time_max());
        let Some(lanes) = self.servers.lanes_mut(id) else { return };
        let revision = lanes.machine.kv().revision();
        lanes.policies.compactor =
            self.config.retention.map(|it| (it, Compactor::new(it, TICK * 2, now, revision)));
        lanes.policies.gate = is_gated.then_some(gate);
    }

    /// Runs the background tasks of all running servers.
    pub(in crate::world) fn step_policies(&mut self) {
        if !self.config.has_policies() {
            return;
        }
        for id in self.server_ids() {
            let now = self.local_time(id);
            if self.servers[&id].paused {
                continue;
            }
            let Some(lanes) = self.servers.lanes_mut(id) else { continue };
            let status = lanes.node.raft().own_status();
            if status.leader.is_some()
                && let Some((change, _)) = self.announcement(id).filter(|(_, at)| *at <= now)
                && let Some(ticket) = self.policy_ticket(id, Policy::Announce)
            {
                self.submit(
                    id,
                    ticket,
                    ClientRequest::ChangeMembers(vec![change]),
                    Caller::default(),
                );
            }
            self.step_gate(id);
            self.confirm_permissions(id);
            self.confirm_auth_status(id);
            // Stop compacting after the fault phase, so that the cluster can become idle.
            self.step_compactor(id, status.role == RoleName::Leader && self.stage == Stage::Faults);
        }
    }

    /// Updates a server's permission gate from its lanes.
    pub(in crate::world) fn step_gate(&mut self, id: MemberId) {
        let now = self.local_time(id);
        let Some(Lanes { replica, policies, .. }) = self.servers.lanes_mut(id) else { return };
        let Some(gate) = &mut policies.gate else { return };
        let before = gate.obstacle(Need::CurrentState);
        gate.observe(now, &replica.node, &replica.machine);
        let gate = *gate;
        self.publish(&Notice::GateStepped(id, &gate));
        // Applying a committed restriction restores permissions that were known before.
        let was_unknown = before.is_some_and(|cause| cause != UnknownCause::UnappliedChange);
        match (gate.obstacle(Need::CurrentState), gate.obstacle(Need::Permissions)) {
            (None, _) if was_unknown => self.publish(&Notice::KnownLocally(id)),
            (Some(_), None) => self.publish(&Notice::KnownFromLeader(id)),
            _ => {}
        }
    }

    pub(crate) fn gate_of(&self, id: MemberId) -> Option<PermissionGate> {
        self.servers.lanes(id)?.policies.gate
    }

    /// Asks the leader for the auth status, if a server's permission gate wants it.
    fn confirm_auth_status(&mut self, id: MemberId) {
        let Some(gate) = self.gate_of(id) else { return };
        let Some((round, leader)) = gate.wanted_auth_status().zip(gate.delegate()) else { return };
        let incarnation = self.servers[&id].incarnation;
        let Some(Lanes { policies, .. }) = self.servers.lanes_mut(id) else { return };
        if std::mem::replace(&mut policies.is_asking_leader, true) {
            return;
        }
        self.ask_leader((id, leader), AccessRequest::default(), move |world, response| {
            let Some(Lanes { policies, .. }) = world.lanes_of(id, incarnation) else { return };
            policies.is_asking_leader = false;
            if let Some((gate, response)) = policies.gate.as_mut().zip(response) {
                gate.on_auth_status(round, response.login.status);
            }
        });
    }

    /// Begins the linearizable read that a server's permission gate asks for, if any.
    fn confirm_permissions(&mut self, id: MemberId) {
        let Some(round) = self.gate_of(id).and_then(|gate| gate.wanted_read()) else { return };
        let Some(ticket) = self.policy_ticket(id, Policy::CatchUp) else { return };
        let Some(lanes) = self.servers.lanes_mut(id) else { return };
        lanes.policies.read = Some((round, self.now));
        let range = RangeRequest { key: "\0".into(), ..Default::default() };
        let query = Box::new(as_server(Query::Range(range)));
        let read = ClientRequest::Query { query, linearizable: true };
        self.submit(id, ticket, read, Caller::default());
    }

    /// Whether a server's permission gate waits for a read whose deadline has not passed.
    pub(crate) fn is_confirming_permissions(&self, id: MemberId) -> bool {
        let Some(Lanes { policies, .. }) = self.servers.lanes(id) else { return false };
        let deadline = policies.read.map(|(_, at)| at + self.config.request_time_max());
        policies.waiting.contains(&Policy::CatchUp) && deadline.is_some_and(|at| self.now < at)
    }

    /// Allocates a request id for a policy. Returns `None` if the policy's previous request is
    /// still pending.
    fn policy_ticket(&mut self, id: MemberId, policy: Policy) -> Option<Ticket> {
        let waiting = &mut self.servers.lanes_mut(id)?.policies.waiting;
        if waiting.contains(&policy) {
            return None;
        }
        waiting.push(policy);
        let incarnation = self.servers[&id].incarnation;
        Some(self.ticket(id, move |world, reply| {
            let now = world.local_time(id);
            let Some(lanes) = world.lanes_of(id, incarnation) else { return };
            let policies = &mut lanes.policies;
            policies.waiting.retain(|it| *it != policy);
            match (policy, reply.map(|reply| reply.outcome)) {
                (Policy::CatchUp, Some(Outcome::Answered(Ok(_)))) => {
                    if let Some((gate, (round, _))) = policies.gate.as_mut().zip(policies.read) {
                        gate.on_caught_up(round);
                    }
                }
                (Policy::Announce, Some(outcome)) => {
                    let committed = match &outcome {
                        Outcome::Changed(Ok(membership)) => Some(membership.index),
                        _ => None,
                    };
                    policies.announcer.on_outcome(now, committed);
                    world.record_decision(id, "announce", || plain(&outcome));
                }
                _ => {}
            }
        }))
    }

    /// Whether a server has caught up and published its name and addresses.
    pub(crate) fn are_policies_idle(&self, id: MemberId) -> bool {
        let is_idle =
            |it: &Policies| it.waiting.is_empty() && it.gate.is_none_or(|gate| gate.is_ready());
        self.servers.lanes(id).is_none_or(|lanes| is_idle(&lanes.policies))
            && self.announcement(id).is_none()
    }

    fn announcement(&self, id: MemberId) -> Option<(Change, Instant)> {
        if !self.config.announces {
            return None;
        }
        let server = &self.servers[&id];
        let lanes = server.lanes.as_ref()?;
        let membership = lanes.node.raft().own_status().membership;
        lanes.policies.announcer.next(&membership, &own_info(id, server.incarnation))
    }

    fn step_compactor(&mut self, id: MemberId, is_leader: bool) {
        let now = self.local_time(id);
        let Some(Lanes { replica, policies, .. }) = self.servers.lanes_mut(id) else { return };
        let Some((retention, compactor)) = &mut policies.compactor else { return };
        let kv = replica.machine.kv();
        let retention = *retention;
        let Some(revision) = compactor.step(now, is_leader, kv.revision(), kv.compacted()) else {
            return;
        };
        self.publish(&Notice::AutoCompaction(id, retention, revision));
        if let Some(ticket) = self.policy_ticket(id, Policy::Compact) {
            self.propose(
                id,
                ticket,
                Request::Compact(CompactRequest { revision, physical: false }),
            );
            let name = match retention {
                Retention::Time(_) => "retain-time",
                Retention::Revisions(_) => "retain-revisions",
            };
            self.record_decision(id, name, || format!("compacts to {}", revision.0));
        }
    }

    /// Decides whether to serve a client's request now.
    pub(crate) fn admit(&mut self, id: MemberId) -> Admission {
        self.admit_for(id, Need::CurrentState)
    }

    pub(super) fn admit_for(&mut self, id: MemberId, need: Need) -> Admission {
        let server = &self.servers[&id];
        if server.paused {
            return Admission::Serve;
        }
        let gate = server.lanes.as_ref().and_then(|lanes| lanes.policies.gate);
        let Some(gate) = gate else { return Admission::Serve };
        let admission = gate.admit_for(need, self.local_time(id));
        if admission != Admission::Serve {
            self.record_decision(id, "catch-up", || {
                let verb = if admission == Admission::Reject { "rejects" } else { "delays" };
                format!("{verb} a request until this server has caught up")
            });
        } else if need == Need::CurrentState
            && self.servers.lanes(id).is_some_and(|it| it.node.raft().knows_leader())
        {
            self.publish(&Notice::Admitted(id));
        }
        admission
    }

    /// Returns the delay before the table's next batch of background maintenance, after a call of
    /// `step` that lasted `took`.
    pub(in crate::world) fn pace_upkeep(&mut self, id: MemberId, took: Duration) -> Duration {
        let now = self.local_time(id);
        if !self.config.paces_upkeep {
            return Duration::ZERO;
        }
        let Some(Lanes { replica, policies, .. }) = self.servers.lanes_mut(id) else {
            return Duration::ZERO;
        };
        let counts = replica.machine.operation_counts();
        let needs_room = !replica.node.members_refusing_growth().is_empty();
        let rest = policies.pace.next_slice(&mut replica.table, now, took, counts, needs_room);
        if let Some(rest) = rest {
            self.record_decision(id, "pace-upkeep", || format!("rests for {}", plain(&rest)));
        }
        rest.unwrap_or_default()
    }

    /// Whether a server rejects an operator's changes before they reach the leader. Only the
    /// changes that etcd's API can express are checked.
    pub(in crate::world) fn rejects_changes(&mut self, id: MemberId, changes: &[Change]) -> bool {
        let request = match changes {
            _ if !self.config.checks_members => return false,
            [Change::AddVoter { .. }] => MemberRequest::AddVoter(Vec::new()),
            [Change::AddLearner { promote, .. }] => MemberRequest::AddLearner(Vec::new(), *promote),
            [Change::Remove { id }] => MemberRequest::Remove(*id),
            [Change::Promote { id }] => MemberRequest::Promote(*id),
            _ => return false,
        };
        let Some(lanes) = &self.servers[&id].lanes else { return false };
        let members = &lanes.node.raft().own_status().membership.members;
        let has_started = |id| self.servers.contains_key(&id);
        let info = &|id| if has_started(id) { own_info(id, 0) } else { MemberInfo::default() };
        let reaches = &|peer| peer == id || self.is_settled_link(id, peer, Duration::ZERO);
        let cluster_version = lanes.machine.kv().cluster_version();
        let degraded_members = &lanes.node.degraded_members();
        let view = MemberView {
            members,
            info,
            reaches,
            degraded_members,
            peer_scheme: "http",
            cluster_version,
        };
        let Err(rejection) = view.plan(request) else { return false };
        self.record_decision(id, "check-members", || plain(&rejection));
        true
    }
}
