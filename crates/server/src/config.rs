//! What a server is told: by a TOML file, by flags, or by the program that embeds it.
//!
//! Invariant: in a [`ServerConfig`] that came from [`ConfigFile::resolve`] or was checked by
//! [`ServerConfig::validate`] the members have different ids and addresses to dial, and the timings
//! fit together. Whether the members make a cluster, this server among them, matters to a new data
//! directory only, see [`ServerConfig::first_members`].

mod address;
mod auth_token;
mod bounds;
mod composed;
mod file;
mod ids;
mod join;
mod listen;
mod problems;
mod retention;
mod text;
mod tls;
mod units;
mod unix_url;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use kvraft_base::{ClusterId, MemberId, MemberInfo, Members, MembersDraft, MembersError, id_text};
use kvraft_raft::LeaseReads;
use kvraft_tls::TlsSettings;
use kvraft_trace::clock::{IDENTITY_SIZE_BYTES_MAX, is_identity};
use serde::{Deserialize, Serialize};

pub(crate) use self::ids::{normalized_id, unsalted_cluster_id};
pub use self::{
    address::{AddressError, parse_listen_address},
    auth_token::{AuthToken, AuthTokenError, JwtSettings},
    bounds::Limits,
    file::{ConfigFile, MemberEntry, derived_id},
    ids::IdSalt,
    join::JoinInfo,
    listen::{LISTEN_OFF, describe_listen},
    retention::{Retention, RetentionError},
    text::read_settings,
    units::{UnitError, parse_size, parse_size_or_off, parse_time},
    unix_url::UnixUrl,
};
pub(crate) use self::{
    address::{is_of_this_machine, listen_address, strip_http_scheme},
    listen::{ListenAddress, TlsMode, default_client_address},
};
use crate::logs::{LogError, parse_filter};

