//! The command and metric references match the program. `UPDATE_EXPECT=1` regenerates them.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use expect_test::expect_file;

use crate::{
    fixtures::fetch_metrics,
    nodes::{KVRAFT, cluster, folder, found, nodes, success},
    shell::{repository_path, run_script},
};

fn assert_page(name: &str, text: &str) {
    expect_file![repository_path("docs/reference").join(name)].assert_eq(text);
}

fn help(command: &[&str]) -> String {
    // Clear the environment to get reproducible output: the help shows the values of environment
    // variables, and wraps at `COLUMNS`.
    let output = Command::new(KVRAFT).args(command).arg("--help").env_clear().output().unwrap();
    success(&output)
}

/// The names and descriptions of the commands below a heading of the help.
struct CommandGroup<'a> {
    title: &'a str,
    commands: Vec<(&'a str, &'a str)>,
}

fn command_groups(help: &str) -> Vec<CommandGroup<'_>> {
    let lines: Vec<&str> = help.lines().map(str::trim_end).filter(|it| !it.is_empty()).collect();
    let mut groups = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        if *line == "Commands:" || line.ends_with(" commands:") {
            let rows = lines[at + 1..].iter().copied().map_while(|row| row.strip_prefix("  "));
            let pairs = rows.filter_map(|row| row.split_once(' '));
            // A wrapped description continues on a line without a name.
            let commands = pairs.filter(|(name, _)| !name.is_empty() && *name != "help").collect();
            groups.push(CommandGroup { title: line.trim_end_matches(':'), commands });
        }
    }
    groups
}

/// Returns a list item with the exit codes that end a command's help, or an empty string.
fn exit_codes(command: &[&str]) -> String {
    let help = help(command);
    let Some((_, codes)) = help.split_once("\nExit codes: ") else { return String::new() };
    let words: Vec<_> = codes.split_whitespace().collect();
    format!("- `{}`: {}\n", command.join(" "), words.join(" "))
}

fn connection_flags() -> String {
    let help = help(&["put"]);
    let section = help.lines().skip_while(|line| *line != "Connection:").skip(1);
    let lines = section.take_while(|line| line.is_empty() || line.starts_with(' '));
    let names = lines.filter_map(|line| line.strip_prefix("      --")?.split([' ', '[']).next());
    names.map(|name| format!("`--{name}`")).collect::<Vec<_>>().join(", ")
}

#[test]
fn command_reference_matches_help() {
    let mut page = "# Commands\n\n\
        Generated from `kvraft --help`.\n\
        `kvraft COMMAND --help` and `man kvraft-COMMAND` have each command's flags and examples.\n\
        Times and sizes have [units](configuration.md#units).\n\
        If its output closes, as with `| head`, a command finishes and keeps its exit code.\n\
        Only `watch`, `lease`, `lock`, `elect`, `top`, `follow`, `log --follow` and \
        `backup --continuous` stop there, with 0; `follow --finish` stops with 1.\n"
        .to_owned();
    let mut codes = String::new();
    let overview = help(&[]);
    for CommandGroup { title, commands } in command_groups(&overview) {
        page += &format!("\n## {title}\n\n");
        for (name, description) in commands {
            page += &format!("- `{name}`: {}", description.trim());
            codes += &exit_codes(&[name]);
            let own_help = help(&[name]);
            let mut subcommands = Vec::new();
            for (subcommand, _) in command_groups(&own_help).into_iter().flat_map(|it| it.commands)
            {
                subcommands.push(format!("`{subcommand}`"));
                codes += &exit_codes(&[name, subcommand]);
            }
            if !subcommands.is_empty() {
                page += &format!(" ({})", subcommands.join(", "));
            }
            page.push('\n');
        }
    }
    let flags = connection_flags();
    page += &format!("\n## Connection flags\n\nCommands that contact a cluster take {flags}.\n");
    page += &format!("\n## Exit codes\n\n{codes}");
    assert_page("commands.md", &page);
}

#[test]
fn transaction_example_runs() {
    let help = help(&["txn"]);
    let (_, example) = help.split_once("Example:").unwrap();
    let example = example.replace("\n  ", "\n");
    let nodes = cluster("reference-txn", 1);
    nodes[0].put("color", "blue");
    let script = format!("export KVRAFT_ENDPOINTS={}{example}", nodes[0].client);
    let output = run_script(&folder("reference-txn-shell"), &script);
    assert!(output.starts_with("SUCCESS") && output.contains("green"), "{output}");
}

/// The meaning of each label.
const LABELS: [(&str, &str); 22] = [
    ("alarm_type", "`NOSPACE` or `CORRUPT`"),
    ("class", "the queue: `write`, `linearizable_read` or `local_read`"),
    ("client", "the address of a client's connection"),
    ("client_api_version", "the version that the client reports, or `unknown`"),
    ("cluster_version", "the major and minor version of the etcd API"),
    ("connection", "`open`, or `closed` if the server has disconnected the client"),
    ("From", "the sending peer's member id"),
    ("grpc_code", "the status code, such as `OK` or `Unavailable`"),
    ("grpc_method", "the method, such as `Put`"),
    ("grpc_service", "the service, such as `etcdserverpb.KV`"),
    ("grpc_type", "`unary`, `client_stream`, `server_stream` or `bidi_stream`"),
    ("Local", "this server's member id"),
    ("part", "the kind of stored data: `records`, `table` or `journal`"),
    ("pool", "a [use of memory](../internals/memory.md#near-the-limit)"),
    ("prefix", "a key prefix"),
    ("Remote", "the peer's member id"),
    ("server_id", "a member id"),
    ("server_version", "the etcd version whose API is served"),
    ("setting", "the setting that names the file, such as `peer-cert-file`"),
    ("success", "`true` or `false`"),
    ("To", "the receiving peer's member id"),
    ("type", "`unary` or `stream`"),
];

