//! Reads etcd's configuration file, and converts its keys to the equivalent etcd flags.
//!
//! As in etcd, keys are case-insensitive, `yes` means `true`, and the last duplicate key wins. A
//! key that etcd ignores gets a warning, because it may be misspelt or misplaced: etcd ignores
//! `cert-file` outside of its section, and then serves without TLS.

use std::path::Path;

use anyhow::{Context as _, Result};
use kvraft_input::Limit;
use serde_json::{Map, Value};
use serde_saphyr::DuplicateKeyPolicy;

use super::{
    Given, KVRAFT_FLAGS, Settings, Translated,
    flags::{is_duration, is_known},
};

/// Keys of the TLS sections, with the corresponding client and peer flags.
const SECURITY: &[(&str, &str, &str)] = &[
    ("allowed-cn", "client-cert-allowed-cn", "peer-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname", "peer-cert-allowed-hostname"),
    ("auto-tls", "auto-tls", "peer-auto-tls"),
    ("cert-file", "cert-file", "peer-cert-file"),
    ("client-cert-auth", "client-cert-auth", "peer-client-cert-auth"),
    ("client-cert-file", "client-cert-file", "peer-client-cert-file"),
    ("client-key-file", "client-key-file", "peer-client-key-file"),
    ("key-file", "key-file", "peer-key-file"),
    (
        "skip-client-san-verification",
        "peer-skip-client-san-verification",
        "peer-skip-client-san-verification",
    ),
    ("trusted-ca-file", "trusted-ca-file", "peer-trusted-ca-file"),
];

const CLIENTS: &str = "client-transport-security";
const PEERS: &str = "peer-transport-security";

/// Go field names of etcd's `Config` struct, which etcd also accepts as keys. They are rejected
/// with a hint, because ignoring them could disable a security check such as `CRLFile`.
const GO_FIELDS: &[(&str, &str)] = &[
    ("clienttlsinfo", "use 'client-transport-security' and 'client-crl-file'"),
    ("hostwhitelist", "use 'host-whitelist'"),
    ("peertlsinfo", "use 'peer-transport-security' and 'peer-crl-file'"),
];

/// Reads the file, and adds its ignored and invalid keys to `out`.
///
/// # Errors
/// If the file cannot be read or is not a YAML mapping.
pub(super) fn read(path: &Path, out: &mut Translated) -> Result<Settings> {
    let name = path.display();
    let bytes = Limit::CONFIG.read_file(path).with_context(|| format!("cannot read {name}"))?;
    settings(&bytes[..], out).with_context(|| format!("{name} cannot be used"))
}

fn settings(mut file: impl std::io::Read, out: &mut Translated) -> Result<Settings> {
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        leading_zero_numbers_as_strings: true,
        // Keep `y` and `yes` as strings, since `y` may be a server's name. `switch` converts them
        // later for boolean flags.
        strict_booleans: true,
        with_snippet: false,
    };
    // etcd reads only the first document.
    let mut documents =
        serde_saphyr::read_with_options::<_, Map<String, Value>>(&mut file, options);
    let keys = documents.next().transpose()?;
    if documents.next().transpose()?.is_some() {
        out.notes.push("YAML documents after the first are ignored, as in etcd".to_owned());
    }
    let mut settings = Settings::new();
    for (key, value) in keys.unwrap_or_default() {
        let lower = key.to_lowercase();
        let is_section = matches!(&*lower, CLIENTS | PEERS | "discovery-config" | "socket-options");
        if let Some((_, fix)) = GO_FIELDS.iter().find(|(name, _)| *name == lower) {
            out.problems.push(format!("'{key}' is not supported: {fix}"));
            continue;
        }
        let is_setting =
            is_known(&lower) && lower != "config-file" && !KVRAFT_FLAGS.contains(&&*lower);
        let section = section_of(&lower);
        match value {
            Value::Object(keys) if is_section => {
                for (inner, value) in keys {
                    let label = format!("{key}: {inner}");
                    let inner = inner.to_lowercase();
                    match flag_of(&lower, &inner) {
                        Some(_) if has_section(&value) => out.problems.push(section_error(&label)),
                        Some(flag) => add(&mut settings, flag, label, &value),
                        None => out.notes.push(ignored(&label, hint_in_section(&inner))),
                    }
                }
            }
            Value::Null if is_section || is_setting => {}
            _ if is_section => out.problems.push(format!("'{key}' must be a section, not a value")),
            _ if !is_setting || section.is_some() => out.notes.push(ignored(&key, section)),
            _ if has_section(&value) => out.problems.push(section_error(&key)),
            value => add(&mut settings, lower, key, &value),
        }
    }
    Ok(settings)
}

/// Whether a value is a mapping, or a list that contains one.
fn has_section(value: &Value) -> bool {
    value.is_object() || value.as_array().is_some_and(|items| items.iter().any(has_section))
}

fn section_error(key: &str) -> String {
    format!("'{key}' must be a value, not a section")
}

fn ignored(key: &str, hint: Option<String>) -> String {
    let hint = hint.unwrap_or_else(|| "there is no such setting".to_owned());
    format!("'{key}' is ignored, as in etcd: {hint}")
}

/// Maps a key in a section to its flag.
fn flag_of(section: &str, key: &str) -> Option<String> {
    let security = SECURITY.iter().find(|(name, ..)| *name == key);
    match section {
        // etcd checks a source address only on the peer port.
        CLIENTS if key == "skip-client-san-verification" => None,
        CLIENTS => security.map(|(_, flag, _)| (*flag).to_owned()),
        PEERS => security.map(|(.., flag)| (*flag).to_owned()),
        "discovery-config" => Some(format!("discovery-{key}")),
        _ => Some(format!("socket-{key}")).filter(|flag| is_known(flag)),
    }
}

