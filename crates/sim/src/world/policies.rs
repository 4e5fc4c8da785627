//! Drives the policies of [`kvraft_replica::policy`] that the plan enables, and checks them.
//!
//! Each decision that has an effect appears in the trace under its policy's name.

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::{Index, Instant, MemberId, MemberInfo, Members, Revision, Ticket};
use kvraft_history::{OpName, Operation};
use kvraft_kv::{CompactRequest, Query, RangeRequest, Request, Requester};
use kvraft_raft::{Change, RoleName};
use kvraft_replica::{
    ClientRequest, Outcome, Reply,
    policy::{
        Admission, Announcer, CatchingUp, Compactor, MemberRequest, MemberView, Retention,
        UpkeepPace,
    },
};

use crate::{
    checks::{change_requests::ConfigStep, history::Sent},
    run::simulation::TICK,
    types::violation::Check,
    workloads::clients::leased_keys::CLUSTER_CLIENT,
    world::World,
};

use crate::plan::Policy;
use crate::world::server::Waiter;

/// The first operation number for auto-compactions in a history. It avoids collisions with lease
/// expiries, which are numbered by their log index.
const COMPACTION_OP_FIRST: u64 = 1 << 32;

/// The policies' state in one process.
#[derive(Debug)]
pub(crate) struct Policies {
    announcer: Announcer,
    progress: CatchingUp,
    pace: UpkeepPace,
    compactor: Option<(Retention, Compactor)>,
    /// The end of the committed log when the process started.
    committed_at_start: Index,
    /// The local time at which the cluster was first seen at each revision.
    reached: BTreeMap<i64, Instant>,
}

/// A server's configured name and address. The port changes with each restart.
fn own_info(id: MemberId, incarnation: u64) -> MemberInfo {
    let client_addresses = vec![format!("s{id}:{}", 2379 + incarnation % 2)];
    MemberInfo { name: format!("server {id}"), client_addresses, ..MemberInfo::default() }
}

/// Whether two configurations differ at most in names and addresses.
pub(crate) fn has_same_roles(a: &Members, b: &Members) -> bool {
    (a.voters(), a.voters_outgoing(), a.learners())
        == (b.voters(), b.voters_outgoing(), b.learners())
}

impl World {
    fn has_policy(&self, policy: Policy) -> bool {
        self.plan.policies.contains(&policy)
    }

    /// Whether a configuration change may result from a member announcing its name and addresses.
    pub(crate) fn is_announcement(&self, before: &Members, next: &Members) -> bool {
        self.has_policy(Policy::Announce) && has_same_roles(before, next)
    }

    fn local_time(&self, id: MemberId) -> Instant {
        self.servers[&id].clock.monotonic(self.now)
    }

    fn policies_of(&mut self, id: MemberId) -> &mut Policies {
        self.policies.get_mut(&id).expect("a started server has policies")
    }

    fn record_decision(&mut self, id: MemberId, policy: Policy, detail: impl FnOnce() -> String) {
        self.trace_server(id, policy.name(), id.0, detail);
    }

    pub(crate) fn start_policies(&mut self, id: MemberId) {
        let Some(lanes) = &self.servers[&id].lanes else { return };
        let (now, revision) = (self.local_time(id), lanes.machine.kv().revision());
        let compactor = self.plan.policies.iter().rev().find_map(|policy| match *policy {
            Policy::Compact(it) => Some((it, Compactor::new(it, TICK * 2, now, revision))),
            _ => None,
        });
        let is_gated = self.has_policy(Policy::CatchUp);
        let policies = Policies {
            announcer: Announcer::new(id, |_| false),
            progress: if is_gated { CatchingUp::Begun } else { CatchingUp::Done },
            pace: UpkeepPace::default(),
            compactor,
            committed_at_start: Index(self.checks.agreed().len() as u64),
            reached: [(revision.0, now)].into(),
        };
        self.policies.insert(id, policies);
    }

