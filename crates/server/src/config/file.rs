//! The TOML form of the configuration, in which most keys are optional.
//!
//! A member with a name needs no id. Its id then depends only on the cluster token and the name
//! (see [`derived_id`]), so all servers compute the same ids from the same list, and another token
//! gives other ids. Ids are never reused, so a member that lost its disk rejoins under a new id.
//! `kvraft server` also mixes in the peer addresses, see [`IdSalt`](super::IdSalt).

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use kvraft_base::{ClusterId, MemberId};
use kvraft_store::Identity;
use serde::{Deserialize, Serialize};
use strsim::levenshtein;

use super::{
    AuthToken, ConfigError, Limits, LogFormat, MemberConfig, MetricsDetail, Retention,
    ServerConfig, ServerOptions, UnixUrl,
    address::{address_or_off, listen_address_option, listen_addresses},
    composed::normalize,
    ids, options, problems,
    text::read_settings,
    tls, units,
};

/// The settings from a file or from flags. Keys are kebab-case, and unknown keys are rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct ConfigFile {
    /// This server's member id. Optional if `name` is set.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "ids::optional")]
    pub member: Option<u64>,
    /// This server's member name. Optional if `member` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The cluster id, shared by all its servers. By default it is derived from the token, or is 1.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "ids::optional")]
    pub cluster: Option<u64>,
    /// A string unique to this cluster, from which missing ids are derived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_token: Option<String>,
    /// The data directory, relative to the configuration file.
    pub data_dir: PathBuf,
    /// The main listen address for clients.
    #[serde(with = "address_or_off")]
    pub listen_client: SocketAddr,
    /// Additional listen addresses for clients, with the same settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "listen_addresses")]
    pub listen_client_also: Vec<SocketAddr>,
    /// Additional listen addresses for clients that never use TLS.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "listen_addresses")]
    pub listen_client_plain: Vec<SocketAddr>,
    /// Unix sockets for clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listen_client_unix: Vec<UnixUrl>,
    /// A listen address for metrics and health checks, in addition to the client addresses.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        deserialize_with = "listen_address_option"
    )]
    pub listen_metrics: Option<SocketAddr>,
    /// Whether `listen-metrics` uses TLS, with the client TLS settings.
    #[serde(default)]
    pub listen_metrics_tls: bool,
    /// Additional listen addresses for metrics, with the same settings.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "listen_addresses")]
    pub listen_metrics_also: Vec<SocketAddr>,
    /// Additional listen addresses for metrics that never use TLS.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "listen_addresses")]
    pub listen_metrics_plain: Vec<SocketAddr>,
    /// Unix sockets for metrics and health checks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listen_metrics_unix: Vec<UnixUrl>,
    /// The level of detail of metrics.
    #[serde(default)]
    pub metrics: MetricsDetail,
    /// Whether clients may send JSON over HTTP.
    #[serde(default = "default_gateway")]
    pub enable_grpc_gateway: bool,
    /// The host names accepted in plaintext HTTP requests. If empty, all are accepted.
    #[serde(default)]
    pub host_whitelist: Vec<String>,
    /// The origins of the web pages that may use the client and metrics ports, or `*` for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cors: Vec<String>,
    /// The main listen address for peers.
    #[serde(with = "address_or_off")]
    pub listen_peer: SocketAddr,
    /// Additional listen addresses for peers.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "listen_addresses")]
    pub listen_peer_also: Vec<SocketAddr>,
    /// Unix sockets for peers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listen_peer_unix: Vec<UnixUrl>,
    /// The interval between a leader's heartbeats.
    #[serde(default = "default_heartbeat", with = "units::time")]
    pub heartbeat_interval: Duration,
    /// The time without contact from the leader before a campaign starts.
    #[serde(default = "default_election", with = "units::time")]
    pub election_timeout: Duration,
    /// Maximum delay before a campaign once the connection to the leader has closed. Defaults to 50
    /// ms, or to the election timeout if that is shorter.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "units::time_option")]
    pub fail_over_jitter: Option<Duration>,
    /// The preference for this server as the leader. Higher values win, and a server with 0 leads
    /// only if no other member can.
    #[serde(default = "default_leader_priority")]
    pub leader_priority: u8,
    /// Whether a server that has lost its data replaces its old member with a new one.
    #[serde(default)]
    pub auto_rejoin: bool,
    /// The interval at which all stored data is verified against its checksums. 0 disables it.
    #[serde(default = "default_check_interval", with = "units::time")]
    pub scrub_interval: Duration,
    /// The interval at which the leader compares the members' records. 0 disables all comparisons.
    #[serde(default = "default_check_interval", with = "units::time")]
    pub corrupt_check_interval: Duration,
    /// The request timeout. Defaults to 5 s plus two election timeouts, as in etcd.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "units::time_option")]
    pub request_timeout: Option<Duration>,
    /// Requests that take at least this long are logged. `0ms` disables that.
    #[serde(default = "default_slow_request_time", with = "units::time")]
    pub slow_request_time: Duration,
    /// The retention for auto-compaction: `8h` or `10000 revisions`. By default, all revisions are
    /// kept.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "super::retention")]
    pub auto_compaction: Option<Retention>,
    /// Serves linearizable reads from a clock-based lease, without a quorum round.
    #[serde(default)]
    pub lease_reads: bool,
    /// Greatest difference in rate between any two clocks of the cluster, in parts per million.
    #[serde(default = "default_clock_drift")]
    pub clock_drift_max: u32,
    /// For tests: unsynced writes are lost when the process is killed.
    #[serde(default)]
    pub volatile_disk: bool,
    /// The server certificate for clients. Enables TLS, except on `listen-client-plain`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert_file: Option<PathBuf>,
    /// Its private key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// The CA for verifying client certificates, which are then required.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trusted_ca_file: Option<PathBuf>,
    /// Whether a client's certificate identifies its user. A certificate is required whenever a CA
    /// is set.
    #[serde(default)]
    pub client_cert_auth: bool,
    /// The revocation list for client certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_crl_file: Option<PathBuf>,
    /// Serves clients over TLS with a self-signed certificate, unless `cert-file` is set.
    #[serde(default)]
    pub auto_tls: bool,
    /// The certificate presented to peers. Makes all peer connections use TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_cert_file: Option<PathBuf>,
    /// Its private key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_key_file: Option<PathBuf>,
    /// The CA for verifying peer certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Whether peers must present a certificate. With TLS, they always must.
    #[serde(default)]
    pub peer_client_cert_auth: bool,
    /// The revocation list for peer certificates.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_crl_file: Option<PathBuf>,
    /// The allowed common names of peer certificates. If empty, a certificate must name its source
    /// address or a member's host.
    #[serde(default)]
    pub peer_cert_allowed_cn: Vec<String>,
    /// Whether a peer's certificate is admitted regardless of the hosts that it names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub peer_skip_client_san_verification: bool,
    /// Uses TLS with unverified, self-signed certificates for peers, unless `peer-cert-file` is
    /// set.
    #[serde(default)]
    pub peer_auto_tls: bool,
    /// The allowed TLS cipher suites, by etcd's names. If empty, all are allowed.
    #[serde(default)]
    pub cipher_suites: Vec<String>,
    /// The minimum TLS version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_min_version: Option<String>,
    /// The maximum TLS version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_max_version: Option<String>,
    /// The type of token that clients receive at login, in the syntax of etcd's flag.
    #[serde(default, with = "super::auth_token")]
    pub auth_token: AuthToken,
    /// The idle time after which a simple token expires.
    #[serde(default = "default_token_ttl", with = "units::time")]
    pub auth_token_ttl: Duration,
    /// The bcrypt cost of password hashes, from 4 to 31. Each increment doubles the work.
    #[serde(default = "default_bcrypt_cost")]
    pub bcrypt_cost: u32,
    /// The log output format.
    #[serde(default)]
    pub log_format: LogFormat,
    /// The log level or filter.
    #[serde(default = "default_log_level")]
    pub log_level: String,
    /// The coordinator's address for servers, as `host:port`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub coord: Option<String>,
    /// Client addresses of a running cluster for a new server to join.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub join: Vec<String>,
    /// Peer addresses of a running cluster to join, for when its client addresses are unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub join_peers: Vec<String>,
    /// Whether a server that joins stays a learner.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
    /// The tracing server's address, as `host:port`. Without it, tracing is disabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracing_server: Option<String>,
    /// This server's name in traces. Defaults to `server` followed by its id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracing_identity: Option<String>,
    /// The size of the flight recorder's ring, or `off`.
    #[serde(default = "default_flight_recorder", with = "units::size_or_off")]
    pub flight_recorder: u64,
    /// Resource limits.
    #[serde(default)]
    pub limits: Limits,
    /// The cluster's servers. Optional if the data directory exists.
    #[serde(default)]
    pub members: Vec<MemberEntry>,
}

