//! Resolves a [`ConfigFile`] into a [`ServerConfig`], and converts that back.
//!
//! A member with a name needs no id. Its id then depends only on the cluster token and the name
//! (see [`derived_id`]), so all servers compute the same ids from the same list, and another token
//! gives other ids. Ids are never reused, so a member that lost its disk rejoins under a new id.
//! `kvraft server` also mixes in the peer addresses, see [`IdSalt`](super::IdSalt).

use std::{net::SocketAddr, path::PathBuf};

use kvraft_base::{ClusterId, MemberId};
use kvraft_store::Identity;
use serde::{Deserialize, Serialize, Serializer};

use super::{
    ConfigError, ConfigFile, MemberConfig, ServerConfig,
    composed::normalize,
    format::{Format as _, Id},
    keys::raft_defaults,
    tls,
};

/// The cluster id if there is neither an id nor a token.
pub(super) const DEFAULT_CLUSTER: u64 = 1;

/// A member entry in the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct MemberEntry {
    /// Its id. Optional if `name` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "write_id", deserialize_with = "Id::read")]
    pub id: Option<u64>,
    /// Its name.
    #[serde(default)]
    pub name: String,
    /// Its peer addresses, separated by commas.
    pub peer: String,
    /// Its client addresses, separated by commas.
    #[serde(default)]
    pub client: String,
}

fn write_id<S: Serializer>(id: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
    Id::write(id).serialize(to)
}

impl ConfigFile {
    /// Returns the default settings of a cluster's only member, whose id is 1.
    #[must_use]
    pub fn alone(data_dir: PathBuf, listen_client: SocketAddr, listen_peer: SocketAddr) -> Self {
        let peer = listen_peer.to_string();
        let own = MemberEntry { id: Some(1), name: String::new(), peer, client: String::new() };
        Self {
            member: Some(1),
            members: vec![own],
            data_dir,
            listen_client,
            listen_peer,
            ..Self::with_defaults()
        }
    }

    /// Whether `entry` describes this server, by its name or its id.
    #[must_use]
    pub fn is_own(&self, entry: &MemberEntry) -> bool {
        Some(&entry.name) == self.name.as_ref() || (entry.id.is_some() && entry.id == self.member)
    }

    /// Fills in the defaults and validates the result. `stored` is the data directory's identity.
    pub(crate) fn resolve_with(
        self,
        stored: Option<&Identity>,
    ) -> Result<ServerConfig, ConfigError> {
        normalize(self, stored).fill_in()
    }

    /// Derives the omitted ids and defaults, and validates the result.
    fn fill_in(mut self) -> Result<ServerConfig, ConfigError> {
        let (client_tls, peer_tls) = tls::resolve(&mut self)?;
        let token = self.cluster_token.as_deref();
        let members: Result<Vec<_>, _> = std::mem::take(&mut self.members)
            .into_iter()
            .map(|entry| entry.resolve(token))
            .collect();
        let members = members?;
        let member = own_id(self.member, self.name.as_deref(), &members)?;
        let derived_cluster = token.map_or(DEFAULT_CLUSTER, |token| derived_id(token, ""));
        let is_listed = members.iter().any(|entry| entry.id == member);
        let copied = ServerConfig::copied_from(&self);
        let config = ServerConfig {
            member,
            name: if is_listed { String::new() } else { self.name.unwrap_or_default() },
            cluster: ClusterId(self.cluster.unwrap_or(derived_cluster)),
            fail_over_jitter: self
                .fail_over_jitter
                .unwrap_or_else(|| raft_defaults().fail_over_jitter_max.min(self.election_timeout)),
            client_tls,
            peer_tls,
            members,
            options: self.options,
            limits: self.limits,
            given_keys: self.given_keys,
            ..copied
        };
        config.validate()?;
        Ok(config)
    }
}

