//! Translates etcd's flags, environment variables and configuration file.
//!
//! Existing manifests and unit files can run `kvraft etcd …`, or a link named `etcd`. Each setting
//! is translated to one of `kvraft server`.
//!
//! Invariant: no setting is silently ignored. Settings without effect are reported once, and
//! unsupported ones are rejected.

mod addresses;
mod default_folder;
mod file;
mod flags;
mod values;

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::{Result, anyhow, bail, ensure};
use kvraft_base::{
    Address,
    limits::{REQUEST_SIZE_BYTES_CEILING, TXN_OPS_CEILING},
};
use kvraft_server::{
    ConfigFile, LISTEN_OFF, LogFormat, MemberEntry, Retention, Setting, SettingKind, TlsSettings,
};
use kvraft_store::Identity;

use self::{
    flags::{Handling, accumulates, classify, is_known, is_switch, switch},
    values::{duration, list, members},
};
use crate::Flags;

/// The default client port, also assumed for a server of which only the peer address is known.
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// The minimum interval of watch progress notifications, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Flags of `kvraft server` that etcd does not have.
const KVRAFT_FLAGS: [&str; 2] = ["check-config", "print-config"];

/// The settings for `kvraft server`, and notes for the operator.
#[derive(Debug, PartialEq, Eq)]
pub struct Translated {
    /// The settings.
    pub file: ConfigFile,
    /// The ids and advertised addresses that were given, and `--print-config`.
    pub flags: Flags,
    /// Whether `--check-config` was given.
    pub is_check_only: bool,
    /// Warnings about settings that are ignored or adjusted.
    pub notes: Vec<String>,
    /// Settings that prevent a start. They are missing from `file`.
    pub problems: Vec<String>,
}

impl Default for Translated {
    fn default() -> Self {
        let [client, peer] = [CLIENT_PORT, PEER_PORT].map(|port| ([127, 0, 0, 1], port).into());
        let mut file = ConfigFile { member: None, ..ConfigFile::alone(".".into(), client, peer) };
        file.options.member_directory = true;
        file.options.founds_with_majority = true;
        let flags = Flags { uses_defaults: true, is_from_etcd: true, ..Flags::default() };
        Self { file, flags, is_check_only: false, notes: Vec::new(), problems: Vec::new() }
    }
}

/// A setting's value. `label` names the flag, variable or file key that set it, for messages.
#[derive(Debug)]
struct Given {
    value: String,
    label: String,
    /// Whether `value` joins several items of a YAML list with commas.
    is_list: bool,
}

impl Given {
    fn new(value: String, label: String) -> Self {
        Self { value, label, is_list: false }
    }

    fn list_error(&self) -> anyhow::Error {
        anyhow!("{} must be one value, not a list", self.label)
    }
}

/// The given settings, keyed by etcd flag name.
type Settings = BTreeMap<String, Given>;

