//! Runs the same checked load on kvraft and etcd under a table of conditions, for
//! `cargo xtask conditions`. It is a separate program, so that `xtask` needs no async runtime.
//!
//! Each run of each system is a child process in new user, network and mount namespaces.
//!
//! Invariants:
//! - a row whose condition had no effect fails;
//! - the host's network, mounts and resolver stay unchanged;
//! - no server or data directory outlives this process.

mod cluster;
mod cpu;
mod effects;
mod names;
mod report;
mod space;
mod table;
mod trial;
mod workload;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Parser, ValueEnum};
use futures::{StreamExt as _, stream};
use kvraft_chaos::ServerProgram;
use kvraft_launcher::Janitor;
use tokio::process::Command;

use crate::{
    report::{Figures, HEADER, Run, verdict},
    table::{ROWS, Row},
};

/// The arguments of `unshare`. The user namespace makes root unnecessary.
const NAMESPACES: [&str; 3] = ["--map-root-user", "--net", "--mount"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum System {
    Kvraft,
    Etcd,
}

#[derive(Parser)]
enum Job {
    /// Run rows, and print their table
    Table(Options),
    /// Run one system once, in the current namespaces, and print its figures as JSON
    Trial { row: String, system: System, program: PathBuf, directory: PathBuf },
}

#[derive(clap::Args)]
struct Options {
    #[arg(long)]
    kvraft: PathBuf,
    #[arg(long)]
    etcd: PathBuf,
    /// The directory for data, logs and the table
    #[arg(long)]
    out: PathBuf,
    /// The number of rows that run at once
    #[arg(long)]
    jobs: std::num::NonZeroUsize,
    /// Keep the logs of clean runs too
    #[arg(long)]
    keep_logs: bool,
    /// Run only the rows whose name contains one of these
    filters: Vec<String>,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    match Job::parse() {
        Job::Table(options) => run_table(&options).await,
        Job::Trial { row, system, program, directory } => {
            let row = ROWS.iter().find(|it| it.name() == row).context("unknown row")?;
            let figures = trial::trial(*row, system, &program, &directory).await?;
            println!("{}", serde_json::to_string_pretty(&figures)?);
            Ok(())
        }
    }
}

async fn run_table(options: &Options) -> Result<()> {
    let rows = select(&options.filters)?;
    cluster::run(std::process::Command::new("unshare").args(NAMESPACES).arg("true"))
        .context("cannot create namespaces: allow user namespaces, or run as root")?;
    for (program, name) in [(&options.kvraft, "kvraft"), (&options.etcd, "etcd")] {
        let version = ServerProgram::detect(program).await?.version().to_owned();
        ensure!(version.starts_with(name), "--{name} names {version}");
        eprintln!("{version}: {}", program.display());
    }
    let results = stream::iter(rows.iter().enumerate()).map(async |(index, row)| {
        let (line, failure) = run_row(*row, options).await;
        eprintln!("{line}");
        (index, line, failure.map(|failure| format!("{}: {failure}", row.name())))
    });
    let mut results: Vec<_> = results.buffer_unordered(options.jobs.get()).collect().await;
    results.sort();
    let lines: String = results.iter().map(|(_, line, _)| format!("{line}\n")).collect();
    let table = format!("Each cell is kvraft / etcd.\n\n{HEADER}\n{lines}");
    print!("\n{table}");
    fs::write(options.out.join("table.md"), table)?;
    let failures: Vec<_> = results.into_iter().filter_map(|(_, _, failure)| failure).collect();
    let (count, out) = (failures.len(), options.out.display());
    ensure!(count == 0, "{count} rows failed; their logs are in {out}\n{}", failures.join("\n"));
    Ok(())
}

fn select(filters: &[String]) -> Result<Vec<Row>> {
    let names: Vec<_> = ROWS.iter().map(|row| row.name()).collect();
    for filter in filters {
        let is_known = names.iter().any(|name| name.contains(filter));
        ensure!(is_known, "no row matches {filter}; the rows are:\n{}", names.join("\n"));
    }
    let is_selected =
        |row: &Row| filters.is_empty() || filters.iter().any(|filter| row.name().contains(filter));
    Ok(ROWS.iter().copied().filter(is_selected).collect())
}

/// Returns a row's line in the table, which shows its last run, and the cause if it failed.
async fn run_row(row: Row, options: &Options) -> (String, Option<String>) {
    match repeat(row, options).await {
        Ok((run, Ok(()))) => (run.line(&row.name(), "ok"), None),
        Ok((run, Err(failure))) => (run.line(&row.name(), "FAILED"), Some(failure)),
        Err(error) => {
            let line = format!("| `{}` | | | | | | | | INVALID |", row.name());
            (line, Some(format!("{error:#}")))
        }
    }
}

/// Runs both systems side by side, so that they see the same noise, until there is a verdict.
async fn repeat(row: Row, options: &Options) -> Result<(Run, Result<(), String>)> {
    let (root, mut runs) = (options.out.join(row.name()), Vec::new());
    if root.exists() {
        fs::remove_dir_all(&root)?;
    }
    loop {
        let directory = root.join(format!("run-{}", runs.len() + 1));
        let (kvraft, etcd) = tokio::join!(
            spawn_trial(row, "kvraft", &options.kvraft, &directory),
            spawn_trial(row, "etcd", &options.etcd, &directory)
        );
        let run = Run { kvraft: kvraft.context("kvraft")?, etcd: etcd.context("etcd")? };
        if run.is_clean() && !options.keep_logs {
            fs::remove_dir_all(if runs.is_empty() { &root } else { &directory })?;
        }
        runs.push(run.clone());
        if let Some(verdict) = verdict(&runs) {
            return Ok((run, verdict));
        }
    }
}

async fn spawn_trial(row: Row, system: &str, program: &Path, parent: &Path) -> Result<Figures> {
    let directory = std::path::absolute(parent.join(system))?;
    let data = directory.join("data");
    fs::create_dir_all(&data).with_context(|| format!("cannot create {}", data.display()))?;
    let janitor = Janitor::start(Some(&data))?;
    let mut command = Command::new("unshare");
    command.args(NAMESPACES).arg(std::env::current_exe()?).args(["trial", &row.name(), system]);
    command.arg(fs::canonicalize(program)?).arg(&directory);
    // Variables such as `HTTP_PROXY` and `RES_OPTIONS` would change how members connect.
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.process_group(0).spawn()?;
    let group = child.id().context("the trial has no process id")?;
    janitor.adopt(group);
    let output = child.wait_with_output().await?;
    janitor.kill(group);
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(anyhow!("{}", error.split_whitespace().collect::<Vec<_>>().join(" ")));
    }
    fs::write(directory.join("figures.json"), &output.stdout)?;
    Ok(serde_json::from_slice(&output.stdout)?)
}