    /// Runs the background tasks of all running servers.
    pub(crate) fn step_policies(&mut self) {
        for id in self.server_ids() {
            let server = &self.servers[&id];
            let Some(lanes) = server.lanes.as_ref().filter(|_| !server.paused) else { continue };
            let (status, now) = (lanes.node.raft().own_status(), self.local_time(id));
            if status.leader.is_some() {
                let request_timeout = self.config.request_time_max();
                self.policies_of(id).progress.on_leader_known(now, request_timeout);
                if let Some((change, _)) = self.announcement(id).filter(|(_, at)| *at <= now)
                    && let Some(ticket) = self.policy_ticket(id, Policy::Announce)
                {
                    self.submit_request(id, ticket, ClientRequest::ChangeMembers(vec![change]));
                }
            }
            if self.policies[&id].progress != CatchingUp::Done
                && let Some(ticket) = self.policy_ticket(id, Policy::CatchUp)
            {
                let range = RangeRequest { key: "\0".into(), ..Default::default() };
                let query =
                    Box::new(crate::workloads::clients::operations::as_server(Query::Range(range)));
                self.submit_request(id, ticket, ClientRequest::Query { query, linearizable: true });
            }
            // Stop compacting after the fault phase, so that the cluster can become idle.
            let may_compact = status.role == RoleName::Leader && !self.second_phase.has_begun();
            self.step_compactor(id, may_compact);
        }
    }

    /// Allocates a request id for a policy. Returns `None` if the policy's previous request is
    /// still pending.
    fn policy_ticket(&mut self, id: MemberId, policy: Policy) -> Option<Ticket> {
        let (server, waiter) = (self.server(id), Waiter::Policy(policy));
        (!server.tickets.values().any(|it| *it == waiter)).then(|| server.ticket(waiter))
    }

    pub(crate) fn on_policy_reply(&mut self, id: MemberId, policy: Policy, reply: &Reply) {
        let now = self.local_time(id);
        match (policy, &reply.outcome) {
            (Policy::CatchUp, Outcome::Answered(Ok(_))) => {
                self.policies_of(id).progress = CatchingUp::Done
            }
            (Policy::Announce, outcome) => {
                let committed = match outcome {
                    Outcome::Changed(Ok(membership)) => Some(membership.index),
                    _ => None,
                };
                self.policies_of(id).announcer.on_outcome(now, committed);
                self.record_decision(id, policy, || format!("{outcome:?}"));
            }
            _ => {}
        }
    }

    /// Whether all members have caught up and published their names and addresses.
    pub(crate) fn are_policies_idle(&self) -> bool {
        self.members_in_use().into_iter().all(|id| {
            let mut waiters = self.servers[&id].tickets.values();
            !waiters.any(|waiter| matches!(waiter, Waiter::Policy(_)))
                && self.policies.get(&id).is_none_or(|it| it.progress == CatchingUp::Done)
                && self.announcement(id).is_none()
        })
    }

    fn announcement(&self, id: MemberId) -> Option<(Change, Instant)> {
        let server = &self.servers[&id];
        let lanes = server.lanes.as_ref().filter(|_| self.has_policy(Policy::Announce))?;
        let membership = lanes.node.raft().own_status().membership;
        self.policies[&id].announcer.next(&membership, &own_info(id, server.incarnation))
    }

    /// Checks that each member's client address is either unchanged or one that this member
    /// announces.
    pub(crate) fn check_announcement(&mut self, step: &ConfigStep) {
        let ConfigStep { before, next, position } = step;
        for id in next.ids() {
            let clients =
                |info: Option<&MemberInfo>| info.cloned().unwrap_or_default().client_addresses;
            let allowed =
                [before.info(id), Some(&own_info(id, 0)), Some(&own_info(id, 1))].map(clients);
            if !allowed.contains(&clients(next.info(id))) {
                let detail = format!(
                    "member {id} has the wrong client addresses {:?} at {position}",
                    next.info(id)
                );
                self.checks.fail(Check::ChangeIsAskedFor, detail);
            }
        }
    }

