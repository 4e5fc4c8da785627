//! Translates etcd's flags, environment variables and configuration file.
//!
//! Existing manifests and unit files can run `kvraft etcd …`, or a link named `etcd`. Each setting
//! is translated to a flag of `kvraft server`.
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
use kvraft_base::limits::{REQUEST_SIZE_BYTES_CEILING, TXN_OPS_CEILING};
use kvraft_server::{Setting, SettingKind, TlsSettings, UnixUrl, parse_size_or_off};
use kvraft_store::Identity;

use self::{
    flags::{Handling, accumulates, classify, is_known, is_switch, switch},
    values::{duration, list},
};

/// The client port assumed for a server of which only the peer address is known.
const CLIENT_PORT: u16 = 2379;

/// The minimum interval of watch progress notifications, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Flags of `kvraft server` that etcd does not have.
const KVRAFT_FLAGS: [&str; 2] = ["check-config", "print-config"];

/// The flags for `kvraft server`, and notes for the operator.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Translated {
    /// The arguments of `kvraft server`.
    pub flags: Vec<String>,
    /// Warnings about settings that are ignored or adjusted.
    pub notes: Vec<String>,
    /// Settings that prevent a start. They are missing from `flags`.
    pub problems: Vec<String>,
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
    root_password(&mut given, &mut out.flags);
    given.extend(read_flags(arguments, &mut out.problems)?);
    for ours in KVRAFT_FLAGS {
        if given.remove(ours).is_some_and(|given| switch(&given.value) == "true") {
            out.flags.push(format!("--{ours}"));
        }
    }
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
    translation.logging();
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
fn root_password(variables: &mut Settings, flags: &mut Vec<String>) {
    let mut take = |name| variables.remove(name).filter(|given| !given.value.is_empty());
    let (key, value) = match (take("root-password-file"), take("root-password")) {
        (Some(file), _) => ("root-password-file", file.value),
        (None, Some(password)) => ("root-password-variable", password.label),
        (None, None) => return,
    };
    flags.extend(["--set".to_owned(), format!("{key}={}", toml::Value::from(value))]);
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

    fn add(&mut self, flag: &str, value: impl Into<String>) {
        self.out.flags.extend([format!("--{flag}"), value.into()]);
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
        if self.identity.is_none() && self.out.flags.iter().any(|flag| flag == "--check-config") {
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
        self.add("name", name);
        self.add("data-dir", data_dir);
        if self.has_etcd_data
            && let Some(wal_dir) = self.take("wal-dir")
        {
            self.add("set", format!("etcd-wal-dir={}", toml::Value::from(wal_dir.value)));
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
        if joins || self.has_etcd_data || crate::data_dir::is_data_directory(data_dir) {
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
        let named = self.take("initial-cluster-token").map(|token| token.value);
        let token = named.clone().unwrap_or_else(|| "etcd-cluster".to_owned());
        let members = self.take_list("initial-cluster");
        let state = self.take("initial-cluster-state");
        if let Some(identity) = self.identity.clone() {
            if state.is_some_and(|state| state.value == "existing") {
                self.add("set", "rejoin-if-added=true");
            }
            self.pass_on_token(named);
            return members
                .map_or(Ok(()), |members| self.add_fallback_addresses(&identity, token, &members));
        }
        if self.has_etcd_data {
            self.add("initial-cluster-token", token);
            let others = members.map(|members| self.others(&members, "")).transpose()?;
            let peers: Vec<_> = others.into_iter().flatten().map(|(_, peers)| peers).collect();
            if !peers.is_empty() {
                self.add("join-peers", peers.join(","));
            }
            return Ok(());
        }
        match (state.as_ref().map_or("new", |state| &state.value), members) {
            ("new", members) => {
                self.attempt(Self::refuse_lone_wal);
                self.add("initial-cluster-token", token);
                if let Some(members) = members {
                    let members = grouped_members(&members)?;
                    self.add("set", setting(&members));
                }
            }
            ("existing", Some(members)) => {
                let others = self.others(&members, "")?;
                if self.has("restore-from") {
                    // The server restores as an initial member, and joins only a running cluster.
                    self.add("initial-cluster-token", token);
                    self.add("set", setting(&grouped_members(&members)?));
                    if others.is_empty() {
                        return Ok(());
                    }
                } else {
                    self.pass_on_token(named);
                }
                if others.is_empty() {
                    bail!("{} lists no other member to join", members.label);
                }
                let peers: Vec<_> = others.iter().flat_map(|(_, peers)| list(peers)).collect();
                let hosts = peers.iter().filter_map(|address| match address.parse::<UnixUrl>() {
                    Ok(_) => Some("localhost"),
                    Err(_) => Some(address.rsplit_once(':')?.0),
                });
                let clients: Vec<_> = hosts.map(|host| format!("{host}:{CLIENT_PORT}")).collect();
                self.add("join", clients.join(","));
                self.add("join-peers", peers.join(","));
            }
            ("existing", None) => bail!("--initial-cluster-state=existing needs --initial-cluster"),
            (other, _) => bail!("--initial-cluster-state must be new or existing, not '{other}'"),
        }
        Ok(())
    }

    /// Passes on a token that a joining server compares with its cluster's. Unlike the flag, the
    /// key never overrides stored ids.
    fn pass_on_token(&mut self, token: Option<String>) {
        if let Some(token) = token {
            self.add("set", format!("cluster-token={}", toml::Value::from(token)));
        }
    }

    /// Returns the listed members except this server, which may be listed under its current name or
    /// its `earlier` one.
    fn others(&self, given: &Given, earlier: &str) -> Result<Vec<(String, String)>> {
        let mut members = grouped_members(given)?;
        members.retain(|(name, _)| *name != self.name && name != earlier);
        Ok(members)
    }

    /// For a server that already has data, passes on the peer addresses from `--initial-cluster` as
    /// a fallback. If all stored addresses are out of date, the members can only find each other
    /// through these.
    fn add_fallback_addresses(
        &mut self,
        identity: &Identity,
        token: String,
        members: &Given,
    ) -> Result<()> {
        let own = identity.members.info(identity.member);
        let others = self.others(members, own.map_or("", |own| &own.name))?;
        if !others.is_empty() {
            self.add("member", identity.member.0.to_string());
            self.add("cluster-id", identity.cluster.0.to_string());
            self.add("initial-cluster-token", token);
            self.add("set", setting(&others));
        }
        Ok(())
    }

    fn timing(&mut self) {
        for name in ["heartbeat-interval", "election-timeout"] {
            if let Some(Given { value, label, .. }) = self.take(name) {
                if value.parse::<u64>().is_err() {
                    let problem =
                        format!("{label} must be a number of milliseconds, not '{value}'");
                    self.out.problems.push(problem);
                } else {
                    self.add(name, format!("{value}ms"));
                }
            }
        }
    }

    /// Translates `corrupt-check-time` to `corrupt-check-interval`. A value of 0, which is etcd's
    /// default, is not translated, so kvraft's default applies.
    fn corruption_check(&mut self) -> Result<()> {
        let old = self.take("experimental-corrupt-check-time");
        let Some(given) = self.take("corrupt-check-time").or(old) else { return Ok(()) };
        let time = duration(&given)?;
        if time.as_millis() > 0 {
            self.add("set", format!("corrupt-check-interval={}ms", time.as_millis()));
        } else if !time.is_zero() {
            self.out.notes.push(format!("{} is below 1 ms: using the default", given.label));
        }
        Ok(())
    }

    fn logging(&mut self) {
        if let Some(Given { value, .. }) = self.take_list("log-level") {
            let level = match value.to_lowercase().as_str() {
                "dpanic" | "panic" | "fatal" => "error",
                "warning" => "warn",
                _ => &value,
            };
            self.add("log-level", level);
        }
        if let Some(Given { value, label, .. }) = self.take("log-format") {
            match value.as_str() {
                "json" => self.add("log-format", "json"),
                "console" | "text" => self.add("log-format", "text"),
                _ => {
                    let problem = format!("{label} must be 'json' or 'console', not '{value}'");
                    self.out.problems.push(problem);
                }
            }
        }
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
        let is_number = value.parse::<u64>().is_ok();
        let kept = match mode.as_ref().map_or("periodic", |mode| &mode.value) {
            "periodic" if is_number => format!("{value}h"),
            "periodic" => match duration(&kept)?.as_millis() {
                0 => return Ok(()),
                time => format!("{time}ms"),
            },
            "revision" if is_number => format!("{value} revisions"),
            // Given a duration, etcd uses its nanoseconds as the number of revisions.
            "revision" => match u64::try_from(duration(&kept)?.as_nanos()).unwrap_or(u64::MAX) {
                0 => return Ok(()),
                count => {
                    self.out.notes.push(format!(
                        "{label}: as in etcd, {value} means {count} revisions; to keep \
                         history for that time, set 'auto-compaction-mode' to 'periodic'"
                    ));
                    format!("{count} revisions")
                }
            },
            other => {
                bail!("--auto-compaction-mode must be 'periodic' or 'revision', not '{other}'")
            }
        };
        self.add("set", format!("auto-compaction={kept}"));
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
        given: Given,
    ) -> Result<Option<String>> {
        let Given { value, label, .. } = &given;
        Ok(Some(match name {
            "peer-cert-allowed-cn" | "host-whitelist" | "cors" => {
                format!("{:?}", list(value).collect::<Vec<_>>())
            }
            "cipher-suites" => format!("{:?}", self.cipher_suites(&given)),
            "auth-token" => auth_token(&given, &mut self.out.notes)?,
            _ if setting.kind == SettingKind::TextList => given.value,
            _ if given.is_list => return Err(given.list_error()),
            "auth-token-ttl" | "max-request-bytes" | "max-txn-ops" if value == "0" => {
                return Ok(None);
            }
            "max-request-bytes" => self.request_limit(&given, REQUEST_SIZE_BYTES_CEILING),
            "max-txn-ops" => self.request_limit(&given, TXN_OPS_CEILING),
            "auth-token-ttl" => format!("{value}s"),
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
            "quota-backend-bytes" if value.starts_with('-') => "off".to_owned(),
            "quota-backend-bytes" => {
                // The value may also be spelt as in TOML.
                let parsed = value.parse::<toml::Value>();
                let text = parsed.map_or_else(|_| value.clone(), |it| it.to_string());
                parse_size_or_off(text.trim_matches('"'))
                    .map_err(|error| anyhow!("{label}: {error}"))?;
                given.value
            }
            "warning-unary-request-duration" => match duration(&given)? {
                Duration::ZERO => return Ok(None),
                time => format!("{}ms", time.as_millis().max(1)),
            },
            _ if name.ends_with("watch-progress-notify-interval") => match duration(&given)? {
                Duration::ZERO => return Ok(None),
                time => format!("{}ms", time.max(PROGRESS_INTERVAL_MIN).as_millis()),
            },
            // Round up, so that a short time does not become 0.
            _ if setting.kind == SettingKind::Time => {
                format!("{}ms", duration(&given)?.as_nanos().div_ceil(1_000_000))
            }
            _ => given.value,
        }))
    }

    /// Lowers a request limit to `ceiling`. etcd accepts any limit, and few clients use all of it.
    fn request_limit(&mut self, Given { value, label, .. }: &Given, ceiling: usize) -> String {
        if !value.parse::<usize>().is_ok_and(|limit| limit > ceiling) {
            return value.clone();
        }
        self.fail_check(format!(
            "{label} can be at most {ceiling} in kvraft, so larger requests are rejected: lower \
             it, after checking that no client needs a higher limit"
        ));
        ceiling.to_string()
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
                let value = self.setting_value(name, setting, given);
                if let Some(value) = self.record(value).flatten() {
                    self.add("set", format!("{}={value}", setting.path));
                }
            }
        }
    }

    /// Reports the flags that no step has translated.
    fn rest(&mut self) {
        // A server that replaces a member must start with the flags of the other members.
        let is_replacement = self.has_etcd_data || self.out.flags.iter().any(|it| it == "--join");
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

/// Each member's name, and its peer addresses separated by commas.
fn grouped_members(given: &Given) -> Result<Vec<(String, String)>> {
    let mut members: Vec<(String, String)> = Vec::new();
    for (name, address) in values::members(given)? {
        match members.iter_mut().find(|(known, _)| *known == name) {
            Some((_, addresses)) => *addresses = format!("{addresses},{address}"),
            None => members.push((name, address)),
        }
    }
    Ok(members)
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

/// Formats the `members` setting of `kvraft server`. Names are quoted, because they may be numeric.
fn setting(members: &[(String, String)]) -> String {
    let text = |text: &str| toml::Value::from(text).to_string();
    let entries = members.iter();
    let entries =
        entries.map(|(name, peer)| format!("{{name = {}, peer = {}}}", text(name), text(peer)));
    format!("members=[{}]", entries.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests;