/// Everything that a server can be told, nothing left out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConfig {
    /// This server's id among the members.
    pub member: MemberId,
    /// This server's name, where it does not stand in the list of members.
    pub name: String,
    /// The same for every server of a cluster, and different from every other cluster's.
    pub cluster: ClusterId,
    /// Where everything is kept.
    pub data_dir: PathBuf,
    /// Where clients are served. Port 0 lets the system choose. May be [`LISTEN_OFF`].
    pub listen_client: SocketAddr,
    /// Further addresses where clients are served just the same.
    pub listen_client_also: Vec<SocketAddr>,
    /// Further addresses where clients are served without TLS, whatever the others have.
    pub listen_client_plain: Vec<SocketAddr>,
    /// Unix sockets for clients.
    pub listen_client_unix: Vec<UnixUrl>,
    /// Where metrics and health checks are served besides the clients' addresses.
    pub listen_metrics: Option<SocketAddr>,
    /// Whether that is over TLS, as for clients.
    pub listen_metrics_tls: bool,
    /// Further addresses where they are served just the same.
    pub listen_metrics_also: Vec<SocketAddr>,
    /// Further addresses where they are served without TLS.
    pub listen_metrics_plain: Vec<SocketAddr>,
    /// Unix sockets for metrics and health checks.
    pub listen_metrics_unix: Vec<UnixUrl>,
    /// How much is measured for whoever reads the metrics.
    pub metrics: MetricsDetail,
    /// Whether clients may send JSON over HTTP.
    pub enable_grpc_gateway: bool,
    /// The names under which HTTP in plain text is answered, and not gRPC; any if there are none.
    pub host_whitelist: Vec<String>,
    /// The main address for peers. May be [`LISTEN_OFF`].
    pub listen_peer: SocketAddr,
    /// Further addresses for peers.
    pub listen_peer_also: Vec<SocketAddr>,
    /// Unix sockets for peers.
    pub listen_peer_unix: Vec<UnixUrl>,
    /// How often a leader is heard from.
    pub heartbeat_interval: Duration,
    /// How long a silent leader is waited for before a campaign.
    pub election_timeout: Duration,
    /// Longest wait before a campaign once the connection to the leader has closed.
    pub fail_over_jitter: Duration,
    /// How long a request may wait; by default 5 s and two election timeouts, as in etcd.
    pub request_timeout: Option<Duration>,
    /// Which old revisions are kept; all of them if `None`.
    pub auto_compaction: Option<Retention>,
    /// Answer linearizable reads without asking a majority, by the clock. The same on every server.
    pub lease_reads: bool,
    /// Greatest difference in rate between any two clocks of the cluster, in parts per million.
    pub clock_drift_max: u32,
    /// For tests: what is not synced is lost when the process is killed.
    pub volatile_disk: bool,
    /// Certificates for the port of clients; without one, it speaks plain text.
    pub client_tls: TlsSettings,
    /// Whether the common name of a client's certificate is its user, where it shows no token.
    pub client_cert_auth: bool,
    /// Certificates for connections between servers; without one, they speak plain text.
    pub peer_tls: TlsSettings,
    /// What a client shows after it has logged in.
    pub auth_token: AuthToken,
    /// How long a simple token lives that nobody uses.
    pub auth_token_ttl: Duration,
    /// How much work the hash of a password is: one more is twice as much.
    pub bcrypt_cost: u32,
    /// How logs look.
    pub log_format: LogFormat,
    /// Which events are logged: a level, or a filter as `tracing` has them.
    pub log_level: String,
    /// `host:port` or `https://host:port` where a coordinator listens for servers; none: this server
    /// works without.
    pub coord: Option<String>,
    /// `host:port` or `https://host:port` of the tracing server; none: nothing is recorded.
    pub tracing_server: Option<String>,
    /// This server's name in traces; see [`ServerConfig::tracing_identity`].
    pub tracing_identity: Option<String>,
    /// What the ring of the flight recorder may take, in bytes; 0: nothing is recorded.
    pub flight_recorder: u64,
    /// Bounds.
    pub limits: Limits,
    /// The servers of the cluster. Only a new data directory takes them as the membership, and then
    /// this server must be one of them; later they say where those are whose addresses the cluster
    /// does not know or that have moved.
    pub members: Vec<MemberConfig>,
    /// For a server that is added to a running cluster: what a new data directory takes as the
    /// membership instead. Without meaning when there is a data directory.
    pub join: Option<JoinInfo>,
}

/// Where one member is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberConfig {
    /// Its id, from 1; never reused for another server.
    pub id: MemberId,
    /// Its name for people; `server-ID` if empty.
    pub name: String,
    /// Its peer addresses, separated by commas: `host:port` or `unix://PATH`.
    pub peer: String,
    /// The addresses that are advertised to clients, separated by commas; may be empty. An address
    /// with a scheme is advertised as it is, regardless of this server's TLS settings.
    pub client: String,
}

/// How much is measured for whoever reads the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MetricsDetail {
    /// All but the next.
    #[default]
    Basic,
    /// Also how long the calls of each method take.
    Extensive,
}

/// How logs look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Lines for people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

