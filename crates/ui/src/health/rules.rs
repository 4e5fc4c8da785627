//! The rules, and the facts about the whole cluster that they share.

mod alarms;
mod audit;
mod authentication;
mod availability;
mod certificates;
mod clocks;
mod commands;
mod damage;
mod latency;
mod memory;
mod space;
mod versions;

use std::collections::BTreeSet;

use kvraft_base::Escaped;

use crate::health::{ConnectionFlags, Latency, LocalCluster, Observation, Report};

/// The input of the rules.
pub(crate) struct Cluster<'a> {
    members: &'a [Observation],
    /// The oldest observations that are kept. At first these are `members`.
    earlier: &'a [Observation],
    /// Whether `earlier` is old enough for a comparison.
    is_comparable: bool,
    flags: &'a ConnectionFlags,
    local: Option<&'a LocalCluster>,
    /// The leader of the highest term in which one is known or, if it is down, its successor.
    leader: Option<&'a Observation>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(
        members: &'a [Observation],
        earlier: &'a [Observation],
        is_comparable: bool,
        flags: &'a ConnectionFlags,
        local: Option<&'a LocalCluster>,
    ) -> Self {
        let cluster = Self { members, earlier, is_comparable, flags, local, leader: None };
        let statuses = members.iter().filter_map(|it| it.status.as_ref());
        let newest = statuses.filter(|it| it.leader != 0).max_by_key(|it| it.raft_term);
        let leader = members.iter().find(|it| newest.is_some_and(|new| new.leader == it.member.id));
        // While a frozen leader's status request times out, the others elect a successor. Only
        // their metrics, which are read later, show it.
        let successor = || members.iter().find(|it| it.is_set("etcd_server_is_leader"));
        Self { leader: leader.filter(|it| !cluster.is_down(it)).or_else(successor), ..cluster }
    }

    pub(crate) fn report(&self) -> Report {
        let mut findings = availability::findings(self);
        findings.extend(latency::findings(self));
        findings.extend(space::findings(self));
        findings.extend(damage::findings(self));
        findings.extend(alarms::findings(self, &findings));
        findings.extend(clocks::findings(self));
        findings.extend(authentication::finding(self));
        findings.extend(self.members.iter().filter_map(certificates::finding));
        findings.extend(self.members.iter().filter_map(|it| memory::finding(self, it)));
        findings.extend(self.members.iter().filter_map(|it| memory::stalled_clients(self, it)));
        findings.extend(self.members.iter().filter_map(|it| audit::finding(self, it)));
        findings.sort_by_key(|finding| (finding.severity, finding.kind));
        let latency = |member| Latency {
            sync_seconds: latency::sync(self, member),
            round_trip_seconds: self.leader.and_then(|it| latency::round_trip(self, member, it)),
        };
        let hold = |it: &Observation| Some((it.member.id, versions::hold(it)?));
        Report {
            findings,
            unchecked: self.unchecked(),
            latencies: self.members.iter().map(|it| (it.member.id, latency(it))).collect(),
            version_holds: self.members.iter().filter_map(hold).collect(),
            version_notes: versions::notes(self),
            is_provisional: !self.is_comparable && latency::needs_comparison(self),
        }
    }

    /// Describes the members that are not down, but whose status or metrics are missing.
    fn unchecked(&self) -> Vec<String> {
        if self.members.is_empty() {
            return vec!["no server returned the member list".to_owned()];
        }
        let describe = |member: &Observation| {
            let name = member.name();
            let failure = Escaped(member.failure.as_ref()?.as_bytes());
            let note = if member.is_reachable { "" } else { ", but its peers are connected to it" };
            Some(format!("{name}: {failure}{note}"))
        };
        self.members.iter().filter(|it| !self.is_down(it)).filter_map(describe).collect()
    }

    /// Whether neither this process nor a peer reaches the member. Behind a tunnel or a firewall,
    /// only the peers do.
    fn is_down(&self, member: &Observation) -> bool {
        let id = member.id();
        let mut peers = self.members.iter().filter_map(|peer| peer.metrics.as_ref());
        let has_connected_peer =
            peers.any(|it| it.find("etcd_network_active_peers", "Remote", &id) == Some(1.0));
        !member.is_reachable && !has_connected_peer
    }

    /// Whether the member takes part in replication, as far as is known.
    fn is_available(&self, member: &Observation) -> bool {
        !self.is_down(member) && !member.lacks_leader() && member.stall().is_none()
    }

    fn is_etcd(&self) -> bool {
        self.members.iter().any(Observation::is_etcd)
    }

    fn voters(&self) -> impl Iterator<Item = &'a Observation> + use<'a> {
        self.members.iter().filter(|member| member.is_voter())
    }

    fn quorum(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    fn is_leader(&self, member: &Observation) -> bool {
        self.leader.is_some_and(|leader| leader.member.id == member.member.id)
    }

    /// The member id and the type of each alarm. Every server reports all alarms, in the form
    /// `memberID:7 alarm:NOSPACE`, or without the id if that is 0.
    fn alarms(&self) -> BTreeSet<(u64, &'a str)> {
        let parse = |text: &'a str| {
            let (member, kind) = text.split_once("alarm:")?;
            // etcd's protobuf library varies the spaces.
            let id = if member.is_empty() { "0" } else { member.strip_prefix("memberID:")? };
            Some((id.trim().parse().ok()?, kind.trim()))
        };
        self.members.iter().flat_map(Observation::errors).filter_map(parse).collect()
    }

    fn has_alarm(&self, id: u64, kind: &str) -> bool {
        self.alarms().contains(&(id, kind))
    }
}

fn names(members: &[&Observation]) -> String {
    members.iter().map(|member| member.name()).collect::<Vec<_>>().join(", ")
}