/// A member entry in the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct MemberEntry {
    /// Its id. Optional if `name` is set.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "ids::optional")]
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

/// Completes a [`ConfigFile`] or [`ServerConfig`] literal with the fields that both types share,
/// cloned from `$from`.
macro_rules! with_shared_fields {
    ($from:ident => $type:ident { $($own:tt)* }) => {
        with_shared_fields! {
            $from => $type { $($own)* }
            data_dir listen_client listen_client_also listen_client_plain listen_metrics
            listen_metrics_tls listen_metrics_also listen_metrics_plain metrics enable_grpc_gateway
            host_whitelist cors listen_peer listen_peer_also listen_peer_unix listen_client_unix
            listen_metrics_unix heartbeat_interval election_timeout request_timeout auto_compaction
            leader_priority auto_rejoin scrub_interval corrupt_check_interval
            slow_request_time
            lease_reads clock_drift_max volatile_disk client_cert_auth auth_token auth_token_ttl
            bcrypt_cost log_format log_level coord tracing_server tracing_identity flight_recorder
            limits
        }
    };
    ($from:ident => $type:ident { $($own:tt)* } $($field:ident)+) => {
        $type { $($field: Clone::clone(&$from.$field),)+ $($own)* }
    };
}

impl ConfigFile {
    /// Reads a file that sets none of the [`ServerOptions`].
    ///
    /// # Errors
    /// [`ConfigError`], which names the file, the line and the key.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let (file, _) = Self::read_with_parser(path, false, |text| {
            Ok((Self::parse(text)?, ServerOptions::default()))
        })?;
        Ok(file)
    }

    /// Reads a file with any keys, as `kvraft server` does.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_with_options(path: &Path) -> Result<(Self, ServerOptions), ConfigError> {
        Self::read_with_parser(path, false, options::parse_file)
    }

    /// Reads a file that several servers share, as `kvraft server --config-dir` does. It has no
    /// `data-dir`, `listen-client` or `listen-peer`, so the caller must set those three fields.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_shared(path: &Path) -> Result<(Self, ServerOptions), ConfigError> {
        Self::read_with_parser(path, true, options::parse_shared_file)
    }

    fn read_with_parser(
        path: &Path,
        is_shared: bool,
        parse: fn(&str) -> Result<(Self, ServerOptions), toml::de::Error>,
    ) -> Result<(Self, ServerOptions), ConfigError> {
        let text = read_settings(path)
            .map_err(|error| ConfigError::Read { path: path.to_path_buf(), error })?;
        let (mut file, mut options) = parse(&text).map_err(|error| ConfigError::Parse {
            path: path.to_path_buf(),
            hint: lookalike_hint(&text, &error).unwrap_or_else(|| hint(error.message()))
                + &problems::summary(&text, is_shared),
            error: Box::new(problems::shorten(error, &text)),
        })?;
        // Paths in the file are relative to its folder, not to the working directory.
        if let Some(parent) = path.parent() {
            options.resolve_paths(parent);
            file.data_dir = parent.join(&file.data_dir);
            file.tls_files().for_each(|path| *path = parent.join(&path));
            file.auth_token.files().for_each(|path| *path = parent.join(&path));
            let sockets = file.listen_client_unix.iter_mut().chain(&mut file.listen_peer_unix);
            for url in sockets.chain(&mut file.listen_metrics_unix) {
                url.path = parent.join(&url.path);
            }
        }
        Ok((file, options))
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// The TOML parser's error, with line and column.
    pub fn parse(text: &str) -> Result<Self, toml::de::Error> {
        toml::from_str(text)
    }

    /// Serializes the settings as TOML.
    ///
    /// # Panics
    /// Never: every value can be represented in TOML.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("paths are checked to be UTF-8")
    }

    /// Applies an override such as `limits.retained-entries=1000`. String values need no quotes.
    ///
    /// # Errors
    /// [`ConfigError::Set`], which names key and value.
    pub fn set(&mut self, key_and_value: &str) -> Result<(), ConfigError> {
        let failed = |why: &str| {
            let hint = hint(why);
            let why = why.trim_end().to_owned();
            ConfigError::Set { given: key_and_value.to_owned(), why, hint }
        };
        let (key, value) =
            key_and_value.split_once('=').ok_or_else(|| failed("expected KEY=VALUE"))?;
        let key = key.trim();
        let value = parse_value(value.trim()).unwrap_or_else(|| toml::Value::String(value.into()));
        // Change the settings as a TOML table, so that the file's parser checks the key and the
        // value.
        let mut table =
            toml::Table::try_from(&*self).map_err(|error| failed(&error.to_string()))?;
        let mut parts = key.split('.');
        let name = parts.next_back().unwrap_or(key);
        let mut parent = &mut table;
        for part in parts {
            let inner = parent.entry(part).or_insert_with(|| toml::Table::new().into());
            parent = inner.as_table_mut().ok_or_else(|| failed("this key is not a table"))?;
        }
        parent.insert(name.to_owned(), value);
        *self = table.try_into().map_err(|error: toml::de::Error| failed(error.message()))?;
        Ok(())
    }

    /// As [`Self::set`], but a key of the [`ServerOptions`] changes `options`.
    ///
    /// # Errors
    /// [`ConfigError::Set`], which names key and value.
    pub fn set_with_options(
        &mut self,
        key_and_value: &str,
        options: &mut ServerOptions,
    ) -> Result<(), ConfigError> {
        let Some((key, value)) = key_and_value.split_once('=') else {
            return self.set(key_and_value);
        };
        let key = key.trim();
        if let Some(option) = options::find(key) {
            return options.set_override(option, value.trim());
        }
        self.set(key_and_value)?;
        options.0.named_limits.add(key);
        Ok(())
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
        let config = with_shared_fields!(self => ServerConfig {
            member,
            name: if is_listed { String::new() } else { self.name.unwrap_or_default() },
            cluster: ClusterId(self.cluster.unwrap_or(derived_cluster)),
            fail_over_jitter: self
                .fail_over_jitter
                .unwrap_or_else(|| default_jitter().min(self.election_timeout)),
            client_tls,
            peer_tls,
            members,
            join: None,
        });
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
        with_shared_fields!(config => Self {
            member: Some(config.member.0),
            name: Some(config.name.clone()).filter(|name| !name.is_empty()),
            cluster: Some(config.cluster.0),
            cluster_token: None,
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
            join: Vec::new(),
            join_peers: Vec::new(),
            learner: false,
            members: config.members.iter().map(entry).collect(),
        })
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

/// Parses the value of an override. Returns `None` for text that is not TOML.
pub(super) fn parse_value(text: &str) -> Option<toml::Value> {
    toml::from_str::<toml::Table>(&format!("value = {text}")).ok()?.remove("value")
}

/// Returns a hint if the failing line has a typographic quote or space, as pasted from word
/// processors and web pages.
fn lookalike_hint(text: &str, error: &toml::de::Error) -> Option<String> {
    let (before, rest) = text.split_at_checked(error.span()?.start)?;
    let line = before.rsplit('\n').next()?.chars().chain(rest.lines().next()?.chars());
    let is_typographic =
        |letter: &char| "“”„‘’".contains(*letter) || (letter.is_whitespace() && !letter.is_ascii());
    let found = line.into_iter().find(is_typographic)?;
    let plain = if found.is_whitespace() { "a plain space" } else { "a straight quote" };
    let number = u32::from(found);
    Some(format!("\nthis line has the character U+{number:04X}: did you mean {plain}?"))
}

/// Suggests a similar key if the parser met an unknown one.
pub(super) fn hint(message: &str) -> String {
    if !message.contains("unknown field") {
        return String::new();
    }
    // serde's message has the unknown key and then all known ones, each in backticks.
    let quoted: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    let Some((unknown, known)) = quoted.split_first() else {
        return String::new();
    };
    let is_top_level = known.contains(&"data-dir");
    match (options::find(unknown), is_top_level) {
        (Some(_), true) => "\nthis key needs a program that uses `ConfigFile::read_with_options` \
                            or `ServerOptions`"
            .to_owned(),
        (Some(_), false) => "\nmove this key before the first table".to_owned(),
        (None, true) => suggest(unknown, known.iter().copied().chain(options::keys())),
        (None, false) => suggest(unknown, known.iter().copied()),
    }
}

/// Suggests the closest of the `known` keys, if it is similar enough to `unknown`.
pub(super) fn suggest<'a>(unknown: &str, known: impl Iterator<Item = &'a str>) -> String {
    // If the unknown key is a prefix of a known one, their edit distance counts as 1.
    let distance = |key: &str| if key.starts_with(unknown) { 1 } else { levenshtein(unknown, key) };
    let closest = known.map(|key| (distance(key), key)).min();
    match closest {
        Some((distance, key)) if distance <= unknown.len() / 2 => {
            format!("\ndid you mean `{key}`?")
        }
        _ => String::new(),
    }
}