/// Why a configuration cannot be used. Each names the key, and the value where there is one.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}: {error}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's own words.
        error: std::io::Error,
    },
    /// The file is not TOML of this shape.
    #[error("{path}: {error}{hint}")]
    Parse {
        /// The file.
        path: PathBuf,
        /// Where and what.
        error: Box<toml::de::Error>,
        /// A key that may have been meant.
        hint: String,
    },
    /// A key cannot be set to this.
    #[error("{given}: {why}{hint}")]
    Set {
        /// `KEY=VALUE` as given.
        given: String,
        /// What is wrong with it.
        why: String,
        /// A key that may have been meant.
        hint: String,
    },
    /// The members do not make a cluster.
    #[error("members: {0}")]
    Members(&'static str),
    /// A member has neither id nor name.
    #[error("members: {peer} needs an id or a name")]
    NoId {
        /// Its peer address.
        peer: String,
    },
    /// A member has a name, but nothing that an id could be made of.
    #[error("members: {name} has no id, and there is no cluster-token to make one from")]
    NoToken {
        /// Its name.
        name: String,
    },
    /// Neither `member` nor `name` is there.
    #[error("member: neither this server's id (member) nor its name (name) is given")]
    WhoAmI,
    /// This server's name is not among the members'.
    #[error("name: {name:?} is none of the members' names")]
    NoSuchName {
        /// The name.
        name: String,
    },
    /// Name and id are not the same member's.
    #[error("member: {name} has the id {}, not {}", id_text(.found.0), id_text(*.id))]
    OtherId {
        /// The name.
        name: String,
        /// The id that was given beside it.
        id: u64,
        /// The id in the list of members.
        found: MemberId,
    },
    /// This server is not among them, and its data directory is new.
    #[error(
        "members: this server's id, {}, is not among them, and its data directory is new",
        id_text(.0 .0)
    )]
    NotMember(MemberId),
    /// What the cluster to be joined has listed is no configuration.
    #[error("the cluster to be joined: {0}")]
    Join(MembersError),
    /// Timings do not fit together.
    #[error(
        "heartbeat-interval = {heartbeat:?} and election-timeout = {election:?}: the first must \
         not be zero, at most a third of the second, and the second at most an hour"
    )]
    Timing {
        /// The interval.
        heartbeat: Duration,
        /// The timeout.
        election: Duration,
    },
    /// The short cut would be longer than what it shortens.
    #[error(
        "fail-over-jitter = {jitter:?} is longer than election-timeout = {election:?}: it shortens \
         the wait for a campaign, and must not be longer than that"
    )]
    Jitter {
        /// The jitter.
        jitter: Duration,
        /// The timeout.
        election: Duration,
    },
    /// A bound is out of bounds.
    #[error("limits.{key} = {number} {why}")]
    Limit {
        /// Its key.
        key: &'static str,
        /// Its value.
        number: u64,
        /// Why not.
        why: &'static str,
    },
    /// Nothing is left of a lease.
    #[error(
        "clock-drift-max = {drift_ppm_max}: with it a lease of an election-timeout = {election:?} \
         does not last for two heartbeats; set it lower, or lease-reads = false"
    )]
    Lease {
        /// The bound, in parts per million.
        drift_ppm_max: u32,
        /// The timeout.
        election: Duration,
    },
    /// A request could not wait at all.
    #[error("request-timeout = 0ms leaves no time for any request")]
    NoRequestTime,
    /// The coordinator cannot be found.
    #[error("coord: write it as host:port")]
    Coord,
    /// The tracing server cannot be found.
    #[error("tracing-server: write it as host:port")]
    TracingServer,
    /// The ring holds nothing of use.
    #[error("flight-recorder: write off, or a size of at least {}MiB", FLIGHT_RECORDER_MIN >> 20)]
    FlightRecorder,
    /// A key for TLS needs another.
    #[error("{key} {why}")]
    Tls {
        /// The key.
        key: &'static str,
        /// What it needs, and why.
        why: String,
    },
    /// This server cannot be called that in traces.
    #[error("tracing-identity: it is one word of at most {IDENTITY_SIZE_BYTES_MAX} bytes")]
    TracingIdentity,
    /// The log level is neither a level nor a filter.
    #[error(transparent)]
    LogLevel(#[from] LogError),
    /// bcrypt knows no such work.
    #[error("bcrypt-cost = {0}: it is a number from 4 to 31")]
    BcryptCost(u32),
    /// Nobody could use a token.
    #[error("auth-token-ttl = 0s leaves no time to use a token")]
    NoTokenTime,
    /// Consensus refuses it.
    #[error(transparent)]
    Raft(kvraft_raft::ConfigError),
}

impl ServerConfig {
    /// Reads and checks a file.
    ///
    /// # Errors
    /// [`ConfigError`], which names the file and the line.
    pub fn from_toml(path: &Path) -> Result<Self, ConfigError> {
        let mut file = ConfigFile::read(path)?;
        // An unreadable directory is reported later, when the server starts.
        if let Ok(Some(identity)) = crate::read_identity(&file.data_dir) {
            IdSalt::of_directory(&file, &identity).apply(&mut file);
        }
        file.resolve()
    }

