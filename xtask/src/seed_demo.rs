//! Runs the example of KVRaft (Go) end to end: a tracing server, a coordinator, three servers, and
//! a client that puts and gets twenty keys while the leader is killed.
//!
//! It shows the five programs working together, and leaves their logs and a viewer page.
//!
//! Invariants:
//! - every process listens on free loopback ports, and none outlives the demo;
//! - the output is checked: the clocks, Raft's rules, and the client's results.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvraft_ports::free_ports;

use crate::processes::Guard;
use crate::run::{empty_folder, line, output, run, target_folder, wait_for};

/// How long a step may take on a busy machine.
const WAIT_TIME_MAX: Duration = Duration::from_secs(60);

/// The number of servers, and the number of keys that the client puts and gets.
const SERVER_COUNT: u16 = 3;
const KEY_COUNT: usize = 20;

/// The number of the put after which the leader is killed.
const KILL_AT: usize = 13;

/// Runs the demo and writes its output to `target/seed-demo`.
pub(crate) fn seed_demo(root: &Path, binary: &Path) -> Result<()> {
    let folder = target_folder(root)?.join("seed-demo");
    empty_folder(&folder)?;
    let demo = Demo { binary: binary.to_path_buf(), folder };
    demo.run_processes()?;
    demo.check()?;
    demo.print_files()
}

const TAGS: [&str; 9] = [
    "KvslibStart",
    "KvslibStop",
    "PutResultRecvd",
    "PutCommitted",
    "BecameLeader",
    "NoOpRequest",
    "CoordStart",
    "AllServersJoined",
    "NewClusterView",
];

struct Demo {
    binary: PathBuf,
    folder: PathBuf,
}

