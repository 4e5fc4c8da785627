//! Tables of etcd's flags, and the handling of those without a dedicated translation.
//!
//! A flag that maps to one [`Setting`] is declared with it, and takes precedence.

use kvraft_server::{Setting, SettingKind};

/// Boolean flags that no setting declares. They need no value.
const SWITCHES: &[&str] = &[
    "check-config",
    "disable-log-sampling",
    "discovery-insecure-*",
    "enable-*",
    "experimental-compact-hash-check-enabled",
    "experimental-enable-*",
    "experimental-initial-corrupt-check",
    "experimental-memory-mlock",
    "experimental-stop-grpc-service-on-defrag",
    "experimental-txn-mode-write-with-shared-buffer",
    "initial-election-tick-advance",
    "memory-mlock",
    "pre-vote",
    "print-config",
    "socket-reuse-*",
    "strict-reconfig-check",
    "unsafe-no-fsync",
];

/// Values that match kvraft's fixed behaviour. They are accepted and ignored.
const REDUNDANT_VALUES: &[(&str, &[&str])] =
    &[("log-outputs", &["default", "stderr"]), ("logger", &["zap"]), ("proxy", &["off"])];

/// etcd's boolean flags whose feature is always on in kvraft. Any other boolean flag without a
/// translation is treated as always off.
const ALWAYS_ON: &[&str] = &["pre-vote", "strict-reconfig-check"];

/// Unsupported flags and their alternatives. Takes precedence over `IGNORED`. A `*` in a
/// name is a wildcard.
const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "client-cert-allowed-*",
        "kvraft accepts every certificate signed by a CA in 'trusted-ca-file'. Use a separate \
         CA for the allowed clients, or enable authentication with 'client-cert-auth' and one \
         user per client",
    ),
    ("peer-cert-allowed-hostname", "use 'peer-cert-allowed-cn'"),
    ("peer-client-*-file", "remove it: 'peer-cert-file' is also used for outgoing connections"),
    ("proxy", "kvraft has no proxy mode"),
];

/// Unsupported flags that are errors only while the server has no data, and their alternatives.
/// etcd, too, uses discovery only for a new data directory.
const UNSUPPORTED_WHEN_NEW: &[(&str, &str)] = &[
    ("discovery", NO_DISCOVERY),
    ("discovery-endpoints", NO_DISCOVERY),
    ("discovery-srv", NO_DISCOVERY),
    ("discovery-token", NO_DISCOVERY),
    ("enable-v2", NO_V2),
    ("experimental-enable-v2v3", NO_V2),
];

const NO_DISCOVERY: &str = "there is no discovery; name all members in 'initial-cluster'";
const NO_V2: &str = "there is no v2 API, so v2 clients get HTTP 404; move them and their keys to \
                     the v3 API, then remove this setting";

/// Flags of etcd 0.4 that etcd 3.7 still accepts and ignores. They need no value.
const OBSOLETE: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-election-timeout",
    "peer-heartbeat-interval",
    "retry-interval",
    "snapshot",
    "test.coverprofile",
    "test.outputdir",
    "v",
    "vv",
];

/// Flags that have no effect in kvraft, with the reason.
const IGNORED: &[(&str, &str)] = &[
    ("backend-*", "it configures etcd's storage backend, which kvraft does not use"),
    ("bootstrap-defrag-threshold-megabytes", "free space is reclaimed automatically"),
    ("client-cert-file", "kvraft's JSON gateway needs no client certificate"),
    ("client-key-file", "kvraft's JSON gateway needs no client certificate"),
    (
        "compact-hash-check-time",
        "kvraft checks for corruption by comparing the servers' state hashes every minute",
    ),
    ("compaction-*", "kvraft chooses its own compaction batches"),
    ("debug", "etcd has dropped it: use 'log-level'"),
    ("disable-log-sampling", "logs are not sampled"),
    ("discovery-*", "kvraft does not support cluster discovery"),
    ("distributed-tracing-*", "kvraft does not support OpenTelemetry"),
    ("downgrade-check-time", "kvraft checks the members' versions continuously"),
    ("enable-distributed-tracing", "kvraft does not support OpenTelemetry"),
    ("enable-log-rotation", "logs go to standard error"),
    ("enable-pprof", "there is no profiling endpoint"),
    ("experimental-*", "it configures etcd internals"),
    ("feature-gates", "feature gates configure etcd internals"),
    ("grpc-keepalive-*", "kvraft does not limit how often clients send pings"),
    (
        "initial-corrupt-check",
        "kvraft checks for corruption by comparing the servers' state hashes every minute",
    ),
    ("initial-election-tick-advance", "kvraft does not measure election timeouts in ticks"),
    ("log-outputs", "logs go to standard error"),
    ("log-package-levels", "etcd has dropped it: use 'log-level'"),
    ("log-rotation-config-json", "logs go to standard error"),
    ("logger", "kvraft has only one logging backend"),
    ("max-concurrent-streams", "the limit is 65536 streams per connection"),
    ("max-learners", "kvraft has a fixed limit of 8 learners"),
    ("max-snapshots", "kvraft removes old files based on size, not on their number"),
    ("max-wals", "kvraft removes old files based on size, not on their number"),
    ("memory-mlock", "memory is not locked; turn the system's swap off instead"),
    ("pre-vote", "it is always on"),
    ("proxy-*", "kvraft has no proxy mode"),
    ("raft-*-timeout", "peer connections have their own timeouts"),
    ("self-signed-cert-validity", "self-signed certificates do not expire"),
    ("snapshot-*", "kvraft takes checkpoints based on data size and elapsed time"),
    ("socket-reuse-*", "sockets use fixed options"),
    ("strict-reconfig-check", "it is always on"),
    ("unsafe-no-fsync", "every write is always synced"),
    ("v2-deprecation", "kvraft has no v2 API"),
    ("wal-dir", "the journal is in the data directory, so put that on your fastest disk"),
    ("warning-*", "kvraft logs slow requests instead, including the time to apply them"),
];