/// Translates etcd's flags and environment variables. Flags take precedence. As in etcd, if a
/// configuration file is given, only that file is used.
///
/// # Errors
/// If the command line or the file cannot be parsed.
pub fn translate(
    arguments: impl IntoIterator<Item = String>,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Translated> {
    let mut out = Translated::default();
    let mut given = variables(environment, &mut out.notes);
    root_password(&mut given, &mut out.file)?;
    given.extend(read_flags(arguments, &mut out.problems)?);
    let is_set = |name| given.remove(name).is_some_and(|given| switch(&given.value) == "true");
    let [is_check_only, is_print_only] = KVRAFT_FLAGS.map(is_set);
    ensure!(!(is_check_only && is_print_only), "--check-config cannot be used with --print-config");
    out.is_check_only = is_check_only;
    out.flags.is_print_only = is_print_only;
    if let Some(path) = given.remove("config-file").filter(|path| !path.value.is_empty()) {
        let ignored: Vec<_> = given.into_values().map(|given| given.label).collect();
        if !ignored.is_empty() {
            let file = path.value.as_str();
            let ignored = ignored.join(", ");
            out.notes.push(format!("only {file} is used, so these are ignored: {ignored}"));
        }
        given = file::read(Path::new(&path.value), &mut out)?;
    }
    for (_, given) in given.iter_mut().filter(|(name, _)| is_switch(name)) {
        given.value = switch(&given.value).to_owned();
    }
    let mut translation =
        Translation { name: String::new(), identity: None, has_etcd_data: false, given, out };
    translation.name_and_data_dir();
    translation.addresses();
    translation.attempt(Translation::cluster);
    translation.timing();
    translation.attempt(Translation::logging);
    translation.attempt(Translation::compaction);
    translation.attempt(Translation::corruption_check);
    translation.settings();
    translation.rest();
    Ok(translation.out)
}

/// Reads the `ETCD_` variables. As in etcd, unknown ones are not an error. They are reported as
/// possible typos, except for those that Kubernetes injects for a service named etcd.
fn variables(
    environment: impl IntoIterator<Item = (String, String)>,
    notes: &mut Vec<String>,
) -> Settings {
    let mut given = Settings::new();
    let mut unknown = Vec::new();
    for (variable, value) in environment {
        let Some(name) = variable.strip_prefix("ETCD_") else { continue };
        let name = name.to_lowercase().replace('_', "-");
        if is_known(&name) {
            given.insert(name, Given::new(value, variable));
        } else if !variable.contains("_SERVICE_") && !variable.contains("_PORT") {
            unknown.push(variable);
        }
    }
    if !unknown.is_empty() {
        notes.push(format!("ignored, since etcd has no such settings: {}", unknown.join(", ")));
    }
    given
}

/// Translates the variables of Bitnami's image, which also apply with a configuration file. The
/// server reads the password itself, so that it is in no flag or setting.
fn root_password(variables: &mut Settings, file: &mut ConfigFile) -> Result<()> {
    let mut take = |name| variables.remove(name).filter(|given| !given.value.is_empty());
    let (key, value) = match (take("root-password-file"), take("root-password")) {
        (Some(file), _) => ("root-password-file", file.value),
        (None, Some(password)) => ("root-password-variable", password.label),
        (None, None) => return Ok(()),
    };
    Ok(file.options.set(key, &value)?)
}

fn read_flags(
    arguments: impl IntoIterator<Item = String>,
    problems: &mut Vec<String>,
) -> Result<Settings> {
    let mut given = Settings::new();
    let mut arguments = arguments.into_iter().peekable();
    while let Some(argument) = arguments.next() {
        if ["gateway", "grpc-proxy"].contains(&argument.as_str()) {
            bail!(
                "kvraft has no {argument} command: use the one in etcd, which also works with \
                 kvraft servers"
            );
        }
        if argument == "--" && arguments.peek().is_none() {
            break;
        }
        let Some(flag) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
            bail!("etcd takes flags only: '{argument}' is not a flag");
        };
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None if is_switch(flag) => (flag, "true".to_owned()),
            None => match arguments.next_if(|next| !next.starts_with("--")) {
                Some(value) => (flag, value),
                None => bail!("--{flag} needs a value"),
            },
        };
        if !is_known(name) && !KVRAFT_FLAGS.contains(&name) {
            problems.push(format!("etcd has no flag --{name}"));
            continue;
        }
        let value = match given.get(name) {
            Some(earlier) if accumulates(name) && !value.is_empty() => {
                format!("{},{value}", earlier.value)
            }
            _ => value,
        };
        given.insert(name.to_owned(), Given::new(value, format!("--{name}")));
    }
    Ok(given)
}

struct Translation {
    name: String,
    /// The identity in an existing data directory. As in etcd, it overrides the bootstrap flags.
    identity: Option<Identity>,
    /// Whether the data directory holds etcd's data, which overrides those flags too.
    has_etcd_data: bool,
    /// Settings that are not translated yet.
    given: Settings,
    out: Translated,
}

impl Translation {
    /// Takes a setting that has one value.
    fn take(&mut self, name: &str) -> Option<Given> {
        let given = self.take_list(name)?;
        self.record(if given.is_list { Err(given.list_error()) } else { Ok(given) })
    }

    fn take_list(&mut self, name: &str) -> Option<Given> {
        self.given.remove(name).filter(|given| !given.value.is_empty())
    }

    /// Whether a flag is set to something other than empty or false.
    fn has(&self, name: &str) -> bool {
        self.given.get(name).is_some_and(|given| !matches!(given.value.as_str(), "" | "false"))
    }

