//! Every setting, given as a text, a number, a boolean and a list, has the obvious meaning or causes
//! an error that names it.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use kvraft_server::{Setting, SettingKind};
use toml::Value;

use super::print_config;
use crate::{
    nodes::{KVRAFT, assert_fails, assert_succeeds, combined, folder, stdout},
    shell::repository_path,
};

/// Each is valid in both TOML and YAML.
const SAMPLES: [&str; 4] = [r#""alpha""#, "70000", "true", r#"["alpha", "beta"]"#];

/// Returns the printed configuration unless there is an error, and all output.
fn print(folder: &Path, command: [&str; 2], file: &str) -> (Option<Value>, String) {
    fs::write(folder.join("file"), file).unwrap();
    let mut program = Command::new(KVRAFT);
    let output =
        program.args(command).args(["file", "--print-config"]).current_dir(folder).output();
    let output = output.unwrap();
    let printed = output.status.success().then(|| toml::from_str(&stdout(&output)).unwrap());
    (printed, combined(&output))
}

fn names(error: &str, key: &str) -> bool {
    error.contains(key) || error.contains(&key.replace('-', " "))
}

/// Whether `printed` is what a reader of `given` expects.
fn is_obvious(given: &Value, printed: &Value, is_list: bool) -> bool {
    match (given, printed) {
        (Value::Integer(_), Value::String(text)) => {
            ["70000", "70000B", "70s"].contains(&text.as_str())
        }
        (Value::Array(_), Value::String(text)) => is_list && text == "alpha,beta",
        _ => given == printed,
    }
}

#[test]
fn toml_values_of_every_type_mean_what_was_typed() {
    let folder = folder("settings-toml");
    let base = [
        ("data-dir", "'d'"),
        ("listen-client", "'127.0.0.1:1'"),
        ("listen-peer", "'127.0.0.1:2'"),
        ("member", "1"),
        ("members", "[{ id = 1, peer = '127.0.0.1:2' }]"),
    ];
    let mut problems = Vec::new();
    for setting @ Setting { path: key, .. } in Setting::all() {
        let is_list = setting.kind == SettingKind::TextList;
        for sample in SAMPLES {
            let others = base.iter().filter(|(name, _)| name != key);
            let lines = others.map(|(name, value)| format!("{name} = {value}\n"));
            let file = format!("{}{key} = {sample}\n", Vec::from_iter(lines).concat());
            let (printed, output) = print(&folder, ["server", "--config"], &file);
            let is_right = match &printed {
                None => names(&output, setting.key),
                Some(printed) => {
                    let given: Value = sample.parse().unwrap();
                    match key.split('.').try_fold(printed, |table, part| table.get(part)) {
                        Some(found) => is_obvious(&given, found, is_list),
                        // A setting that only the first start uses is not printed.
                        None => given.same_type(&setting.value.parse().unwrap()),
                    }
                }
            };
            if !is_right {
                let shown =
                    output.lines().filter(|it| printed.is_none() || it.contains(setting.key));
                problems.push(format!("{key} = {sample}: {}", Vec::from_iter(shown).join(" ")));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// The flags of `kvraft etcd` that set something.
fn etcd_flags() -> BTreeSet<String> {
    let released = fs::read_to_string(repository_path("testdata/released/api/etcd-flags.txt"));
    let released = released.unwrap();
    let words = released.lines().filter(|line| line.starts_with("--")).flat_map(|it| it.split(' '));
    let flags = words.filter_map(|word| word.strip_prefix("--")?.split('=').next());
    let declared = Setting::all().flat_map(|setting| setting.etcd_flags).copied();
    flags.chain(declared).map(str::to_owned).collect()
}

/// The line for a flag in etcd's file, and its key there.
fn yaml_line<'a>(flag: &'a str, value: &str) -> (String, &'a str) {
    let (section, key) = flag.strip_prefix("peer-").map_or(("client", flag), |key| ("peer", key));
    let key = if key == "cert-allowed-cn" { "allowed-cn" } else { key };
    let keys = "allowed-cn auto-tls cert-file client-cert-auth key-file trusted-ca-file";
    if keys.split(' ').any(|known| known == key) {
        return (format!("{section}-transport-security: {{{key}: {value}}}"), key);
    }
    (format!("{flag}: {value}"), flag)
}

#[test]
fn yaml_values_of_every_type_mean_what_was_typed() {
    let folder = folder("settings-yaml");
    let (defaults, _) = print(&folder, ["etcd", "--config-file"], "");
    let mut problems = Vec::new();
    for flag in etcd_flags() {
        let kind = Setting::for_etcd_flag(&flag).map(|setting| setting.kind);
        for sample in SAMPLES {
            let (line, key) = yaml_line(&flag, sample);
            let (printed, output) = print(&folder, ["etcd", "--config-file"], &line);
            let is_right = match (&printed, sample) {
                (None, _) => names(&output, key),
                // A setting without effect causes a warning, unless its value is the default.
                _ if printed == defaults => sample == "true" || output.contains(key),
                // Like etcd, its own settings take a boolean as text.
                (_, "true") => !matches!(kind, Some(SettingKind::Text | SettingKind::TextList)),
                (Some(printed), _) if sample.starts_with('[') => {
                    let is_joined = printed.to_string().contains("alpha,beta");
                    is_joined == (kind == Some(SettingKind::TextList))
                }
                _ => true,
            };
            if !is_right {
                let shown = output.lines().filter(|it| printed.is_none() || it.contains("alpha"));
                problems.push(format!("{line}: {}", Vec::from_iter(shown).join(" ")));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn flags_keep_their_text_and_only_lists_add_up() {
    for (line, expected) in [
        ("etcd --audit-log=x --audit-log-reads=a --audit-log-reads=b,c", r#"reads = "a,b,c""#),
        ("server --set audit-log-reads=a --set audit-log-reads=['b']", r#"reads = "a,b""#),
        ("server --set audit-log-reads=a --set audit-log-reads=", r#"reads = """#),
        ("server --set audit-log-reads=1.10", r#"reads = "1.10""#),
        ("server --set audit-log=a --set audit-log=b", r#"audit-log = "b""#),
        ("server --set audit-log=off", r#"audit-log = """#),
    ] {
        assert_succeeds(&print_config(line), &[expected]);
    }
    for set in [
        "audit-log=false",
        "audit-log=no",
        "audit-log-reads=[a/,b/]",
        "restore-from={}",
        "audit-log-reads=['a'],b",
    ] {
        assert_fails(&print_config(&format!("server --set {set}")), &[set]);
    }
}
