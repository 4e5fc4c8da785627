//! The command and metric references match the program. `UPDATE_EXPECT=1` regenerates them.

use std::{
    collections::BTreeSet,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::Path,
    process::Command,
};

use expect_test::expect_file;

use crate::nodes::{KVRAFT, found, nodes, success};

fn assert_page(name: &str, text: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    expect_file![root.join("docs/reference").join(name)].assert_eq(text);
}

/// Appends the help of a command and of all its subcommands.
fn append_help(command: &[&str], page: &mut String) {
    // Clear the environment to get reproducible output: the help shows the values of environment
    // variables, and wraps at `COLUMNS`.
    let output = Command::new(KVRAFT).args(command).arg("--help").env_clear().output().unwrap();
    let help = success(&output);
    let lines: Vec<_> = help.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
    let title = [&["kvraft"], command].concat().join(" ");
    page.push_str(&format!("\n## {title}\n\n```text\n{}\n```\n", lines.join("\n")));
    let listed = lines.iter().skip_while(|line| **line != "Commands:").skip(1);
    for line in listed.map_while(|line| line.strip_prefix("  ")) {
        let name = line.split(' ').next().unwrap();
        if !name.is_empty() && name != "help" {
            append_help(&[command, &[name]].concat(), page);
        }
    }
}

#[test]
fn command_reference_matches_help() {
    let mut page = "# Commands\n\nGenerated from `kvraft --help`.\n".to_owned();
    append_help(&[], &mut page);
    assert_page("commands.md", &page);
}

fn fetch_metrics(address: &str) -> std::io::Result<String> {
    let mut connection = TcpStream::connect(address)?;
    connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    connection.read_to_string(&mut response)?;
    Ok(response)
}

#[test]
fn metric_reference_matches_server() {
    let mut nodes = nodes("metric-reference", 1);
    found(&mut nodes, &["--set", "metrics=extensive"]);
    let node = &nodes[0];
    node.wait(&["put", "k", "v"], |_| true);
    let metrics = node.wait_for(|| fetch_metrics(&node.client).map_err(|error| error.to_string()));
    let lines: Vec<_> = metrics.lines().collect();
    let rows = lines.windows(2).filter_map(|pair| {
        let (name, help) = pair[0].strip_prefix("# HELP ")?.split_once(' ')?;
        let kind = pair[1].rsplit(' ').next()?;
        Some(format!("| `{name}` | {kind} | {help} |\n"))
    });
    let rows: String = rows.collect::<BTreeSet<_>>().into_iter().collect();
    let header = "# Metrics\n\n\
        Generated from `/metrics`.\n\
        Names that start with `kvraft_` do not exist in etcd.\n\
        `grpc_server_handling_seconds` requires `metrics = \"extensive\"`.\n\n\
        | metric | type | meaning |\n|---|---|---|\n";
    assert_page("metrics.md", &format!("{header}{rows}"));
}
