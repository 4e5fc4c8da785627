//! Server configuration, from a TOML file, flags, or an embedding program.
//!
//! Each setting is declared once, in `keys.rs`, `options.rs` or `limits.rs`; `declare.rs` describes
//! the syntax.
//!
//! Invariant: in a [`ServerConfig`] returned by [`ConfigFile::resolve`] or checked by
//! [`ServerConfig::validate`], the members have distinct ids and have peer addresses, and the
//! timings are consistent. Only a new data directory requires the members to form a cluster that
//! includes this server; see [`ServerConfig::first_members`].

mod address;
mod auth_token;
mod bounds;
mod composed;
mod declare;
mod file;
mod format;
mod ids;
mod join;
mod keys;
mod limits;
mod listen;
mod log_filter;
pub(crate) mod memory;
mod options;
mod origin;
mod parse;
mod print;
mod problems;
mod retention;
mod settings;
mod small_disk;
mod text;
mod tls;
mod units;
mod unix_url;
mod value;

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use kvraft_base::{Address, MemberId, MemberInfo, Members, MembersDraft, MembersError, id_text};
use kvraft_net::tls::TlsSettings;
use kvraft_raft::LeaseReads;
use kvraft_trace::clock::{IDENTITY_SIZE_BYTES_MAX, is_identity};
use serde::{Deserialize, Serialize};

pub use self::{
    address::{AddressError, parse_listen_address},
    auth_token::{AuthToken, AuthTokenError, JwtSettings},
    file::{MemberEntry, derived_id, group_members},
    ids::IdSalt,
    join::JoinInfo,
    keys::{ConfigFile, ServerConfig},
    limits::Limits,
    listen::{LISTEN_OFF, describe_listen},
    log_filter::LogError,
    options::{FilePath, ServerOptions},
    retention::{Retention, RetentionError},
    settings::{Fallback, Setting, SettingGroup, SettingKind},
    text::read_settings,
    units::{UnitError, parse_size, parse_time},
    unix_url::UnixUrl,
};
pub(crate) use self::{
    address::{is_local_address, listen_address},
    ids::{is_derived_cluster, normalized_id, unsalted_cluster_id},
    listen::{ListenAddress, TlsMode, default_client_address},
    log_filter::parse_filter,
    origin::{ANY_ORIGIN, normalize_origin},
};
pub(crate) use self::{auth_token::SignMethod, options::AuditTarget};

/// The id, name and addresses of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberConfig {
    /// Its id, from 1; never reused for another server.
    pub id: MemberId,
    /// Its human-readable name. Defaults to `server-ID` if empty.
    pub name: String,
    /// Its peer addresses, separated by commas: `host:port` or `unix://PATH`.
    pub peer: String,
    /// The addresses that are advertised to clients, separated by commas; may be empty. An address
    /// with a scheme is advertised as it is, regardless of this server's TLS settings.
    pub client: String,
}

/// The level of detail of metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MetricsDetail {
    /// All metrics except per-method latencies.
    #[default]
    Basic,
    /// Adds the latency of each gRPC method.
    Extensive,
}

