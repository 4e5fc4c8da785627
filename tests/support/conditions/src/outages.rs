//! Compares what etcd's Go client experiences during an outage of kvraft and of etcd.
//!
//! Each round starts new clusters, so the rounds are independent samples.

mod criteria;
mod figures;
mod prober;
mod round;
mod scenario;
mod tables;
mod verdict;

use std::fs;

use anyhow::{Context as _, Result};

use self::verdict::Rounds;
pub(crate) use self::{
    round::trial,
    scenario::{OUTAGES, Outage},
};
use crate::{
    Options,
    isolation::{Trials, run_rounds},
};

const ROUND_COUNT_DEFAULT: usize = 11;

/// Writes the tables, and describes each failed row.
pub(crate) async fn run_table(outages: &[Outage], options: &Options) -> Result<Vec<String>> {
    let prober = fs::canonicalize(&options.prober).context("cannot find the --prober")?;
    let round_count = options.rounds.map_or(ROUND_COUNT_DEFAULT, usize::from);
    let mut trials: Vec<_> = outages.iter().map(|it| Trials::new("outage", it.name())).collect();
    trials.iter_mut().for_each(|it| it.arguments.push(prober.as_os_str().to_owned()));
    let results = run_rounds(&trials, round_count, options).await?;
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    let mut notes = String::new();
    for ((outage, trials), pairs) in outages.iter().zip(&trials).zip(results) {
        let rounds = match pairs {
            Ok(pairs) => Rounds::new(pairs),
            Err(error) => {
                failures.push(format!("{}: invalid: {error:#}", trials.name));
                notes += &format!("\nThe row \"{}\" is INVALID.\n", outage.label());
                continue;
            }
        };
        let causes = rounds.failures();
        if !causes.is_empty() {
            failures.push(format!("{}:\n  {}", trials.name, causes.join("\n  ")));
        } else if !options.keep_logs {
            trials.remove_logs(options)?;
        }
        options.record("outages", &outage.label(), &tables::measurements(&rounds))?;
        rows.push((outage.label(), rounds));
    }
    fs::write(options.out.join("outage-cells.md"), tables::details(&rows))?;
    options.publish("outages.md", &(tables::summary(&rows, round_count) + &notes))?;
    Ok(failures)
}