/// Flags with a dedicated translation.
const TRANSLATED: &[&str] = &[
    "advertise-client-urls",
    "auto-compaction-mode",
    "auto-compaction-retention",
    "check-config",
    "cluster-listen-peer-urls",
    "config-file",
    "corrupt-check-time",
    "data-dir",
    "election-timeout",
    "heartbeat-interval",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
    "listen-client-http-urls",
    "listen-client-urls",
    "listen-metrics-urls",
    "listen-peer-urls",
    "log-format",
    "log-level",
    "name",
    "print-config",
];

/// Prefix of the variables that enable authentication. Other spellings must not be ignored.
const ROOT_PASSWORD: &str = "root-password";

/// The handling of a flag that has no translation.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Handling {
    /// The flag matches kvraft's fixed behaviour.
    Redundant,
    /// The flag has no effect, for the given reason.
    Ignored(&'static str),
    /// The flag is unsupported. Holds the alternative.
    Unsupported(&'static str),
    /// The flag is rejected on a new server, but a server with data still starts. Holds the
    /// alternative.
    UnsupportedWhenNew(&'static str),
    /// etcd has no such flag.
    Unknown,
}

/// Classifies a flag with the given value.
pub(super) fn classify(name: &str, value: &str) -> Handling {
    let is_redundant = |(flag, values): &(&str, &[&str])| *flag == name && values.contains(&value);
    let is_usual = value == if ALWAYS_ON.contains(&name) { "true" } else { "false" };
    if value.is_empty() || is_usual || REDUNDANT_VALUES.iter().any(is_redundant) {
        return Handling::Redundant;
    }
    if name.starts_with(ROOT_PASSWORD) {
        return Handling::UnsupportedWhenNew(
            "set the variable ETCD_ROOT_PASSWORD or ETCD_ROOT_PASSWORD_FILE",
        );
    }
    let find = |table: &[(&str, &'static str)]| {
        table.iter().find(|(pattern, _)| matches(pattern, name)).map(|(_, why)| *why)
    };
    if let Some(instead) = find(UNSUPPORTED_WHEN_NEW) {
        return Handling::UnsupportedWhenNew(instead);
    }
    if OBSOLETE.contains(&name) {
        return Handling::Ignored("etcd ignores it, too");
    }
    match (find(UNSUPPORTED), find(IGNORED)) {
        (Some(instead), _) => Handling::Unsupported(instead),
        (None, Some(why)) => Handling::Ignored(why),
        (None, None) => Handling::Unknown,
    }
}

/// Whether this is a flag of etcd or of `kvraft etcd`.
pub(super) fn is_known(name: &str) -> bool {
    let tables = [IGNORED, UNSUPPORTED, UNSUPPORTED_WHEN_NEW].into_iter().flatten();
    let patterns = tables.map(|(pattern, _)| pattern).chain(TRANSLATED).chain(OBSOLETE);
    name.starts_with(ROOT_PASSWORD)
        || Setting::for_etcd_flag(name).is_some()
        || patterns.into_iter().any(|pattern| matches(pattern, name))
}

/// The type of the setting that declares this flag.
fn kind(name: &str) -> Option<SettingKind> {
    Some(Setting::for_etcd_flag(name)?.kind)
}

/// Whether a repetition of this flag adds to its list. For etcd's own flags, the last one counts.
pub(super) fn accumulates(name: &str) -> bool {
    kind(name) == Some(SettingKind::TextList)
}

/// Whether kvraft reads this flag as a duration in Go's syntax.
pub(super) fn is_duration(name: &str) -> bool {
    match name {
        "corrupt-check-time" | "experimental-corrupt-check-time" => true,
        // etcd takes a number of seconds.
        "auth-token-ttl" => false,
        _ => kind(name) == Some(SettingKind::Time),
    }
}

/// Whether this is a boolean flag.
pub(super) fn is_switch(name: &str) -> bool {
    if let Some(kind) = kind(name) {
        return kind == SettingKind::Switch;
    }
    let takes_prefix = name == "experimental-enable-v2v3";
    !takes_prefix && SWITCHES.iter().chain(OBSOLETE).any(|pattern| matches(pattern, name))
}

/// Normalizes Go and YAML booleans to `true` or `false`.
pub(super) fn switch(value: &str) -> &str {
    match value.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => "true",
        "0" | "f" | "false" | "n" | "no" | "off" => "false",
        _ => value,
    }
}

/// Matches `name` against a pattern with at most one `*` wildcard.
fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => name == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All flags of etcd 3.7.
    const ETCD_3_7: &str = "
        name data-dir wal-dir snapshot-count heartbeat-interval election-timeout
        initial-election-tick-advance listen-peer-urls listen-client-urls listen-client-http-urls
        max-snapshots max-wals memory-mlock quota-backend-bytes backend-bbolt-freelist-type
        backend-batch-interval backend-batch-limit max-txn-ops max-request-bytes
        max-concurrent-streams grpc-keepalive-min-time grpc-keepalive-interval
        grpc-keepalive-timeout socket-reuse-port socket-reuse-address enable-grpc-gateway
        raft-read-timeout raft-write-timeout feature-gates initial-advertise-peer-urls
        initial-cluster initial-cluster-state initial-cluster-token advertise-client-urls discovery
        discovery-token discovery-endpoints discovery-dial-timeout discovery-request-timeout
        discovery-keepalive-time discovery-keepalive-timeout discovery-insecure-transport
        discovery-insecure-skip-tls-verify discovery-cert discovery-key discovery-cacert
        discovery-user discovery-password discovery-fallback discovery-proxy discovery-srv
        discovery-srv-name strict-reconfig-check pre-vote auto-compaction-retention
        auto-compaction-mode v2-deprecation cert-file key-file client-cert-auth client-cert-file
        client-key-file client-crl-file client-cert-allowed-hostname trusted-ca-file auto-tls
        peer-cert-file peer-key-file peer-client-cert-auth peer-client-cert-file
        peer-client-key-file peer-trusted-ca-file peer-cert-allowed-cn peer-cert-allowed-hostname
        peer-auto-tls self-signed-cert-validity peer-crl-file cipher-suites cors host-whitelist
        tls-min-version tls-max-version auth-token bcrypt-cost auth-token-ttl enable-pprof metrics
        listen-metrics-urls logger log-outputs log-level log-format enable-log-rotation
        log-rotation-config-json warning-unary-request-duration enable-distributed-tracing
        distributed-tracing-address distributed-tracing-service-name
        distributed-tracing-instance-id distributed-tracing-sampling-rate corrupt-check-time
        compact-hash-check-time compaction-batch-limit peer-skip-client-san-verification
        watch-progress-notify-interval warning-apply-duration bootstrap-defrag-threshold-megabytes
        max-learners compaction-sleep-interval downgrade-check-time snapshot-catchup-entries
        force-new-cluster unsafe-no-fsync config-file";

    #[test]
    fn every_flag_of_etcd_is_known() {
        let unknown: Vec<_> = ETCD_3_7.split_whitespace().filter(|flag| !is_known(flag)).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
        assert!(!is_known("nonsense"));
    }

    #[test]
    fn handling_depends_on_the_value() {
        for (name, value, expected) in [
            ("logger", "zap", Handling::Redundant),
            ("force-new-cluster", "false", Handling::Redundant),
            (
                "discovery-fallback",
                "proxy",
                Handling::Ignored("kvraft does not support cluster discovery"),
            ),
            ("pre-vote", "true", Handling::Redundant),
            ("pre-vote", "false", Handling::Ignored("it is always on")),
            ("nonsense", "x", Handling::Unknown),
        ] {
            assert_eq!(classify(name, value), expected, "{name}={value}");
        }
        assert!(matches!(classify("discovery", "http://x"), Handling::UnsupportedWhenNew(_)));
    }
}