/// The log output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// An invalid configuration. Each error names the key, and the value if there is one.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}: {error}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The OS error.
        error: std::io::Error,
    },
    /// The file is not valid TOML, or does not match the schema.
    #[error("{path}: {error}{hint}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The error and its location.
        error: Box<toml::de::Error>,
        /// A suggestion for a misspelled key.
        hint: String,
    },
    /// A `KEY=VALUE` override is invalid.
    #[error("{given}: {why}{hint}")]
    Set {
        /// `KEY=VALUE` as given.
        given: String,
        /// The reason.
        why: String,
        /// A suggestion for a misspelled key.
        hint: String,
    },
    /// The members do not form a valid cluster.
    #[error("members: {0}")]
    Members(&'static str),
    /// A member has neither id nor name.
    #[error("members: {peer} needs an id or a name")]
    NoId {
        /// Its peer address.
        peer: String,
    },
    /// A member has only a name, and there is no cluster token to derive its id from.
    #[error("members: {name} has no id, and there is no cluster-token to derive one from")]
    NoToken {
        /// Its name.
        name: String,
    },
    /// Neither `member` nor `name` is set.
    #[error("member: neither this server's id (member) nor its name (name) is given")]
    WhoAmI,
    /// No member has this server's name.
    #[error("name: {name:?} is not in the member list")]
    NoSuchName {
        /// The name.
        name: String,
    },
    /// The name and the id belong to different members.
    #[error("member: {name} has the id {}, not {}", id_text(.found.0), id_text(*.id))]
    OtherId {
        /// The name.
        name: String,
        /// The configured id.
        id: u64,
        /// The id in the list of members.
        found: MemberId,
    },
    /// This server is not in the member list, and its data directory is new.
    #[error(
        "members: this server's id, {}, is not among them, and its data directory is new",
        id_text(.0 .0)
    )]
    NotMember(MemberId),
    /// The member list of the cluster to join is invalid.
    #[error("invalid member list of the cluster to join: {0}")]
    Join(MembersError),
    /// The heartbeat interval and election timeout are inconsistent.
    #[error(
        "heartbeat-interval = {heartbeat:?} and election-timeout = {election:?}: the interval must \
         be nonzero and at most a third of the timeout, and the timeout at most an hour"
    )]
    Timing {
        /// The heartbeat interval.
        heartbeat: Duration,
        /// The election timeout.
        election: Duration,
    },
    /// The failover jitter exceeds the election timeout, which it is meant to shorten.
    #[error(
        "fail-over-jitter = {jitter:?} is longer than election-timeout = {election:?}: lower it, \
         since it is meant to shorten the wait for an election"
    )]
    Jitter {
        /// The jitter.
        jitter: Duration,
        /// The election timeout.
        election: Duration,
    },
    /// A limit is out of range.
    #[error("limits.{key} = {number} {why}")]
    Limit {
        /// Its key.
        key: &'static str,
        /// Its value.
        number: u64,
        /// The reason.
        why: &'static str,
    },
    /// The allowed clock drift makes the read lease too short.
    #[error(
        "clock-drift-max = {drift_ppm_max}: with election-timeout = {election:?}, the read lease \
         is shorter than two heartbeats; lower it, or set lease-reads = false"
    )]
    Lease {
        /// The configured `clock-drift-max`, in parts per million.
        drift_ppm_max: u32,
        /// The election timeout.
        election: Duration,
    },
    /// The request timeout is zero.
    #[error("request-timeout = 0ms leaves no time for any request")]
    NoRequestTime,
    /// The coordinator address has no port.
    #[error("coord: expected host:port")]
    Coord,
    /// The tracing server address has no port.
    #[error("tracing-server: expected host:port")]
    TracingServer,
    /// The address of the load balancer is not `host:port`.
    #[error("load-balancer: expected host:port, without a scheme and with a port from 1 to 65535")]
    LoadBalancer,
    /// The flight recorder's ring is too small.
    #[error("flight-recorder: expected off, or at least {}MiB", FLIGHT_RECORDER_MIN >> 20)]
    FlightRecorder,
    /// A TLS setting requires another one.
    #[error("{key} {why}")]
    Tls {
        /// The key.
        key: &'static str,
        /// The requirement and its reason.
        why: String,
    },
    /// The tracing identity is invalid.
    #[error("tracing-identity: expected one word of at most {IDENTITY_SIZE_BYTES_MAX} bytes")]
    TracingIdentity,
    /// The log level is neither a level nor a filter.
    #[error(transparent)]
    LogLevel(#[from] LogError),
    /// The bcrypt cost is out of range.
    #[error("bcrypt-cost = {0}: expected a number from 4 to 31")]
    BcryptCost(u32),
    /// The token TTL is zero.
    #[error("auth-token-ttl = 0s leaves no time to use a token")]
    NoTokenTime,
    /// The Raft configuration is invalid.
    #[error(transparent)]
    Raft(kvraft_raft::ConfigError),
}

impl ConfigError {
    /// A problem with the setting `key`.
    pub(crate) fn of(key: &str, why: &dyn std::fmt::Display) -> Self {
        Self::Set { given: key.to_owned(), why: why.to_string(), hint: String::new() }
    }
}

