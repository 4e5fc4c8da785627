//! The processes of the folder `samples`, started with the commands of the manual on free ports.

use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use kvraft_launcher::Guard;
use kvraft_wait::{TEST_TIME_MAX, retry};

use crate::{
    nodes::{KVRAFT, folder, success},
    shell::{code_blocks, repository_path},
};

pub(crate) const PAGE: &str = "docs/getting-started/coordinator.md";

/// A copy of the samples, and the processes that run on it, by names such as `server 1`.
pub(crate) struct System {
    root: PathBuf,
    base_port: u16,
    server_count: u16,
    processes: BTreeMap<String, Guard>,
}

impl System {
    pub(crate) fn new(name: &str, server_count: u16) -> Self {
        let root = folder(name);
        let first_port = kvraft_ports::free_ports(3 + 2 * server_count).unwrap();
        fs::create_dir(root.join("samples")).unwrap();
        for entry in fs::read_dir(repository_path("samples")).unwrap() {
            let entry = entry.unwrap();
            let mut text = fs::read_to_string(entry.path()).unwrap();
            for (port, fixed) in (first_port..).zip([":23000", ":23002", ":23009"]) {
                text = text.replace(fixed, &format!(":{port}"));
            }
            let text = text.replace("num-servers = 5", &format!("num-servers = {server_count}"));
            fs::write(root.join("samples").join(entry.file_name()), text).unwrap();
        }
        Self { root, base_port: first_port + 3, server_count, processes: BTreeMap::new() }
    }

    /// Lengthens the timers, so that only closed connections and the coordinator cause elections,
    /// however busy the machine is.
    pub(crate) fn without_timeouts(self) -> Self {
        self.append("server.toml", "heartbeat-interval = '1s'\nelection-timeout = '5m'\n");
        self.append("coord.toml", "lost-msgs-thresh = 300\n");
        self
    }

    fn append(&self, name: &str, lines: &str) {
        let path = self.root.join("samples").join(name);
        fs::write(&path, fs::read_to_string(&path).unwrap() + lines).unwrap();
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn tracing_server(&self) -> String {
        format!("127.0.0.1:{}", self.base_port - 3)
    }

    /// The address at which the coordinator serves clients.
    pub(crate) fn coordinator(&self) -> String {
        format!("127.0.0.1:{}", self.base_port - 1)
    }

    pub(crate) fn servers(&self) -> Vec<String> {
        (1..=self.server_count).map(|number| format!("server {number}")).collect()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(KVRAFT);
        command.args(line.split_whitespace()).current_dir(&self.root).env_clear();
        command
    }

    /// Runs `kvraft` with the words of `line`, and returns its output.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        success(&self.command(line).stdin(Stdio::null()).output().unwrap())
    }

    /// Starts a process. Its output replaces that of its last start.
    pub(crate) fn start(&mut self, name: &str) {
        let line = format!("{name} --config-dir samples");
        let unnumbered = line.replace(|c: char| c.is_ascii_digit(), "1");
        assert!(code_blocks(PAGE, "sh")[0].contains(&format!("kvraft {unnumbered}\n")), "{line}");
        let mut command = self.command(&line);
        if name.starts_with("server") {
            command.args(["--base-port", &self.base_port.to_string()]);
        }
        self.spawn(name, command);
    }

    /// Starts `kvraft` with the words of `line`, as a process of that name.
    pub(crate) fn start_command(&mut self, line: &str) {
        self.spawn(line, self.command(line));
    }

    fn spawn(&mut self, name: &str, mut command: Command) {
        let output = |stream| fs::File::create(self.root.join(format!("{name}.{stream}"))).unwrap();
        command.stdin(Stdio::piped()).stdout(output("out")).stderr(output("err"));
        self.processes.insert(name.to_owned(), Guard::spawn(&mut command).unwrap());
    }

    /// Starts all but the client, and waits for a leader.
    pub(crate) fn start_all(&mut self) {
        self.start("tracing-server");
        self.wait_for("tracing-server", "tracing server on");
        self.start("coord");
        self.wait_for("coord", "coordinator for servers");
        for server in self.servers() {
            self.start(&server);
        }
        self.wait_for("coord", "New leader");
    }

    pub(crate) fn is_running(&self, name: &str) -> bool {
        self.processes.contains_key(name)
    }

    /// Ends a process with a signal. Any but `KILL` must make it exit with 0.
    #[track_caller]
    pub(crate) fn stop(&mut self, name: &str, signal: &str) {
        let mut process = self.processes.remove(name).unwrap();
        process.signal(signal).unwrap();
        let status = process.wait_for_end(TEST_TIME_MAX).unwrap();
        let is_expected = if signal == "KILL" { status.code().is_none() } else { status.success() };
        assert!(is_expected, "{name}: {status}\n{}", self.stderr(name));
    }

    /// Types at a client's prompt.
    pub(crate) fn send(&mut self, client: &str, lines: &str) {
        let stdin = self.processes.get_mut(client).unwrap().child.stdin.as_mut().unwrap();
        stdin.write_all(lines.as_bytes()).unwrap();
    }

    /// Ends a client's input, and returns all its results.
    #[track_caller]
    pub(crate) fn finish(&mut self, client: &str) -> String {
        let mut process = self.processes.remove(client).unwrap();
        drop(process.child.stdin.take());
        let status = process.wait_for_end(TEST_TIME_MAX).unwrap();
        assert!(status.success(), "{client}: {status}\n{}", self.stderr(client));
        self.stdout(client)
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.root.join(file)).unwrap()
    }

    pub(crate) fn stdout(&self, name: &str) -> String {
        self.read(&format!("{name}.out"))
    }

    pub(crate) fn stderr(&self, name: &str) -> String {
        self.read(&format!("{name}.err"))
    }

    /// Waits until a process has printed `expected`.
    #[track_caller]
    pub(crate) fn wait_for(&self, name: &str, expected: &str) {
        let printed = retry(TEST_TIME_MAX, || {
            let all = self.stdout(name) + &self.stderr(name);
            if all.contains(expected) { Ok(()) } else { Err(all) }
        });
        printed.unwrap_or_else(|all| panic!("{name} did not print {expected:?}:\n{all}"));
    }

    /// The entries of a server's log, such as `Term=1, Entry=Put(k,v)`.
    pub(crate) fn entries(&self, server: &str) -> Vec<String> {
        let directory = server.replace("server ", "kvraft-data-");
        entries_in(&self.run(&format!("log {directory}")))
    }

    /// Waits until the running servers have the same log, and returns it.
    #[track_caller]
    pub(crate) fn common_log(&self) -> Vec<String> {
        let running: Vec<String> =
            self.servers().into_iter().filter(|server| self.is_running(server)).collect();
        let common = retry(TEST_TIME_MAX, || {
            let mut logs: Vec<_> = running.iter().map(|server| self.entries(server)).collect();
            logs.dedup();
            if logs.len() == 1 { Ok(logs.remove(0)) } else { Err(logs) }
        });
        common.unwrap_or_else(|logs| panic!("the logs differ: {logs:#?}"))
    }
}

/// Strips the indexes and sessions from the output of `kvraft log`, and applies its truncations.
pub(crate) fn entries_in(log: &str) -> Vec<String> {
    let mut entries = Vec::new();
    for line in log.lines().filter(|line| line.contains(". Term=")) {
        let (index, rest) = line.split_once(". ").unwrap();
        entries.truncate(index.parse::<usize>().unwrap() - 1);
        let entry = rest.split(" session=").next().unwrap();
        entries.push(entry.replace(&format!(" Index={index},"), ""));
    }
    entries
}
