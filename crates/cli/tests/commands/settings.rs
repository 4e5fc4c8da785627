//! The table of settings matches the parser, and flags and files accept the same units.

mod documents;
mod types;

use std::fs;

use kvraft_server::{ConfigFile, Fallback, ServerOptions, Setting, SettingGroup};

use crate::{
    nodes::{assert_fails, assert_succeeds, folder, run, success, text},
    shell::repository_path,
};

const REQUIRED: &str = "data-dir = 'd'\nlisten-client = 'off'\nlisten-peer = 'off'\n";

/// Each setting, with its key as `--set` takes it.
fn settings() -> Vec<(String, Setting)> {
    let mut all = Vec::new();
    for group in SettingGroup::all() {
        let prefix = group.table.map(|table| format!("{table}.")).unwrap_or_default();
        all.extend(group.settings.into_iter().map(|it| (format!("{prefix}{}", it.key), it)));
    }
    all
}

#[test]
fn every_key_is_described_once() {
    let mut keys: Vec<_> = ServerOptions::all().iter().map(|it| it.key.to_owned()).collect();
    for prefix in ["", "limits."] {
        // The error for an unknown key lists the known ones.
        let error = ConfigFile::parse(&format!("{REQUIRED}{prefix}unknown = 1")).unwrap_err();
        let known = error.message().split('`').skip(3).step_by(2);
        keys.extend(known.filter(|key| *key != "limits").map(|key| format!("{prefix}{key}")));
    }
    let mut described: Vec<_> = settings().into_iter().map(|(key, _)| key).collect();
    keys.sort();
    described.sort();
    assert_eq!(described, keys);
}

#[test]
fn defaults_change_nothing_and_examples_are_valid() {
    let defaults = ConfigFile::parse(REQUIRED).unwrap();
    for (key, setting) in settings() {
        let mut file = defaults.clone();
        let mut options = ServerOptions::default();
        file.set_with_options(&format!("{key}={}", setting.value), &mut options).unwrap();
        assert_eq!(file == defaults, setting.fallback == Fallback::Value, "{key}");
        assert_eq!(options.to_toml(), ServerOptions::default().to_toml(), "{key}");
    }
}

#[test]
fn example_is_valid_and_prints_every_key_once() {
    let example = fs::read_to_string(repository_path("config/server.toml")).unwrap();
    let path = folder("settings-example").join("server.toml");
    fs::write(&path, &example).unwrap();
    success(&run(&["server", "--config", text(&path), "--check-config"]));
    let printed = success(&run(&["server", "--config", text(&path), "--print-config"]));
    for file in [example, printed] {
        // A duplicate, or a key in the wrong table, is an error.
        let enabled = format!("\n{file}").replace("\n# ", "\n");
        fs::write(&path, &enabled).unwrap();
        ConfigFile::read_with_options(&path).unwrap();
        let table: toml::Value = toml::from_str(&enabled).unwrap();
        for (key, _) in settings() {
            assert!(key.split('.').try_fold(&table, |it, part| it.get(part)).is_some(), "{key}");
        }
    }
}

fn print_config(line: &str) -> std::process::Output {
    run(&line.split(' ').chain(["--print-config"]).collect::<Vec<_>>())
}

#[test]
fn spellings_of_go_and_kubernetes_are_printed_in_released_units() {
    for (line, expected) in [
        ("etcd --memory-limit=128Mi", "\nmemory-limit = \"128MiB\""),
        ("etcd --auto-compaction-retention=2d", "\nauto-compaction = \"48h\""),
        ("server --auto-compaction 1h30m", "\nauto-compaction = \"90m\""),
        ("server --set memory-limit=1.5GiB", "\nmemory-limit = \"1536MiB\""),
        ("server --set limits.quota=2e9", "\nquota = \"1953125KiB\""),
        ("server --flight-recorder 2MB", "\nflight-recorder = \"2000000B\""),
        ("server --election-timeout 2.5s", "\nelection-timeout = \"2500ms\""),
        ("server --set slow-request-time=1us", "\nslow-request-time = \"1ms\""),
    ] {
        assert_succeeds(&print_config(line), &[expected]);
    }
    assert_fails(&print_config("etcd --memory-limit=128M"), &["128MiB", "128MB"]);
}

#[test]
fn key_given_as_a_flag_suggests_set() {
    assert_fails(&print_config("server --memory-limit=128Mi"), &["--set memory-limit=VALUE"]);
    assert_fails(&print_config("server --quota 1Gi"), &["--set limits.quota=VALUE"]);
}

#[test]
fn short_election_timeout_lowers_the_default_jitter() {
    let output = print_config("etcd --heartbeat-interval=2 --election-timeout=10");
    assert_succeeds(&output, &["\nfail-over-jitter = \"10ms\""]);
}
