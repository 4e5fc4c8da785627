//! The command and metric references match the program. `UPDATE_EXPECT=1` regenerates them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read as _, Write as _},
    net::TcpStream,
    process::Command,
};

use expect_test::expect_file;

use crate::{
    nodes::{KVRAFT, cluster, folder, found, nodes, success},
    shell::{code_blocks, repository_path, run_script},
};

fn assert_page(name: &str, text: &str) {
    expect_file![repository_path("docs/reference").join(name)].assert_eq(text);
}

/// Returns the help of a command as items: a flag with its description, or any other line.
fn help_items(command: &[&str]) -> Vec<String> {
    // Clear the environment to get reproducible output: the help shows the values of environment
    // variables, and wraps at `COLUMNS`.
    let output = Command::new(KVRAFT).args(command).arg("--help").env_clear().output().unwrap();
    let mut items: Vec<String> = Vec::new();
    let mut is_in_here_document = false;
    for line in success(&output).lines().map(str::trim_end) {
        if line.ends_with("<<'END'") {
            is_in_here_document = true;
        } else if line.trim_start() == "END" {
            is_in_here_document = false;
        }
        // The empty lines of an example's input have a meaning.
        if line.is_empty() && !is_in_here_document {
            continue;
        }
        match items.last_mut() {
            Some(item) if is_flag(item) && line.starts_with("       ") => {
                *item += &format!("\n{line}");
            }
            _ => items.push(line.to_owned()),
        }
    }
    items
}

fn is_flag(item: &str) -> bool {
    item.starts_with("  -") || item.starts_with("      --")
}

/// Flags that many commands have, and that the reference therefore prints once.
struct SharedFlags {
    title: &'static str,
    items: Vec<String>,
}

impl SharedFlags {
    /// Takes them from the help of `kvraft put`.
    fn all() -> [Self; 2] {
        let put = help_items(&["put"]);
        let section = put.iter().skip_while(|item| *item != "Connection:");
        let connection = section.take_while(|item| *item == "Connection:" || is_flag(item));
        let output = put.iter().filter(|item| item.starts_with("  -w, "));
        [
            Self { title: "Connection flags", items: connection.cloned().collect() },
            Self { title: "Output flag", items: output.cloned().collect() },
        ]
    }

    /// Removes these flags from a command's help, if it has all of them with the same descriptions.
    /// Returns a link to their section.
    fn remove_from(&self, items: &mut Vec<String>) -> Option<String> {
        // The layout differs between commands.
        let words = |items: &[String]| items.join(" ").split_whitespace().collect::<String>();
        let start =
            items.windows(self.items.len()).position(|it| words(it) == words(&self.items))?;
        items.drain(start..start + self.items.len());
        let name = self.title.to_lowercase();
        Some(format!("the [{name}](#{})", name.replace(' ', "-")))
    }
}

/// Appends the help of a command and of all its subcommands.
fn append_help(command: &[&str], shared: &[SharedFlags], page: &mut String) {
    let mut items = help_items(command);
    let links: Vec<_> = shared.iter().filter_map(|flags| flags.remove_from(&mut items)).collect();
    items.retain(|item| !item.starts_with("  -h, --help") && !item.starts_with("  -V, --version"));
    if let Some(at) = items.iter().position(|item| item == "Options:")
        && !items.get(at + 1).is_some_and(|next| is_flag(next))
    {
        items.remove(at);
    }
    let title = [&["kvraft"], command].concat().join(" ");
    page.push_str(&format!("\n## {title}\n\n```text\n{}\n```\n", items.join("\n")));
    if !links.is_empty() {
        page.push_str(&format!("\nAlso takes {}.\n", links.join(" and ")));
    }
    let is_heading = |item: &String| item == "Commands:" || item.ends_with(" commands:");
    let groups = items.split(is_heading).skip(1);
    for line in groups.flat_map(|group| group.iter().map_while(|item| item.strip_prefix("  "))) {
        let name = line.split(' ').next().unwrap();
        if !name.is_empty() && name != "help" {
            append_help(&[command, &[name]].concat(), shared, page);
        }
    }
}

#[test]
fn command_reference_matches_help() {
    let mut page = "# Commands\n\n\
        Generated from `kvraft --help`.\n\
        Every command takes `-h` or `--help`, and `--version`. \
        All but `kvraft etcd` also take `-V`.\n\
        The [connection flags](#connection-flags) and the [output flag](#output-flag) are listed \
        once, at the end.\n\
        Times and sizes have [units](configuration.md#units).\n\
        If its output closes, as with `| head`, a command finishes and keeps its exit code.\n\
        Only `watch`, `lease`, `lock`, `elect`, `top`, `client`, `follow` and \
        `backup --continuous` stop there, with 0; `follow --finish` stops with 1.\n"
        .to_owned();
    let shared = SharedFlags::all();
    append_help(&[], &shared, &mut page);
    for SharedFlags { title, items } in shared {
        page.push_str(&format!("\n## {title}\n\n```text\n{}\n```\n", items.join("\n")));
    }
    assert_page("commands.md", &page);
}

#[test]
fn transaction_example_runs() {
    let blocks = code_blocks("docs/reference/commands.md", "text");
    let help = blocks.iter().find(|block| block.contains("kvraft txn <<")).unwrap();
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

pub(crate) fn fetch_metrics(address: &str) -> std::io::Result<String> {
    let mut connection = TcpStream::connect(address)?;
    connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    Ok(response)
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
        Generated from `/metrics`.\n\
        Names that start with `kvraft_` do not exist in etcd.\n\
        `grpc_server_handling_seconds` requires `metrics = \"extensive\"`.\n\n\
        | metric | type | [labels](#labels) | meaning |\n|---|---|---|---|\n"
        .to_owned();
    let mut used = BTreeSet::new();
    for (name, Metric { help, kind, labels }) in scrape_cluster() {
        let labels = labels.unwrap();
        let cell = labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(", ");
        page.push_str(&format!("| `{name}` | {kind} | {cell} | {help} |\n"));
        used.extend(labels);
    }
    assert_eq!(used, LABELS.map(|(label, _)| label.to_owned()).into(), "update `LABELS`");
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