impl ServerConfig {
    /// Returns the equivalent TOML file, with every key and id explicit.
    #[must_use]
    pub fn to_toml(&self) -> String {
        ConfigFile::from(self).to_toml()
    }

    /// Returns a single-member configuration with the file defaults.
    ///
    /// # Panics
    /// If the addresses are invalid for a server.
    #[must_use]
    pub fn alone(data_dir: PathBuf, listen_client: SocketAddr, listen_peer: SocketAddr) -> Self {
        let file = ConfigFile::alone(data_dir, listen_client, listen_peer);
        file.resolve_with(None).expect("the defaults are consistent")
    }

    /// Checks that the settings are valid and consistent.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut ids: Vec<_> = self.members.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        let has_duplicate = ids.windows(2).any(|pair| pair[0] == pair[1]);
        if ids.first() == Some(&MemberId::ZERO) || has_duplicate {
            return Err(ConfigError::Members("ids must be unique and positive"));
        }
        self.validate_addresses()?;
        self.cors.iter().try_for_each(|origin| normalize_origin(origin).map(drop))?;
        if !(4..=31).contains(&self.bcrypt_cost) {
            return Err(ConfigError::BcryptCost(self.bcrypt_cost));
        }
        if self.auth_token_ttl.is_zero() {
            return Err(ConfigError::NoTokenTime);
        }
        if self.request_timeout.is_some_and(|time| time.is_zero()) {
            return Err(ConfigError::NoRequestTime);
        }
        if self.coord.as_deref().is_some_and(lacks_port) {
            return Err(ConfigError::Coord);
        }
        if self.tracing_server.as_deref().is_some_and(lacks_port) {
            return Err(ConfigError::TracingServer);
        }
        if !self.load_balancer.as_deref().is_none_or(is_host_and_port) {
            return Err(ConfigError::LoadBalancer);
        }
        if !is_identity(&self.tracing_identity()) {
            return Err(ConfigError::TracingIdentity);
        }
        if self.flight_recorder != 0 && self.flight_recorder < FLIGHT_RECORDER_MIN {
            return Err(ConfigError::FlightRecorder);
        }
        tls::validate(&self.client_tls, &self.peer_tls)?;
        if self.listen_metrics_tls && !self.client_tls.is_server_secure() {
            let why = "needs cert-file or auto-tls".to_owned();
            return Err(ConfigError::Tls { key: "listen-metrics-tls", why });
        }
        parse_filter(&self.log_level)?;
        self.limits.validate()?;
        // Convert Raft's errors to ones that name the keys of the configuration file.
        self.raft().validate().map_err(|error| match error {
            kvraft_raft::ConfigError::Timing(heartbeat, election) => {
                ConfigError::Timing { heartbeat, election }
            }
            kvraft_raft::ConfigError::Jitter(jitter, election) => {
                ConfigError::Jitter { jitter, election }
            }
            kvraft_raft::ConfigError::Lease(LeaseReads { drift_ppm_max, .. }, election) => {
                ConfigError::Lease { drift_ppm_max, election }
            }
            other => ConfigError::Raft(other),
        })
    }

    /// Returns the membership for a new data directory: that of the cluster to join, or else the
    /// configured members with their names and addresses.
    ///
    /// # Errors
    /// [`ConfigError`] if the members do not form a cluster, or do not include this server.
    pub fn first_members(&self) -> Result<Members, ConfigError> {
        if let Some(join) = &self.join {
            return join.first_members(self.member);
        }
        if self.own().is_none() {
            return Err(ConfigError::NotMember(self.member));
        }
        let mut draft = MembersDraft::default();
        for member in &self.members {
            draft.voters.insert(member.id);
            draft.id_max = draft.id_max.max(member.id);
            draft.infos.insert(member.id, member.info());
        }
        // In a single-member cluster, put the default client address into the initial membership.
        // In a larger cluster, each member publishes its address through the log: see `announce`.
        if let [own] = &self.members[..]
            && let Some(info) = draft.infos.get_mut(&own.id)
            && info.client_addresses.is_empty()
            && self.listen_client.ip().is_unspecified()
            && self.listen_client.port() != 0
        {
            let address = default_client_address(&info.peer_addresses, self.listen_client.port());
            info.client_addresses.push(address);
        }
        draft.finish().map_err(|error| match error {
            MembersError::InfoTooLarge(_) => {
                ConfigError::Members("names and addresses are limited to 261 bytes")
            }
            _ => ConfigError::Members("1 to 7 members are required, with unique, positive ids"),
        })
    }

    /// This server's entry in the configured member list.
    fn own(&self) -> Option<&MemberConfig> {
        self.members.iter().find(|member| member.id == self.member)
    }

    pub(crate) fn defers_to_coordinator(&self) -> bool {
        self.options.coord_chooses_leader && self.coord.is_some()
    }

    /// Returns the Raft configuration.
    #[must_use]
    pub(crate) fn raft(&self) -> kvraft_raft::Config {
        let mut raft = kvraft_raft::Config::new(self.member);
        raft.heartbeat_interval = self.heartbeat_interval;
        raft.election_timeout = self.election_timeout;
        raft.fail_over_jitter_max = self.fail_over_jitter;
        raft.leader_priority = self.leader_priority;
        raft.lease = self
            .lease_reads
            .then_some(LeaseReads { drift_ppm_max: self.clock_drift_max, margin: LEASE_MARGIN });
        self.limits.set_raft(&mut raft);
        raft
    }

    /// The first peer address of every configured member.
    #[must_use]
    pub fn peer_addresses(&self) -> BTreeMap<MemberId, String> {
        let first = |member: &MemberConfig| member.info().peer_addresses.into_iter().next();
        self.members.iter().filter_map(|member| Some((member.id, first(member)?))).collect()
    }

    /// TLS settings for connections to a coordinator or tracing server: the peer settings if they
    /// enable TLS, otherwise the client settings.
    #[must_use]
    pub fn outward_tls(&self) -> TlsSettings {
        let tls = if self.peer_tls.is_server_secure() { &self.peer_tls } else { &self.client_tls };
        // `allowed_cn` applies only to peers, and a self-signed certificate cannot be verified.
        let skip_verify = tls.skip_verify || tls.self_signed;
        TlsSettings { allowed_cn: Vec::new(), skip_verify, ..tls.clone() }
    }

    /// This server's name in traces. Defaults to `server` followed by its id.
    #[must_use]
    pub(crate) fn tracing_identity(&self) -> String {
        self.tracing_identity.clone().unwrap_or_else(|| format!("server{}", self.member))
    }

    /// The effective request timeout.
    #[must_use]
    pub fn request_time_max(&self) -> Duration {
        self.request_timeout.unwrap_or(Duration::from_secs(5) + 2 * self.election_timeout)
    }
}

