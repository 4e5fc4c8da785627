//! Describes the cluster that replaces a server's own when a backup is restored on that server.
//!
//! Invariant: the unchanged settings start the server on a directory with these ids.

use std::path::Path;

use anyhow::anyhow;
use futures::future::join_all;
use kvraft_base::{ClusterId, MemberId, MemberInfo, without_scheme};
use kvraft_replica::startup::successor_id;
use kvraft_server::{ConfigFile, IdSalt, ServerConfig, ask_members, random_u64, read_identity};

use crate::{Error, Flags, Resolved};

/// A server as the first member of a restored cluster.
pub struct Successor {
    /// The new cluster's id.
    pub cluster: ClusterId,
    /// Whether the data directory belongs to these settings, so that its member list applies.
    pub has_own_data: bool,
    config: ServerConfig,
    file: ConfigFile,
}

impl Successor {
    /// Resolves the settings in `file`. `empty` is a directory without data.
    ///
    /// # Errors
    /// [`Error::Settings`] if they are invalid, or would not start the restored server.
    pub fn new(file: ConfigFile, empty: &Path) -> Result<Self, Error> {
        for (key, is_set) in [
            ("cluster", file.cluster.is_some()),
            ("force-new-cluster", file.options.force_new_cluster),
        ] {
            if is_set {
                return Err(Error::Settings(anyhow!(
                    "the setting `{key}` does not fit a restored cluster, which has a new id: \
                     remove it on all servers"
                )));
            }
        }
        let flags = Flags::default();
        let has_identity = matches!(read_identity(&file.data_dir), Ok(Some(_)));
        let stored = Resolved::new(file.clone(), &flags).ok();
        let own = stored.filter(|stored| has_identity && stored.check_data_dir().is_ok());
        let has_own_data = own.is_some();
        // `auto-rejoin` forbids a sole initial member to start empty, which this one will not do.
        let new = ConfigFile { data_dir: empty.to_owned(), auto_rejoin: false, ..file.clone() };
        let config = own.map_or_else(|| Resolved::new(new, &flags), Ok)?.config;
        Ok(Self { cluster: successor_id(config.cluster, random_u64()), has_own_data, config, file })
    }

    /// This server's id.
    #[must_use]
    pub fn member(&self) -> MemberId {
        self.config.member
    }

    /// This server's name and addresses.
    #[must_use]
    pub fn info(&self) -> MemberInfo {
        self.config.own_info()
    }

    /// The peer addresses of each other server that the settings name.
    #[must_use]
    pub fn listed_peers(&self) -> Vec<Vec<String>> {
        let split = |list: &str| -> Vec<String> {
            list.split(',').map(|address| without_scheme(address.trim()).to_owned()).collect()
        };
        let own = self.file.members.iter().filter(|member| self.file.is_own(member));
        let mut own: Vec<_> = own.flat_map(|member| split(&member.peer)).collect();
        own.extend(self.info().peer_addresses);
        let listed = self.file.members.iter().map(|member| &member.peer);
        let mut peers: Vec<_> = listed.chain(&self.file.join_peers).map(|it| split(it)).collect();
        peers.retain(|addresses| !addresses.iter().any(|address| own.contains(address)));
        peers
    }

    /// Returns the peer `addresses` at which a server of an earlier cluster still runs.
    pub async fn find_running<'a>(&self, addresses: &[&'a str]) -> Vec<&'a str> {
        let own = self.info().peer_addresses;
        let is_own = |url: &String| own.iter().any(|it| without_scheme(it) == without_scheme(url));
        let ask = async |address: &&'a str| {
            let list = ask_members(address, &self.config.peer_tls).await.ok()??.list;
            // An outdated address may belong to an unrelated cluster by now. The id alone does not
            // show that, because no token yields that of an adopted or offline restored cluster.
            let has_token = IdSalt::between(list.header?.cluster_id, self.cluster.0).is_some();
            let lists_own = list.members.iter().flat_map(|member| &member.peer_ur_ls).any(is_own);
            (has_token || lists_own).then_some(*address)
        };
        join_all(addresses.iter().map(ask)).await.into_iter().flatten().collect()
    }
}
