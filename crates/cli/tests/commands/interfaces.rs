//! Checks that the released settings, etcd flags, routes, metrics, JSON keys, audit fields and
//! chart values still exist.
//!
//! `KVRAFT_PROGRAM` selects another build, so that a release's facts can be recorded from it.

use std::{
    ffi::OsString,
    fs,
    io::{BufRead as _, BufReader},
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
};

use kvraft_http::Response;
use kvraft_launcher::{Guard, Program};
use serde_json::Value;

use crate::{
    nodes::{KVRAFT, Node, TEST_TIME_MAX, folder, found, nodes, stderr, stdout},
    promises::{Facts, assert_kept},
};

/// JSON objects whose keys depend on the run.
const MAPS: [&str; 7] =
    [".broken", ".errors", ".faults", ".acknowledged_writes", ".crashes", ".leaders", ".pairs"];

/// The audit log's fields whose values are promised too.
const AUDIT_VALUES: [&str; 12] = [
    ".event.action",
    ".event.outcome",
    ".event.type[]",
    ".user.name",
    ".user.target.name",
    ".kvraft.auth",
    ".kvraft.keys[].op",
    ".kvraft.keys[].changed",
    ".kvraft.alarm",
    ".kvraft.alarm_action",
    ".kvraft.permission",
    ".kvraft.quota",
];

fn program() -> OsString {
    std::env::var_os("KVRAFT_PROGRAM").unwrap_or_else(|| KVRAFT.into())
}

fn kvraft(directory: &Path, arguments: &str) -> Command {
    let mut command = kvraft_launcher::without_settings(&program());
    command.current_dir(directory).args(arguments.split_whitespace()).stdin(Stdio::null());
    command
}

/// The lines of `--print-config`, without the comments, whose wording may change.
fn printed_config(command: &mut Command) -> Facts {
    let output = command.arg("--print-config").output().unwrap();
    assert!(output.status.success(), "{command:?} is rejected: {}", stderr(&output));
    stdout(&output).lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

/// The lines that a probe changes in the configuration. An ignored flag may gain an effect.
fn changes(defaults: &Facts, mut config: Facts) -> Facts {
    config.retain(|line| !defaults.contains(line));
    config.insert("accepted".to_owned());
    config
}

#[test]
fn released_settings_take_effect() {
    let root = folder("interfaces-settings");
    let file = "name = 'a'\ndata-dir = 'data'\nmembers = [{ id = 1, name = 'a', peer = 'a:1' }]\n\
                listen-client = '127.0.0.1:2379'\nlisten-peer = '127.0.0.1:2380'";
    fs::write(root.join("server.toml"), file).unwrap();
    let config = |settings: &str| {
        let flags = settings.split_whitespace().flat_map(|setting| ["--set", setting]);
        printed_config(kvraft(&root, "server --config server.toml").args(flags))
    };
    let defaults = config("");
    assert_kept("settings.txt", |settings, _| changes(&defaults, config(settings)));
}

#[test]
fn released_etcd_flags_and_variables_take_effect() {
    let root = folder("interfaces-etcd");
    let defaults = printed_config(&mut kvraft(&root, "etcd"));
    assert_kept("etcd-flags.txt", |flags, _| {
        if flags.starts_with("ETCD_") {
            let variables = flags.split(' ').map(|variable| variable.split_once('=').unwrap());
            return changes(&defaults, printed_config(kvraft(&root, "etcd").envs(variables)));
        }
        let variables = flags.split(' ').map(|flag| {
            let (name, value) = flag.trim_start_matches('-').split_once('=').unwrap();
            (format!("ETCD_{}", name.to_uppercase().replace('-', "_")), value)
        });
        let config = printed_config(kvraft(&root, "etcd").args(flags.split(' ')));
        assert_eq!(printed_config(kvraft(&root, "etcd").envs(variables)), config, "{flags}");
        changes(&defaults, config)
    });
}

/// Adds the path and the type of each value.
fn add_keys(path: &str, value: &Value, facts: &mut Facts) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| add_keys(&format!("{path}[]"), item, facts));
            "array"
        }
        Value::Object(fields) => {
            let is_map = MAPS.iter().any(|name| path.ends_with(name));
            for (key, value) in fields {
                add_keys(&format!("{path}.{}", if is_map { "*" } else { key }), value, facts);
            }
            "object"
        }
    };
    if !path.is_empty() {
        facts.insert(format!("{path}: {kind}"));
    }
}

