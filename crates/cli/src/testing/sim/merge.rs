//! `kvraft sim --merge`: combines the JSON summaries of a sweep's shards.
//!
//! Invariant: the exit code is 0 only if every shard of one sweep is present exactly once, ran all
//! its seeds, and is clean.

mod summary;

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
    process::ExitCode,
};

use kvraft_input::Limit;
use kvraft_sim::sweep::Verdict;
use serde_json::{Value, json};

use super::{EXIT_USAGE, activity, report::print_verdict, shard::Shard, sweep::exit_code};
use summary::ShardSummary;

/// The number of shards that one message lists.
const LISTED_COUNT_MAX: usize = 20;

/// The number of characters of an invalid line that its error message quotes.
const QUOTED_LENGTH_MAX: usize = 120;

/// The shards that have been read so far.
#[derive(Default)]
struct Shards {
    total: Option<ShardSummary>,
    count: u64,
    /// The location of each shard's summary, by shard index.
    locations: BTreeMap<u64, String>,
    interrupted: Vec<Shard>,
    /// The median speed of each shard that has one.
    speeds: Vec<f64>,
}

/// Prints the summary of the whole sweep, and returns its exit code.
pub(super) fn merge(paths: &[PathBuf], is_json: bool) -> Result<ExitCode, String> {
    let mut shards = Shards::default();
    for path in paths {
        shards.read(path)?;
    }
    let Shards { total, count, locations, interrupted, speeds } = shards;
    let mut total = total
        .ok_or("the files hold no summary; each shard prints one when it ends, with --json")?;
    let missing_count = count - locations.len() as u64;
    total.finish(speeds, missing_count > 0);
    if is_json {
        println!("{}", json!(total));
    } else {
        print(&total);
    }
    if !interrupted.is_empty() {
        let list = list(interrupted.iter().copied(), interrupted.len() as u64);
        eprintln!("error: interrupted shards: {list}; run them again and replace their summaries");
    }
    if missing_count > 0 {
        let missing = (1..=count).filter(|index| !locations.contains_key(index));
        let list = list(missing.map(|index| Shard { index, count }), missing_count);
        eprintln!("error: missing shards: {list}; check their logs, and add their summaries");
    }
    // A violation takes precedence, as in an interrupted sweep.
    Ok(match total.verdict() {
        Verdict::Clean if missing_count > 0 => ExitCode::from(EXIT_USAGE),
        verdict => exit_code(verdict, total.interrupted),
    })
}

impl Shards {
    fn read(&mut self, path: &Path) -> Result<(), String> {
        let text = Limit::PLAN.read_text(path).map_err(|error| match error.kind() {
            ErrorKind::FileTooLarge => {
                format!("{} is too large for a file of summaries; split it", path.display())
            }
            _ => format!("cannot read {}: {error}", path.display()),
        })?;
        for (number, value) in (1..).zip(serde_json::Deserializer::from_str(&text).into_iter()) {
            let value = value.map_err(|error| {
                let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
                let line: String = line.chars().take(QUOTED_LENGTH_MAX).collect();
                format!(
                    "{}: expected only the output of `kvraft sim --seeds … --json`: {error}: \
                     {line:?}",
                    path.display()
                )
            })?;
            let location = format!("{}, summary {number}", path.display());
            self.add(value, &location).map_err(|error| format!("{location}: {error}"))?;
        }
        Ok(())
    }

    fn add(&mut self, value: Value, location: &str) -> Result<(), String> {
        let (shard, summary) = ShardSummary::parse(value)?;
        if let (Some(total), Some(other)) = (&self.total, self.locations.values().next())
            && (total.sweep != summary.sweep || self.count != shard.count)
        {
            return Err(format!(
                "shard {shard} of {} belongs to another sweep than {other}, which is one of {} \
                 shards of {}; all shards need the same seeds, options and version",
                json!(summary.sweep),
                self.count,
                json!(total.sweep),
            ));
        }
        if let Some(other) = self.locations.insert(shard.index, location.to_owned()) {
            return Err(format!("shard {shard} is a duplicate of {other}; remove one of them"));
        }
        self.count = shard.count;
        self.interrupted.extend(summary.interrupted.then_some(shard));
        if let Some(stats) = summary.stats
            && summary.seeds > 0
        {
            self.speeds.push(stats.times_real_time_median);
        }
        match &mut self.total {
            Some(total) => total.add(summary)?,
            None => self.total = Some(summary),
        }
        Ok(())
    }
}

fn list(shards: impl Iterator<Item = Shard>, count: u64) -> String {
    let listed: Vec<_> = shards.take(LISTED_COUNT_MAX).map(|shard| shard.to_string()).collect();
    match count - listed.len() as u64 {
        0 => listed.join(", "),
        rest => format!("{} and {rest} more", listed.join(", ")),
    }
}

/// Replaces control characters, which a terminal would interpret.
fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', "\u{fffd}")
}

fn print(total: &ShardSummary) {
    let text = |value: &Value| printable(value.as_str().unwrap_or_default());
    if total.interrupted {
        let seeds = printable(&total.sweep.seeds);
        println!("INCOMPLETE: only {} of the seeds {seeds} are included", total.seeds);
    }
    print_verdict(total.verdict(), total.failures.len(), total.seeds);
    if total.verdict() == Verdict::Clean {
        activity::print_injected(&|name| total.counter(name));
        activity::print_judged(&|name| total.counter(name));
    }
    for failure in &total.failures {
        println!("  {:<28} {}", text(&failure["check"]), text(&failure["replay"]));
    }
    for differing in &total.differing {
        let seed = &differing["seed"];
        let first = text(&differing["first"]);
        println!("  seed {seed}; first event that differs between its runs:\n{first}");
    }
    println!(
        "\n{} operations and {} events in {:.0} s of virtual time, simulated in {:.1} CPU \
         seconds; the slowest shard took {:.1} s",
        total.operations, total.events, total.virtual_seconds, total.cpu_seconds, total.seconds,
    );
    if !total.never.is_empty() {
        println!(
            "\nevents that occurred in no seed: {}",
            printable(&super::counters::list(&total.never))
        );
    }
    println!("\ntrace hash of all seeds: {}", total.trace_hash);
    if let Some(stats) = &total.stats {
        stats.print();
    }
}
