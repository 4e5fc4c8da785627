//! The peers' responses to a starting server.

use std::collections::BTreeSet;

use kvraft_base::{
    Address, ClusterId, MemberId, MemberInfo, Members, limits::MEMBER_ADDRESSES_MAX, majority,
};
use kvraft_store::Directories;

use super::{EtcdData, Refusal, RestoreReport, Settings};
use crate::{identity::PeerIdentity, policy::share_address};

/// The result of querying peer addresses. A peer with several addresses responds several times.
#[derive(Clone, Debug, Default)]
pub struct Responses {
    /// The running servers.
    pub running: Vec<RunningPeer>,
    /// Running servers that were queried only because they have tried to connect.
    pub callers: Vec<RunningPeer>,
    /// The servers that wait to adopt etcd's data, by address.
    pub adopting: Vec<(String, EtcdData)>,
    /// The empty servers that wait to restore a backup, by address.
    pub restoring: Vec<(String, RestoreReport)>,
    /// The addresses at which etcd runs.
    pub etcd: Vec<String>,
    /// The addresses that accepted the connection, but did not complete the handshake.
    pub unidentified: Vec<String>,
    /// The addresses that have not responded.
    pub silent: Vec<String>,
}

/// The response of a running server.
#[derive(Clone, Debug, Default)]
pub struct RunningPeer {
    /// The address that was queried.
    pub address: String,
    /// The id of the peer's cluster.
    pub cluster: ClusterId,
    /// The peer's identity.
    pub identity: PeerIdentity,
    /// The peer's member list. During a change, it may have more voters than a configuration.
    pub members: Vec<ListedMember>,
}

/// An entry of a member list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedMember {
    /// The member's id.
    pub id: MemberId,
    /// Its name and addresses. The name is empty until the member has started.
    pub info: MemberInfo,
    /// Whether it is a learner.
    pub is_learner: bool,
}

/// A running peer's response, as it concerns the requesting server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerReport {
    /// The peer's member id.
    pub member: MemberId,
    /// The id of the peer's cluster.
    pub cluster: ClusterId,
    /// The peer's founding id, which distinguishes clusters with equal ids; 0 if it has none yet.
    pub founding: u64,
    /// The data directory ids that the peer has recorded, including its own.
    pub directories: Directories,
    /// Whether the peer is an initial member with an empty log.
    pub is_new_founder: bool,
    /// See [`Node::is_current_leader`](crate::Node::is_current_leader).
    pub(crate) is_current_leader: bool,
    /// The ids in the peer's member list.
    pub members: BTreeSet<MemberId>,
    /// The voters among `members`.
    pub(crate) voters: BTreeSet<MemberId>,
    /// The member in the peer's member list that has the requesting server's peer address.
    pub(crate) own_member: Option<MemberId>,
}

impl Responses {
    /// One report for each element of `running`.
    #[must_use]
    pub fn reports(&self, settings: &Settings) -> Vec<PeerReport> {
        let report = |RunningPeer { cluster, identity, members, .. }: &RunningPeer| PeerReport {
            member: identity.member,
            cluster: *cluster,
            founding: identity.founding,
            directories: identity.directories.clone(),
            is_new_founder: identity.is_founder && identity.is_empty,
            is_current_leader: identity.is_current_leader,
            members: members.iter().map(|it| it.id).collect(),
            voters: members.iter().filter(|it| !it.is_learner).map(|it| it.id).collect(),
            own_member: settings.find_own(members),
        };
        self.running.iter().map(report).collect()
    }

    /// The refusal to found a cluster, if a caller with data lists this server.
    pub(super) fn find_listing(&self, settings: &Settings) -> Option<Refusal> {
        let mut callers = self.callers.iter().filter(|caller| !caller.identity.is_empty);
        callers.find_map(|caller| {
            let member = settings.find_own(&caller.members)?;
            Some(Refusal::Listed { address: caller.address.clone(), member })
        })
    }