/// Names the section in which a top-level TLS key would take effect.
fn section_of(key: &str) -> Option<String> {
    let key = key.strip_prefix("experimental-").unwrap_or(key);
    SECURITY.iter().find_map(|(inner, client, peer)| {
        let sections = [(peer, PEERS), (client, CLIENTS)];
        let (_, section) = sections.into_iter().find(|(flag, _)| **flag == key)?;
        Some(format!("to take effect, it belongs in the section '{section}', as '{inner}'"))
    })
}

/// Suggests the intended key for an unknown key inside a section.
fn hint_in_section(key: &str) -> Option<String> {
    match key {
        "ca-file" => Some("to verify certificates, use 'trusted-ca-file'".to_owned()),
        "skip-client-san-verification" => Some(format!("it applies only in '{PEERS}'")),
        "crl-file" | "client-crl-file" | "peer-crl-file" => Some(
            "to check revocation, set 'client-crl-file' or 'peer-crl-file' outside of any section"
                .to_owned(),
        ),
        _ => section_of(key),
    }
}

fn add(settings: &mut Settings, flag: String, label: String, value: &Value) {
    let is_list = value.as_array().is_some_and(|items| items.len() > 1);
    let mut value = text(value);
    // In etcd's file, durations are numbers of nanoseconds.
    if is_duration(&flag) && value.parse::<i128>().is_ok() {
        value.push_str("ns");
    }
    settings.insert(flag, Given { value, label, is_list });
}

/// Formats a YAML value as a flag value.
fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(text).collect::<Vec<_>>().join(","),
        Value::Number(number) => match number.as_f64() {
            // Format 1e9 and 100.0 as integers.
            Some(number) if value.is_f64() => number.to_string(),
            _ => number.to_string(),
        },
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;

    use super::*;

    fn of(text: &str) -> Result<Vec<String>> {
        let settings = settings(text.as_bytes(), &mut Translated::default())?;
        Ok(settings.into_iter().map(|(flag, given)| format!("{flag}={}", given.value)).collect())
    }

    #[test]
    fn keys_become_flags() {
        let text = "
            Name: one
            name: 'two'   # the last one counts
            data-dir:
            election-timeout: 1e3
            client-transport-security: {cert-file: a.crt, client-cert-auth: yes}
            peer-transport-security:
              cert-file: b.crt
              allowed-cn: [x, y]
            log-outputs: [stderr]
            watch-progress-notify-interval: 600000000000";
        let expected = [
            "cert-file=a.crt",
            "client-cert-auth=yes",
            "election-timeout=1000",
            "log-outputs=stderr",
            "name=two",
            "peer-cert-allowed-cn=x,y",
            "peer-cert-file=b.crt",
            "watch-progress-notify-interval=600000000000ns",
        ];
        assert_eq!(of(text).unwrap(), expected);
        for empty in ["", "# nothing\n", "---\n", "{}\n---\n"] {
            assert!(of(empty).unwrap().is_empty(), "{empty:?}");
        }
    }

    /// Covers randomly mutated files, and YAML aliases that expand exponentially ("billion
    /// laughs").
    #[test]
    fn mutated_files_never_panic() {
        let text = "name: one\nelection-timeout: 1e3\nlog-outputs: &all [stderr, 'a b']\n\
                    peer-transport-security:\n  allowed-cn: *all\n  client-cert-auth: yes\n\
                    watch-progress-notify-interval: 600000000000\n";
        of(text).unwrap();
        let mut laughs = "name: &l0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..10 {
            let last = format!("*l{}, ", level - 1).repeat(10);
            laughs += &format!("log-outputs: &l{level} [{last}]\n");
        }
        assert!(of(&laughs).is_err());
        read_mutated(&[text], 3000, |bytes| drop(settings(bytes, &mut Translated::default())));
    }

    #[test]
    fn keys_that_etcd_ignores_get_a_warning() {
        for (text, expected) in [
            ("log-output: default", "'log-output' is ignored, as in etcd: there is no such"),
            ("nonsense: {a: b}", "'nonsense' is ignored"),
            ("{}\n---\nname: b", "documents after the first are ignored"),
            ("nonsense:", "'nonsense' is ignored"),
            ("config-file: other.yml", "'config-file' is ignored"),
            ("cert-file: a", "section 'client-transport-security', as 'cert-file'"),
            ("peer-auto-tls: true", "section 'peer-transport-security', as 'auto-tls'"),
            ("client-transport-security: {name: a}", "'client-transport-security: name' is"),
            ("client-transport-security: {skip-client-san-verification: true}", "only in 'peer-"),
            ("experimental-peer-skip-client-san-verification: true", "section 'peer-transport"),
            ("peer-transport-security: {ca-file: }", "use 'trusted-ca-file'"),
            ("peer-transport-security: {peer-client-cert-auth: true}", "as 'client-cert-auth'"),
        ] {
            let mut out = Translated::default();
            assert!(settings(text.as_bytes(), &mut out).unwrap().is_empty(), "{text}");
            assert!(out.problems.is_empty() && out.notes[0].contains(expected), "{text}: {out:?}");
        }
    }

    #[test]
    fn invalid_keys_are_all_reported() {
        let text = "name: {a: b}\npeer-transport-security: on\nClientTLSInfo: {CRLFile: a}";
        let mut out = Translated::default();
        settings(text.as_bytes(), &mut out).unwrap();
        let problems = out.problems.join("\n");
        for expected in
            ["'name' must be a value", "must be a section", "'ClientTLSInfo' is not supported"]
        {
            assert!(problems.contains(expected), "{problems}");
        }
        assert!(format!("{:#}", of("name: [").unwrap_err()).contains("line 1"));
    }
}
