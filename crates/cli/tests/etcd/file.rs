//! Tests reading etcd's configuration file, given by `--config-file` or `ETCD_CONFIG_FILE`.

use std::{fs, path::Path};

use crate::launch::{Launch, folder, kvraft, read};

/// Returns the configuration resolved from flags and variables, and the notes printed about it.
fn resolved(folder: &Path, line: &str, variables: &[(&str, &str)]) -> (String, String) {
    let line = format!("etcd {line} --print-config");
    let output = Launch::new(&line, variables).to_command(folder).output().unwrap();
    let [config, notes] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    assert!(output.status.success(), "{notes}");
    (config, notes)
}

fn assert_has(config: &str, lines: &[&str]) {
    for line in lines {
        assert!(config.lines().any(|found| found == *line), "no {line} in:\n{config}");
    }
}

/// The keys are all those that have the type `time.Duration` in etcd 3.5 to 3.7.
#[test]
fn every_duration_accepts_nanoseconds() {
    let keys = "backend-batch-interval grpc-keepalive-min-time grpc-keepalive-interval \
        grpc-keepalive-timeout corrupt-check-time compact-hash-check-time \
        compaction-sleep-interval watch-progress-notify-interval warning-apply-duration \
        warning-unary-request-duration downgrade-check-time experimental-corrupt-check-time \
        experimental-compact-hash-check-time experimental-compaction-sleep-interval \
        experimental-watch-progress-notify-interval experimental-warning-apply-duration \
        experimental-warning-unary-request-duration experimental-downgrade-check-time \
        experimental-wait-cluster-ready-timeout";
    let mut text: String = keys.split(' ').map(|key| format!("{key}: 7000000000\n")).collect();
    text += "discovery-config: {dial-timeout: 1, request-timeout: 1, keepalive-time: 1, \
             keepalive-timeout: 1}\n";
    let folder = folder("nanoseconds");
    fs::write(folder.join("etcd.yml"), text).unwrap();
    let (config, _) = resolved(&folder, "--config-file etcd.yml", &[]);
    let applied = "grpc-keepalive-interval grpc-keepalive-timeout corrupt-check-interval \
        watch-progress-notify-interval slow-request-time";
    applied.split(' ').for_each(|key| assert_has(&config, &[&format!("{key} = \"7s\"")]));
}

/// As in etcd, the file overrides everything else. Ignored flags are reported.
#[test]
fn configuration_file_overrides_flags() {
    let folder = folder("file");
    fs::write(folder.join("etcd.yml"), read("testdata/etcd/etcd.conf.yml")).unwrap();
    let variables = [("ETCD_CONFIG_FILE", "etcd.yml"), ("ETCD_DATA_DIR", "/none")];
    let (config, notes) = resolved(&folder, "--name other", &variables);
    let expected = ["name = \"infra0\"", "data-dir = \"infra0.etcd\"", "auto-compaction = \"1h\""];
    assert_has(&config, &expected);
    assert!(notes.contains("are ignored: ETCD_DATA_DIR, --name"), "{notes}");
    assert!(notes.contains("snapshot-count has no effect"), "{notes}");
    let check = Launch::new("etcd --check-config", &variables[..1]);
    let checked = check.to_command(&folder).output().unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
}

#[test]
fn check_reports_all_problems_and_ignored_keys_at_once() {
    let folder = folder("problems");
    let text = "log-output: default\nelection-timeout: 1s\nproxy: on\n\
                listen-peer-urls: nowhere\nquota-backend-bytes: much\nauth-token: magic";
    fs::write(folder.join("etcd.yml"), text).unwrap();
    let check = Launch::new("etcd --config-file etcd.yml --check-config", &[]);
    let output = check.to_command(&folder).output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success());
    for key in ["log-output", "election-timeout", "proxy", "listen-peer", "quota", "magic"] {
        assert!(errors.contains(key), "{key}: {errors}");
    }
}

/// The output of `--print-config` keeps the join settings, so a server started from it joins the
/// existing cluster instead of creating a new one.
#[test]
fn printed_configuration_keeps_join_settings() {
    let folder = folder("printed");
    let line = format!(
        "--name b --data-dir {} --initial-cluster-state existing \
         --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380 \
         --advertise-client-urls http://10.0.0.2:2379",
        folder.join("b").display()
    );
    let (config, _) = resolved(&folder, &line, &[]);
    assert_has(&config, &["join = [\"10.0.0.1:2379\"]", "join-peers = [\"10.0.0.1:2380\"]"]);
    let path = folder.join("server.toml");
    fs::write(&path, &config).unwrap();
    let read = |what| kvraft(&["server", "--config", path.to_str().unwrap(), what]).unwrap();
    assert_eq!(read("--print-config"), config);
    assert!(read("--check-config").contains("is valid: a new member"));
}

/// Line endings, byte order marks and UTF-16 do not change a file's meaning.
#[test]
fn file_encodings_are_accepted() {
    let folder = folder("saved");
    let text = "name: a\r\ndata-dir: d\r\n";
    let utf_16 = text.encode_utf16().flat_map(u16::to_le_bytes);
    for (name, bytes) in [
        ("plain", text.replace('\r', "").into_bytes()),
        ("windows", text.as_bytes().to_vec()),
        ("marked", format!("\u{feff}{text}").into_bytes()),
        ("utf-16", [0xff, 0xfe].into_iter().chain(utf_16).collect()),
    ] {
        fs::write(folder.join(name), bytes).unwrap();
        let (config, _) = resolved(&folder, &format!("--config-file {name}"), &[]);
        assert_has(&config, &["name = \"a\"", "data-dir = \"d\""]);
    }
}