/// Metrics that have series only with TLS, queued requests or stalled clients, and their labels.
const CONDITIONAL_LABELS: [(&str, &str); 6] = [
    ("kvraft_certificate_expiring", "setting"),
    ("kvraft_certificate_expiry_timestamp_seconds", "setting"),
    ("kvraft_client_queued_requests", "client"),
    ("kvraft_prefix_queued_requests", "prefix"),
    ("kvraft_stalled_client_bytes", "client"),
    ("kvraft_stalled_client_bytes", "connection"),
];

#[derive(Default)]
struct Metric {
    help: String,
    kind: String,
    /// `None` until a series has been seen.
    labels: Option<BTreeSet<String>>,
}

/// Adds the metrics and labels of one `/metrics` page.
fn collect_metrics(page: &str, metrics: &mut BTreeMap<String, Metric>) {
    for family in page.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let metric = metrics.entry(name.to_owned()).or_default();
        metric.help = help.to_owned();
        metric.kind = lines.next().unwrap().rsplit(' ').next().unwrap().to_owned();
        for series in lines.filter(|line| line.starts_with(name)) {
            let pairs = series.split(['{', ',']).skip(1).filter_map(|pair| pair.split_once('='));
            let names = pairs.map(|(label, _)| label.to_owned()).filter(|label| label != "le");
            metric.labels.get_or_insert_default().extend(names);
        }
    }
}

/// Scrapes a cluster until every metric has had a series. Some have one only with a peer, on the
/// leader, or with a quota.
fn scrape_cluster() -> BTreeMap<String, Metric> {
    let mut nodes = nodes("metric-reference", 2);
    found(&mut nodes, &["--set", "metrics=extensive"]);
    nodes[0].wait(&["quota", "set", "k", "1MiB"], |_| true);
    let mut metrics = BTreeMap::new();
    for (name, label) in CONDITIONAL_LABELS {
        let metric: &mut Metric = metrics.entry(name.to_owned()).or_default();
        metric.labels.get_or_insert_default().insert(label.to_owned());
    }
    nodes[0].wait_for(|| {
        for node in &nodes {
            let page = fetch_metrics(&node.client).map_err(|error| error.to_string())?;
            collect_metrics(&page, &mut metrics);
        }
        let empty = metrics.iter().find(|(_, it)| it.labels.is_none() || it.help.is_empty());
        empty.map_or(Ok(()), |(name, _)| Err(format!("{name} has no series")))
    });
    metrics
}

#[test]
fn metric_reference_matches_server() {
    let mut page = "# Metrics\n\n\
        Generated from `/metrics`, which also describes each of [etcd's metrics](#etcds-metrics).\n\
        [Labels](#labels) are in braces.\n\n\
        ## kvraft's own metrics\n\n\
        | metric | type | meaning |\n|---|---|---|\n"
        .to_owned();
    let mut used = BTreeSet::new();
    let mut etcd_metrics = BTreeMap::<String, Vec<String>>::new();
    for (name, Metric { help, kind, labels }) in scrape_cluster() {
        let labels = Vec::from_iter(labels.unwrap());
        let cell = if labels.is_empty() {
            format!("`{name}`")
        } else {
            format!("`{name}{{{}}}`", labels.join(","))
        };
        if name.starts_with("kvraft_") {
            page.push_str(&format!("| {cell} | {kind} | {help} |\n"));
        } else {
            etcd_metrics.entry(kind).or_default().push(cell);
        }
        used.extend(labels);
    }
    assert_eq!(used, LABELS.map(|(label, _)| label.to_owned()).into(), "update `LABELS`");
    page.push_str(
        "\n## etcd's metrics\n\n\
         `grpc_server_handling_seconds` requires `metrics = \"extensive\"`.\n",
    );
    for (kind, cells) in etcd_metrics {
        page.push_str(&format!("\n### Type {kind}\n\n{}\n", cells.join(",\n")));
    }
    page.push_str(
        "\n## Continuous backups\n\n\
         `kvraft backup --continuous` serves these at `--listen-metrics`.\n\n\
         | metric | type | meaning |\n|---|---|---|\n",
    );
    let mut backup = BTreeMap::new();
    collect_metrics(&kvraft_migrate::continuous::Metrics::default().encode(), &mut backup);
    page.extend(
        backup.iter().map(|(name, it)| format!("| `{name}` | {} | {} |\n", it.kind, it.help)),
    );
    page.push_str(
        "\n## Labels\n\n\
         Member ids are hexadecimal, and the buckets of a histogram also have the label `le`.\n\n\
         | label | value |\n|---|---|\n",
    );
    page.extend(LABELS.map(|(label, meaning)| format!("| `{label}` | {meaning} |\n")));
    assert_page("metrics.md", &page);
}
