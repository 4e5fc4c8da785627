//! Servers and other processes, which do not outlive their test.

use std::{
    io::Write as _,
    path::Path,
    process::{Child, Command, Output, Stdio},
};

use kvraft_client::{Builder, Client};
use kvraft_harness::deref_to_field;
use kvraft_http::{Request, Response};
use kvraft_launcher::{Guard, Log, Member, Program};
pub(crate) use kvraft_wait::TEST_TIME_MAX;
use serde_json::Value;

pub(crate) use crate::evidence::folder;

pub(crate) const KVRAFT: &str = env!("CARGO_BIN_EXE_kvraft");

/// Starts a process that does not outlive its test, and appends its output to `log`.
pub(crate) fn spawn(command: &mut Command, log: &Path) -> Guard {
    Guard::logged(command, Log::new(log).open().unwrap()).unwrap()
}

/// Sends the signal `name` to `process` only, not to its process group.
pub(crate) fn signal(process: &Child, name: &str) {
    kvraft_launcher::signal(process.id(), name).unwrap();
}

/// A member of the launcher, with helpers that run commands against it.
pub(crate) struct Node {
    member: Member,
}

deref_to_field!(Node, member: Member);

impl Node {
    pub(crate) fn start(&mut self, more: &[&str]) {
        self.member.start(more).unwrap();
    }

    pub(crate) fn signal(&self, name: &str) {
        self.process().unwrap().signal(name).unwrap();
    }

    pub(crate) fn connect(&self) -> Client {
        client_builder(&self.client).build().unwrap()
    }

    /// Runs `kvraft` against this server.
    pub(crate) fn execute(&self, arguments: &[&str]) -> Output {
        run(&[arguments, &["--endpoints", &self.client]].concat())
    }

    pub(crate) fn execute_with_input(&self, arguments: &[&str], input: impl AsRef<[u8]>) -> Output {
        run_with_input(&[arguments, &["--endpoints", &self.client]].concat(), input.as_ref())
    }

    /// Retries a command until it succeeds and its output satisfies `until`.
    pub(crate) fn wait(&self, arguments: &[&str], until: impl Fn(&str) -> bool) -> String {
        self.wait_for(|| {
            let output = self.execute(arguments);
            let printed = String::from_utf8(output.stdout).unwrap();
            if output.status.success() && until(&printed) {
                return Ok(printed);
            }
            let errors = String::from_utf8_lossy(&output.stderr);
            Err(format!("{arguments:?}: {printed} {errors}"))
        })
    }

    pub(crate) fn put(&self, key: &str, value: &str) {
        self.wait(&["put", key, value], |output| output == "OK\n");
    }

    /// Waits until this server reports its status, and returns it with etcdctl's JSON keys.
    pub(crate) fn status(&self) -> Value {
        let printed = self.wait(&["status", "-w", "json"], |_| true);
        serde_json::from_str::<Value>(&printed).unwrap()[0]["Status"].take()
    }

    /// Sends `METHOD PATH [BODY]` to the client port.
    pub(crate) fn request(&self, text: &str) -> Response {
        let end = text.match_indices(' ').nth(1).map_or(text.len(), |(at, _)| at);
        let (line, body) = text.split_at(end);
        Request::new(&self.client, line, body.trim_start()).send_blocking().unwrap()
    }

    pub(crate) fn log(&self) -> String {
        self.log.read()
    }

    /// Waits until the text that `read` returns contains `expected`.
    pub(crate) fn wait_for_text(&self, expected: &str, mut read: impl FnMut() -> String) -> String {
        self.wait_for(|| match read() {
            text if text.contains(expected) => Ok(text),
            text => Err(format!("{expected:?} is not in {text}")),
        })
    }

    /// Retries `attempt` until it succeeds.
    pub(crate) fn wait_for<T>(&self, attempt: impl FnMut() -> Result<T, String>) -> T {
        crate::evidence::wait_for(&self.log, attempt)
    }
}

/// Prepares a client whose requests do not time out on a busy machine.
pub(crate) fn client_builder(endpoint: &str) -> Builder {
    Client::builder().endpoints([endpoint]).request_timeout(TEST_TIME_MAX)
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub(crate) fn run(arguments: &[&str]) -> Output {
    Command::new(KVRAFT).args(arguments).stdin(Stdio::null()).output().unwrap()
}

pub(crate) fn run_with_input(arguments: &[&str], input: &[u8]) -> Output {
    let mut command = Command::new(KVRAFT);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    // The command may exit without reading its input.
    drop(child.stdin.take().unwrap().write_all(input));
    child.wait_with_output().unwrap()
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Runtime::new().unwrap().block_on(future)
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) fn combined(output: &Output) -> String {
    stdout(output) + &stderr(output)
}

/// Asserts that a command succeeded, and returns its stdout.
#[track_caller]
pub(crate) fn success(output: &Output) -> String {
    assert!(output.status.success(), "{}", combined(output));
    stdout(output)
}

/// Asserts that a command succeeded, and that its combined output contains all of `texts`.
#[track_caller]
pub(crate) fn assert_succeeds(output: &Output, texts: &[&str]) {
    let all = success(output) + &stderr(output);
    assert!(texts.iter().all(|text| all.contains(text)), "expected {texts:?} in {all}");
}

/// Asserts that a command failed, and that its combined output contains all of `texts`.
#[track_caller]
pub(crate) fn assert_fails(output: &Output, texts: &[&str]) {
    let all = combined(output);
    assert!(!output.status.success(), "the command succeeded: {all}");
    assert!(texts.iter().all(|text| all.contains(text)), "expected {texts:?} in {all}");
}

/// Prepares `count` nodes in an empty directory, with unique ports.
pub(crate) fn nodes(name: &str, count: usize) -> Vec<Node> {
    let names = (0..count).map(|at| format!("s{at}"));
    let first = kvraft_ports::free_ports(u16::try_from(2 * count).unwrap()).unwrap();
    let program = Program::Kvraft(KVRAFT.into());
    let members = kvraft_launcher::members(&program, &folder(name), names, first).unwrap();
    members.into_iter().map(|member| Node { member }).collect()
}

/// Returns the `--initial-cluster` value for these nodes.
pub(crate) fn first_members(nodes: &[Node]) -> String {
    nodes[0].program.initial_cluster(nodes.iter().map(|node| &node.member))
}

/// Starts the nodes as a new cluster.
pub(crate) fn found(nodes: &mut [Node], more: &[&str]) {
    let members = first_members(nodes);
    let first = ["--initial-cluster-token", "t", "--initial-cluster", &members];
    for node in nodes {
        node.start(&[&first, more].concat());
    }
}

/// Starts a new cluster, and waits until it has stored the key `first`.
pub(crate) fn cluster(name: &str, count: usize) -> Vec<Node> {
    let mut nodes = nodes(name, count);
    found(&mut nodes, &[]);
    nodes[0].put("first", "1");
    nodes
}

/// Starts a [`cluster`] of one server, and connects to it.
pub(crate) fn server_with_client(name: &str) -> (Node, Client) {
    let node = cluster(name, 1).remove(0);
    let client = node.connect();
    (node, client)
}
