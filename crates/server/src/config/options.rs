//! The settings that are not fields of [`ServerConfig`]. A new setting belongs here.
//!
//! Each option is declared once, at the end of this file. The configuration file, `--set`,
//! `--print-config`, etcd's flags and the documents all derive from that declaration.
//!
//! Invariant: a [`ServerOptions`] holds only valid values, because each type's parser checks them.

mod audit;
mod paths;
#[cfg(test)]
mod tests;
mod value;

use std::{collections::BTreeMap, time::Duration};

use kvraft_base::Revision;
use kvraft_replica::VersionHold;
use serde::{Deserialize, de::Error as _};
use toml::de::{DeTable, DeValue, Deserializer};

pub(crate) use self::audit::AuditTarget;
pub use self::value::OptionKind;
use self::{
    audit::{Prefixes, RotationSize},
    value::Value,
};
use super::{
    ConfigError, ConfigFile, Fallback, ServerConfig, Setting,
    file::{parse_value, suggest},
    memory::{MemoryLimit, NamedLimits},
    problems::REQUIRED,
    units::text_of,
};

/// The server settings that [`ConfigFile`] and [`ServerConfig`] lack, by their
/// keys in the configuration file.
///
/// Pass them to [`Server::start_with_options`](crate::Server::start_with_options), or set the field
/// `options` of `kvraft_bootstrap::Bootstrap`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerOptions(pub(crate) Values);

/// The declaration of one of the [`ServerOptions`].
#[derive(Debug)]
#[non_exhaustive]
pub struct OptionInfo {
    /// The key in the configuration file.
    pub key: &'static str,
    /// The type of the value.
    pub kind: OptionKind,
    /// Whether the value is a list. Its text has commas between the items.
    pub is_list: bool,
    /// The default, as [`ServerOptions::set`] accepts it.
    pub default: &'static str,
    /// The meaning, in Markdown.
    pub help: &'static str,
    /// The name of etcd's flag, without dashes in front.
    pub etcd_flag: Option<&'static str>,
    get: fn(&Values) -> toml::Value,
    set: fn(&mut Values, &str) -> Result<(), String>,
}

impl ServerOptions {
    /// The declarations of all options.
    #[must_use]
    pub fn all() -> &'static [OptionInfo] {
        ALL
    }

    /// Sets an option, as in `set("grpc-keepalive-interval", "30s")`.
    ///
    /// # Errors
    /// [`ConfigError::Set`] if the key is unknown or the value is invalid.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), ConfigError> {
        let failed = |why, hint| ConfigError::Set { given: format!("{key}={value}"), why, hint };
        let Some(option) = find(key) else {
            return Err(failed("unknown option".to_owned(), suggest(key, keys())));
        };
        (option.set)(&mut self.0, value).map_err(|why| failed(why, String::new()))?;
        // The value no longer comes from the configuration file.
        self.0.relative_paths.remove(key);
        Ok(())
    }

    /// Sets an option from an override, whose value is TOML or else text without quotes.
    pub(super) fn set_override(
        &mut self,
        option: &OptionInfo,
        text: &str,
    ) -> Result<(), ConfigError> {
        let Some(value) = parse_value(text) else { return self.set(option.key, text) };
        value::check_type(&value, option.kind, option.is_list).map_err(|why| ConfigError::Set {
            given: format!("{}={text}", option.key),
            why,
            hint: String::new(),
        })?;
        // Text that resembles a number stays as it was typed: 1.10 is not 1.1.
        if option.kind == OptionKind::Text && !value.is_str() {
            return self.set(option.key, text);
        }
        self.set(option.key, &text_of(value))
    }

    /// Returns an option's value as [`Self::set`] accepts it, or `None` if the key is unknown.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<String> {
        find(key).map(|option| text_of((option.get)(&self.0)))
    }

    pub(super) fn settings() -> Vec<Setting> {
        let defaults = Values::default();
        let describe = |option: &OptionInfo| {
            let value = (option.get)(&defaults).to_string();
            Setting { key: option.key, value, fallback: Fallback::Value, help: option.help }
        };
        ALL.iter().map(describe).collect()
    }

    pub(crate) fn defers_to_coordinator(&self, config: &ServerConfig) -> bool {
        self.0.coord_chooses_leader && config.coord.is_some()
    }

    pub(crate) fn has_root_password(&self) -> bool {
        !self.0.root_password_file.is_empty() || !self.0.root_password_variable.is_empty()
    }

    /// Formats the options as lines of a configuration file, which belong before its first table.
    /// Defaults are written as comments, so that an older build can still read the file.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let defaults = Values::default();
        let line = |option: &OptionInfo| {
            let value = (option.get)(&self.0);
            let comment = if value == (option.get)(&defaults) { "# " } else { "" };
            format!("{comment}{} = {value}\n", option.key)
        };
        ALL.iter().map(line).collect()
    }
}