    /// Steps the compactor, and checks its target against the revisions of the replayed log.
    fn step_compactor(&mut self, id: MemberId, is_leader: bool) {
        let (now, newest, server) =
            (self.local_time(id), self.states.revision(), &self.servers[&id]);
        let (Some(lanes), Some(it)) = (&server.lanes, self.policies.get_mut(&id)) else { return };
        let Some((retention, compactor)) = &mut it.compactor else { return };
        it.reached.entry(newest).or_insert(now);
        let (kv, retention) = (lanes.machine.kv(), *retention);
        let Some(revision) = compactor.step(now, is_leader, kv.revision(), kv.compacted()) else {
            return;
        };
        let is_expired = match retention {
            Retention::Time(time) => {
                it.reached.range(revision.0..).any(|(_, at)| *at + time <= now)
            }
            Retention::Revisions(count) => revision.0.saturating_add_unsigned(count) <= newest,
        };
        if !is_expired {
            let detail = format!(
                "server {id} compacts to revision {} while the newest is {newest}, which \
                 violates the retention {retention:?}",
                revision.0
            );
            self.checks.fail(Check::WatchIsComplete, detail);
        }
        self.compact(id, Policy::Compact(retention), revision);
    }

    /// Proposes a compaction. The client history records it with an unknown outcome, and the log
    /// later shows whether it took effect.
    fn compact(&mut self, id: MemberId, policy: Policy, revision: Revision) {
        let Some(ticket) = self.policy_ticket(id, policy) else { return };
        let request = Request::Compact(CompactRequest { revision, physical: false });
        self.submit_request(id, ticket, self.own_proposal(id, ticket, request));
        let key = (id, self.servers[&id].incarnation, ticket);
        let history = &mut self.evidence.history;
        let op = COMPACTION_OP_FIRST + history.events().len() as u64;
        let name = OpName { client: CLUSTER_CLIENT, op };
        history.invoke(self.now, name, Operation::Compact { revision: revision.0 });
        let outcome = kvraft_history::Outcome::Unknown("auto-compaction".into());
        history.complete(self.now, name, outcome);
        self.evidence.sent.insert(key, Sent { name, by: Requester::server(), failed: false });
        self.record_decision(id, policy, || format!("compacts to {}", revision.0));
    }

    /// Decides whether to serve a client's request now. Checks that a follower serves requests only
    /// after applying all entries that were committed before its process started.
    pub(crate) fn admit(&mut self, id: MemberId) -> Admission {
        let server = &self.servers[&id];
        let is_gated = self.has_policy(Policy::CatchUp) && !server.paused;
        let Some(lanes) = server.lanes.as_ref().filter(|_| is_gated) else {
            return Admission::Serve;
        };
        let follows = lanes.node.raft().own_status().leader.is_some_and(|leader| leader != id);
        let Policies { progress, committed_at_start, .. } = self.policies[&id];
        let admission = progress.admit(self.local_time(id), || follows);
        let applied = lanes.machine.kv().applied().index;
        if admission != Admission::Serve {
            self.record_decision(id, Policy::CatchUp, || format!("{admission:?}"));
        } else if follows && applied < committed_at_start {
            let detail = format!(
                "server {id} serves at index {applied} before catching up to \
                 {committed_at_start}"
            );
            self.checks.fail(Check::Linearizable, detail);
        }
        admission
    }

    /// Returns the delay before the table's next batch of background maintenance, after a call of
    /// `step` that lasted `took`.
    pub(crate) fn pace_upkeep(&mut self, id: MemberId, took: Duration) -> Duration {
        let (now, is_paced) = (self.local_time(id), self.has_policy(Policy::PaceUpkeep));
        let lanes = self.servers.lanes_mut(id);
        let (Some(lanes), Some(it), true) = (lanes, self.policies.get_mut(&id), is_paced) else {
            return Duration::ZERO;
        };
        let counts = lanes.machine.operation_counts();
        let needs_room = !lanes.node.members_refusing_growth().is_empty();
        let rest = it.pace.next_slice(&mut lanes.replica.table, now, took, counts, needs_room);
        if let Some(rest) = rest {
            self.record_decision(id, Policy::PaceUpkeep, || format!("rests for {rest:?}"));
        }
        rest.unwrap_or_default()
    }

    /// Whether a server rejects an operator's changes before they reach the leader. Only the
    /// changes that etcd's API can express are checked.
    pub(crate) fn rejects_changes(&mut self, id: MemberId, changes: &[Change]) -> bool {
        let request = match changes {
            _ if !self.has_policy(Policy::CheckMembers) => return false,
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
        let view = MemberView { members, info, reaches, peer_scheme: "http", cluster_version };
        let Err(rejection) = view.plan(request) else { return false };
        self.record_decision(id, Policy::CheckMembers, || format!("{rejection:?}"));
        true
    }
}
