//! Records the inputs of the Playwright tests in `tests/browser/`, then lints and runs them.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use kvraft_ports::{free_address, free_ports};
use kvraft_trace::run::runs_of;

use crate::cluster::{Cluster, WAIT_TIME_MAX};
use crate::conformance::Go;
use crate::processes::Guard;
use crate::run::{build_debug, npm, output, run, wait_for};

pub(crate) const TOOLS: &[&str] = &["chromium", "etcdctl", "go", "npm", "openssl"];

/// Runs the tests against `binary`. `arguments` are passed to Playwright.
pub(crate) fn browser_tests(root: &Path, binary: &Path, arguments: &[&str]) -> Result<()> {
    // The tests use this path regardless of `CARGO_TARGET_DIR`.
    let inputs = root.join("target/browser-tests");
    fs::create_dir_all(&inputs)?;
    record_simulation(binary, &inputs)?;
    record_servers(binary, &inputs)?;
    let mut tests = playwright(root, binary)?;
    run(&mut npm(&root.join("tests/browser"), "run --silent lint"))?;
    tests.env("ETCD", Go::find(root)?.etcd()?);
    run(tests.args(arguments).env("KVRAFT_BASE_PORT", free_ports(6)?.to_string()))
}

/// Runs the tests that write the images of the README and the manual.
pub(crate) fn screenshots(root: &Path, binary: Option<PathBuf>) -> Result<()> {
    let binary = binary.map_or_else(|| build_debug(root), Ok)?;
    let mut tests = playwright(root, &binary)?;
    tests.args(["--grep=@image", "--workers=1"]).env("KVRAFT_IMAGES", root.join("docs/images"));
    run(tests.env("KVRAFT_BASE_PORT", free_ports(6)?.to_string()))
}

/// Installs the tests' packages, and returns the command that runs them against `binary`.
pub(crate) fn playwright(root: &Path, binary: &Path) -> Result<Command> {
    let tests = root.join("tests/browser");
    run(&mut npm(&tests, "ci --no-audit --no-fund --loglevel=error"))?;
    let mut command = npm(&tests, "run --silent test --");
    command.env("KVRAFT", binary.canonicalize()?);
    Ok(command)
}

/// Writes the page of a run with faults and elections, and the same run as JSON. The tests compare
/// the viewer's decoder with ours.
fn record_simulation(binary: &Path, inputs: &Path) -> Result<()> {
    let page = inputs.join("recorded.html");
    let arguments = "sim --seed 9 -n 5 --ops-max 30 --html".split(' ');
    output(Command::new(binary).args(arguments).arg(&page))?;
    let run = runs_of(&fs::read_to_string(&page)?)?.pop().context("the page has no run")?;
    Ok(fs::write(page.with_extension("json"), serde_json::to_vec(&run)?)?)
}

/// Runs three real servers and a client, and writes their trace and the page of their replay.
fn record_servers(binary: &Path, inputs: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let listen = free_address().to_string();
    let mut command = Command::new(binary);
    command.args(["tracing-server", "--listen", &listen, "--output-file"]);
    let recorded = folder.path().join("trace.log");
    command.arg(&recorded).arg("--shiviz-output-file").arg(folder.path().join("shiviz.log"));
    let mut tracing = Guard::quiet(&mut command)?;
    wait_for("the tracing server", WAIT_TIME_MAX, || Ok(TcpStream::connect(&listen)?))?;
    let setting = format!("tracing-server={listen}");
    let mut cluster = Cluster::start(binary, folder.path(), 0, &["--set", &setting])?;
    for number in 0..10 {
        cluster.etcdctl(&["put", &format!("key{number}"), "value"])?;
    }
    let input = folder.path().join("input");
    fs::write(&input, "put fruit apple\n")?;
    let mut client = Command::new(binary);
    client.args(["client", "--endpoints", &cluster.endpoints(), "--tracing-server", &listen]);
    output(client.stdin(File::open(&input)?))?;
    cluster.stop()?;
    tracing.stop("INT", WAIT_TIME_MAX)?;
    let data = cluster.servers.iter().map(|server| folder.path().join(&server.name));
    let page = inputs.join("replayed.html");
    output(Command::new(binary).arg("replay").args(data).arg("--html").arg(page))?;
    Ok(fs::copy(recorded, inputs.join("trace_output.log")).map(drop)?)
}
