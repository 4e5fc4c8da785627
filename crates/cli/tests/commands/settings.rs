//! The table of settings matches the parser, and flags and files accept the same units.

mod documents;
mod types;

use std::fs;

use kvraft_server::{ConfigFile, Fallback, Setting};

use crate::{
    nodes::{assert_fails, assert_succeeds, folder, run, success, text},
    shell::repository_path,
};

const REQUIRED: &str = "data-dir = 'd'\nlisten-client = 'off'\nlisten-peer = 'off'\n";

#[test]
fn defaults_change_nothing_and_examples_are_valid() {
    let defaults = ConfigFile::parse(REQUIRED).unwrap().to_toml();
    for Setting { path, value, fallback, .. } in Setting::all() {
        let mut file = ConfigFile::parse(REQUIRED).unwrap();
        file.set(&format!("{path}={value}")).unwrap();
        assert_eq!(file.to_toml() == defaults, *fallback == Fallback::Value, "{path}");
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
        ConfigFile::parse(&enabled).unwrap();
        let table: toml::Value = toml::from_str(&enabled).unwrap();
        for Setting { path: key, .. } in Setting::all() {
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
