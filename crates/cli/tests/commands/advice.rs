//! Provokes the situations for which a message advises a procedure, follows the printed text, and
//! ends with a serving cluster.
//!
//! Other procedures are followed in `findings`, `recover`, `damaged_logs`, `lost_records` and
//! `revert`, in the suite `etcd`, by `cargo xtask damage`, and in `tests/conformance/runbooks`.

mod clients;
mod first_start;
mod local_cluster;
mod members;
mod origin;

use anyhow::{Result, ensure};
use kvraft_client::Client;
use tokio::runtime::Runtime;

use crate::{
    nodes::{Node, combined, folder},
    shell::run_script,
};

/// The command in quotes or backticks that begins with `start`.
#[track_caller]
fn quoted<'a>(message: &'a str, start: &str) -> &'a str {
    let command = message.rsplit(['`', '\'']).find(|part| part.starts_with(start));
    command.unwrap_or_else(|| panic!("{start:?} is not advised in {message}"))
}

#[track_caller]
fn assert_advises(message: &str, advice: &str) {
    assert!(message.contains(advice), "{advice:?} is not advised in {message}");
}

/// Pastes a client command into a shell. It must name the cluster of `node`.
#[track_caller]
fn paste(command: &str, node: &Node) {
    assert_advises(command, &node.client);
    run_script(&folder("advice-shell"), command);
}

/// Runs a command without quotes or connection flags against `node`, until it succeeds.
fn run_against(command: &str, node: &Node) {
    let words = command.split(' ').skip(1).chain(["--command-timeout=4m"]);
    node.wait(&Vec::from_iter(words), |_| true);
}

/// Waits until the server exits, and returns the log of its last start.
fn exit_log(node: &mut Node) -> String {
    let ended = node.take_process().unwrap().wait_for_end(kvraft_wait::TEST_TIME_MAX);
    assert!(ended.is_ok(), "the server still runs: {}", node.log());
    node.log()
}

/// Waits for a finding that contains `text`, and returns its lines from there on.
fn finding(node: &Node, text: &str) -> String {
    let printed = node.wait_for_text(text, || combined(&node.execute(&["status", "--check"])));
    let lines = printed.lines().skip_while(|line| !line.contains(text));
    lines.take(3).collect::<Vec<_>>().join("\n")
}

pub(crate) fn next_command(finding: &str) -> &str {
    finding.rsplit_once("next: ").unwrap().1
}

/// Asserts that exactly these servers are the voters, accept writes, and have the key `first`.
fn assert_serving(nodes: &[Node]) {
    let runtime = Runtime::new().unwrap();
    for node in nodes {
        let attempt = || runtime.block_on(check_serving(node, nodes.len()));
        node.wait_for(|| attempt().map_err(|error| format!("{error:#}")));
    }
}

async fn check_serving(node: &Node, voter_count: usize) -> Result<()> {
    let client = Client::builder().endpoints([&node.client]).build()?;
    let members = client.member_list().await?.members;
    ensure!(members.len() == voter_count, "{members:?}");
    ensure!(members.iter().all(|it| !it.is_learner && !it.name.is_empty()), "{members:?}");
    client.put("probe", "1").await?;
    assert_eq!(client.get("first").await?.unwrap().value, "1");
    Ok(())
}
