//! Declares the further options: the settings that a program may still change once the ids and
//! addresses of its server are resolved.

mod audit;
mod paths;
#[cfg(test)]
mod tests;

use std::time::Duration;

use kvraft_base::Revision;
use kvraft_replica::VersionHold;

pub(crate) use self::audit::AuditTarget;
use self::audit::{Prefixes, RotationSize};
pub use self::paths::FilePath;
use super::{
    ConfigError,
    declare::declare_settings,
    format::{Parsed, Sparse},
    memory::MemoryLimit,
    parse::suggest,
    value::text_of,
};

impl Default for ServerOptions {
    fn default() -> Self {
        Self::with_defaults()
    }
}

impl ServerOptions {
    /// The key that selects a state of the backup to restore, if one is set.
    #[doc(hidden)]
    #[must_use]
    pub fn restore_point_key(&self) -> Option<&'static str> {
        if self.restore_at.is_empty() {
            self.restore_revision.map(|_| "restore-revision")
        } else {
            Some("restore-at")
        }
    }

    /// Sets an option, as in `set("grpc-keepalive-interval", "30s")`.
    ///
    /// # Errors
    /// [`ConfigError::Set`] if the key is unknown or the value is invalid.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), ConfigError> {
        let failed = |why, hint| ConfigError::Set { given: format!("{key}={value}"), why, hint };
        if !Self::KEYS.contains(&key) {
            return Err(failed("unknown option".to_owned(), suggest(key, Self::KEYS)));
        }
        let read = self.read_value(key, toml::Value::from(value));
        read.map_err(|error| failed(error.message().to_owned(), String::new()))
    }

    /// Returns an option's value as [`Self::set`] accepts it, or `None` if the key is unknown.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<String> {
        self.value(key).map(text_of)
    }

    /// Returns an option that has its default here, but another value in `before`.
    #[must_use]
    pub fn first_reset_key(&self, before: &Self) -> Option<&'static str> {
        let defaults = Self::default();
        let is_default = |options: &Self, key| options.get(key) == defaults.get(key);
        Self::KEYS.iter().copied().find(|key| is_default(self, *key) && !is_default(before, *key))
    }

    /// Whether a file or a variable is named as the source of root's password.
    #[must_use]
    pub fn has_root_password(&self) -> bool {
        self.root_password_file.is_set() || !self.root_password_variable.is_empty()
    }
}

