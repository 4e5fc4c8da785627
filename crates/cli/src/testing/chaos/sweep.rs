//! Runs many seeds, and prints the first report of each kind of failure and a summary.

use std::{collections::BTreeMap, ops::Range};

use anyhow::Result;
use futures::{StreamExt as _, stream};
use kvraft_chaos::{Interrupted, Options, Verdict};

use super::{ChaosArgs, print_json, report};
use crate::common::progress;

/// The number of seeds that the summary lists for one kind of failure.
const LISTED_SEED_COUNT_MAX: usize = 20;

/// The seeds of each kind of failure.
type Failures = BTreeMap<(Verdict, &'static str), Vec<u64>>;

/// Runs the seeds, and returns the worst verdict. Prints the summary even after an interruption or
/// an error.
pub(super) async fn run(args: &ChaosArgs, options: &Options, seeds: Range<u64>) -> Result<Verdict> {
    let bar = progress::bar(seeds.end - seeds.start, "{bar:30} {pos}/{len} seeds{msg}, {eta} left");
    bar.tick();
    let seeds = seeds.take_while(|_| !options.cancel.is_cancelled());
    let run = |seed| async move { kvraft_chaos::run(options, &args.draw(seed, options)).await };
    let mut reports = stream::iter(seeds).map(run).buffer_unordered(args.jobs.into());
    let (mut failures, mut clean_count) = (Failures::new(), 0);
    let mut outcome = Ok(());
    while let Some(report) = reports.next().await {
        let report = match report {
            Err(error) if error.is::<Interrupted>() => continue,
            Err(error) => {
                outcome = Err(error);
                break;
            }
            Ok(report) => report,
        };
        let (seed, failure) = (report.plan.seed, report.failure());
        let repeat = args.repeat_command(seed, None);
        if args.json {
            bar.suspend(|| print_json(&report, &repeat))?;
        } else if failure.is_some_and(|failure| !failures.contains_key(&failure)) {
            let heading = report::heading(&report.plan, &report.server_program);
            bar.suspend(|| println!("{heading}{}", report::text(&report, &repeat)));
        }
        match failure {
            Some(failure) => failures.entry(failure).or_default().push(seed),
            None => clean_count += 1,
        }
        bar.set_message(format!(", {clean_count} clean"));
        bar.inc(1);
    }
    bar.finish_and_clear();
    if !args.json {
        print_summary(&mut failures, clean_count);
    }
    outcome?;
    Ok(failures.keys().next_back().map_or(Verdict::Clean, |(verdict, _)| *verdict))
}

fn print_summary(failures: &mut Failures, clean_count: u64) {
    let total = clean_count + failures.values().map(|seeds| seeds.len() as u64).sum::<u64>();
    println!("{}: {clean_count} clean", report::count(total, "seed"));
    for ((verdict, name), seeds) in failures.iter_mut().rev() {
        seeds.sort_unstable();
        let listed: Vec<_> = seeds.iter().take(LISTED_SEED_COUNT_MAX).map(u64::to_string).collect();
        let more = if seeds.len() > listed.len() { " …" } else { "" };
        let doubt = if *verdict == Verdict::Suspicious { " (suspicious)" } else { "" };
        let count = report::count(seeds.len() as u64, "seed");
        println!("  {name}{doubt} in {count}: {}{more}", listed.join(" "));
    }
}
