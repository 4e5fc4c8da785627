//! Compares kvraft with etcd under a table of conditions and outages, for `cargo xtask conditions`
//! and `cargo xtask client-table`. It is a separate program, so that `xtask` needs no async
//! runtime.
//!
//! Each run of each system is a child process in new user, network and mount namespaces.
//!
//! Proxies, `strace`, signals and namespaces affect both systems alike, so etcd's results can serve
//! as the threshold. The proxies of slow links terminate TCP, so congestion control is untested.
//! Partitions drop packets instead.
//!
//! Invariants:
//! - a row whose condition or outage had no effect fails;
//! - the host's network, mounts and resolver stay unchanged;
//! - no server or data directory outlives this process.

mod clients;
mod cluster;
mod cpu;
mod effects;
mod isolation;
mod loads;
mod names;
mod network;
mod outages;
mod readiness;
mod report;
mod samples;
mod space;
mod starts;
mod table;
mod trial;
mod workload;

use std::{
    fs,
    io::Write as _,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, ValueEnum};
use kvraft_chaos::ServerProgram;
#[cfg(test)]
use kvraft_features_edge as _;
use kvraft_harness::{isolated, output};
use serde_json::to_string_pretty;

use crate::{
    outages::{OUTAGES, Outage},
    table::{ROWS, Row},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum System {
    Kvraft,
    Etcd,
}

/// The name of a measure, and the values of kvraft and etcd.
type Measurement = (String, [String; 2]);

#[derive(Parser)]
enum Job {
    /// Run rows, and print their tables
    Table(Options),
    /// Run real clients through outages, and print their table
    Clients(clients::Options),
    /// Run one system once, in the current namespaces, and print its figures as JSON
    Trial {
        system: System,
        program: PathBuf,
        directory: PathBuf,
        #[command(subcommand)]
        kind: TrialKind,
    },
}

#[derive(clap::Subcommand)]
enum TrialKind {
    Load { row: String },
    Start { row: String },
    Outage { row: String, prober: PathBuf },
    Clients(clients::Trial),
}

#[derive(clap::Args)]
struct Servers {
    #[arg(long)]
    kvraft: PathBuf,
    #[arg(long)]
    etcd: PathBuf,
}

impl Servers {
    /// Checks that trials can run, and that each program is the system that its flag names.
    async fn check(&self) -> Result<()> {
        output(&mut isolated("true".as_ref()))
            .context("cannot create namespaces: allow user namespaces, or run as root")?;
        for (program, name) in [(&self.kvraft, "kvraft"), (&self.etcd, "etcd")] {
            let version = ServerProgram::detect(program).await?.version().to_owned();
            ensure!(version.starts_with(name), "--{name} names {version}");
            eprintln!("{version}: {}", program.display());
        }
        Ok(())
    }
}

#[derive(clap::Args)]
struct Options {
    #[command(flatten)]
    servers: Servers,
    /// A build of `tests/conformance/outages`
    #[arg(long)]
    prober: PathBuf,
    /// The directory for data, logs and the tables
    #[arg(long)]
    out: PathBuf,
    /// Append the figures to this file, in the format of `docs/benchmarks.tsv`
    #[arg(long)]
    results: Option<PathBuf>,
    /// The number of rows or rounds that run at once
    #[arg(long)]
    jobs: NonZeroUsize,
    /// Measure only how soon clusters form and followers catch up
    #[arg(long)]
    starts: bool,
    /// The number of rounds of each outage, or of each row with --starts
    #[arg(long)]
    rounds: Option<NonZeroUsize>,
    /// Keep the logs of clean runs too
    #[arg(long)]
    keep_logs: bool,
    /// Run only the rows whose name contains one of these
    filters: Vec<String>,
}

impl Options {
    fn selects(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter))
    }

    /// Appends the figures of one row to the file of results, if there is one.
    fn record(&self, benchmark: &str, row: &str, measurements: &[Measurement]) -> Result<()> {
        let Some(path) = &self.results else { return Ok(()) };
        let mut file = fs::File::options().create(true).append(true).open(path)?;
        for (measure, [kvraft, etcd]) in measurements {
            writeln!(file, "{benchmark}\t{row}\t{measure}\t{kvraft}\t{etcd}")?;
        }
        Ok(())
    }

    /// Prints a table, and saves it in the output directory.
    fn publish(&self, file: &str, table: &str) -> Result<()> {
        print!("\n{table}");
        Ok(fs::write(self.out.join(file), table)?)
    }
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    match Job::parse() {
        Job::Table(options) => run_tables(&options).await,
        Job::Clients(options) => clients::run_table(&options).await,
        Job::Trial { system, program, directory, kind } => {
            println!("{}", run_trial(kind, system, &program, &directory).await?);
            Ok(())
        }
    }
}

async fn run_trial(
    kind: TrialKind,
    system: System,
    program: &Path,
    directory: &Path,
) -> Result<String> {
    let find = |name| ROWS.iter().copied().find(|it| it.name() == name).context("unknown row");
    Ok(match kind {
        TrialKind::Load { row } => {
            to_string_pretty(&trial::trial(find(row)?, system, program, directory).await?)?
        }
        TrialKind::Start { row } => {
            to_string_pretty(&trial::start_trial(find(row)?, program, directory).await?)?
        }
        TrialKind::Outage { row, prober } => {
            let outage = OUTAGES.into_iter().find(|it| it.name() == row).context("unknown row")?;
            to_string_pretty(&outages::trial(outage, program, &prober, directory).await?)?
        }
        TrialKind::Clients(trial) => to_string_pretty(&trial.run(program, directory).await?)?,
    })
}

async fn run_tables(options: &Options) -> Result<()> {
    let (rows, outages) = select(options)?;
    options.servers.check().await?;
    fs::create_dir_all(&options.out)?;
    let mut failures = Vec::new();
    if options.starts {
        failures.extend(starts::run_table(&rows, options).await?);
    } else if !rows.is_empty() {
        failures.extend(loads::run_table(&rows, options).await?);
    }
    if !outages.is_empty() {
        failures.extend(outages::run_table(&outages, options).await?);
    }
    let count = failures.len();
    let out = options.out.display();
    ensure!(count == 0, "{count} rows failed; their logs are in {out}\n{}", failures.join("\n"));
    Ok(())
}

fn select(options: &Options) -> Result<(Vec<Row>, Vec<Outage>)> {
    let mut rows = ROWS.to_vec();
    let mut outages = OUTAGES.to_vec();
    if options.starts {
        // A disk fills only during the load, which these runs omit.
        rows.retain(|row| row.filler().is_none());
        outages.clear();
    }
    let names = rows.iter().map(|row| row.name()).chain(outages.iter().map(|it| it.name()));
    let names: Vec<_> = names.collect();
    for filter in &options.filters {
        let is_known = names.iter().any(|name| name.contains(filter));
        ensure!(is_known, "no row matches {filter}; the rows are:\n{}", names.join("\n"));
    }
    rows.retain(|row| options.selects(&row.name()));
    outages.retain(|outage| options.selects(&outage.name()));
    Ok((rows, outages))
}