/// Parses a configuration file that may contain options.
pub(super) fn parse_file(text: &str) -> Result<(ConfigFile, ServerOptions), toml::de::Error> {
    parse_with_placeholders(text, "")
}

/// Parses a file that several servers share. Its data directory and addresses are placeholders.
pub(super) fn parse_shared_file(
    text: &str,
) -> Result<(ConfigFile, ServerOptions), toml::de::Error> {
    let file: toml::Table = text.parse()?;
    if let Some((key, _)) = REQUIRED.iter().find(|(key, _)| file.contains_key(*key)) {
        return Err(toml::de::Error::custom(format!(
            "`{key}` differs between servers, but they share this file: use the flag --{key}, or \
             read the file with --config"
        )));
    }
    let placeholders = REQUIRED.map(|(key, value)| format!("{key} = '{value}'\n"));
    parse_with_placeholders(text, &placeholders.concat())
}

fn parse_with_placeholders(
    text: &str,
    placeholders: &str,
) -> Result<(ConfigFile, ServerOptions), toml::de::Error> {
    // `DeTable` keeps the positions of the other keys, so that their errors name a line.
    let mut others = DeTable::parse(text)?;
    let mut options = others.clone();
    for key in keys() {
        others.get_mut().remove(key);
    }
    others.get_mut().extend(DeTable::parse(placeholders)?.into_inner());
    let with_input = |mut error: toml::de::Error| {
        error.set_input(Some(text));
        error
    };
    let file = ConfigFile::deserialize(Deserializer::from(others)).map_err(with_input)?;
    keep_typed_text(options.get_mut(), text);
    let values = Values::deserialize(Deserializer::from(options)).map_err(with_input)?;
    let named_limits = NamedLimits::in_file(&text.parse()?);
    Ok((file, ServerOptions(Values { named_limits, ..values })))
}

/// Turns a number for a text option into the text that was typed: 1.10 is not 1.1.
fn keep_typed_text<'a>(table: &mut DeTable<'a>, text: &'a str) {
    for option in ALL.iter().filter(|option| option.kind == OptionKind::Text) {
        if let Some(value) = table.get_mut(option.key)
            && matches!(value.get_ref(), DeValue::Integer(_) | DeValue::Float(_))
            && let Some(typed) = text.get(value.span())
        {
            *value.get_mut() = DeValue::String(typed.into());
        }
    }
}

pub(super) fn find(key: &str) -> Option<&'static OptionInfo> {
    ALL.iter().find(|option| option.key == key)
}

pub(super) fn keys<'a>() -> impl Iterator<Item = &'a str> {
    ALL.iter().map(|option| option.key)
}