    /// Whether a peer waits to adopt the data of an etcd cluster that lists this server, or runs
    /// etcd while this server could adopt its data.
    pub(super) fn has_etcd_data_of(&self, settings: &Settings) -> bool {
        if settings.member_directory && !self.etcd.is_empty() {
            return true;
        }
        let lists = self.adopting.iter().filter_map(|(_, data)| data.members.as_ref());
        lists.flat_map(ListedMember::all).any(|member| settings.has_address_of(&member.info))
    }
}

impl ListedMember {
    /// Lists the members of a configuration.
    #[must_use]
    pub fn all(members: &Members) -> Vec<Self> {
        let listed = |id| Self {
            id,
            info: members.info(id).cloned().unwrap_or_default(),
            is_learner: !members.is_voter(id),
        };
        members.ids().into_iter().map(listed).collect()
    }

    /// Formats the id and the name, for messages.
    pub(super) fn label(&self) -> String {
        match self.info.name.as_str() {
            "" => format!("{:x}", self.id),
            name => format!("{:x} ({name})", self.id),
        }
    }

    pub(super) fn is_at(&self, address: &str) -> bool {
        share_address(&self.info.peer_addresses, &[address.to_owned()])
    }
}

/// Selects [`Settings::addresses`] from a server's advertised and listed peer addresses.
#[must_use]
pub fn identifying_addresses(mut addresses: Vec<String>) -> Vec<String> {
    // Drop wildcard addresses: any server may list one, so they do not identify this server.
    addresses.retain(|it| !it.starts_with("0.0.0.0:") && !it.starts_with("[::]:"));
    addresses.dedup();
    addresses.truncate(MEMBER_ADDRESSES_MAX);
    addresses
}

impl Settings {
    /// The addresses with which this server asks `peer` to replace `member`. The leader compares
    /// addresses literally, and may list this server with a shorter host.
    #[must_use]
    pub fn addresses_to_replace<'a>(
        &'a self,
        peer: &'a RunningPeer,
        member: MemberId,
    ) -> &'a [String] {
        let listed =
            peer.members.iter().find(|it| it.id == member).map(|it| &it.info.peer_addresses);
        listed.filter(|listed| !share_address(listed, &self.addresses)).unwrap_or(&self.addresses)
    }

    /// The member that has this server's address, and no other name.
    fn find_own(&self, members: &[ListedMember]) -> Option<MemberId> {
        let is_own = |ListedMember { info, .. }: &&ListedMember| {
            self.has_address_of(info)
                && (self.name.is_empty() || info.name.is_empty() || info.name == self.name)
        };
        members.iter().find(is_own).map(|member| member.id)
    }

    /// Whether a member has one of this server's addresses. If it has this server's name, the host
    /// may be more or less qualified, because a member that has lost its data cannot publish that
    /// change.
    pub(super) fn has_address_of(&self, member: &MemberInfo) -> bool {
        let is_alias = |listed: &String| {
            self.addresses.iter().any(|own| qualifies(own, listed) || qualifies(listed, own))
        };
        share_address(&member.peer_addresses, &self.addresses)
            || (!self.name.is_empty()
                && member.name == self.name
                && member.peer_addresses.iter().any(is_alias))
    }
}

/// Whether `long` is `short` with further labels appended to its host.
fn qualifies(long: &str, short: &str) -> bool {
    let split = |address| Address::new(address).host_and_port();
    split(long).zip(split(short)).is_some_and(|((long, long_port), (short, port))| {
        long_port == port && long.strip_prefix(short).is_some_and(|rest| rest.starts_with('.'))
    })
}

/// Whether the peers that have responded form a quorum of the voters that one of them lists.
#[must_use]
pub fn is_quorum_responding(reports: &[PeerReport]) -> bool {
    reports.iter().any(|list| count_voters(list, reports, |_| true) >= majority(list.voters.len()))
}

/// Counts the voters in `list` that have a matching report.
pub(super) fn count_voters(
    list: &PeerReport,
    reports: &[PeerReport],
    matches: impl Fn(&PeerReport) -> bool,
) -> usize {
    let is_match =
        |id, it: &PeerReport| (it.cluster, it.member) == (list.cluster, id) && matches(it);
    list.voters.iter().filter(|id| reports.iter().any(|it| is_match(**id, it))).count()
}
