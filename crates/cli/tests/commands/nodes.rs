//! Servers and other processes, which do not outlive their test.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
};

pub(crate) use kvraft_wait::TEST_TIME_MAX;
use kvraft_wait::retry;

pub(crate) const KVRAFT: &str = env!("CARGO_BIN_EXE_kvraft");

/// A process that does not outlive its test.
pub(crate) struct Running(pub(crate) Child);

impl Running {
    pub(crate) fn start(command: &mut Command, log: &Path) -> Self {
        let log = fs::File::create(log).unwrap();
        let command = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Self(command.spawn().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Sends the signal `name` to `process` only, not to its process group.
pub(crate) fn signal(process: &Child, name: &str) {
    let pid = process.id().to_string();
    assert!(Command::new("kill").args(["-s", name, &pid]).status().unwrap().success());
}

/// A server's name, directory and addresses, and its process while running.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) data: PathBuf,
    pub(crate) client: String,
    pub(crate) peer: String,
    running: Option<Running>,
}

impl Node {
    pub(crate) fn start(&mut self, more: &[&str]) {
        let mut command = Command::new(KVRAFT);
        command.args(["server", "--name", &self.name, "--data-dir", text(&self.data)]);
        command.args(["--listen-client", &self.client, "--listen-peer", &self.peer]).args(more);
        self.running = Some(Running::start(&mut command, &self.data.with_extension("log")));
    }

    pub(crate) fn signal(&self, name: &str) {
        signal(&self.running.as_ref().unwrap().0, name);
    }

    pub(crate) fn kill(&mut self) {
        self.running = None;
    }

    /// Runs `kvraft` against this server.
    pub(crate) fn execute(&self, arguments: &[&str]) -> Output {
        run(&[arguments, &["--endpoints", &self.client]].concat())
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

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.data.with_extension("log")).unwrap()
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
        retry(TEST_TIME_MAX, attempt)
            .unwrap_or_else(|error| panic!("{error}\nlog:\n{}", self.log()))
    }
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

pub(crate) fn run(arguments: &[&str]) -> Output {
    Command::new(KVRAFT).args(arguments).stdin(Stdio::null()).output().unwrap()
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

/// Creates an empty directory for a test.
pub(crate) fn folder(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    drop(fs::remove_dir_all(&path));
    fs::create_dir_all(&path).unwrap();
    path
}

/// Prepares `count` nodes in an empty directory, with unique ports.
pub(crate) fn nodes(name: &str, count: usize) -> Vec<Node> {
    let root = folder(name);
    let first = usize::from(kvraft_ports::free_ports(u16::try_from(2 * count).unwrap()).unwrap());
    let address = |at: usize| format!("127.0.0.1:{}", first + at);
    let node = |at: usize| {
        let name = format!("s{at}");
        let data = root.join(&name);
        Node { name, data, client: address(2 * at), peer: address(2 * at + 1), running: None }
    };
    (0..count).map(node).collect()
}

/// Returns the `--initial-cluster` value for these nodes.
pub(crate) fn first_members(nodes: &[Node]) -> String {
    let member = |node: &Node| format!("{}={}", node.name, node.peer);
    nodes.iter().map(member).collect::<Vec<_>>().join(",")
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