/// Generates `Values`, with a field for each option, and the table `ALL`.
macro_rules! declare_options {
    ($($field:ident: $type:ty {
        key: $key:literal,
        default: $default:literal,
        etcd_flag: $etcd_flag:expr,
        help: $help:literal,
    })+) => {
        /// The parsed options. Deserializing ignores other keys, which [`ConfigFile`] checks.
        #[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
        #[serde(default)]
        pub(crate) struct Values {
            $(#[serde(rename = $key, deserialize_with = "value::deserialize")]
            pub(crate) $field: $type,)+
            #[serde(skip)]
            pub(super) named_limits: NamedLimits,
            /// The relative paths of the configuration file as they were written, by key.
            #[serde(skip)]
            relative_paths: BTreeMap<&'static str, String>,
        }

        impl Default for Values {
            fn default() -> Self {
                Self {
                    $($field: Value::parse($default).expect("a test parses the defaults"),)+
                    named_limits: NamedLimits::default(),
                    relative_paths: BTreeMap::new(),
                }
            }
        }

        static ALL: &[OptionInfo] = &[$(OptionInfo {
            key: $key,
            kind: <$type as Value>::KIND,
            is_list: <$type as Value>::IS_LIST,
            default: $default,
            help: $help,
            etcd_flag: $etcd_flag,
            get: |values| values.$field.to_toml(),
            set: |values, text| Value::parse(text).map(|value| values.$field = value),
        },)+];
    };
}

