//! Builds the programs of `tests/conformance/table`, and has `tests/support/conditions` run them
//! through outages of kvraft and of etcd.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::conditions::build_conditions;
use crate::conformance::{Go, compile_with_jetcd, install_node, install_python};
use crate::run::{build_kvraft, cargo, run, target_folder};

pub(crate) const TOOLS: &[&str] =
    &["go", "ip", "javac", "mvn", "npm", "nsenter", "protoc", "python3", "strace", "unshare"];

const SOURCES: &str = "tests/conformance/table";
const GO_CLIENT: &str = "go.etcd.io/etcd/client/v3";

/// Each Go client, the module in `tests/conformance` that pins its release, and its package.
const GO_CLIENTS: [(&str, &str, &str); 4] = [
    ("go-3.4", "table/go-3.4", "go.etcd.io/etcd/clientv3"),
    ("go-3.5.7", "table/go-3.5.7", GO_CLIENT),
    ("go-3.5", "releases/3.5", GO_CLIENT),
    ("go-3.7", ".", GO_CLIENT),
];

const JETCD_VERSION: &str = "0.8.7";

#[derive(clap::Args, Default)]
pub(crate) struct ClientTableOptions {
    /// Run only these of cut-off, stalled, lost-quorum and split
    scenarios: Vec<String>,
    /// Use this kvraft binary instead of building with the `quick` profile
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Use this etcd binary instead of building it
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
}

/// Prints the table, and leaves the logs and transcripts in `target/client-table`.
pub(crate) fn client_table(root: &Path, options: &ClientTableOptions) -> Result<()> {
    let out = target_folder(root)?.join("client-table");
    fs::create_dir_all(&out)?;
    let programs = out.join("programs.json");
    fs::write(&programs, serde_json::to_vec_pretty(&build_programs(root)?)?)?;
    let etcd = options.etcd.clone().map_or_else(|| Go::find(root)?.etcd(), Ok)?;
    let kvraft = options.binary.clone().map_or_else(|| build_kvraft(root, "quick"), Ok)?;
    let mut command = Command::new(build_conditions(root)?);
    command.arg("clients").arg("--kvraft").arg(kvraft).arg("--etcd").arg(etcd);
    run(command.arg("--programs").arg(programs).arg("--out").arg(out).args(&options.scenarios))
}

/// Runs the table, and lints the one program that no other check covers.
pub(crate) fn check_nightly(root: &Path, kvraft: &Path) -> Result<()> {
    let binary = Some(kvraft.to_owned());
    client_table(root, &ClientTableOptions { binary, ..Default::default() })?;
    run(rust_command(root, "fmt")?.arg("--check"))?;
    run(rust_command(root, "clippy")?.args(["--", "--deny=warnings"]))
}

/// Returns the command line of each client's program.
fn build_programs(root: &Path) -> Result<BTreeMap<&'static str, Vec<PathBuf>>> {
    let sources = root.join(SOURCES);
    let folder = build_folder(root)?;
    fs::create_dir_all(&folder)?;
    let mut programs = BTreeMap::new();

    let go = Go::find(root)?;
    let source = fs::read_to_string(sources.join("go/main.go"))?;
    for (client, module, package) in GO_CLIENTS {
        let copy = folder.join(format!("{client}.go"));
        fs::write(&copy, source.replace(GO_CLIENT, package))?;
        programs.insert(client, vec![go.nested(module).tool(client, &copy.to_string_lossy())?]);
    }

    let java = compile_with_jetcd(root, JETCD_VERSION, &sources.join("Table.java"), &folder)?;
    programs.insert("jetcd", java.into_iter().map(PathBuf::from).collect());
    let python = install_python(root, "python", "python3")?.join("python");
    programs.insert("python", vec![python, sources.join("client.py")]);
    programs.insert("node", vec!["node".into(), install_node(root)?.join("table.js")]);

    // The program starts from the workspace's versions of all libraries.
    fs::copy(root.join("Cargo.lock"), sources.join("rust/Cargo.lock"))?;
    run(&mut rust_command(root, "build")?)?;
    programs.insert("rust", vec![folder.join("rust/debug/kvraft-table-client")]);
    Ok(programs)
}

fn build_folder(root: &Path) -> Result<PathBuf> {
    Ok(target_folder(root)?.join("conformance/table"))
}

fn rust_command(root: &Path, name: &str) -> Result<Command> {
    let mut command = cargo(&root.join(SOURCES).join("rust"));
    command.arg(name).env("CARGO_TARGET_DIR", build_folder(root)?.join("rust"));
    Ok(command)
}
