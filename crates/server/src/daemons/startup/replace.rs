//! Gives a server that has lost its data a new member, and sets its old data aside.
//!
//! Invariant: the data directory is unchanged until the leader has committed the replacement, or
//! the peers have shown that the cluster was never founded.

use std::time::Duration;

use kvraft_base::{ClusterId, MemberId};
use kvraft_replica::startup::{DiskState, ListedMember, Reclaimer, Responses, RunningPeer};

use super::Starter;
use crate::{
    config::{JoinInfo, MemberConfig, ServerConfig},
    disk::old_data::{Fingerprint, set_aside},
    observe::logs::hex,
    os::blocking::on_thread,
    peers::{Replaced, request_replacement},
    runtime::start_error::StartError,
};

/// Extra time for the round trip, added to the request timeout of a request to replace a member.
const ROUND_TRIP_TIME_MAX: Duration = Duration::from_secs(2);

impl Starter {
    /// Asks the targets in turn. The error holds each one's reason for not replacing the member.
    pub(super) async fn request_replacement(
        &self,
        targets: Vec<(usize, MemberId)>,
        responses: &Responses,
        config: &ServerConfig,
    ) -> Result<Replaced, Vec<String>> {
        let (settings, tls) = (&self.startup.settings, self.queries.tls.as_deref());
        let timeout = config.request_time_max() + ROUND_TRIP_TIME_MAX;
        let mut reasons = Vec::new();
        for (at, member) in targets {
            let peer @ RunningPeer { address, cluster, .. } = &responses.running[at];
            let addresses = settings.addresses_to_replace(peer, member);
            match request_replacement(address, tls, (*cluster, member), addresses, timeout).await {
                Ok(replaced) => return Ok(replaced),
                Err(reason) => reasons.push(format!("{address}: {reason}")),
            }
        }
        Err(reasons)
    }

    /// Sets the old data aside, and gives `config` the new member's ids.
    pub(super) async fn take_member(
        &mut self,
        replaced: &Replaced,
        volume: Fingerprint,
        config: &mut ServerConfig,
    ) -> Result<(), StartError> {
        let (member, list) = (replaced.member, &replaced.introduction.list);
        let cluster = list.header.map_or(config.cluster, |header| ClusterId(header.cluster_id));
        self.join_as((cluster, member), JoinInfo::from_list(&list.members)?, volume, config).await
    }

    /// As [`Self::take_member`], for any member that was added after the old one's removal.
    pub(super) async fn join_as(
        &mut self,
        (cluster, member): (ClusterId, MemberId),
        join: JoinInfo,
        volume: Fingerprint,
        config: &mut ServerConfig,
    ) -> Result<(), StartError> {
        clear_directory(config, volume).await?;
        set_ids(config, cluster, member);
        config.join = Some(join);
        self.startup.on_disk(DiskState::Assigned);
        // On a full disk, the new member could not even start. A quorum has just committed the
        // replacement.
        self.reclaimer = Reclaimer::default();
        self.reclaim_space(config, || true).await;
        tracing::info!(member = %hex(member), "rejoining the cluster as a new member");
        Ok(())
    }
}

/// Changes this server's ids, and keeps its addresses.
pub(super) fn set_ids(config: &mut ServerConfig, cluster: ClusterId, member: MemberId) {
    let old = config.member;
    config.members.retain(|listed| listed.id == old || listed.id != member);
    config.members.iter_mut().filter(|own| own.id == old).for_each(|own| own.id = member);
    (config.cluster, config.member) = (cluster, member);
}

/// Moves the old member's files out of the way.
async fn clear_directory(config: &ServerConfig, volume: Fingerprint) -> Result<(), StartError> {
    let data_dir = config.data_dir.clone();
    if let Some(path) = on_thread(move || set_aside(&data_dir, volume)).await? {
        tracing::warn!(
            path = %path.display(),
            "moved the old data aside; delete it once this server is a voter again"
        );
    }
    Ok(())
}

/// Empties the directory, and gives `config` the ids and members of a cluster that is not founded
/// yet. The settings may lack them, because they were resolved for a directory with data.
pub(super) async fn start_over(
    config: &mut ServerConfig,
    volume: Fingerprint,
    member: MemberId,
    peer: &RunningPeer,
) -> Result<(), StartError> {
    clear_directory(config, volume).await?;
    let own = config.members.iter().find(|it| it.id == config.member).cloned();
    let convert = |ListedMember { id, info, .. }: &ListedMember| match &own {
        Some(own) if *id == member => MemberConfig { id: member, ..own.clone() },
        _ => MemberConfig {
            id: *id,
            name: info.name.clone(),
            peer: info.peer_addresses.join(","),
            client: info.client_addresses.join(","),
        },
    };
    config.members = peer.members.iter().map(convert).collect();
    (config.cluster, config.member) = (peer.cluster, member);
    tracing::warn!("the cluster was never founded; starting as an initial member");
    Ok(())
}