declare_options! {
    grpc_keepalive_interval: Duration {
        key: "grpc-keepalive-interval",
        default: "1m",
        etcd_flag: Some("grpc-keepalive-interval"),
        help: "time without progress after which an HTTP/2 client is pinged, at least 1s; 0 \
               disables keep-alive",
    }
    grpc_keepalive_timeout: Duration {
        key: "grpc-keepalive-timeout",
        default: "1m",
        etcd_flag: Some("grpc-keepalive-timeout"),
        help: "a connection is closed if it makes no progress for this long after a ping; 0 \
               disables keep-alive",
    }
    memory_limit: MemoryLimit {
        key: "memory-limit",
        default: "0",
        etcd_flag: Some("memory-limit"),
        help: "the memory from which the sizes of caches and queues derive, at least 64MiB; 0 is \
               the cgroup's limit, or else the machine's memory",
    }
    version_hold: VersionHold {
        key: "hold-cluster-version",
        default: "0",
        etcd_flag: Some("hold-cluster-version"),
        help: "keep the cluster version and the file formats from rising above this version, so \
               that an upgrade can be rolled back; 0 is no hold. Also set by \
               `KVRAFT_HOLD_CLUSTER_VERSION`",
    }
    coord_chooses_leader: bool {
        key: "coord-chooses-leader",
        default: "false",
        etcd_flag: None,
        help: "with `coord`: elect the coordinator's choice. The server then campaigns on its own \
               only at an election timeout, and does not transfer leadership when it stops",
    }
    replicate_reads: bool {
        key: "replicate-reads",
        default: "false",
        etcd_flag: None,
        help: "append each linearizable get of one key to the Raft log, where `kvraft log` shows \
               it; a get then takes as long as a put",
    }
    member_directory: bool {
        key: "member-directory",
        default: "false",
        etcd_flag: None,
        help: "keep all data in the folder `member` of the data directory, as etcd does, and adopt \
               etcd's data there; on with etcd's flags",
    }
    founds_with_majority: bool {
        key: "founds-with-majority",
        default: "false",
        etcd_flag: Some("founds-with-majority"),
        help: "found a new cluster once a majority of the initial members is empty, instead of all \
               of them, so unmounted volumes can found a second one; on with etcd's flags, and \
               ignored with `auto-rejoin`",
    }
    etcd_wal_dir: String {
        key: "etcd-wal-dir",
        default: "",
        etcd_flag: None,
        help: "the folder of etcd's WAL if it is not `member/wal`, for adopting etcd's data; set \
               by `--wal-dir`",
    }
    force_new_cluster: bool {
        key: "force-new-cluster",
        default: "false",
        etcd_flag: Some("force-new-cluster"),
        help: "keep the data, and become the only member of a new cluster, unless a quorum \
               responds; acts again only after a start without it",
    }
    force_new_cluster_raises_revision: Option<bool> {
        key: "force-new-cluster-raises-revision",
        default: "auto",
        etcd_flag: Some("force-new-cluster-raises-revision"),
        help: "whether `force-new-cluster` raises the revision and drops all history, so that \
               watchers start over. By default it does if it drops other voters, or if the log \
               is damaged; `true` and `false` override that and `keep-revisions`",
    }
    keep_revisions: bool {
        key: "keep-revisions",
        default: "false",
        etcd_flag: Some("keep-revisions"),
        help: "with `force-new-cluster`, keep the revision and the history, as etcd does. Running \
               watchers can then miss changes",
    }
    rejoin_if_added: bool {
        key: "rejoin-if-added",
        default: "false",
        etcd_flag: None,
        help: "at startup, if this server's member was removed and its peer address was added \
               again, set the data aside and join as the new member; set by \
               `--initial-cluster-state=existing`",
    }
    restore_from: String {
        key: "restore-from",
        default: "",
        etcd_flag: Some("restore-from"),
        help: "a backup, as a path or `s3://BUCKET/NAME`, that the initial members restore once \
               all of them are empty",
    }
    restore_at: String {
        key: "restore-at",
        default: "",
        etcd_flag: Some("restore-at"),
        help: "for a continuous backup: restore the last revision before this time, such as \
               `2026-12-20T14:05:00Z`",
    }
    restore_revision: Option<Revision> {
        key: "restore-revision",
        default: "0",
        etcd_flag: Some("restore-revision"),
        help: "for a continuous backup: restore this revision; 0 is the latest",
    }
    restore_approximate_auth: bool {
        key: "restore-approximate-auth",
        default: "false",
        etcd_flag: Some("restore-approximate-auth"),
        help: "for a continuous backup: use the nearest known users and roles if the exact ones \
               are unknown",
    }
    restore_start_revision: Option<Revision> {
        key: "restore-start-revision",
        default: "0",
        etcd_flag: Some("restore-start-revision"),
        help: "the lowest first revision of the restored cluster, if the clocks cannot be trusted. \
               It must exceed all that clients have seen, so it is valid for one restore",
    }
    audit_log: AuditTarget {
        key: "audit-log",
        default: "",
        etcd_flag: Some("audit-log"),
        help: "a file, `stdout` or `stderr`, which receives the [audit log](audit-log.md); empty \
               or `off` disables it",
    }
    audit_log_reads: Prefixes {
        key: "audit-log-reads",
        default: "",
        etcd_flag: Some("audit-log-reads"),
        help: "also audit reads and watches under these prefixes: a list, or text with commas; \
               `*` is all keys. Repeated flags accumulate",
    }
    audit_log_strict: Option<bool> {
        key: "audit-log-strict",
        default: "auto",
        etcd_flag: Some("audit-log-strict"),
        help: "reject audited requests while the audit log is blocked. `auto` does so wherever \
               a log is configured, `true` also requires a log, and `false` drops lines instead",
    }
    audit_log_size: RotationSize {
        key: "audit-log-size",
        default: "64MiB",
        etcd_flag: Some("audit-log-size"),
        help: "the size at which the audit log is rotated; 0 leaves that to `logrotate`",
    }
    audit_log_files: u64 {
        key: "audit-log-files",
        default: "4",
        etcd_flag: Some("audit-log-files"),
        help: "the number of rotated audit logs to keep; 0 keeps all",
    }
    root_password_file: String {
        key: "root-password-file",
        default: "",
        etcd_flag: None,
        help: "a new cluster creates `root` with the password in this file, and enables \
               authentication before it serves; set by `ETCD_ROOT_PASSWORD_FILE`",
    }
    root_password_variable: String {
        key: "root-password-variable",
        default: "",
        etcd_flag: None,
        help: "the name of an environment variable with that password, if no file is set; set by \
               `ETCD_ROOT_PASSWORD`",
    }
}