/// The cluster id if there is neither an id nor a token.
pub(super) const DEFAULT_CLUSTER: u64 = 1;

fn default_gateway() -> bool {
    true
}

fn default_heartbeat() -> Duration {
    kvraft_raft::Config::new(MemberId(1)).heartbeat_interval
}

/// etcd's default `--warning-unary-request-duration`.
fn default_slow_request_time() -> Duration {
    Duration::from_millis(300)
}

fn default_election() -> Duration {
    kvraft_raft::Config::new(MemberId(1)).election_timeout
}

fn default_jitter() -> Duration {
    kvraft_raft::Config::new(MemberId(1)).fail_over_jitter_max
}

fn default_check_interval() -> Duration {
    kvraft_replica::IntegrityOptions::default().scrub_interval.unwrap_or_default()
}

fn default_leader_priority() -> u8 {
    kvraft_raft::LEADER_PRIORITY_DEFAULT
}

/// The default size of the flight recorder's ring buffer, which holds about 130,000 puts.
pub(super) fn default_flight_recorder() -> u64 {
    64 << 20
}

/// 10,000 ppm: 100 times the typical rate difference between two machines' clocks, and 20 times
/// NTP's slew rate.
fn default_clock_drift() -> u32 {
    10_000
}

/// etcd's default `--auth-token-ttl`.
fn default_token_ttl() -> Duration {
    Duration::from_secs(300)
}

/// etcd's default cost, at which a login takes about 50 ms.
fn default_bcrypt_cost() -> u32 {
    10
}

fn default_log_level() -> String {
    "info".to_owned()
}