/// The keys of the JSON values at the start of `text`.
fn keys(text: &str) -> Facts {
    let mut facts = Facts::new();
    for value in serde_json::Deserializer::from_str(text).into_iter().map_while(Result::ok) {
        add_keys("", &value, &mut facts);
    }
    facts
}

/// The exit code and the JSON keys of a command.
fn json_facts(command: &mut Command) -> Facts {
    let output = command.output().unwrap();
    let mut facts = keys(&stdout(&output));
    assert!(output.status.success() || !facts.is_empty(), "{command:?}: {}", stderr(&output));
    facts.insert(format!("exit code {}", output.status.code().unwrap_or(-1)));
    facts
}

/// Repeats an observation that depends on timing until it shows the released facts.
fn settled(released: &Facts, mut observe: impl FnMut() -> Facts) -> Facts {
    let attempt = || match observe() {
        facts if facts.is_superset(released) => Ok(facts),
        facts => Err(facts),
    };
    kvraft_wait::retry(TEST_TIME_MAX, attempt).unwrap_or_else(|last| last)
}

/// Starts a cluster, and waits until each server serves reads.
fn cluster(name: &str, count: usize) -> Vec<Node> {
    start(nodes(name, count))
}

fn start(mut nodes: Vec<Node>) -> Vec<Node> {
    nodes.iter_mut().for_each(|node| node.program = Program::Kvraft(program().into()));
    let settings = ["metrics=extensive", "log-format=json", "bcrypt-cost=4"];
    found(&mut nodes, &settings.map(|setting| ["--set", setting]).concat());
    nodes.iter().for_each(|node| drop(node.wait(&["get", "k"], |_| true)));
    nodes
}

#[test]
fn released_json_of_client_commands_keeps_its_keys() {
    let spare = nodes("interfaces-json-spare", 1).remove(0);
    let nodes = cluster("interfaces-json", 1);
    let node = &nodes[0];
    let root = nodes[0].data.parent().unwrap();
    let client = |arguments: &str| {
        let mut command = kvraft(root, arguments);
        command.env("KVRAFT_ENDPOINTS", &node.client);
        command
    };
    let granted = node.wait(&["lease", "grant", "3600"], |_| true);
    let lease = granted.split(' ').nth(1).unwrap();
    let txn = "mod(\"k\") > \"0\"\n\nput t v\nget t\ndel u\n\n\n";
    fs::write(root.join("txn"), txn).unwrap();
    assert_kept("json.txt", |probe, released| {
        let probe = probe.replace("PEER", &spare.peer).replace("CLIENT", &spare.client);
        let mut command = client(&probe.replace("LEASE", lease));
        match probe.split(' ').next().unwrap() {
            "log" if probe.ends_with("etcd's flags") => {
                keys(&stderr(&kvraft(root, "etcd --unknown=1").output().unwrap()))
            }
            "log" => keys(node.log().lines().find(|it| it.contains("\"serving\"")).unwrap()),
            "txn" => json_facts(command.stdin(fs::File::open(root.join("txn")).unwrap())),
            // These run until they are stopped.
            "watch" | "lock" | "elect" => {
                let mut process = Guard::spawn(command.stdout(Stdio::piped())).unwrap();
                let mut lines = BufReader::new(process.child.stdout.take().unwrap()).lines();
                keys(&lines.next().unwrap_or_else(|| Ok(String::new())).unwrap())
            }
            "status" | "bench" => settled(released, || json_facts(&mut command)),
            // It reports a sample of the recent requests.
            "top" => settled(released, || {
                client("bench put --duration 200ms").output().unwrap();
                json_facts(&mut command)
            }),
            _ => json_facts(&mut command),
        }
    });
}

