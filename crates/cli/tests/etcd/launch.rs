//! Runs kvraft under the name `etcd`, in processes that do not outlive their test.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use kvraft_harness::repository_path;
use kvraft_http::Request;
use kvraft_launcher::{Guard, Log};
pub(crate) use kvraft_ports::free_ports;
use kvraft_wait::TEST_TIME_MAX;

use crate::evidence;

/// Creates a test directory with a symlink named `etcd` to the binary.
pub(crate) fn folder(name: &str) -> PathBuf {
    let path = evidence::folder(&format!("etcd-{name}"));
    symlink(env!("CARGO_BIN_EXE_kvraft"), path.join("etcd")).unwrap();
    path
}

/// Reads a file relative to the workspace root.
pub(crate) fn read(path: &str) -> String {
    fs::read_to_string(repository_path(path)).unwrap()
}

/// The command line and complete environment of a process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Launch {
    pub(crate) command: Vec<String>,
    pub(crate) variables: Vec<(String, String)>,
}

impl Launch {
    pub(crate) fn new(line: &str, variables: &[(&str, &str)]) -> Self {
        let variables = variables.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        Self {
            command: line.split_whitespace().map(ToOwned::to_owned).collect(),
            variables: variables.collect(),
        }
    }

    /// Replaces paths and addresses in the command and its environment with those of this test, as
    /// listed in `places`.
    pub(crate) fn at(mut self, places: &[(String, String)]) -> Self {
        let values = self.variables.iter_mut().map(|(_, value)| value);
        for text in self.command.iter_mut().chain(values) {
            *text = replaced(text, places);
        }
        self
    }

    /// Builds the command. Its first word must be `kvraft`, or `etcd` under any path.
    pub(crate) fn to_command(&self, folder: &Path) -> Command {
        let (program, flags) = self.command.split_first().unwrap();
        let mut command = match program.as_str() {
            "kvraft" => Command::new(env!("CARGO_BIN_EXE_kvraft")),
            _ if program.ends_with("etcd") => Command::new(folder.join("etcd")),
            _ => panic!("unknown program {program}"),
        };
        let variables = self.variables.iter().map(|(k, v)| (k, v));
        command.current_dir(folder).args(flags).env_clear().envs(variables).stdin(Stdio::null());
        command
    }

    /// Starts the process with its log in `folder`.
    pub(crate) fn start(&self, folder: &Path, name: &str) -> Process {
        let mut log = Log::new(folder.join(format!("{name}.log")));
        let guard = Guard::logged(&mut self.to_command(folder), log.open().unwrap()).unwrap();
        Process { guard, log }
    }
}

/// Applies the replacements in one pass, without rescanning inserted text.
fn replaced(mut text: &str, places: &[(String, String)]) -> String {
    let mut replaced = String::new();
    while let Some(next) = text.chars().next() {
        let found =
            places.iter().find_map(|(there, here)| Some((text.strip_prefix(&**there)?, here)));
        if let Some((rest, here)) = found {
            replaced.push_str(here);
            text = rest;
        } else {
            replaced.push(next);
            text = &text[next.len_utf8()..];
        }
    }
    replaced
}

pub(crate) struct Process {
    guard: Guard,
    log: Log,
}

impl Process {
    /// Retries `attempt` until it succeeds.
    pub(crate) fn wait_for<T>(&self, attempt: impl FnMut() -> Result<T, String>) -> T {
        evidence::wait_for(&self.log, attempt)
    }

    pub(crate) fn wait_for_log(&self, text: &str) {
        self.wait_for(|| self.log().contains(text).then_some(()).ok_or_else(|| text.to_owned()));
    }

    /// Asserts that the process logs `reason`, and exits with code 1.
    pub(crate) fn assert_fails(mut self, reason: &str) {
        let code = self.guard.wait_for_end(TEST_TIME_MAX).ok().and_then(|status| status.code());
        let log = self.log();
        assert!(code == Some(1) && log.contains(reason), "{code:?}, expected {reason:?}: {log}");
    }

    /// The output of this process, without that of earlier ones of the same name.
    pub(crate) fn log(&self) -> String {
        self.log.read()
    }
}

/// Runs `kvraft` and returns its stdout on success.
pub(crate) fn kvraft(arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvraft"));
    let output = command.args(arguments).stdin(Stdio::null()).output().unwrap();
    let [printed, errors] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    if output.status.success() {
        Ok(printed)
    } else {
        Err(format!("{arguments:?}: {printed}{errors}"))
    }
}

/// Sends a plain HTTP GET and returns the body if the status is 200.
pub(crate) fn get(address: &str, path: &str) -> Result<String, String> {
    let request = Request::new(address, &format!("GET {path}"), "");
    let response = request.send_blocking().map_err(|error| error.to_string())?;
    if response.status == 200 { Ok(response.body) } else { Err(response.to_string()) }
}
