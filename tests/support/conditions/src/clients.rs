//! The client table: real clients of etcd run through outages of kvraft and of etcd, and none may
//! be worse off with kvraft. `tests/conformance/table` has the clients' programs.
//!
//! Invariants:
//! - both systems get the same requests at the same times, and the same member has the fault;
//! - each watch and keep-alive begins on that member;
//! - a row that does not run is an error.

mod admin;
mod cell;
mod judge;
mod program;
mod rows;
mod scenario;
mod service;
mod trial;

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;

pub(crate) use self::trial::Trial;
use self::{
    cell::Cell,
    rows::{Access, Row},
    scenario::Scenario,
};
use crate::{Servers, isolation::Trials};

#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    servers: Servers,
    /// A JSON file with the command line of each client's program
    #[arg(long)]
    programs: PathBuf,
    /// The directory for logs and transcripts
    #[arg(long)]
    out: PathBuf,
    /// The scenarios to run [default: all]
    scenarios: Vec<Scenario>,
}

/// A row, and its cells with kvraft and with etcd.
type Line = (Row, (Cell, Cell));

pub(crate) async fn run_table(options: &Options) -> Result<()> {
    options.servers.check().await?;
    let scenarios = match options.scenarios.as_slice() {
        [] => Scenario::value_variants(),
        selected => selected,
    };
    let mut failures = Vec::new();
    for &scenario in scenarios {
        let name = scenario.name();
        // A cluster that has passwords rejects clients without one.
        let (open, protected) = tokio::join!(
            run_rows(scenario, Access::Open, options),
            run_rows(scenario, Access::Password, options)
        );
        println!("\n{name}: each cell is kvraft / etcd\n\n{}", cell::HEADER);
        for lines in [open, protected] {
            match lines {
                Ok(lines) => failures.extend(lines.iter().flat_map(|it| report(scenario, it))),
                Err(error) => failures.push(format!("{name} did not run: {error:#}")),
            }
        }
    }
    let out = options.out.display();
    ensure!(failures.is_empty(), "see the transcripts in {out}\n{}", failures.join("\n"));
    Ok(())
}

async fn run_rows(scenario: Scenario, access: Access, options: &Options) -> Result<Vec<Line>> {
    let mut trials = Trials::new("clients", scenario.name().to_owned());
    trials.arguments.push(access.name().into());
    trials.arguments.push(fs::canonicalize(&options.programs)?.into());
    let directory = options.out.join(scenario.name()).join(access.name());
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    let pair = trials.run_pair::<Vec<Cell>>(&options.servers, &directory).await;
    let (kvraft, etcd) = pair.with_context(|| format!("access {}", access.name()))?;
    let count = access.rows().count();
    ensure!(kvraft.len() == count && etcd.len() == count, "a row has no result");
    Ok(access.rows().zip(kvraft.into_iter().zip(etcd)).collect())
}

/// Prints a line of the table, and describes its failures.
fn report(scenario: Scenario, (row, (kvraft, etcd)): &Line) -> Vec<String> {
    let mut causes = judge::compare(*row, kvraft, etcd);
    causes.extend(judge::check_failure_share(scenario, *row, kvraft));
    let pairs = kvraft.columns().into_iter().zip(etcd.columns());
    let columns: Vec<_> = pairs.map(|(kvraft, etcd)| format!("{kvraft} / {etcd}")).collect();
    let verdict = if causes.is_empty() { "ok" } else { "FAILED" };
    println!("| {row} | {} | {verdict} |", columns.join(" | "));
    causes.iter().map(|cause| format!("{}, {row}: {cause}", scenario.name())).collect()
}
