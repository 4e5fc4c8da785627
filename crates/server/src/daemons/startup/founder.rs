//! The derived ids of an initial member, and their replacement by those of its existing cluster.
//!
//! Invariant: a data directory changes its ids only while it is unused.

use std::{collections::BTreeMap, path::Path};

use kvraft_base::{Address, ClusterId, MemberId};
use kvraft_replica::startup::DerivedIds;
use kvraft_store::{Identity, OpenError};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use crate::{
    config::{ConfigFile, IdSalt, MemberEntry, ServerConfig, normalized_id, unsalted_cluster_id},
    daemons::server::read_identity,
    disk::{FLIGHT_DIRECTORY, RealDisk, own_files},
    runtime::start_error::StartError,
};

/// An initial member whose cluster id is derived from its settings. Its cluster may already run
/// with another [`IdSalt`].
#[derive(Clone, Debug)]
pub(super) struct Founder {
    token: Option<String>,
    unsalted_cluster: u64,
    /// This server's addresses in the member list, which may differ from the advertised ones.
    listed_addresses: Vec<String>,
    /// Whether the settings state a derived id, and so would not match data with another salt.
    pub(super) has_explicit_ids: bool,
}

impl Founder {
    /// Creates a `Founder` from the settings. Returns `None` if they have an explicit cluster id
    /// that is not derived from the cluster token.
    pub(super) fn new(file: &ConfigFile) -> Option<Self> {
        let token = file.cluster_token.clone();
        let unsalted_cluster = unsalted_cluster_id(file);
        let is_derived = |id| token.is_some() && IdSalt::between(id, unsalted_cluster).is_some();
        let own = file.members.iter().filter(|member| file.is_own(member));
        let listed = own.flat_map(|own| own.peer.split(',')).map(|it| it.trim().to_owned());
        let listed_addresses = listed.collect();
        let states_derived_id = |member: &MemberEntry| {
            let derived = normalized_id(token.as_deref().unwrap_or_default(), &member.name);
            member.id.or(file.member).is_some_and(|id| IdSalt::between(id, derived).is_some())
        };
        let has_explicit_ids = file.cluster.is_some() || file.members.iter().any(states_derived_id);
        if file.cluster.is_some_and(|id| !is_derived(id)) {
            return None;
        }
        Some(Self { token, unsalted_cluster, listed_addresses, has_explicit_ids })
    }

    /// Gives the data directory the ids of `cluster`, and returns `config` with them. The server
    /// must be stopped. Changes nothing if the directory has been used in the meantime.
    pub(super) fn adopt(
        &self,
        config: &ServerConfig,
        cluster: ClusterId,
    ) -> Result<ServerConfig, StartError> {
        let stored = read_identity(&config.data_dir)?;
        let Some(ids) = self.derived_ids(config) else { return Ok(config.clone()) };
        let Some(members) = ids.members_in(cluster) else { return Ok(config.clone()) };
        let member = ids.member_in(cluster, config.member);
        if let Some(stored) = stored
            && !reformat(&config.data_dir, &Identity { cluster, member, members, ..stored })?
        {
            return Ok(config.clone());
        }
        tracing::info!(
            cluster = format_args!("{cluster:x}"),
            member = format_args!("{member:x}"),
            "the listed members already form a cluster; using its ids"
        );
        Ok(config.clone().with_mapped_ids(cluster, |id| ids.member_in(cluster, id)))
    }

    /// This server's ids and initial members, or `None` if it has no valid list of them.
    pub(super) fn derived_ids(&self, config: &ServerConfig) -> Option<DerivedIds> {
        let members = match read_identity(&config.data_dir).ok()? {
            Some(stored) => stored.members,
            None => config.first_members().ok()?,
        };
        let is_derived = |id: &MemberId| {
            self.token.as_ref().zip(members.info(*id)).is_some_and(|(token, info)| {
                IdSalt::between(normalized_id(token, &info.name), id.0).is_some()
            })
        };
        let listed = config.members.iter().filter(|listed| members.contains(listed.id));
        let mut addresses: BTreeMap<_, _> =
            listed.map(|listed| (listed.id, listed.info().peer_addresses)).collect();
        let own = self.listed_addresses.iter().cloned().chain(config.own_info().peer_addresses);
        addresses.entry(config.member).or_default().extend(own);
        let scheme = if config.peer_tls.is_server_secure() { "https" } else { "http" };
        let urls = self.listed_addresses.iter().map(|address| Address::new(address).to_url(scheme));
        Some(DerivedIds {
            cluster: config.cluster,
            unsalted_cluster: ClusterId(self.unsalted_cluster),
            member: config.member,
            salted: members.ids().into_iter().filter(is_derived).collect(),
            members,
            addresses,
            etcd_member: self.token.as_ref().map(|token| etcd_member_id(urls.collect(), token)),
        })
    }
}

/// The id that etcd gives an initial member with these peer URLs.
fn etcd_member_id(mut urls: Vec<String>, token: &str) -> MemberId {
    urls.sort();
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, (urls.concat() + token).as_bytes());
    MemberId(u64::from_be_bytes(*hash.as_ref().first_chunk().expect("a hash has 20 bytes")))
}

/// Gives an unused data directory another identity. Returns false if it has been used.
fn reformat(data_dir: &Path, identity: &Identity) -> Result<bool, StartError> {
    let disk = RealDisk::open(data_dir)?;
    match kvraft_store::reformat(&disk, identity) {
        Err(OpenError::InUse { path }) => {
            tracing::warn!(
                cluster = format_args!("{:x}", identity.cluster),
                data = %data_dir.display(),
                file = %path,
                "cannot take the ids of the cluster that lists this server, because the data \
                 directory already holds data; to join, stop the server, move the contents of \
                 that directory away, and start it again"
            );
            return Ok(false);
        }
        result => result?,
    }
    // Delete any flight recordings: they carry the previous ids, and would look like those of
    // another server.
    drop(own_files::clear_folder(disk.path(), FLIGHT_DIRECTORY));
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_member_id_is_that_of_etcd_with_its_defaults() {
        let id = etcd_member_id(vec!["http://localhost:2380".to_owned()], "etcd-cluster");
        assert_eq!(id, MemberId(0x8e9e_05c5_2164_694d));
    }
}