impl MemberConfig {
    /// The member's human-readable name.
    #[must_use]
    fn display_name(&self) -> String {
        if self.name.is_empty() { format!("server-{}", self.id) } else { self.name.clone() }
    }

    /// Converts to the form stored in the cluster membership.
    #[must_use]
    pub(crate) fn info(&self) -> MemberInfo {
        let list = |text: &str| {
            text.split(',').map(str::trim).filter(|it| !it.is_empty()).map(str::to_owned).collect()
        };
        MemberInfo {
            name: self.display_name(),
            peer_addresses: list(&self.peer),
            client_addresses: list(&self.client),
        }
    }
}

/// Minimum size of the flight recorder's ring buffer, in bytes. A smaller one cannot hold the
/// server state that is written at the start of each recording segment.
const FLIGHT_RECORDER_MIN: u64 = 1 << 20;

/// Allowance for clock reading errors that are independent of drift.
const LEASE_MARGIN: Duration = Duration::from_millis(1);

/// Whether the port is missing from `address`, which may start with `https://`.
fn lacks_port(address: &str) -> bool {
    let Address { scheme, target } = Address::new(address);
    matches!(scheme, None | Some("https")) && !target.contains(':')
}

/// Whether `text` is a host and a port that can be dialled, and has no other part of a URL.
fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = Address::new(text).host_and_port() else { return false };
    let is_name = !host.is_empty() && !host.contains([':', '@', ' ']);
    port > 0 && !text.contains('/') && (is_name || text.parse::<SocketAddr>().is_ok())
}

#[cfg(test)]
mod tests;