    /// Records an error instead of returning it, so that all problems are reported together.
    fn record<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.out.problems.push(format!("{error:#}"))).ok()
    }

    fn attempt(&mut self, step: fn(&mut Self) -> Result<()>) {
        let result = step(self);
        self.record(result);
    }

    /// Reports a setting with which both etcd 3.7 and kvraft start, but which would break existing
    /// clients. Normally this is a warning. With `--check-config` on a server that has no data yet,
    /// it is an error, so that the operator notices it before migrating.
    fn fail_check(&mut self, text: String) {
        if self.identity.is_none() && self.out.is_check_only {
            self.out.problems.push(text);
        } else {
            self.out.notes.push(text);
        }
    }

    fn name_and_data_dir(&mut self) {
        let name = self.take("name").map_or_else(|| "default".to_owned(), |name| name.value);
        let given = self.take("data-dir");
        let data_dir = given.as_ref().map_or_else(|| format!("{name}.etcd"), |it| it.value.clone());
        self.name.clone_from(&name);
        self.identity = kvraft_server::read_identity(Path::new(&data_dir)).ok().flatten();
        self.has_etcd_data = kvraft_server::holds_etcd_data(Path::new(&data_dir));
        if let Some(given) = given {
            self.check_default_folder(&given);
        }
        self.out.file.members[0].name.clone_from(&name);
        self.out.file.name = Some(name);
        self.out.file.data_dir = data_dir.into();
        if self.has_etcd_data
            && let Some(wal_dir) = self.take("wal-dir")
        {
            let set = self.out.file.options.set("etcd-wal-dir", &wal_dir.value);
            self.record(set.map_err(Into::into));
        }
    }

    /// Keeps a server from founding a cluster beside etcd's data. Any other server only warns.
    fn check_default_folder(&mut self, Given { value, label, .. }: &Given) {
        let data_dir = Path::new(value);
        let is_from_variable = label.starts_with("ETCD_");
        let Some(found) = default_folder::find(&self.name, data_dir, is_from_variable) else {
            return;
        };
        let text = format!(
            "found etcd's data in {}, but {label} is {value}. To serve that data, set {label} to \
             its folder, and make this server's user its owner. If it is not needed, move it away",
            found.display()
        );
        let joins = self.given.get("initial-cluster-state").is_some_and(|it| it.value != "new");
        if joins || self.has_etcd_data || kvraft_server::is_data_directory(data_dir) {
            self.out.notes.push(text);
        } else {
            self.out.problems.push(format!("refusing to create an empty cluster: {text}"));
        }
    }

    /// Keeps a server from founding a cluster while etcd's WAL shows that its volume is missing.
    fn refuse_lone_wal(&mut self) -> Result<()> {
        let Some(Given { value, label, .. }) = self.given.get("wal-dir") else { return Ok(()) };
        let mut entries = std::fs::read_dir(value).into_iter().flatten().flatten();
        let has_wal = entries.any(|entry| entry.path().extension().is_some_and(|it| it == "wal"));
        ensure!(
            !has_wal || self.has("auto-rejoin"),
            "{label} {value} holds etcd's WAL, but the data directory has no readable data: mount \
             its volume. To create an empty cluster, empty that folder too"
        );
        Ok(())
    }

    fn cluster(&mut self) -> Result<()> {
        let file = &mut self.out.file;
        if file.listen_peer != LISTEN_OFF {
            file.members[0].peer = file.listen_peer.to_string();
        }
        // A joining server compares a named token with its cluster's.
        self.out.file.cluster_token = self.take("initial-cluster-token").map(|token| token.value);
        let listed = self.take_list("initial-cluster");
        let state = self.take("initial-cluster-state");
        if let Some(identity) = self.identity.clone() {
            self.out.file.options.rejoin_if_added = state.is_some_and(|it| it.value == "existing");
            return listed.map_or(Ok(()), |listed| self.add_fallback_addresses(&identity, &listed));
        }
        if self.has_etcd_data {
            self.derive_ids();
            if let Some(listed) = listed {
                self.out.file.join_peers = peer_addresses(&self.others(&listed, "")?);
            }
            return Ok(());
        }
        match (state.as_ref().map_or("new", |state| &state.value), listed) {
            ("new", listed) => {
                self.attempt(Self::refuse_lone_wal);
                self.derive_ids();
                if let Some(listed) = listed {
                    self.out.file.members = members(&listed)?;
                }
                Ok(())
            }
            ("existing", Some(listed)) => self.join(&listed),
            ("existing", None) => bail!("--initial-cluster-state=existing needs --initial-cluster"),
            (other, _) => bail!("--initial-cluster-state must be new or existing, not '{other}'"),
        }
    }

    /// Derives the ids that are not given from the token, or else from etcd's default token.
    fn derive_ids(&mut self) {
        self.out.file.cluster_token.get_or_insert_with(|| "etcd-cluster".to_owned());
        self.out.file.members[0].id = None;
        self.out.flags.has_cluster = true;
    }

    fn join(&mut self, listed: &Given) -> Result<()> {
        let peers = peer_addresses(&self.others(listed, "")?);
        if self.has("restore-from") {
            // The server restores as an initial member, and joins only a running cluster.
            self.derive_ids();
            self.out.file.members = members(listed)?;
        } else {
            ensure!(!peers.is_empty(), "{} lists no other member to join", listed.label);
        }
        let client = |peer: &String| {
            let host = Address::new(peer).host_and_port().map_or("localhost", |(host, _)| host);
            format!("{host}:{CLIENT_PORT}")
        };
        self.out.file.join = peers.iter().map(client).collect();
        self.out.file.join_peers = peers;
        Ok(())
    }

    /// Returns the listed members except this server, which may be listed under its current name or
    /// its `earlier` one.
    fn others(&self, listed: &Given, earlier: &str) -> Result<Vec<MemberEntry>> {
        let mut members = members(listed)?;
        members.retain(|member| member.name != self.name && member.name != earlier);
        Ok(members)
    }

    /// For a server that already has data, passes on the peer addresses from `--initial-cluster` as
    /// a fallback. If all stored addresses are out of date, the members can only find each other
    /// through these.
    fn add_fallback_addresses(&mut self, identity: &Identity, listed: &Given) -> Result<()> {
        let own = identity.members.info(identity.member);
        let others = self.others(listed, own.map_or("", |own| &own.name))?;
        if !others.is_empty() {
            self.derive_ids();
            self.out.flags.member = Some(identity.member.0);
            self.out.file.member = Some(identity.member.0);
            self.out.file.cluster = Some(identity.cluster.0);
            self.out.file.members = others;
        }
        Ok(())
    }

    fn timing(&mut self) {
        if let Some(time) = self.take_millis("heartbeat-interval") {
            self.out.file.heartbeat_interval = time;
        }
        if let Some(time) = self.take_millis("election-timeout") {
            self.out.file.election_timeout = time;
        }
    }

    fn take_millis(&mut self, name: &str) -> Option<Duration> {
        let Given { value, label, .. } = self.take(name)?;
        let invalid = |_| anyhow!("{label} must be a number of milliseconds, not '{value}'");
        self.record(value.parse().map(Duration::from_millis).map_err(invalid))
    }

    /// Translates `corrupt-check-time` to `corrupt-check-interval`. A value of 0, which is etcd's
    /// default, is not translated, so kvraft's default applies.
    fn corruption_check(&mut self) -> Result<()> {
        let old = self.take("experimental-corrupt-check-time");
        let Some(given) = self.take("corrupt-check-time").or(old) else { return Ok(()) };
        let time = duration(&given)?;
        if time.as_millis() > 0 {
            self.out.file.corrupt_check_interval = whole_millis(time);
        } else if !time.is_zero() {
            self.out.notes.push(format!("{} is below 1 ms: using the default", given.label));
        }
        Ok(())
    }

    fn logging(&mut self) -> Result<()> {
        if let Some(Given { value, .. }) = self.take_list("log-level") {
            let level = match value.to_lowercase().as_str() {
                "dpanic" | "panic" | "fatal" => "error",
                "warning" => "warn",
                _ => &value,
            };
            level.clone_into(&mut self.out.file.log_level);
        }
        if let Some(Given { value, label, .. }) = self.take("log-format") {
            self.out.file.log_format = match value.as_str() {
                "json" => LogFormat::Json,
                "console" | "text" => LogFormat::Text,
                _ => bail!("{label} must be 'json' or 'console', not '{value}'"),
            };
            self.out.file.given_keys.insert("log-format");
        }
        Ok(())
    }

    fn compaction(&mut self) -> Result<()> {
        let mode = self.take("auto-compaction-mode");
        let kept = self.take("auto-compaction-retention");
        let Some(kept) = kept.filter(|kept| kept.value.parse::<u64>() != Ok(0)) else {
            if let Some(mode) = mode.filter(|it| !["periodic", "revision"].contains(&&*it.value)) {
                self.out.notes.push(format!("{} is not 'periodic' or 'revision'", mode.label));
            }
            return Ok(());
        };
        let Given { value, label, .. } = &kept;
        let mode = mode.as_ref().map_or("periodic", |mode| &mode.value);
        let kept = match (mode, value.parse::<u64>()) {
            ("periodic", Ok(hours)) => match hours.checked_mul(3_600_000) {
                Some(millis) => Retention::Time(Duration::from_millis(millis)),
                None => bail!("{label} is too long: {value} hours"),
            },
            ("periodic", Err(_)) => match whole_millis(duration(&kept)?) {
                Duration::ZERO => return Ok(()),
                time => Retention::Time(time),
            },
            ("revision", Ok(count)) => Retention::Revisions(count),
            ("revision", Err(_)) => {
                // Given a duration, etcd uses its nanoseconds as the number of revisions.
                let count = u64::try_from(duration(&kept)?.as_nanos()).unwrap_or(u64::MAX);
                if count == 0 {
                    return Ok(());
                }
                self.out.notes.push(format!(
                    "{label}: as in etcd, {value} means {count} revisions; to keep history for \
                     that time, set 'auto-compaction-mode' to 'periodic'"
                ));
                Retention::Revisions(count)
            }
            _ => bail!("--auto-compaction-mode must be 'periodic' or 'revision', not '{mode}'"),
        };
        self.out.file.auto_compaction = Some(kept);
        Ok(())
    }

    /// Drops Go's weak cipher suites from the list, if a supported one remains.
    fn cipher_suites(&mut self, Given { value, label, .. }: &Given) -> Vec<String> {
        let all: Vec<_> = list(value).map(ToOwned::to_owned).collect();
        let is_supported = |name: &String| {
            let cipher_suites = vec![name.clone()];
            TlsSettings { cipher_suites, ..TlsSettings::default() }.check_versions().is_ok()
        };
        let is_weak = |name: &&String| {
            let is_known = name.starts_with("TLS_RSA_") || name.contains("_CBC_");
            (is_known || name.contains("_RC4_")) && !is_supported(name)
        };
        let weak: Vec<_> = all.iter().filter(is_weak).cloned().collect();
        if weak.is_empty() || !all.iter().any(is_supported) {
            return all;
        }
        self.out.notes.push(format!("{label}: ignoring weak cipher suites: {}", weak.join(", ")));
        all.into_iter().filter(|name| !weak.contains(name)).collect()
    }

    /// Translates the value of the flag `name` to that of `setting`. Returns `None` if kvraft's
    /// default should apply.
    fn setting_value(
        &mut self,
        name: &str,
        setting: &Setting,
        given: &Given,
    ) -> Result<Option<toml::Value>> {
        let Given { value, label, .. } = given;
        Ok(Some(match name {
            "peer-cert-allowed-cn" | "host-whitelist" | "cors" => {
                Vec::from_iter(list(value)).into()
            }
            "cipher-suites" => self.cipher_suites(given).into(),
            "auth-token" => auth_token(given, &mut self.out.notes)?.into(),
            _ if setting.kind == SettingKind::TextList => setting.parse_value(value),
            _ if given.is_list => return Err(given.list_error()),
            "auth-token-ttl" | "max-request-bytes" | "max-txn-ops" if value == "0" => {
                return Ok(None);
            }
            "max-request-bytes" => self.request_limit(setting, given, REQUEST_SIZE_BYTES_CEILING),
            "max-txn-ops" => self.request_limit(setting, given, TXN_OPS_CEILING),
            "auth-token-ttl" => format!("{value}s").into(),
            "bcrypt-cost" if value.parse::<u64>().is_ok_and(|cost| !(4..=31).contains(&cost)) => {
                self.out.notes.push(format!("{label} is not between 4 and 31: using the default"));
                return Ok(None);
            }
            "metrics" if !["basic", "extensive"].contains(&value.as_str()) => {
                self.out
                    .notes
                    .push(format!("{label} is not 'basic' or 'extensive': using 'basic'"));
                return Ok(None);
            }
            "quota-backend-bytes" if value.starts_with('-') => "off".into(),
            "warning-unary-request-duration" => match duration(given)? {
                Duration::ZERO => return Ok(None),
                time => millis_value(time.as_millis().max(1)),
            },
            _ if name.ends_with("watch-progress-notify-interval") => match duration(given)? {
                Duration::ZERO => return Ok(None),
                time => millis_value(time.max(PROGRESS_INTERVAL_MIN).as_millis()),
            },
            // Round up, so that a short time does not become 0.
            _ if setting.kind == SettingKind::Time => {
                millis_value(duration(given)?.as_nanos().div_ceil(1_000_000))
            }
            _ => setting.parse_value(value),
        }))
    }

    /// Lowers a request limit to `ceiling`. etcd accepts any limit, and few clients use all of it.
    fn request_limit(&mut self, setting: &Setting, given: &Given, ceiling: usize) -> toml::Value {
        let Given { value, label, .. } = given;
        if !value.parse::<usize>().is_ok_and(|limit| limit > ceiling) {
            return setting.parse_value(value);
        }
        self.fail_check(format!(
            "{label} can be at most {ceiling} in kvraft, so larger requests are rejected: lower \
             it, after checking that no client needs a higher limit"
        ));
        i64::try_from(ceiling).unwrap_or(i64::MAX).into()
    }

    /// Translates the flags that the settings declare.
    fn settings(&mut self) {
        // kvraft uses one peer certificate for both directions, so etcd's separate files for
        // outgoing connections are redundant if they are the same.
        for (both, client) in
            [("peer-cert-file", "peer-client-cert-file"), ("peer-key-file", "peer-client-key-file")]
        {
            let value = |name| self.given.get(name).map(|given| &given.value);
            if value(both) == value(client) {
                self.given.remove(client);
            }
        }
        for setting in Setting::all() {
            for name in setting.etcd_flags {
                let Some(given) = self.take_list(name) else { continue };
                let value = self.setting_value(name, setting, &given);
                let Some(value) = self.record(value).flatten() else { continue };
                if let Err(error) = self.out.file.set_value(&setting.path, value) {
                    self.out.problems.push(format!("{}: {}", given.label, error.message()));
                }
            }
        }
    }

    /// Reports the flags that no step has translated.
    fn rest(&mut self) {
        // A server that replaces a member must start with the flags of the other members.
        let is_replacement = self.has_etcd_data || !self.out.file.join.is_empty();
        for (name, Given { value, label, .. }) in std::mem::take(&mut self.given) {
            match classify(&name, &value) {
                Handling::Redundant => {}
                Handling::Ignored(why) => {
                    self.out.notes.push(format!("{label} has no effect: {why}"));
                }
                // Only warn if the server already has data, so that the flag cannot block a
                // restart.
                Handling::UnsupportedWhenNew(why) if self.identity.is_some() => {
                    self.out.notes.push(format!("{label} has no effect: {why}"));
                }
                // etcd 3.7 rejects the v2 flags only on the command line. It ignores them in the
                // environment and the configuration file, so kvraft also starts.
                Handling::UnsupportedWhenNew(instead)
                    if name.contains("v2") && (is_replacement || !label.starts_with("--")) =>
                {
                    self.fail_check(format!("{label} is not supported: {instead}"));
                }
                Handling::UnsupportedWhenNew(why) if self.has_etcd_data => {
                    self.out.notes.push(format!("{label} has no effect: {why}"));
                }
                Handling::UnsupportedWhenNew(instead) | Handling::Unsupported(instead) => {
                    self.out.problems.push(format!("{label} is not supported: {instead}"));
                }
                Handling::Unknown => {
                    self.out.problems.push(format!("etcd has no setting '{label}'"))
                }
            }
        }
    }
}

