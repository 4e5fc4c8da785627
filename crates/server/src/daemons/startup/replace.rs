//! Gives a server that has lost its data a new member, and sets its old data aside.
//!
//! Invariant: the data directory is unchanged until a decision has supplied a [`SetAsideProof`].

use std::time::Duration;

use kvraft_base::{ClusterId, MemberId};
use kvraft_proto::etcdserverpb as pb;
use kvraft_replica::startup::{
    DiskState, ListedMember, Readded, Responses, RunningPeer, SetAsideProof, Target,
};
use tokio::{sync::watch, task::JoinSet};

use super::{Starter, directory::provenance};
use crate::{
    config::{MemberConfig, ServerConfig},
    daemons::server::{Server, check_start, new_incarnation},
    disk::old_data::{Fingerprint, set_aside},
    net::listener::Port,
    observe::logs::hex,
    os::blocking::on_thread,
    peers::{PeerNet, ReplaceRequest, Replaced, Standby, request_replacement},
    runtime::start_error::StartError,
};

/// Extra time for the round trip, added to the request timeout of a request to replace a member.
const ROUND_TRIP_TIME_MAX: Duration = Duration::from_secs(2);

/// A member that was added for this server after the removal of its old one.
#[derive(Debug)]
pub(super) struct NewMember {
    cluster: ClusterId,
    member: MemberId,
    /// The members after the change.
    list: Vec<pb::Member>,
    proof: SetAsideProof,
}

/// The result of asking the peers to replace a member.
pub(super) enum Replacement {
    Granted(NewMember),
    /// Holds each peer's reason.
    Declined(Vec<String>),
}

impl Starter {
    /// Asks the targets in turn. `server` is this server, if it is running.
    pub(super) async fn request_replacement(
        &self,
        targets: Vec<Target>,
        responses: &Responses,
        server: Option<&Server>,
    ) -> Result<Replacement, StartError> {
        let settings = &self.startup.settings;
        let tls = self.queries.tls.as_deref();
        let timeout = self.config.request_time_max() + ROUND_TRIP_TIME_MAX;
        let peers = server.and_then(|server| server.edge().peers.get());
        let incarnation = peers.map_or_else(new_incarnation, PeerNet::incarnation);
        let mut reasons = Vec::new();
        for target in targets {
            let peer @ RunningPeer { address, cluster, .. } = &responses.running[target.peer];
            match self.check_cluster(settings, *cluster, &peer.members).await {
                Ok(()) => {}
                Err(error) if error.is_transient() => {
                    reasons.push(format!("{address}: {error}"));
                    continue;
                }
                Err(error) => return Err(error.at(address)),
            }
            // The leader dials the member's address, and expects this process there.
            let mut listener = JoinSet::new();
            if server.is_none() && peer.identity.is_current_leader {
                let addresses = peer.members.iter().flat_map(|it| it.info.peer_addresses.clone());
                let standby = Standby::Rejoining {
                    incarnation,
                    member_addresses: addresses.collect(),
                    callers: watch::Sender::default(),
                };
                listener.spawn(
                    standby.serve(Port::bind_peers(&self.config)?, self.queries.tls.clone()),
                );
            }
            let addresses = settings.addresses_to_replace(peer, target.member);
            let request = ReplaceRequest { member: target.member, addresses, incarnation };
            let response = request_replacement(address, tls, *cluster, request, timeout).await;
            listener.shutdown().await;
            match response {
                Ok(Replaced { member, introduction }) => {
                    return Ok(Replacement::Granted(NewMember {
                        cluster: *cluster,
                        member,
                        list: introduction.list.members,
                        proof: target.on_committed(),
                    }));
                }
                Err(reason) => reasons.push(format!("{address}: {reason}")),
            }
        }
        Ok(Replacement::Declined(reasons))
    }

    /// Sets the old data aside, and takes the new member's ids.
    pub(super) async fn become_member(
        &mut self,
        NewMember { cluster, member, list, proof }: NewMember,
        volume: Fingerprint,
    ) -> Result<(), StartError> {
        let joined = self.config.as_member(cluster, member, &list)?;
        clear_directory(&self.config, volume, proof).await?;
        self.config = joined;
        self.startup.on_disk(DiskState::Assigned);
        tracing::info!(member = %hex(member), "rejoining the cluster as a new member");
        Ok(())
    }

    /// Takes the ids and members of a cluster that is not founded yet. The settings may lack
    /// them, because they were resolved for a directory with data.
    pub(super) fn start_over(&mut self, member: MemberId, peer: &RunningPeer) {
        let own = self.config.members.iter().find(|it| it.id == self.config.member).cloned();
        let convert = |ListedMember { id, info, .. }: &ListedMember| match &own {
            Some(own) if *id == member => MemberConfig { id: member, ..own.clone() },
            _ => MemberConfig {
                id: *id,
                name: info.name.clone(),
                peer: info.peer_addresses.join(","),
                client: info.client_addresses.join(","),
            },
        };
        self.config.members = peer.members.iter().map(convert).collect();
        self.config.cluster = peer.cluster;
        self.config.member = member;
        tracing::warn!("the cluster was never founded; starting as an initial member");
    }
}

/// Returns the member that was added for this server, unless the data may be another cluster's.
pub(super) async fn check_readded(
    readded: &Readded,
    responses: &Responses,
    config: &ServerConfig,
) -> Result<Option<NewMember>, StartError> {
    let old = hex(config.member);
    let new = hex(readded.member);
    let Some(proof) = readded.prove(&provenance(config).await?) else {
        tracing::warn!(
            old,
            new,
            "a new member has this server's peer address, but the data cannot be shown to belong \
             to its cluster; to join as that member, empty the data directory"
        );
        return Ok(None);
    };
    check_start(config).await?;
    tracing::warn!(
        old,
        new,
        "this server's member was removed, and its peer address was added again. The likely cause \
         is a start script that tests for member/snap/db, which kvraft does not have; make it \
         test for the folder member/wal"
    );
    let peer = &responses.running[readded.peer];
    let list = peer.members.iter().cloned().map(to_proto).collect();
    Ok(Some(NewMember { cluster: peer.cluster, member: readded.member, list, proof }))
}

fn to_proto(ListedMember { id, info, is_learner }: ListedMember) -> pb::Member {
    pb::Member {
        id: id.0,
        name: info.name,
        peer_ur_ls: info.peer_addresses,
        client_ur_ls: info.client_addresses,
        is_learner,
    }
}

/// Moves the old member's files out of the way.
pub(super) async fn clear_directory(
    config: &ServerConfig,
    volume: Fingerprint,
    proof: SetAsideProof,
) -> Result<(), StartError> {
    let data_dir = config.data_dir.clone();
    if let Some(path) = on_thread(move || set_aside(&data_dir, volume, proof)).await? {
        tracing::warn!(
            path = %path.display(),
            "moved the old data aside; delete it once this server is a voter again"
        );
    }
    Ok(())
}