    /// The file that says the same, every key and every id in it.
    #[must_use]
    pub fn to_toml(&self) -> String {
        ConfigFile::from(self).to_toml()
    }

    /// One server alone, with the defaults of a configuration file.
    ///
    /// # Panics
    /// Never: it reads a file that has all that is needed.
    #[must_use]
    pub fn alone(data_dir: PathBuf, listen_client: SocketAddr, listen_peer: SocketAddr) -> Self {
        let text = format!(
            "member = 1\n\
             data-dir = \"\"\n\
             listen-client = \"{listen_client}\"\n\
             listen-peer = \"{listen_peer}\"\n\
             members = [{{ id = 1, peer = \"{listen_peer}\" }}]"
        );
        let file = ConfigFile::parse(&text).expect("it has all keys that a file needs");
        Self { data_dir, ..file.resolve().expect("the defaults fit together") }
    }

    /// Checks what belongs together.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut ids: Vec<_> = self.members.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        if ids.first() == Some(&MemberId::ZERO) || ids.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(ConfigError::Members("they need different ids from 1 up"));
        }
        self.validate_addresses()?;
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

    /// The membership of a new data directory: that of the cluster to be joined, or the configured
    /// one, in which every member stands with its name and addresses.
    ///
    /// # Errors
    /// [`ConfigError`] when there is nobody to be a cluster with, or this server is not among them.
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
        // Members of a larger cluster must announce the default through the log: see `announce`.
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
                ConfigError::Members("names and addresses have at most 261 bytes")
            }
            _ => ConfigError::Members("1 to 7 are needed, with different ids from 1 up"),
        })
    }

    fn own(&self) -> Option<&MemberConfig> {
        self.members.iter().find(|member| member.id == self.member)
    }

    /// What consensus is told.
    #[must_use]
    pub fn raft(&self) -> kvraft_raft::Config {
        let mut raft = kvraft_raft::Config::new(self.member);
        raft.heartbeat_interval = self.heartbeat_interval;
        raft.election_timeout = self.election_timeout;
        raft.fail_over_jitter_max = self.fail_over_jitter;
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

    /// What it shows to a coordinator and a tracing server, and whom it believes there: as among peers,
    /// or else as its clients see it.
    #[must_use]
    pub fn outward_tls(&self) -> TlsSettings {
        let [peer, client] = [&self.peer_tls, &self.client_tls];
        let tls = if peer.is_server_secure() { peer } else { client };
        // Names of peers are meant, and a certificate that somebody made alone cannot be checked.
        let skip_verify = tls.skip_verify || tls.self_signed;
        TlsSettings { allowed_cn: Vec::new(), skip_verify, ..tls.clone() }
    }

    /// This server's name in traces: `server` and its id, if nothing else is configured.
    #[must_use]
    pub fn tracing_identity(&self) -> String {
        self.tracing_identity.clone().unwrap_or_else(|| format!("server{}", self.member))
    }

    /// How long a request may wait.
    #[must_use]
    pub fn request_time_max(&self) -> Duration {
        self.request_timeout.unwrap_or(Duration::from_secs(5) + 2 * self.election_timeout)
    }
}

impl MemberConfig {
    /// Its name for people.
    #[must_use]
    pub fn display_name(&self) -> String {
        if self.name.is_empty() { format!("server-{}", self.id) } else { self.name.clone() }
    }

    /// As the cluster's configuration carries it.
    #[must_use]
    pub fn info(&self) -> MemberInfo {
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

/// A ring of less has no room for the state that a segment begins with, in bytes.
const FLIGHT_RECORDER_MIN: u64 = 1 << 20;

/// For what a system's clock is read as late or early, whatever its rate.
const LEASE_MARGIN: Duration = Duration::from_millis(1);

/// Of a `host:port`, with or without `https://`.
fn lacks_port(address: &str) -> bool {
    !address.strip_prefix("https://").unwrap_or(address).contains(':')
}

#[cfg(test)]
mod tests;
