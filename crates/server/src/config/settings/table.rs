//! The descriptions of the keys of [`ConfigFile`](super::ConfigFile). A new
//! setting is declared and described in `options.rs`.

use super::{Fallback, Setting};

/// A [`Setting`] as a constant.
pub(super) struct Row {
    key: &'static str,
    value: &'static str,
    fallback: Fallback,
    help: &'static str,
}

impl Row {
    pub(super) fn to_setting(&self) -> Setting {
        let Self { key, value, fallback, help } = *self;
        Setting { key, value: value.to_owned(), fallback, help }
    }
}

/// A key with a fixed default, given in TOML.
const fn fixed(key: &'static str, default: &'static str, help: &'static str) -> Row {
    Row { key, value: default, fallback: Fallback::Value, help }
}

/// A key that a new cluster needs, with an example in TOML.
const fn required(key: &'static str, example: &'static str, help: &'static str) -> Row {
    Row { key, value: example, fallback: Fallback::Required, help }
}

/// A key that is unset by default, with an example in TOML.
const fn unset(
    key: &'static str,
    example: &'static str,
    fallback: &'static str,
    help: &'static str,
) -> Row {
    Row { key, value: example, fallback: Fallback::Unset(fallback), help }
}

pub(super) const SERVER: &[Row] = &[
    unset("name", r#""a""#, "none", "this server's name"),
    unset(
        "member",
        "1",
        "found by `name`",
        "this server's id; optional if `members` has its name, or if it has data",
    ),
    unset(
        "cluster",
        "1",
        "derived from `cluster-token` and `members`",
        "the cluster's id; a server with data keeps its own",
    ),
    unset(
        "cluster-token",
        r#""prod""#,
        "none",
        "text unique to this cluster, from which missing ids are derived",
    ),
    required("data-dir", r#""kvraft-data""#, "the data directory"),
    required(
        "members",
        r#"[{ id = 1, name = "a", peer = "127.0.0.1:2380" }]"#,
        "the [initial members](#starting-a-cluster), even if there is one; only for a new cluster",
    ),
    required("listen-client", r#""127.0.0.1:2379""#, "`host:port` for clients, or `off`"),
    required("listen-peer", r#""127.0.0.1:2380""#, "`host:port` for other servers, or `off`"),
    unset(
        "listen-metrics",
        r#""127.0.0.1:2381""#,
        "none",
        "an address for metrics and probes only",
    ),
    fixed("listen-metrics-tls", "false", "serve `listen-metrics` with the client TLS settings"),
    fixed("listen-client-also", "[]", "more addresses for clients"),
    fixed("listen-peer-also", "[]", "more addresses for other servers"),
    fixed("listen-metrics-also", "[]", "more addresses for metrics"),
    fixed("listen-client-plain", "[]", "more addresses for clients, without TLS"),
    fixed("listen-metrics-plain", "[]", "more addresses for metrics, without TLS"),
    fixed(
        "listen-client-unix",
        "[]",
        "Unix sockets for clients: `unix://PATH`, or `unixs://PATH` for TLS",
    ),
    fixed(
        "listen-peer-unix",
        "[]",
        "Unix sockets for other servers: `unix://PATH`, or `unixs://PATH` for TLS",
    ),
    fixed(
        "listen-metrics-unix",
        "[]",
        "Unix sockets for metrics: `unix://PATH`, or `unixs://PATH` for TLS",
    ),
    fixed("metrics", r#""basic""#, "`extensive` adds the latency of each method"),
    fixed("enable-grpc-gateway", "true", "serve [JSON over HTTP](etcd-api.md#json-over-http)"),
    unset(
        "host-whitelist",
        r#"["localhost"]"#,
        "any",
        "host names accepted over plain HTTP, against DNS rebinding; gRPC and TLS are always \
         served",
    ),
    fixed(
        "cors",
        "[]",
        "origins of the [web pages](../guides/security.md#web-pages) that may send requests, such \
         as `https://app.example.org`; `*` is every page",
    ),
    fixed(
        "heartbeat-interval",
        r#""100ms""#,
        "time between heartbeats, at most a third of `election-timeout`",
    ),
    fixed("election-timeout", r#""1s""#, "how long followers wait for the leader; at most 1h"),
    unset(
        "fail-over-jitter",
        r#""50ms""#,
        "50ms",
        "longest delay before a campaign after the leader's connection closes; at most \
         `election-timeout`",
    ),
    fixed(
        "leader-priority",
        "1",
        "0 to 255, and the highest wins; see [leader placement](../guides/operations.md#leader-placement)",
    ),
    unset(
        "request-timeout",
        r#""7s""#,
        "5s plus two election timeouts",
        "how long a request may wait; reading a large range may take longer",
    ),
    fixed(
        "slow-request-time",
        r#""300ms""#,
        "slower requests are [logged](../guides/overload.md#finding-the-cause); `0ms` disables \
         that. etcd's `--warning-unary-request-duration` sets it",
    ),
    unset(
        "auto-compaction",
        r#""8h""#,
        "keep all",
        "history to keep: `8h` or `10000 revisions`. The leader's setting applies. A restart \
         resets the timer, so prefer revisions if restarts are frequent",
    ),
    fixed(
        "scrub-interval",
        r#""24h""#,
        "how often all stored data is [verified](../guides/operations.md#damaged-data); 0s \
         disables it",
    ),
    fixed(
        "corrupt-check-interval",
        r#""24h""#,
        "how often the leader [compares](../internals/storage.md#hash-comparison) the members' \
         records; etcd's `--corrupt-check-time`. 0s disables all comparisons",
    ),
    fixed("lease-reads", "false", "enable [lease reads](#lease-reads)"),
    fixed(
        "clock-drift-max",
        "10000",
        "largest difference between clock rates, in parts per million; for lease reads, and for \
         client leases, which it extends by twice that",
    ),
    fixed(
        "log-format",
        r#""text""#,
        "`text` or `json`; etcd's flags have [another default](#log-formats)",
    ),
    fixed(
        "log-level",
        r#""info""#,
        "`error`, `warn`, `info`, `debug`, `trace`, `off`, or a filter such as \
         `info,kvraft_server::peers=debug`",
    ),
    fixed(
        "flight-recorder",
        r#""64MiB""#,
        "size of the [flight recorder](../guides/debugging.md#flight-recorder), at least 1MiB, or \
         `off`",
    ),
    unset(
        "coord",
        r#""127.0.0.1:23002""#,
        "none",
        "`host:port` or `https://host:port` of a \
         [coordinator](../internals/protocol.md#coordinator), which supplies `members` to a new \
         server",
    ),
    unset(
        "join",
        r#"["10.0.0.1:2379"]"#,
        "none",
        "client addresses of a cluster to [join](../guides/operations.md#changing-members); \
         ignored once there is data",
    ),
    unset(
        "join-peers",
        r#"["10.0.0.1:2380"]"#,
        "none",
        "peer addresses of the cluster: `join` tries them first, and `auto-rejoin` asks them in \
         addition to `members`",
    ),
    fixed("learner", "false", "with `join`: stay a learner"),
    fixed(
        "auto-rejoin",
        "false",
        "[replace this member](../guides/operations.md#replacing-a-server) if its data is lost",
    ),
    unset(
        "tracing-server",
        r#""127.0.0.1:23000""#,
        "none",
        "`host:port` or `https://host:port` of a [tracing server](../guides/debugging.md#traces)",
    ),
    unset(
        "tracing-identity",
        r#""server1""#,
        "`server` and the id",
        "this server's name in traces, one word",
    ),
    fixed("volatile-disk", "false", "DANGER, for tests: a killed process loses unsynced data"),
];

pub(super) const TLS: &[Row] = &[
    unset(
        "cert-file",
        r#""server.crt""#,
        "none",
        "certificate chain presented to clients; enables client TLS",
    ),
    unset("key-file", r#""server.key""#, "none", "the unencrypted private key of `cert-file`"),
    unset(
        "trusted-ca-file",
        r#""ca.crt""#,
        "none",
        "clients must present a certificate signed by one of these CAs",
    ),
    fixed(
        "client-cert-auth",
        "false",
        "a client certificate also authenticates its user; needs `trusted-ca-file`",
    ),
    unset("client-crl-file", r#""clients.crl""#, "none", "revoked client certificates"),
    fixed(
        "auto-tls",
        "false",
        "without `cert-file`: use the self-signed certificate in `DATA/fixtures/client`, or \
         generate one; with etcd's flags, it is stored there",
    ),
    unset(
        "peer-cert-file",
        r#""peer.crt""#,
        "none",
        "certificate for incoming and outgoing peer connections; enables peer TLS",
    ),
    unset("peer-key-file", r#""peer.key""#, "none", "the private key of `peer-cert-file`"),
    unset(
        "peer-trusted-ca-file",
        r#""ca.crt""#,
        "none",
        "CAs of all servers; required with `peer-cert-file`",
    ),
    fixed(
        "peer-client-cert-auth",
        "false",
        "for compatibility: with `peer-cert-file`, peers always verify each other",
    ),
    unset("peer-crl-file", r#""peers.crl""#, "none", "revoked peer certificates"),
    unset(
        "peer-cert-allowed-cn",
        r#"["kvraft"]"#,
        "none",
        "common names allowed in peer certificates; replaces the \
         [check of their hosts](../guides/security.md#peer-certificates)",
    ),
    fixed(
        "peer-skip-client-san-verification",
        "false",
        "admit any certificate of the CA as a peer, even a client's",
    ),
    fixed(
        "peer-auto-tls",
        "false",
        "without `peer-cert-file`: encrypt peer connections without verification",
    ),
    unset(
        "cipher-suites",
        r#"["TLS_AES_256_GCM_SHA384"]"#,
        "all",
        "allowed suites; if none is for TLS 1.3, all of those stay enabled",
    ),
    unset("tls-min-version", r#""TLS1.3""#, "TLS1.2", "oldest allowed version"),
    unset("tls-max-version", r#""TLS1.3""#, "TLS1.3", "newest allowed version"),
];

pub(super) const AUTHENTICATION: &[Row] = &[
    fixed(
        "auth-token",
        r#""simple""#,
        "`simple` issues opaque login tokens. \
         `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m` issues JWTs with etcd's \
         claims; one of the keys is enough",
    ),
    fixed("auth-token-ttl", r#""5m""#, "lifetime of an unused simple token"),
    fixed("bcrypt-cost", "10", "cost of a login, from 4 to 31; each step doubles it"),
];

pub(super) const LIMITS: &[Row] = &[
    fixed("journal-segment-size", r#""64MiB""#, "size of a journal file, from 4KiB to 1GiB"),
    fixed("retained-entries", "10000", "entries kept behind the checkpoint for lagging followers"),
    fixed(
        "retained-size",
        r#""64MiB""#,
        "the size of the retained entries; the oldest are dropped first. A leader [raises both \
         limits](../internals/storage.md#snapshots) for a connected follower that needs more",
    ),
    fixed(
        "disk-reserve",
        r#""64MiB""#,
        "free space below which the disk is [nearly \
         full](../guides/operations.md#low-disk-space); 0 disables it",
    ),
    fixed(
        "quota",
        r#""off""#,
        "size limit of [data and history](../guides/operations.md#quota) in the table",
    ),
    fixed(
        "table-cache-size",
        r#""64MiB""#,
        "the cache of record values; the table's page cache takes another `max(size / 8, \
         min(size, 8 MiB))`; briefly doubled after a \
         [rewrite](../internals/storage.md#free-space)",
    ),
    fixed(
        "checkpoint-size",
        r#""8MiB""#,
        "changes in memory that start a checkpoint; so do `max(4096, size / 2 KiB)` entries",
    ),
    fixed("checkpoint-interval", r#""2s""#, "time until a smaller checkpoint starts"),
    fixed(
        "overlay-size",
        r#""64MiB""#,
        "changes in memory before applying pauses; at least `checkpoint-size`",
    ),
    fixed("waiting-size", r#""64MiB""#, "each pool of [memory for requests](#memory-for-requests)"),
    fixed(
        "unread-size",
        r#""1GiB""#,
        "responses that are being built or not yet read; beyond it, those over 4 KiB \
         [wait](../internals/memory.md#requests-and-responses). By default, an unresponsive \
         client is [disconnected](#further-options) after 2 minutes",
    ),
    fixed("unapplied-entries", "5000", "committed, unapplied entries before writes wait"),
    fixed(
        "uncommitted-size",
        r#""32MiB""#,
        "proposed, uncommitted writes before more wait; at most twice `log-window-size`",
    ),
    fixed("applying-size", r#""16MiB""#, "entries queued for the state machine"),
    fixed(
        "log-window-size",
        r#""64MiB""#,
        "recent log in memory; once applied, up to a quarter is kept for lagging followers",
    ),
    fixed(
        "append-size",
        r#""512KiB""#,
        "size of an Append, at most 1600KiB; one entry always fits",
    ),
    fixed("inflight-appends", "4096", "unacknowledged Appends per follower"),
    fixed(
        "inflight-size",
        r#""8MiB""#,
        "the total size of `inflight-appends`; set it to at least the bandwidth-delay product",
    ),
    fixed(
        "max-request-bytes",
        r#""1536KiB""#,
        "size of a write request, up to 32MiB; see [request limits](#request-limits)",
    ),
    fixed("max-txn-ops", "128", "operations per transaction branch, up to 65536"),
    fixed(
        "snapshot-rate",
        r#""512MiB""#,
        "snapshot bytes that a leader sends per second; at least 64KiB",
    ),
    fixed(
        "watch-progress-notify-interval",
        r#""10m""#,
        "interval of progress notifications to idle watchers; at least 100ms",
    ),
];