declare_settings! {
    /// The further options of a server. Set them in the field `options` of
    /// [`ConfigFile`](super::ConfigFile) or of `kvraft_bootstrap::Bootstrap`.
    struct ServerOptions() {}

    "Further options" {
        pub(crate) grpc_keepalive_interval: Duration as Sparse<Parsed> {
            key: "grpc-keepalive-interval",
            default: Duration::from_secs(60),
            etcd: ["grpc-keepalive-interval"],
            help: "time without progress after which an HTTP/2 client is pinged, at least 1s; 0 \
                   disables keep-alive",
        }
        pub(crate) grpc_keepalive_timeout: Duration as Sparse<Parsed> {
            key: "grpc-keepalive-timeout",
            default: Duration::from_secs(60),
            etcd: ["grpc-keepalive-timeout"],
            help: "a connection is closed if it makes no progress for this long after a ping; 0 \
                   disables keep-alive",
        }
        pub(crate) memory_limit: MemoryLimit as Sparse<Parsed> {
            key: "memory-limit",
            default: MemoryLimit(None),
            etcd: ["memory-limit"],
            help: "the memory from which the sizes of caches and queues derive, at least 64MiB; 0 \
                   is the cgroup's limit, or else the machine's memory",
        }
        pub(crate) version_hold: VersionHold as Sparse<Parsed> {
            key: "hold-cluster-version",
            default: VersionHold::default(),
            etcd: ["hold-cluster-version"],
            help: "keep the cluster version and the file formats from rising above this version, \
                   so that an upgrade can be rolled back; 0 is no hold. Also set by \
                   `KVRAFT_HOLD_CLUSTER_VERSION`",
        }
        pub coord_chooses_leader: bool as Sparse<Parsed> {
            key: "coord-chooses-leader",
            default: false,
            help: "with `coord`: elect the coordinator's choice. The server then campaigns on its \
                   own only at an election timeout, and does not transfer leadership when it stops",
        }
        pub(crate) replicate_reads: bool as Sparse<Parsed> {
            key: "replicate-reads",
            default: false,
            help: "append each linearizable get of one key to the Raft log, where `kvraft log` \
                   shows it; a get then takes as long as a put",
        }
        pub(crate) log_commands: bool as Sparse<Parsed> {
            key: "log-commands",
            default: false,
            help: "log each client command and its replication, with keys and values; for learning \
                   Raft, not for production",
        }
        pub member_directory: bool as Sparse<Parsed> {
            key: "member-directory",
            default: false,
            help: "keep all data in the folder `member` of the data directory, as etcd does, and \
                   adopt etcd's data there; on with etcd's flags",
        }
        pub founds_with_majority: bool as Sparse<Parsed> {
            key: "founds-with-majority",
            default: false,
            etcd: ["founds-with-majority"],
            help: "found a new cluster once a majority of the initial members is empty, instead of \
                   all of them, so unmounted volumes can found a second one; on with etcd's flags, \
                   and ignored with `auto-rejoin`",
        }
        pub(crate) etcd_wal_dir: FilePath as Sparse<Parsed> {
            key: "etcd-wal-dir",
            default: FilePath::default(),
            help: "the folder of etcd's WAL if it is not `member/wal`, for adopting etcd's data; \
                   set by `--wal-dir`",
        }
        pub force_new_cluster: bool as Sparse<Parsed> {
            key: "force-new-cluster",
            default: false,
            etcd: ["force-new-cluster"],
            help: "keep the data, and become the only member of a new cluster, unless a quorum \
                   responds; acts again only after a start without it",
        }
        pub(crate) force_new_cluster_raises_revision: Option<bool> as Sparse<Parsed> {
            key: "force-new-cluster-raises-revision",
            default: None,
            etcd: ["force-new-cluster-raises-revision"],
            help: "whether `force-new-cluster` raises the revision and drops all history, so that \
                   watchers start over. By default it does if it drops other voters, or if the log \
                   is damaged; `true` and `false` override that and `keep-revisions`",
        }
        pub keep_revisions: bool as Sparse<Parsed> {
            key: "keep-revisions",
            default: false,
            etcd: ["keep-revisions"],
            help: "with `force-new-cluster`, keep the revision and the history, as etcd does. \
                   Running watchers can then miss changes",
        }
        pub rejoin_if_added: bool as Sparse<Parsed> {
            key: "rejoin-if-added",
            default: false,
            help: "at startup, if this server's member was removed and its peer address was added \
                   again, set the data aside and join as the new member; set by \
                   `--initial-cluster-state=existing`",
        }
        pub restore_from: FilePath as Sparse<Parsed> {
            key: "restore-from",
            default: FilePath::default(),
            etcd: ["restore-from"],
            help: "a backup, as a path or `s3://BUCKET/NAME`, that the initial members restore \
                   once all of them are empty",
        }
        pub restore_at: String as Sparse<Parsed> {
            key: "restore-at",
            default: String::new(),
            etcd: ["restore-at"],
            help: "for a continuous backup: restore the last revision before this time, such as \
                   `2026-12-20T14:05:00Z`",
        }
        pub restore_revision: Option<Revision> as Sparse<Parsed> {
            key: "restore-revision",
            default: None,
            etcd: ["restore-revision"],
            help: "for a continuous backup: restore this revision; 0 is the latest",
        }
        pub restore_approximate_auth: bool as Sparse<Parsed> {
            key: "restore-approximate-auth",
            default: false,
            etcd: ["restore-approximate-auth"],
            help: "for a continuous backup: use the nearest known users and roles if the exact \
                   ones are unknown",
        }
        pub(crate) restore_start_revision: Option<Revision> as Sparse<Parsed> {
            key: "restore-start-revision",
            default: None,
            etcd: ["restore-start-revision"],
            help: "the lowest first revision of the restored cluster, if the clocks cannot be \
                   trusted. It must exceed all that clients have seen, so it is valid for one \
                   restore",
        }
        pub(crate) audit_log: AuditTarget as Sparse<Parsed> {
            key: "audit-log",
            default: AuditTarget::Off,
            etcd: ["audit-log"],
            help: "a file, `stdout` or `stderr`, which receives the [audit log](audit-log.md); \
                   empty or `off` disables it",
        }
        pub(crate) audit_log_reads: Prefixes as Sparse<Parsed> {
            key: "audit-log-reads",
            default: Prefixes::default(),
            etcd: ["audit-log-reads"],
            help: "also audit reads and watches under these prefixes: a list, or text with commas; \
                   `*` is all keys. Repeated flags accumulate",
        }
        pub(crate) audit_log_strict: Option<bool> as Sparse<Parsed> {
            key: "audit-log-strict",
            default: None,
            etcd: ["audit-log-strict"],
            help: "reject audited requests while the audit log is blocked. `auto` does so wherever \
                   a log is configured, `true` also requires a log, and `false` drops lines \
                   instead",
        }
        pub(crate) audit_log_size: RotationSize as Sparse<Parsed> {
            key: "audit-log-size",
            default: RotationSize(64 << 20),
            etcd: ["audit-log-size"],
            help: "the size at which the audit log is rotated; 0 leaves that to `logrotate`",
        }
        pub(crate) audit_log_files: u64 as Sparse<Parsed> {
            key: "audit-log-files",
            default: 4,
            etcd: ["audit-log-files"],
            help: "the number of rotated audit logs to keep; 0 keeps all",
        }
        pub root_password_file: FilePath as Sparse<Parsed> {
            key: "root-password-file",
            default: FilePath::default(),
            help: "a new cluster creates `root` with the password in this file, and enables \
                   authentication before it serves; set by `ETCD_ROOT_PASSWORD_FILE`",
        }
        pub root_password_variable: String as Sparse<Parsed> {
            key: "root-password-variable",
            default: String::new(),
            help: "the name of an environment variable with that password, if no file is set; set \
                   by `ETCD_ROOT_PASSWORD`",
        }
    }
}
