//! A server keeps serving when its log cannot be written, or when clients open too many
//! connections.

use std::{
    fs::File,
    io::{BufRead as _, BufReader},
    net::TcpStream,
    process::Stdio,
};

use kvraft_client::Client;
use kvraft_launcher::Guard;
use kvraft_wait::until;

use crate::nodes::{Node, nodes};

/// Starts a server whose standard error is `log`.
fn start(name: &str, flags: &[&str], log: impl Into<Stdio>) -> (Guard, Node) {
    let node = nodes(name, 1).remove(0);
    let mut command = node.command();
    command.args(flags).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
    (Guard::spawn(&mut command).unwrap(), node)
}

/// Returns a client, once the server has responded to it.
async fn connect(node: &Node) -> Client {
    let client = node.connect();
    until(async || client.put("first", "1").await.is_ok()).await;
    client
}

/// The server keeps serving when the disk that receives its log output is full.
#[tokio::test]
async fn full_log_does_not_stop_the_server() {
    let full = File::options().write(true).open("/dev/full").unwrap();
    let (_server, node) = start("environment-full", &[], full);
    connect(&node).await.put("k", "v").await.unwrap();
}

/// The server keeps serving after the reader of its standard error has closed the pipe.
#[tokio::test]
async fn closed_log_does_not_stop_the_server() {
    let (mut server, node) = start("environment-closed", &[], Stdio::piped());
    drop(server.child.stderr.take());
    connect(&node).await.put("k", "v").await.unwrap();
}

/// The server keeps serving while its standard error is not read. When reading resumes, it logs
/// that lines were dropped.
#[tokio::test]
async fn unread_log_does_not_stop_the_server() {
    let (mut server, node) = start("environment-unread", &["--log-level", "trace"], Stdio::piped());
    let client = connect(&node).await;
    // Overflow the log buffer: each put logs about 20 KiB.
    for number in 0..300 {
        client.put("k", number.to_string()).await.unwrap();
    }
    let mut log = BufReader::new(server.child.stderr.take().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().contains("could not write them in time")));
}

/// Clients open more connections than the limit of open files allows. The server can still create
/// journal files and serves connected clients; it logs a warning, and accepts others later.
#[tokio::test]
async fn clients_cannot_take_all_open_files() {
    let mut node = nodes("environment-files", 1).remove(0);
    node.wrapper = ["sh", "-c", "ulimit -n 100 && exec \"$@\"", "sh"].map(String::from).into();
    node.start(&["--set", "limits.journal-segment-size=4KiB"]);
    let client = connect(&node).await;
    let many: Vec<_> = (0..130).map(|_| TcpStream::connect(&node.client).unwrap()).collect();
    for _ in 0..20 {
        client.put("k", "v".repeat(4096)).await.unwrap();
    }
    until(async || node.log().contains("open files")).await;
    drop(many);
    connect(&node).await.put("k", "v").await.unwrap();
}