impl From<&ServerConfig> for ConfigFile {
    fn from(config: &ServerConfig) -> Self {
        let entry = |member: &MemberConfig| MemberEntry {
            id: Some(member.id.0),
            name: member.name.clone(),
            peer: member.peer.clone(),
            client: member.client.clone(),
        };
        Self {
            member: Some(config.member.0),
            name: Some(config.name.clone()).filter(|name| !name.is_empty()),
            cluster: Some(config.cluster.0),
            fail_over_jitter: Some(config.fail_over_jitter),
            cert_file: config.client_tls.cert_file.clone(),
            key_file: config.client_tls.key_file.clone(),
            trusted_ca_file: config.client_tls.trusted_ca_file.clone(),
            client_crl_file: config.client_tls.crl_file.clone(),
            auto_tls: config.client_tls.self_signed,
            peer_cert_file: config.peer_tls.cert_file.clone(),
            peer_key_file: config.peer_tls.key_file.clone(),
            peer_trusted_ca_file: config.peer_tls.trusted_ca_file.clone(),
            peer_client_cert_auth: config.peer_tls.trusted_ca_file.is_some(),
            peer_crl_file: config.peer_tls.crl_file.clone(),
            peer_cert_allowed_cn: config.peer_tls.allowed_cn.clone(),
            peer_skip_client_san_verification: config.peer_tls.skip_client_san_verification,
            peer_auto_tls: config.peer_tls.self_signed,
            cipher_suites: config.client_tls.cipher_suites.clone(),
            tls_min_version: config.client_tls.min_version.map(|version| version.to_string()),
            tls_max_version: config.client_tls.max_version.map(|version| version.to_string()),
            members: config.members.iter().map(entry).collect(),
            options: config.options.clone(),
            limits: config.limits.clone(),
            given_keys: config.given_keys.clone(),
            ..Self::copied_from(config)
        }
    }
}

impl MemberEntry {
    fn resolve(self, token: Option<&str>) -> Result<MemberConfig, ConfigError> {
        let id = match (self.id, token, self.name.as_str()) {
            (Some(id), _, _) => id,
            (None, _, "") => return Err(ConfigError::NoId { peer: self.peer }),
            (None, None, name) => return Err(ConfigError::NoToken { name: name.to_owned() }),
            (None, Some(token), name) => derived_id(token, name),
        };
        let id = MemberId(id);
        Ok(MemberConfig { id, name: self.name, peer: self.peer, client: self.client })
    }
}

/// Merges entries with the same name into one member with several addresses, as etcd does. If
/// `own_name` is numeric, members such as `1` and `2` are treated as names rather than ids.
#[must_use]
pub fn group_members(members: &[MemberEntry], own_name: Option<&str>) -> Vec<MemberEntry> {
    let has_numeric_names = own_name.is_some_and(|name| name.parse::<i64>().is_ok());
    let mut merged: Vec<MemberEntry> = Vec::new();
    for mut member in members.iter().cloned() {
        if has_numeric_names && member.name.is_empty() {
            member.name = member.id.take().map(|id| id.to_string()).unwrap_or_default();
        }
        match merged.iter_mut().find(|it| !it.name.is_empty() && it.name == member.name) {
            Some(first) => first.peer = format!("{},{}", first.peer, member.peer),
            None => merged.push(member),
        }
    }
    merged
}

/// Determines this server's member id from its id, its name, or both.
fn own_id(
    id: Option<u64>,
    name: Option<&str>,
    members: &[MemberConfig],
) -> Result<MemberId, ConfigError> {
    let Some(name) = name else {
        return id.map(MemberId).ok_or(ConfigError::WhoAmI);
    };
    let mut named = members.iter().filter(|member| member.name == name);
    let found = match (named.next(), id) {
        (Some(found), _) => found,
        // The member list lacks this name: the server was added or renamed after the list was
        // written.
        (None, Some(id)) => return Ok(MemberId(id)),
        (None, None) => return Err(ConfigError::NoSuchName { name: name.to_owned() }),
    };
    if named.next().is_some() {
        return Err(ConfigError::Members("this server's name is listed twice"));
    }
    match id {
        Some(id) if id != found.id.0 => {
            Err(ConfigError::OtherId { name: name.to_owned(), id, found: found.id })
        }
        _ => Ok(found.id),
    }
}

/// Derives the id of member `name` in the cluster `token`. An empty name gives the cluster id.
///
/// The id is the 64-bit FNV-1a hash of the token, a zero byte and the name. Its highest bit is
/// cleared, because TOML integers are signed, and it is never 0. Ids are checked for uniqueness
/// within a cluster, so the hash need not resist collisions. This is a stable format: data
/// directories store these ids.
#[must_use]
pub fn derived_id(token: &str, name: &str) -> u64 {
    let bytes = token.bytes().chain([0]).chain(name.bytes());
    (extend_hash(0xcbf2_9ce4_8422_2325, bytes) & (u64::MAX >> 1)).max(1)
}

/// Continues an FNV-1a hash.
pub(super) fn extend_hash(hash: u64, bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(hash, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3))
}
