//! Runs many seeds, and prints the first report of each kind of failure and a summary.

use std::{collections::BTreeMap, ops::Range};

use anyhow::Result;
use futures::{StreamExt as _, stream};
use kvraft_chaos::{Coverage, Interrupted, NotStarted, Options, Report, Verdict};

use super::{ChaosArgs, Outcome, follow_up, print_json, report};
use crate::{common::progress, output};

/// The number of seeds that the summary lists for one kind of failure.
const LISTED_SEED_COUNT_MAX: usize = 20;

/// The number of distinct notes that the summary lists.
const NOTE_COUNT_MAX: usize = 10;

/// The sweep ends once the clusters of this many seeds in a row did not start.
const SKIPPED_COUNT_MAX: usize = 2;

/// The results of the seeds so far.
#[derive(Default)]
struct Summary {
    clean_count: u64,
    /// The number of seeds that injected a fault.
    faulted_count: u64,
    /// The seeds of each kind of failure.
    failures: BTreeMap<(Verdict, &'static str), Vec<u64>>,
    /// The seeds whose cluster did not start.
    skipped: Vec<u64>,
    /// For each mistake, the number of seeds that judged it, and the result that came closest.
    coverage: Vec<(u64, Coverage)>,
    /// The number of seeds with each note.
    notes: BTreeMap<String, u64>,
    /// The run with the lowest seed that failed, or else that was suspicious.
    first_failure: Option<Report>,
}

/// Runs the seeds. Prints the summary even after an interruption or an error.
pub(super) async fn run(args: &ChaosArgs, options: &Options, seeds: Range<u64>) -> Result<Outcome> {
    let bar = progress::bar(seeds.end - seeds.start, "{bar:30} {pos}/{len} seeds{msg}, {eta} left");
    bar.tick();
    let seeds = seeds.take_while(|_| !options.cancel.is_cancelled());
    let run = |seed| async move { (seed, run_seed(args, options, seed).await) };
    let mut reports = stream::iter(seeds).map(run).buffer_unordered(args.jobs.into());
    let mut summary = Summary::default();
    let mut skipped_count = 0;
    let mut last_error = None;
    let mut is_aborted = false;
    while !is_aborted && let Some((seed, report)) = reports.next().await {
        bar.inc(1);
        let report = match report {
            Err(error) if error.is::<Interrupted>() => continue,
            Err(error) => {
                skipped_count += 1;
                is_aborted = !error.is::<NotStarted>() || skipped_count == SKIPPED_COUNT_MAX;
                summary.skipped.extend(error.is::<NotStarted>().then_some(seed));
                last_error = Some(error.context(format!("seed {seed}")));
                continue;
            }
            Ok(report) => report,
        };
        skipped_count = 0;
        let repeat = args.repeat_command(seed, None);
        if args.json {
            bar.suspend(|| print_json(&report, &repeat))?;
        } else if report.failure().is_some_and(|failure| !summary.failures.contains_key(&failure)) {
            let heading = report::heading(&report.plan, &report.server_program);
            bar.suspend(|| println!("{heading}{}", report::text(&report, &repeat)));
        }
        summary.add(report);
        bar.set_message(format!(", {} clean", summary.clean_count));
    }
    drop(reports);
    bar.finish_and_clear();
    let show = |text: &str| match args.json {
        true => output::to_stderr(format_args!("{text}")),
        false => print!("{text}"),
    };
    if !args.json {
        summary.print();
    } else if !summary.skipped.is_empty() {
        show(&format!("{NotStarted} in {}\n", list(&summary.skipped)));
    }
    match &summary.first_failure {
        _ if is_aborted || options.cancel.is_cancelled() => {}
        Some(report) => follow_up(args, options, report, show).await?,
        None if args.html.is_some() => show("no seed failed, so no page was written\n"),
        None => {}
    }
    let worst = summary.failures.keys().next_back().map_or(Verdict::Clean, |(verdict, _)| *verdict);
    // A skipped seed must not pass for a clean one, but a failure is the more useful result.
    let has_failed = worst > Verdict::Suspicious || (worst == Verdict::Suspicious && args.strict);
    match last_error {
        Some(error) if is_aborted || !has_failed => Err(error),
        _ => Ok(Outcome { verdict: worst, has_fault: summary.faulted_count > 0 }),
    }
}

/// Runs a seed, with a second attempt if its cluster does not start.
async fn run_seed(args: &ChaosArgs, options: &Options, seed: u64) -> Result<Report> {
    let plan = args.draw(seed, options);
    match kvraft_chaos::run(options, &plan).await {
        Err(error) if error.is::<NotStarted>() => kvraft_chaos::run(options, &plan).await,
        result => result,
    }
}

impl Summary {
    fn add(&mut self, report: Report) {
        self.faulted_count += u64::from(report.has_fault());
        if self.coverage.is_empty() {
            self.coverage = report.coverage.iter().map(|it| (0, it.clone())).collect();
        }
        for ((judged_count, best), coverage) in self.coverage.iter_mut().zip(&report.coverage) {
            *judged_count += u64::from(coverage.is_judged);
            if coverage.progress > best.progress {
                best.clone_from(coverage);
            }
        }
        for note in &report.notes {
            if self.notes.len() < NOTE_COUNT_MAX || self.notes.contains_key(note) {
                *self.notes.entry(note.clone()).or_default() += 1;
            }
        }
        let Some(failure) = report.failure() else {
            self.clean_count += 1;
            return;
        };
        self.failures.entry(failure).or_default().push(report.plan.seed);
        let order = |it: &Report| (it.verdict() == Verdict::Suspicious, it.plan.seed);
        if self.first_failure.as_ref().is_none_or(|first| order(&report) < order(first)) {
            self.first_failure = Some(report);
        }
    }

    fn print(&self) {
        let failed_count: usize = self.failures.values().map(Vec::len).sum();
        let total = self.clean_count + (failed_count + self.skipped.len()) as u64;
        for (note, count) in &self.notes {
            println!("note in {}: {note}", report::count(*count, "seed"));
        }
        let rows = self.coverage.iter().map(|(judged_count, best)| match judged_count {
            0 => (best.mistake, report::coverage(best)),
            _ => (
                best.mistake,
                format!("provoked and judged in {}", report::count(*judged_count, "seed")),
            ),
        });
        if let Some(table) = report::coverage_table(rows) {
            println!("{table}");
        }
        println!("faults were injected in {}", report::count(self.faulted_count, "seed"));
        println!("{}: {} clean", report::count(total, "seed"), self.clean_count);
        for ((verdict, name), seeds) in self.failures.iter().rev() {
            let doubt = if *verdict == Verdict::Suspicious { " (suspicious)" } else { "" };
            println!("  {name}{doubt} in {}", list(seeds));
        }
        if !self.skipped.is_empty() {
            println!("  {NotStarted} in {}", list(&self.skipped));
        }
    }
}

/// The number of seeds, and the lowest ones.
fn list(seeds: &[u64]) -> String {
    let mut sorted = seeds.to_vec();
    sorted.sort_unstable();
    let listed: Vec<_> = sorted.iter().take(LISTED_SEED_COUNT_MAX).map(u64::to_string).collect();
    let more = if seeds.len() > listed.len() { " …" } else { "" };
    format!("{}: {}{more}", report::count(seeds.len() as u64, "seed"), listed.join(" "))
}