fn peer_addresses(members: &[MemberEntry]) -> Vec<String> {
    members.iter().flat_map(|member| list(&member.peer)).map(str::to_owned).collect()
}

/// Rounds down to the precision of a setting.
fn whole_millis(time: Duration) -> Duration {
    Duration::new(time.as_secs(), time.subsec_millis() * 1_000_000)
}

/// The value of a duration setting, for which a number means milliseconds.
fn millis_value(millis: u128) -> toml::Value {
    i64::try_from(millis).unwrap_or(i64::MAX).into()
}

/// Translates `--auth-token`: converts its `ttl` from Go's duration syntax, and drops the options
/// that etcd ignores.
fn auth_token(Given { value, label, .. }: &Given, notes: &mut Vec<String>) -> Result<String> {
    let mut options = value.split(',');
    let kind = options.next().unwrap_or_default();
    let mut kept = vec![kind.to_owned()];
    for option in options {
        match (kind, option.split_once('=')) {
            ("jwt", Some(("ttl" | "pub-key" | "priv-key", ""))) => {}
            ("jwt", Some(("ttl", ttl))) => {
                let given = Given::new(ttl.to_owned(), format!("{label}: ttl"));
                kept.push(format!("ttl={}ms", duration(&given)?.as_millis()));
            }
            ("jwt", Some(("sign-method" | "pub-key" | "priv-key", _))) | (_, None) => {
                kept.push(option.to_owned());
            }
            (_, Some((key, _))) => notes.push(format!("{label}: '{key}' is ignored, as in etcd")),
        }
    }
    Ok(kept.join(","))
}

#[cfg(test)]
mod tests;
