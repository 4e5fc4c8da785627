//! Declares the main settings, and thereby [`ConfigFile`] and [`ServerConfig`].

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, time::Duration};

use kvraft_base::{ClusterId, MemberId};
use kvraft_net::tls::TlsSettings;
use kvraft_replica::IntegrityOptions;

use super::{
    AuthToken, JoinInfo, LISTEN_OFF, Limits, LogFormat, MemberConfig, MemberEntry, MetricsDetail,
    Retention, ServerOptions, UnixUrl,
    declare::declare_config,
    file::DEFAULT_CLUSTER,
    format::{Id, Listen, ListenOrOff, Optional, Parsed, Plain, SizeOrOff, Sparse, Switch},
};

/// The default size of the flight recorder's ring buffer, which holds about 130,000 puts.
pub(super) const FLIGHT_RECORDER_DEFAULT: u64 = 64 << 20;

/// 100 times the typical rate difference between two machines' clocks, and 20 times NTP's slew
/// rate, in parts per million.
const CLOCK_DRIFT_DEFAULT: u32 = 10_000;

pub(super) fn raft_defaults() -> kvraft_raft::Config {
    kvraft_raft::Config::new(MemberId(1))
}

declare_config! {
    /// The settings from a file or from flags, with defaults for the omitted keys.
    struct ConfigFile {
        /// The further options, whose keys are also at the top level of a file.
        options: ServerOptions = ServerOptions::default(),
        /// The table `[limits]`.
        limits: Limits = Limits::default(),
        /// The keys that a file or an override has set, even if to their defaults.
        given_keys: BTreeSet<&'static str> = BTreeSet::new(),
    }

    /// The configuration of a server, as [`ConfigFile::resolve`] returns it.
    struct ServerConfig {
        /// This server's id among the members.
        member: MemberId = MemberId::ZERO,
        /// This server's name, if the member list does not give one.
        name: String = String::new(),
        /// The cluster id, shared by all members and unique to the cluster.
        cluster: ClusterId = ClusterId(DEFAULT_CLUSTER),
        /// Longest wait before a campaign once the connection to the leader has closed.
        fail_over_jitter: Duration = Duration::ZERO,
        /// TLS settings for the client port. Without a certificate, it uses plaintext.
        client_tls: TlsSettings = TlsSettings::default(),
        /// TLS settings for peer connections. Without a certificate, they use plaintext.
        peer_tls: TlsSettings = TlsSettings::default(),
        /// The cluster's servers. For a new data directory, this is the initial membership and must
        /// include this server. Afterwards the list only supplies addresses that the stored
        /// membership lacks or that have changed.
        members: Vec<MemberConfig> = Vec::new(),
        /// For a server that joins a running cluster: the initial membership, which replaces
        /// `members`. Ignored if the data directory exists.
        join: Option<JoinInfo> = None,
        /// The further options.
        options: ServerOptions = ServerOptions::default(),
        /// Resource limits.
        limits: Limits = Limits::default(),
        /// The keys whose values are kept even with little memory or a small disk.
        given_keys: BTreeSet<&'static str> = BTreeSet::new(),
    }

    "Server" {
        #[copied(false)]
        name: Option<String> as Optional<Plain> {
            key: "name",
            default: None,
            example: r#""a""#,
            unset: "none",
            help: "this server's name",
        }
        #[copied(false)]
        member: Option<u64> as Id {
            key: "member",
            default: None,
            example: "1",
            unset: "found by `name`",
            help: "this server's id; optional if `members` has its name, or if it has data",
        }
        #[copied(false)]
        cluster: Option<u64> as Id {
            key: "cluster",
            default: None,
            example: "1",
            unset: "derived from `cluster-token` and `members`",
            help: "the cluster's id; a server with data keeps its own",
        }
        #[copied(false)]
        cluster_token: Option<String> as Optional<Plain> {
            key: "cluster-token",
            default: None,
            example: r#""prod""#,
            unset: "none",
            help: "text unique to this cluster, from which missing ids are derived",
        }
        data_dir: PathBuf as Plain {
            key: "data-dir",
            default: ".".into(),
            required: r#""kvraft-data""#,
            help: "the data directory",
        }
        #[copied(false)]
        members: Vec<MemberEntry> as Plain {
            key: "members",
            default: Vec::new(),
            required: r#"[{ id = 1, name = "a", peer = "127.0.0.1:2380" }]"#,
            help: "the [initial members](#starting-a-cluster), even if there is one; only for a \
                   new cluster",
        }
        listen_client: SocketAddr as ListenOrOff {
            key: "listen-client",
            default: LISTEN_OFF,
            required: r#""127.0.0.1:2379""#,
            help: "`host:port` for clients, or `off`",
        }
        listen_peer: SocketAddr as ListenOrOff {
            key: "listen-peer",
            default: LISTEN_OFF,
            required: r#""127.0.0.1:2380""#,
            help: "`host:port` for other servers, or `off`",
        }
        listen_metrics: Option<SocketAddr> as Optional<Listen> {
            key: "listen-metrics",
            default: None,
            example: r#""127.0.0.1:2381""#,
            unset: "none",
            help: "an address for metrics and probes only",
        }
        listen_metrics_tls: bool as Switch {
            key: "listen-metrics-tls",
            default: false,
            help: "serve `listen-metrics` with the client TLS settings",
        }
        listen_client_also: Vec<SocketAddr> as Sparse<Listen> {
            key: "listen-client-also",
            default: Vec::new(),
            help: "more addresses for clients",
        }
        listen_peer_also: Vec<SocketAddr> as Sparse<Listen> {
            key: "listen-peer-also",
            default: Vec::new(),
            help: "more addresses for other servers",
        }
        listen_metrics_also: Vec<SocketAddr> as Sparse<Listen> {
            key: "listen-metrics-also",
            default: Vec::new(),
            help: "more addresses for metrics",
        }
        listen_client_plain: Vec<SocketAddr> as Sparse<Listen> {
            key: "listen-client-plain",
            default: Vec::new(),
            help: "more addresses for clients, without TLS",
        }
        listen_metrics_plain: Vec<SocketAddr> as Sparse<Listen> {
            key: "listen-metrics-plain",
            default: Vec::new(),
            help: "more addresses for metrics, without TLS",
        }
        listen_client_unix: Vec<UnixUrl> as Sparse<Plain> {
            key: "listen-client-unix",
            default: Vec::new(),
            help: "Unix sockets for clients: `unix://PATH`, or `unixs://PATH` for TLS",
        }
        listen_peer_unix: Vec<UnixUrl> as Sparse<Plain> {
            key: "listen-peer-unix",
            default: Vec::new(),
            help: "Unix sockets for other servers: `unix://PATH`, or `unixs://PATH` for TLS",
        }
        listen_metrics_unix: Vec<UnixUrl> as Sparse<Plain> {
            key: "listen-metrics-unix",
            default: Vec::new(),
            help: "Unix sockets for metrics: `unix://PATH`, or `unixs://PATH` for TLS",
        }
        metrics: MetricsDetail as Plain {
            key: "metrics",
            default: MetricsDetail::Basic,
            etcd: ["metrics"],
            help: "`extensive` adds the latency of each method",
        }
        enable_grpc_gateway: bool as Switch {
            key: "enable-grpc-gateway",
            default: true,
            etcd: ["enable-grpc-gateway"],
            help: "serve [JSON over HTTP](etcd-api.md#json-over-http)",
        }
        host_whitelist: Vec<String> as Plain {
            key: "host-whitelist",
            default: Vec::new(),
            example: r#"["localhost"]"#,
            unset: "any",
            etcd: ["host-whitelist"],
            help: "host names accepted over plain HTTP, against DNS rebinding; gRPC and TLS are \
                   always served",
        }
        cors: Vec<String> as Sparse<Plain> {
            key: "cors",
            default: Vec::new(),
            etcd: ["cors"],
            help: "origins of the [web pages](../guides/security.md#web-pages) that may send \
                   requests, such as `https://app.example.org`; `*` is every page",
        }
        heartbeat_interval: Duration as Parsed {
            key: "heartbeat-interval",
            default: raft_defaults().heartbeat_interval,
            help: "time between heartbeats, at most a third of `election-timeout`",
        }
        election_timeout: Duration as Parsed {
            key: "election-timeout",
            default: raft_defaults().election_timeout,
            help: "how long followers wait for the leader; at most 1h",
        }
        #[copied(false)]
        fail_over_jitter: Option<Duration> as Optional<Parsed> {
            key: "fail-over-jitter",
            default: None,
            example: r#""50ms""#,
            unset: "50ms",
            help: "longest delay before a campaign after the leader's connection closes; at most \
                   `election-timeout`",
        }
        leader_priority: u8 as Plain {
            key: "leader-priority",
            default: kvraft_raft::LEADER_PRIORITY_DEFAULT,
            etcd: ["leader-priority"],
            help: "0 to 255, and the highest wins; see [leader \
                   placement](../guides/operations.md#leader-placement)",
        }
        request_timeout: Option<Duration> as Optional<Parsed> {
            key: "request-timeout",
            default: None,
            example: r#""7s""#,
            unset: "5s plus two election timeouts",
            help: "how long a request may wait; reading a large range may take longer",
        }
        load_balancer: Option<String> as Optional<Plain> {
            key: "load-balancer",
            default: None,
            example: r#""kvraft.default.svc:2379""#,
            unset: "none",
            etcd: ["load-balancer"],
            help: "`host:port` of the [load balancer](../guides/operations.md#behind-one-address) \
                   in front of the members; no client is asked to reconnect while it refuses \
                   connections",
        }
        slow_request_time: Duration as Parsed {
            key: "slow-request-time",
            default: Duration::from_millis(300),
            etcd: ["warning-unary-request-duration"],
            help: "slower requests are [logged](../guides/overload.md#finding-the-cause); `0ms` \
                   disables that. etcd's `--warning-unary-request-duration` sets it",
        }
        auto_compaction: Option<Retention> as Optional<Parsed> {
            key: "auto-compaction",
            default: None,
            example: r#""8h""#,
            unset: "keep all",
            help: "history to keep: `8h` or `10000 revisions`. The leader's setting applies. A \
                   restart resets the timer, so prefer revisions if restarts are frequent",
        }
        scrub_interval: Duration as Parsed {
            key: "scrub-interval",
            default: IntegrityOptions::default().scrub_interval.unwrap_or_default(),
            help: "how often all stored data is [verified](../guides/operations.md#damaged-data); \
                   0s disables it",
        }
        corrupt_check_interval: Duration as Parsed {
            key: "corrupt-check-interval",
            default: IntegrityOptions::default().scrub_interval.unwrap_or_default(),
            help: "how often the leader [compares](../internals/storage.md#hash-comparison) the \
                   members' records; etcd's `--corrupt-check-time`. 0s disables all comparisons",
        }
        lease_reads: bool as Switch {
            key: "lease-reads",
            default: false,
            help: "enable [lease reads](#lease-reads)",
        }
        clock_drift_max: u32 as Plain {
            key: "clock-drift-max",
            default: CLOCK_DRIFT_DEFAULT,
            help: "largest difference between clock rates, in parts per million; for lease reads, \
                   and for client leases, which it extends by twice that",
        }
        log_format: LogFormat as Plain {
            key: "log-format",
            default: LogFormat::Text,
            help: "`text` or `json`; etcd's flags have [another default](#log-formats)",
        }
        log_level: String as Plain {
            key: "log-level",
            default: "info".to_owned(),
            help: "`error`, `warn`, `info`, `debug`, `trace`, `off`, or a filter such as \
                   `info,kvraft_server::peers=debug`",
        }
        flight_recorder: u64 as SizeOrOff {
            key: "flight-recorder",
            default: FLIGHT_RECORDER_DEFAULT,
            help: "size of the [flight recorder](../guides/debugging.md#flight-recorder), at least \
                   1MiB, or `off`",
        }
        coord: Option<String> as Optional<Plain> {
            key: "coord",
            default: None,
            example: r#""127.0.0.1:23002""#,
            unset: "none",
            help: "`host:port` or `https://host:port` of a \
                   [coordinator](../internals/protocol.md#coordinator), which supplies `members` \
                   to a new server",
        }
        #[copied(false)]
        join: Vec<String> as Sparse<Plain> {
            key: "join",
            default: Vec::new(),
            example: r#"["10.0.0.1:2379"]"#,
            unset: "none",
            help: "client addresses of a cluster to \
                   [join](../guides/operations.md#changing-members); ignored once there is data",
        }
        #[copied(false)]
        join_peers: Vec<String> as Sparse<Plain> {
            key: "join-peers",
            default: Vec::new(),
            example: r#"["10.0.0.1:2380"]"#,
            unset: "none",
            help: "peer addresses of the cluster: `join` tries them first, and `auto-rejoin` asks \
                   them in addition to `members`",
        }
        #[copied(false)]
        learner: bool as Sparse<Switch> {
            key: "learner",
            default: false,
            help: "with `join`: stay a learner",
        }
        auto_rejoin: bool as Switch {
            key: "auto-rejoin",
            default: false,
            etcd: ["auto-rejoin"],
            help: "[replace this member](../guides/operations.md#replacing-a-server) if its data \
                   is lost",
        }
        tracing_server: Option<String> as Optional<Plain> {
            key: "tracing-server",
            default: None,
            example: r#""127.0.0.1:23000""#,
            unset: "none",
            help: "`host:port` or `https://host:port` of a [tracing \
                   server](../guides/debugging.md#traces)",
        }
        tracing_identity: Option<String> as Optional<Plain> {
            key: "tracing-identity",
            default: None,
            example: r#""server1""#,
            unset: "`server` and the id",
            help: "this server's name in traces, one word",
        }
        volatile_disk: bool as Switch {
            key: "volatile-disk",
            default: false,
            help: "DANGER, for tests: a killed process loses unsynced data",
        }
    }

    "TLS" {
        #[copied(false)]
        cert_file: Option<PathBuf> as Optional<Plain> {
            key: "cert-file",
            default: None,
            example: r#""server.crt""#,
            unset: "none",
            etcd: ["cert-file"],
            help: "certificate chain presented to clients; enables client TLS",
        }
        #[copied(false)]
        key_file: Option<PathBuf> as Optional<Plain> {
            key: "key-file",
            default: None,
            example: r#""server.key""#,
            unset: "none",
            etcd: ["key-file"],
            help: "the unencrypted private key of `cert-file`",
        }
        #[copied(false)]
        trusted_ca_file: Option<PathBuf> as Optional<Plain> {
            key: "trusted-ca-file",
            default: None,
            example: r#""ca.crt""#,
            unset: "none",
            etcd: ["trusted-ca-file"],
            help: "clients must present a certificate signed by one of these CAs",
        }
        client_cert_auth: bool as Switch {
            key: "client-cert-auth",
            default: false,
            etcd: ["client-cert-auth"],
            help: "a client certificate also authenticates its user; needs `trusted-ca-file`",
        }
        #[copied(false)]
        client_crl_file: Option<PathBuf> as Optional<Plain> {
            key: "client-crl-file",
            default: None,
            example: r#""clients.crl""#,
            unset: "none",
            etcd: ["client-crl-file"],
            help: "revoked client certificates",
        }
        #[copied(false)]
        auto_tls: bool as Switch {
            key: "auto-tls",
            default: false,
            etcd: ["auto-tls"],
            help: "without `cert-file`: use the self-signed certificate in `DATA/fixtures/client`, \
                   or generate one; with etcd's flags, it is stored there",
        }
        #[copied(false)]
        peer_cert_file: Option<PathBuf> as Optional<Plain> {
            key: "peer-cert-file",
            default: None,
            example: r#""peer.crt""#,
            unset: "none",
            etcd: ["peer-cert-file"],
            help: "certificate for incoming and outgoing peer connections; enables peer TLS",
        }
        #[copied(false)]
        peer_key_file: Option<PathBuf> as Optional<Plain> {
            key: "peer-key-file",
            default: None,
            example: r#""peer.key""#,
            unset: "none",
            etcd: ["peer-key-file"],
            help: "the private key of `peer-cert-file`",
        }
        #[copied(false)]
        peer_trusted_ca_file: Option<PathBuf> as Optional<Plain> {
            key: "peer-trusted-ca-file",
            default: None,
            example: r#""ca.crt""#,
            unset: "none",
            etcd: ["peer-trusted-ca-file"],
            help: "CAs of all servers; required with `peer-cert-file`",
        }
        #[copied(false)]
        peer_client_cert_auth: bool as Switch {
            key: "peer-client-cert-auth",
            default: false,
            etcd: ["peer-client-cert-auth"],
            help: "for compatibility: with `peer-cert-file`, peers always verify each other",
        }
        #[copied(false)]
        peer_crl_file: Option<PathBuf> as Optional<Plain> {
            key: "peer-crl-file",
            default: None,
            example: r#""peers.crl""#,
            unset: "none",
            etcd: ["peer-crl-file"],
            help: "revoked peer certificates",
        }
        #[copied(false)]
        peer_cert_allowed_cn: Vec<String> as Plain {
            key: "peer-cert-allowed-cn",
            default: Vec::new(),
            example: r#"["kvraft"]"#,
            unset: "none",
            etcd: ["peer-cert-allowed-cn"],
            help: "common names allowed in peer certificates; replaces the [check of their \
                   hosts](../guides/security.md#peer-certificates)",
        }
        #[copied(false)]
        peer_skip_client_san_verification: bool as Sparse<Switch> {
            key: "peer-skip-client-san-verification",
            default: false,
            etcd: [
                "experimental-peer-skip-client-san-verification",
                "peer-skip-client-san-verification",
            ],
            help: "admit any certificate of the CA as a peer, even a client's",
        }
        #[copied(false)]
        peer_auto_tls: bool as Switch {
            key: "peer-auto-tls",
            default: false,
            etcd: ["peer-auto-tls"],
            help: "without `peer-cert-file`: encrypt peer connections without verification",
        }
        #[copied(false)]
        cipher_suites: Vec<String> as Plain {
            key: "cipher-suites",
            default: Vec::new(),
            example: r#"["TLS_AES_256_GCM_SHA384"]"#,
            unset: "all",
            etcd: ["cipher-suites"],
            help: "allowed suites; if none is for TLS 1.3, all of those stay enabled",
        }
        #[copied(false)]
        tls_min_version: Option<String> as Optional<Plain> {
            key: "tls-min-version",
            default: None,
            example: r#""TLS1.3""#,
            unset: "TLS1.2",
            etcd: ["tls-min-version"],
            help: "oldest allowed version",
        }
        #[copied(false)]
        tls_max_version: Option<String> as Optional<Plain> {
            key: "tls-max-version",
            default: None,
            example: r#""TLS1.3""#,
            unset: "TLS1.3",
            etcd: ["tls-max-version"],
            help: "newest allowed version",
        }
    }

    "Authentication" {
        auth_token: AuthToken as Parsed {
            key: "auth-token",
            default: AuthToken::Simple,
            etcd: ["auth-token"],
            help: "`simple` issues opaque login tokens. \
                   `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m` issues JWTs with \
                   etcd's claims; one of the keys is enough",
        }
        auth_token_ttl: Duration as Parsed {
            key: "auth-token-ttl",
            default: Duration::from_secs(300),
            etcd: ["auth-token-ttl"],
            help: "lifetime of an unused simple token",
        }
        bcrypt_cost: u32 as Plain {
            key: "bcrypt-cost",
            default: 10,
            etcd: ["bcrypt-cost"],
            help: "cost of a login, from 4 to 31; each step doubles it",
        }
    }
}