/// Adds the path of each field of an audit line, with its promised value or else its type.
fn add_audit_fields(path: &str, value: &Value, facts: &mut Facts) {
    match value {
        Value::Array(items) => {
            items.iter().for_each(|item| add_audit_fields(&format!("{path}[]"), item, facts));
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                add_audit_fields(&format!("{path}.{key}"), field, facts);
            }
        }
        _ if AUDIT_VALUES.contains(&path) => drop(facts.insert(format!("{path} = {value}"))),
        _ => add_keys(path, value, facts),
    }
}

/// Returns the lines of the audit log so far, and empties it. The server writes lines in order, so
/// they are complete once the line of a later request appears.
fn take_audit_lines(node: &Node, path: &Path) -> String {
    // In base64, the key is `read/end`.
    node.request(r#"POST /v3/kv/range {"key":"cmVhZC9lbmQ="}"#);
    let text = node.wait_for_text("read/end\"}]}}\n", || fs::read_to_string(path).unwrap());
    fs::write(path, "").unwrap();
    text.lines().filter(|line| !line.contains("read/end")).collect()
}

#[test]
fn released_audit_log_keeps_its_fields() {
    let spare = nodes("interfaces-audit-spare", 1).remove(0);
    let mut nodes = nodes("interfaces-audit", 1);
    let root = nodes[0].data.parent().unwrap().to_owned();
    let path = root.join("audit.log");
    nodes[0].flags.push(format!("--set=audit-log={}", path.display()));
    nodes[0].flags.push("--set=audit-log-reads=read/".to_owned());
    let mut node = start(nodes).remove(0);
    let long = "a".repeat(2000);
    let deletion = format!(r#"{{"request_delete_range":{{"key":"{long}","range_end":"{long}"}}}}"#);
    let deletions = vec![deletion; 30].join(",");
    assert_kept("audit.txt", |probe, _| {
        let probe = probe.replace("PEER", &spare.peer).replace("CLIENT", &spare.client);
        let probe = probe.replace("LONG_DELETIONS", &deletions);
        match probe.split(' ').next().unwrap() {
            "start" => {}
            "stop" => node.take_process().unwrap().stop("TERM", TEST_TIME_MAX).unwrap(),
            "POST" => drop(node.request(&probe)),
            _ => {
                let mut command = kvraft(&root, &format!("{probe} --command-timeout 60s"));
                command.env("KVRAFT_ENDPOINTS", &node.client).output().unwrap();
            }
        }
        let lines = match &*probe {
            "stop" => fs::read_to_string(&path).unwrap(),
            _ => take_audit_lines(&node, &path),
        };
        let mut facts = Facts::new();
        for line in serde_json::Deserializer::from_str(&lines).into_iter() {
            add_audit_fields("", &line.unwrap(), &mut facts);
        }
        facts
    });
}

// The memory statistics need `/proc`.
#[cfg(target_os = "linux")]
#[test]
fn released_json_of_the_simulator_keeps_its_keys() {
    let root = folder("interfaces-sim");
    assert_kept("json-sim.txt", |probe, _| json_facts(&mut kvraft(&root, probe)));
}

#[cfg(target_os = "linux")]
#[test]
fn released_json_of_chaos_keeps_its_keys() {
    let root = folder("interfaces-chaos");
    fs::write(root.join("plan"), "set servers 1\nset first-phase 300ms\nat 100ms heal").unwrap();
    assert_kept("json-chaos.txt", |probe, _| json_facts(&mut kvraft(&root, probe)));
}

#[test]
fn released_routes_respond() {
    let nodes = cluster("interfaces-routes", 1);
    let (backup, _running) = start_backup(&nodes[0], "routes", "backup --continuous backup");
    assert_kept("routes.txt", |probe, released| match probe.strip_prefix("backup ") {
        Some(probe) => settled(released, || route_facts(&backup, probe)),
        None => route_facts(&nodes[0], probe),
    });
}

fn route_facts(node: &Node, probe: &str) -> Facts {
    let Response { status, body, .. } = node.request(probe);
    let mut facts = if status == 200 { keys(&body) } else { Facts::new() };
    facts.insert(format!("status {}", status.as_u16()));
    facts
}

/// Starts a continuous backup of `source`, and waits for its first base. The returned node has the
/// address of its metrics.
fn start_backup(source: &Node, name: &str, arguments: &str) -> (Node, Guard) {
    let backup = nodes(&format!("interfaces-backup-{name}"), 1).remove(0);
    let mut command = kvraft(backup.data.parent().unwrap(), arguments);
    command.args(["--endpoints", &source.client, "--listen-metrics", &backup.client]);
    let running = crate::nodes::spawn(&mut command, &backup.log.path);
    backup.wait_for(|| TcpStream::connect(&backup.client).map_err(|error| error.to_string()));
    backup.wait_for_text("\nkvraft_backup_restorable 1", || backup.request("GET /metrics").body);
    (backup, running)
}

/// Returns `NAME TYPE` for a metric's declaration, and `NAME{LABEL,…}` for a sample.
#[cfg(target_os = "linux")]
fn metric_fact(line: &str) -> Option<String> {
    if let Some(comment) = line.strip_prefix('#') {
        return comment.strip_prefix(" TYPE ").map(str::to_owned);
    }
    let (name, rest) = line.split_once('{').or_else(|| line.split_once(' '))?;
    let labels = rest.split("\",").filter_map(|pair| Some(pair.split_once('=')?.0.to_owned()));
    let labels = Vec::from_iter(labels.collect::<Facts>());
    Some(format!("{name}{{{}}}", labels.join(",")))
}

/// Runs a continuous backup of `source`, and returns its metrics.
#[cfg(target_os = "linux")]
fn backup_metrics(source: &Node, arguments: &str, released: &Facts) -> Facts {
    let (backup, _running) = start_backup(source, "metrics", arguments);
    let page = || backup.request("GET /metrics").body;
    settled(released, || page().lines().filter_map(metric_fact).collect())
}

// The process metrics need `/proc`.
#[cfg(target_os = "linux")]
#[test]
fn released_metrics_keep_their_names_and_labels() {
    let nodes = cluster("interfaces-metrics", 2);
    assert_kept("metrics.txt", |probe, released| {
        if probe.starts_with("backup") {
            return backup_metrics(&nodes[0], probe, released);
        }
        settled(released, || {
            // The recent latencies need several writes.
            nodes.iter().for_each(|node| node.put("k", "v"));
            // Some metrics exist only on the leader.
            let pages: Vec<_> = nodes.iter().map(|node| node.request(probe).body).collect();
            pages.iter().flat_map(|page| page.lines()).filter_map(metric_fact).collect()
        })
    });
}

/// Adds `PATH = DEFAULT` for each value of the chart.
fn add_defaults(path: &str, value: &Value, facts: &mut Facts) {
    let Some(fields) = value.as_object().filter(|fields| !fields.is_empty()) else {
        facts.insert(format!("{path} = {value}"));
        return;
    };
    for (key, field) in fields {
        add_defaults(&format!("{path}.{key}"), field, facts);
    }
}

/// Adds `PATH accepts X` for each type and each choice that the chart's schema allows.
fn add_accepted(path: &str, rule: &Value, schema: &Value, facts: &mut Facts) {
    let rule = match rule["$ref"].as_str() {
        Some(reference) => schema.pointer(reference.trim_start_matches('#')).unwrap(),
        None => rule,
    };
    for accepted in ["type", "enum"].iter().filter_map(|keyword| rule.get(keyword)) {
        let choices = accepted.as_array().cloned().unwrap_or_else(|| vec![accepted.clone()]);
        facts.extend(choices.iter().map(|choice| format!("{path} accepts {choice}")));
    }
    for (key, field) in rule["properties"].as_object().into_iter().flatten() {
        add_accepted(&format!("{path}.{key}"), field, schema, facts);
    }
}

#[test]
fn released_chart_values_keep_their_defaults_and_types() {
    let chart = kvraft_harness::repository_path("packaging/chart");
    assert_kept("chart.txt", |file, _| {
        let text = fs::read_to_string(chart.join(file)).unwrap();
        let mut facts = Facts::new();
        if file.ends_with(".schema.json") {
            let schema = serde_json::from_str(&text).unwrap();
            add_accepted(".Values", &schema, &schema, &mut facts);
        } else {
            add_defaults(".Values", &serde_saphyr::from_str(&text).unwrap(), &mut facts);
        }
        facts
    });
}