impl Demo {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.current_dir(&self.folder).args(arguments);
        command
    }

    /// Starts a program that writes its output to a file.
    fn start(&self, arguments: &[&str], log: &str) -> Result<Guard> {
        let log = File::create(self.folder.join(log))?;
        let mut command = self.command(arguments);
        println!("$ {}", line(&command));
        Guard::logged(&mut command, log)
    }

    fn run_processes(&self) -> Result<()> {
        let first = free_ports(3 + 2 * SERVER_COUNT)?;
        let address = |offset: u16| format!("127.0.0.1:{}", first + offset);
        let tracing = address(0);
        let for_servers = address(1);
        let for_clients = address(2);
        let mut tracing_server =
            self.start(&["tracing-server", "--listen", &tracing], "tracing.txt")?;
        let count = SERVER_COUNT.to_string();
        let arguments = ["coord", "--servers", &count, "--tracing-server", &tracing];
        let listen = ["--listen-servers", &for_servers, "--listen-clients", &for_clients];
        let mut coordinator = self.start(&[&arguments[..], &listen].concat(), "coord.txt")?;
        let mut servers = Vec::new();
        for server in 0..SERVER_COUNT {
            let client = address(3 + 2 * server);
            let peer = address(4 + 2 * server);
            servers.push(self.server(server, &for_servers, &tracing, [&client, &peer])?);
        }
        let addresses = (0..SERVER_COUNT).map(|server| address(3 + 2 * server));
        let endpoints = addresses.collect::<Vec<_>>().join(",");
        let port = wait_for("a leader", WAIT_TIME_MAX, || self.leader(&endpoints))?;
        let leader = usize::from((port - first - 3) / 2);
        self.run_client(&for_clients, &tracing, || {
            let killed = servers.remove(leader);
            println!("killing the leader, process {}", killed.pid());
            drop(killed);
        })?;
        // Stop the tracing server last, so that it receives the final records of all others.
        for server in &mut servers {
            server.stop("INT", WAIT_TIME_MAX)?;
        }
        coordinator.stop("INT", WAIT_TIME_MAX)?;
        tracing_server.stop("INT", WAIT_TIME_MAX)
    }

    /// Starts a server with the given coordinator and listen addresses.
    fn server(
        &self,
        server: u16,
        coordinator: &str,
        tracing: &str,
        [client, peer]: [&str; 2],
    ) -> Result<Guard> {
        let data = format!("data-{}", server + 1);
        let traced = format!("tracing-server={tracing}");
        let arguments = ["server", "--coord", coordinator, "--set", &traced, "--data-dir", &data];
        let listen = ["--listen-client", client, "--listen-peer", peer];
        let log = format!("server-{}.txt", server + 1);
        self.start(&[&arguments[..], &listen].concat(), &log)
    }

    /// The port at which the leader serves clients.
    fn leader(&self, endpoints: &str) -> Result<u16> {
        let status = output(&mut self.command(&["status", "--endpoints", endpoints]))?;
        let leads = |line: &&str| line.split(", ").nth(4) == Some("true");
        let line = status.lines().find(leads).context("no server is leader")?;
        let address = line.split(", ").next().context("the status has no address")?;
        let (_, port) = address.rsplit_once(':').context("the address has no port")?;
        Ok(port.parse()?)
    }

    /// Runs a client that waits for all servers, then puts and gets. Calls `kill` partway through.
    fn run_client(&self, coordinator: &str, tracing: &str, mut kill: impl FnMut()) -> Result<()> {
        let mut command = self.command(&["client", "--coord", coordinator, "--wait-for-all"]);
        command.args(["--tracing-server", tracing, "--ch-capacity", "1"]);
        println!("$ {}", line(&command));
        let results = File::create(self.folder.join("client.txt"))?;
        command.stdin(Stdio::piped()).stdout(results.try_clone()?).stderr(results);
        let mut client = Guard::spawn(&mut command)?;
        let mut stdin = client.child.stdin.take().context("stdin is not piped")?;

        for number in 0..KEY_COUNT {
            writeln!(stdin, "put k{number} val{number}\nget k{number}")?;
            if number == KILL_AT {
                let results = self.folder.join("client.txt");
                let enough = 2 * KILL_AT - 2;
                wait_for("half of the results", WAIT_TIME_MAX, || {
                    let count = fs::read_to_string(&results)?.lines().count();
                    ensure!(count >= enough, "{count} results");
                    Ok(())
                })?;
                kill();
            }
        }
        drop(stdin);
        client.wait(WAIT_TIME_MAX).context("the client")
    }

    fn check(&self) -> Result<()> {
        let results = fs::read_to_string(self.folder.join("client.txt"))?;
        for number in 0..KEY_COUNT {
            let put = 2 * number + 1;
            let get = 2 * number + 2;
            for line in [format!("Result: {{{put} OK}}"), format!("Result: {{{get} val{number}}}")]
            {
                ensure!(results.lines().any(|it| it == line), "{line} is missing: {results}");
            }
        }
        for check in ["verify", "check"] {
            print!("{}", output(&mut self.command(&["trace", check, "trace_output.log"]))?);
        }
        let html = ["trace", "convert", "--to", "html", "trace_output.log", "-o", "run.html"];
        run(&mut self.command(&html))?;
        let text = fs::read_to_string(self.folder.join("trace_output.log"))?;
        for tag in TAGS {
            ensure!(text.contains(&format!("\"Tag\":\"{tag}\"")), "no {tag} in the trace");
        }
        Ok(())
    }

    fn print_files(&self) -> Result<()> {
        println!("\noutput in {}:", self.folder.display());
        for (file, what) in [
            ("trace_output.log", "the trace, as JSON lines"),
            ("shiviz_output.log", "the trace, in ShiViz's format"),
            ("run.html", "the trace, as a viewer page"),
            ("client.txt", "the client's results"),
            ("coord.txt", "the coordinator's log"),
            ("server-1.txt", "a server's log"),
        ] {
            let size = fs::metadata(self.folder.join(file))?.len();
            println!("  {file:<18} {what} ({size} bytes)");
        }
        Ok(())
    }
}
