//! A server keeps serving when its log cannot be written, or when clients open too many
//! connections.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    net::TcpStream,
    process::{Command, Stdio},
};

use kvraft_client::Client;
use kvraft_wait::until;

use crate::nodes::{KVRAFT, Running, TEST_TIME_MAX, folder};

/// A server that does not outlive its test.
pub(crate) struct Server {
    pub(crate) running: Running,
    pub(crate) clients: String,
}

impl Server {
    /// Starts a server. `program` must ultimately run `kvraft server`.
    pub(crate) fn start(name: &str, mut program: Command, log: impl Into<Stdio>) -> Self {
        let port = kvraft_ports::free_ports(2).unwrap();
        let (clients, peers) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{}", port + 1));
        program.args(["--listen-client", &clients, "--listen-peer", &peers, "--data-dir"]);
        program.arg(folder(name).join("data")).stdin(Stdio::null()).stdout(Stdio::null());
        Self { running: Running(program.stderr(log).spawn().unwrap()), clients }
    }

    /// Returns a client, once the server has responded to it.
    async fn client(&self) -> Client {
        let client = Client::builder().endpoints([&self.clients]);
        let client = client.request_timeout(TEST_TIME_MAX).build().unwrap();
        until(async || client.put("first", "1").await.is_ok()).await;
        client
    }
}

fn kvraft_server() -> Command {
    let mut command = Command::new(KVRAFT);
    command.arg("server");
    command
}

/// The server keeps serving when the disk that receives its log output is full.
#[tokio::test]
async fn full_log_does_not_stop_the_server() {
    let full = File::options().write(true).open("/dev/full").unwrap();
    let server = Server::start("environment-full", kvraft_server(), full);
    server.client().await.put("k", "v").await.unwrap();
}

/// The server keeps serving after the reader of its standard error has closed the pipe.
#[tokio::test]
async fn closed_log_does_not_stop_the_server() {
    let mut server = Server::start("environment-closed", kvraft_server(), Stdio::piped());
    drop(server.running.0.stderr.take());
    server.client().await.put("k", "v").await.unwrap();
}

/// The server keeps serving while its standard error is not read. When reading resumes, it logs
/// that lines were dropped.
#[tokio::test]
async fn unread_log_does_not_stop_the_server() {
    let mut command = kvraft_server();
    command.args(["--log-level", "trace"]);
    let mut server = Server::start("environment-unread", command, Stdio::piped());
    let client = server.client().await;
    // Overflow the log buffer: each put logs about 20 KiB.
    for number in 0..300 {
        client.put("k", number.to_string()).await.unwrap();
    }
    let mut log = BufReader::new(server.running.0.stderr.take().unwrap()).lines();
    assert!(log.any(|line| line.unwrap().contains("could not write them in time")));
}

/// Clients open more connections than the limit of open files allows. The server can still create
/// journal files and serves connected clients; it logs a warning, and accepts others later.
#[tokio::test]
async fn clients_cannot_take_all_open_files() {
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -n 100 && exec \"$0\" server \"$@\"", KVRAFT]);
    limited.args(["--set", "limits.journal-segment-size=4KiB"]);
    let log = folder("environment-files-log").join("log");
    let server = Server::start("environment-files", limited, File::create(&log).unwrap());
    let client = server.client().await;
    let many: Vec<_> = (0..130).map(|_| TcpStream::connect(&server.clients).unwrap()).collect();
    for _ in 0..20 {
        client.put("k", "v".repeat(4096)).await.unwrap();
    }
    until(async || fs::read_to_string(&log).unwrap().contains("open files")).await;
    drop(many);
    server.client().await.put("k", "v").await.unwrap();
}
