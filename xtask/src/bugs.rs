//! Requires the simulator to find each planted bug with the check that its patch names.
//!
//! One build of `tests/support/hunt`, a thin wrapper around the simulator, contains all bugs behind
//! [runtime switches](crate::planted::switches). Starting seeds are drawn at run time, because
//! finding a bug from a hand-picked seed proves little. As a control, the same binary must pass on
//! the same seeds with no bug enabled. Bugs in `server` are left to [`whole_servers`] and `chaos`.

mod whole_servers;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Seek as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use kvraft_harness::map_parallel;
use serde_json::Value;

use crate::break_raft::classic_bugs;
use crate::chaos::find_bugs;
use crate::planted::{Bug, Scratch, planted, switches};
use crate::processes::Guard;
use crate::run::{json_output, target_folder};

/// A `happens:` check fails if its event occurs in none of this many seeds.
const HAPPENS_SEED_COUNT: u64 = 100;

/// The default limit of one search, in CPU seconds.
const SEARCH_SECONDS: u64 = 600;

/// The summary counts the bugs that were found within this many CPU seconds.
const QUICK_SECONDS: f64 = 30.0;

/// A search is killed after this multiple of its CPU time limit in real time. It enforces the CPU
/// limit itself, so this only ends a deadlock.
const REAL_TIME_FACTOR: u64 = 20;

/// Options for the planted-bug search.
#[derive(clap::Args)]
pub(crate) struct BugOptions {
    /// Bugs to search for [default: all]
    names: Vec<String>,
    /// Search for the ten bugs of the guide "Break Raft yourself"
    #[arg(long, conflicts_with = "names")]
    classic: bool,
    /// Starting seeds for each bug
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1000))]
    runs: u64,
    /// Limit per starting seed, in CPU seconds
    #[arg(long, default_value_t = SEARCH_SECONDS)]
    seconds: u64,
    /// Number of bugs to search for at once, each on one thread
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// Shrink the first failing run for at most this many CPU seconds [default: 30]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "30")]
    shrink: Option<u64>,
    /// Base of the starting seeds [default: random, and printed]
    #[arg(long, value_name = "NUMBER")]
    from: Option<u64>,
    /// Accept a violation of any check, and report which check failed
    #[arg(long)]
    any_check: bool,
    /// Do not verify that the same seeds pass without a bug
    #[arg(long)]
    no_control: bool,
    /// Skip the search with real processes, which needs one build for each bug
    #[arg(long)]
    no_chaos: bool,
    /// Search with this build of `cargo xtask mutants`, which contains the planted bugs too
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

impl BugOptions {
    /// Returns options that search for these bugs from one starting seed, on all cores.
    pub(crate) fn nightly(names: Vec<String>, from: u64) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            names,
            classic: false,
            runs: 1,
            seconds: SEARCH_SECONDS,
            jobs: u16::try_from(cores).unwrap_or(u16::MAX),
            shrink: None,
            from: Some(from),
            any_check: false,
            no_control: false,
            no_chaos: false,
            binary: None,
        }
    }
}

/// Searches for all bugs or the named ones, and prints a markdown table.
///
/// # Errors
/// Fails if a bug's check misses it from any starting seed, or the control fails.
pub(crate) fn bugs(root: &Path, options: &BugOptions) -> Result<()> {
    let names = if options.classic { classic_bugs() } else { options.names.clone() };
    let mut bugs = planted(root, &names)?;
    bugs.retain(|bug| bug.check.is_some() || bug.needs_whole_servers());
    ensure!(!bugs.is_empty(), "only `cargo xtask model-check --planted` searches for these bugs");
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let from = options.from.unwrap_or_else(|| u64::from(now.subsec_nanos()));
    println!("to repeat this search: --from {from}");
    let (core_bugs, mut server_bugs): (Vec<_>, Vec<_>) =
        bugs.into_iter().partition(|bug| bug.check.is_some());
    // A miss does not end the other searches.
    let mut results = Vec::new();
    if !core_bugs.is_empty() {
        results.push(simulate(root, &core_bugs, options, from));
    }
    if !server_bugs.is_empty() {
        results.push(whole_servers::search(root, &server_bugs, options, from));
    }
    server_bugs.retain(|bug| bug.chaos_check.is_some());
    if !server_bugs.is_empty() && !options.no_chaos {
        results.push(find_bugs(root, &server_bugs, from));
    }
    results.into_iter().collect()
}

fn build(root: &Path, bugs: &[Bug]) -> Result<PathBuf> {
    // Include the bugs that were not asked for, so that the next search needs no rebuild.
    let all = planted(root, &[])?;
    let (switches, rejected) = switches::Switches::of_bugs(root, &all);
    for (name, error) in &rejected {
        ensure!(bugs.iter().all(|bug| bug.name != *name), "{name}: {error:#}");
        eprintln!("warning: the build omits {name}: {error:#}");
    }
    Scratch::with_sources(root, &switches.sources()?)?.build("kvraft-hunt", "hunt")
}

fn simulate(root: &Path, bugs: &[Bug], options: &BugOptions, from: u64) -> Result<()> {
    let built = options.binary.clone().map_or_else(|| build(root, bugs), Ok)?;
    // Run a copy, because another build may replace the binary during a long search.
    let folder = tempfile::tempdir()?;
    let binary = folder.path().join("hunt");
    fs::copy(&built, &binary).with_context(|| format!("copying {}", built.display()))?;

    // Space the starts far apart, so that no two runs share seeds. The odd step varies the
    // distance to the next election storm.
    let starts: Vec<u64> =
        (0..options.runs).map(|run| from.wrapping_add(run * 1_000_001)).collect();
    println!("\n| bug | found by | caught | CPU seconds | seeds | shrunk | other failures |");
    println!("|---|---|--:|--:|--:|---|---|");
    let outcomes = map_parallel(bugs, options.jobs, |bug| {
        let outcome = search_for(&binary, bug, &starts, options);
        println!("{}", outcome.row());
        outcome
    });
    println!("\n{}", summary(&outcomes));
    let misses = outcomes.iter().flat_map(|outcome| {
        outcome.misses.iter().map(|miss| format!("{} was not found {miss}", outcome.name))
    });
    let mut errors: Vec<_> = misses.collect();
    if !options.no_control {
        errors.extend(control(&binary, &outcomes, options).err().map(|error| format!("{error:#}")));
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Whether a check is decided by several runs, instead of being violated in one.
fn spans_runs(check: &str) -> bool {
    check == "deterministic" || check.starts_with("happens:")
}

/// The result of searching for one bug from all starting seeds.
#[derive(Default)]
struct Outcome {
    name: String,
    /// The check that the patch names.
    check: String,
    /// The checks that found the bug.
    found_by: BTreeSet<String>,
    /// The CPU seconds and the number of seeds of each successful search, fastest first.
    costs: Vec<(f64, u64)>,
    /// The starting seed and the cause of each unsuccessful search.
    misses: Vec<String>,
    /// The number of seeds that ran, by starting seed.
    seed_counts: BTreeMap<u64, u64>,
    /// The size of the shrunk run.
    shrunk: String,
    /// The number of violations of other checks, by check.
    others: BTreeMap<String, u64>,
}

impl Outcome {
    /// Adds the output of a search. Fails if the search did not find the bug.
    fn add(&mut self, start: u64, found: &Value) -> Result<()> {
        let seeds = found["seeds"].as_u64().context("'seeds' is missing")?;
        let seconds = found["seconds"].as_f64().context("'seconds' is missing")?;
        self.seed_counts.insert(start, seeds);
        for (name, count) in found["others"].as_object().context("'others' is missing")? {
            *self.others.entry(name.clone()).or_default() += count.as_u64().unwrap_or(0);
        }
        ensure!(found["is_found"] == true, "searched {seeds} seeds in {seconds:.1} CPU seconds");
        self.found_by.insert(found["check"].as_str().unwrap_or(&self.check).to_owned());
        self.costs.push((seconds, seeds));
        self.costs.sort_by(|a, b| a.0.total_cmp(&b.0));
        if let Some(shrunk) = found["shrunk"].as_object() {
            self.shrunk =
                format!("{} requests and faults, {} lines", shrunk["items"], shrunk["lines"]);
        }
        Ok(())
    }

    /// Returns the cost of the median search, or `None` if a search missed the bug.
    fn median(&self) -> Option<(f64, u64)> {
        if !self.misses.is_empty() {
            return None;
        }
        self.costs.get(self.costs.len() / 2).copied()
    }

    fn row(&self) -> String {
        let Self { name, check, shrunk, .. } = self;
        let mut found_by = Vec::from_iter(self.found_by.iter().cloned()).join(", ");
        if !self.found_by.contains(check) {
            found_by = format!("{found_by} (patch names {check})").trim_start().to_owned();
        }
        let caught = format!("{} of {}", self.costs.len(), self.costs.len() + self.misses.len());
        let cost = match self.median() {
            Some((seconds, seeds)) => format!("{seconds:.1} | {seeds}"),
            None => format!("MISSED | {}", self.seed_counts.values().max().unwrap_or(&0)),
        };
        let others = self.others.iter().map(|(name, count)| format!("{name} {count}"));
        let others = Vec::from_iter(others).join(", ");
        format!("| {name} | {found_by} | {caught} | {cost} | {shrunk} | {others} |")
    }
}

fn summary(outcomes: &[Outcome]) -> String {
    let found = outcomes.iter().filter_map(|outcome| Some((outcome.median()?.0, &outcome.name)));
    let found: Vec<_> = found.collect();
    let quick_count = found.iter().filter(|(seconds, _)| *seconds <= QUICK_SECONDS).count();
    let mut text = format!(
        "found {} of {} bugs, {quick_count} ({} %) within {QUICK_SECONDS} CPU seconds",
        found.len(),
        outcomes.len(),
        quick_count * 100 / outcomes.len().max(1),
    );
    if let Some((seconds, name)) = found.iter().max_by(|a, b| a.0.total_cmp(&b.0)) {
        text.push_str(&format!("; the slowest was {name}, with {seconds:.1} s"));
    }
    text
}

/// Searches for `bug` from each starting seed, and prints the violations to stderr.
fn search_for(binary: &Path, bug: &Bug, starts: &[u64], options: &BugOptions) -> Outcome {
    let named = bug.check.as_deref().expect("only the simulator's bugs are searched for");
    let check = if options.any_check && !spans_runs(named) { "any" } else { named };
    let seeds = if check.starts_with("happens:") { HAPPENS_SEED_COUNT } else { u64::MAX };
    let mut outcome =
        Outcome { name: bug.name.clone(), check: named.to_owned(), ..Outcome::default() };
    for &start in starts {
        // Shrinking the first failing run is enough.
        let shrink = if outcome.shrunk.is_empty() { options.shrink.unwrap_or(0) } else { 0 };
        let search =
            Search { bug: &bug.name, check, start, seeds, seconds: options.seconds, shrink };
        match search.run(binary).and_then(|found| outcome.add(start, &found).map(|()| found)) {
            Ok(found) => {
                let seed = found["found"].as_u64().unwrap_or(start);
                let plan = found["shrunk"]["plan"].as_str().unwrap_or_default();
                let seconds = found["seconds"].as_f64().unwrap_or_default();
                let detail = &found["detail"];
                eprint!("  {}, seed {seed}, {seconds:.1} CPU seconds: {detail}\n{plan}", bug.name);
            }
            Err(error) => outcome.misses.push(format!("from seed {start}: {error:#}")),
        }
    }
    outcome
}

/// Reruns the seeds of all searches with no bug enabled, where every check must pass.
fn control(binary: &Path, outcomes: &[Outcome], options: &BugOptions) -> Result<()> {
    let mut searched = BTreeMap::new();
    for outcome in outcomes {
        let check = if spans_runs(&outcome.check) { &outcome.check } else { "any" };
        for (start, seeds) in &outcome.seed_counts {
            let most = searched.entry((check, *start)).or_insert(0);
            *most = (*seeds).max(*most);
        }
    }
    // A seed may take longer without the bug, which can end a run early.
    let seconds = options.seconds.max(SEARCH_SECONDS).saturating_mul(2);
    let verify = |&((check, start), seeds): &((&str, u64), u64)| -> Result<()> {
        let found = Search { bug: "", check, start, seeds, seconds, shrink: 0 }.run(binary)?;
        let is_clean = found["is_found"] == false && found["seeds"] == seeds;
        ensure!(is_clean, "the control fails {check} from seed {start}: {found}");
        Ok(())
    };
    map_parallel(&Vec::from_iter(searched), options.jobs, verify)
        .into_iter()
        .try_for_each(|r| r)?;
    println!("the control passes: the same seeds are clean with no bug enabled");
    Ok(())
}

/// One run of `hunt`, on one thread.
struct Search<'a> {
    /// The bug to enable, or an empty string for none.
    bug: &'a str,
    check: &'a str,
    start: u64,
    seeds: u64,
    /// The CPU time limit of the search.
    seconds: u64,
    /// The CPU time limit for shrinking, in seconds.
    shrink: u64,
}

impl Search<'_> {
    /// Returns the program's output.
    fn run(&self, binary: &Path) -> Result<Value> {
        let Self { bug, check, start, seeds, seconds, shrink } = *self;
        let mut command = Command::new(binary);
        command.env(switches::VARIABLE, bug).args(["--jobs", "1", "--check", check]);
        command.args(["--from", &start.to_string(), "--seeds", &seeds.to_string()]);
        command.args(["--seconds", &seconds.to_string(), "--shrink-seconds", &shrink.to_string()]);
        let mut output = tempfile::tempfile()?;
        let mut guard = Guard::spawn(command.stdout(output.try_clone()?))?;
        let limit = seconds.saturating_add(shrink).max(60).saturating_mul(REAL_TIME_FACTOR);
        guard.wait(Duration::from_secs(limit)).context("the search")?;
        output.rewind()?;
        serde_json::from_reader(output).context("parsing the search result")
    }
}

/// Plants a bug, finds it, shrinks the failing run, and opens the viewer at the rule violation.
///
/// # Errors
/// Fails if the bug does not exist, is not meant for the simulator, or is not found.
pub(crate) fn show_bug(root: &Path, name: &str, should_open: bool) -> Result<()> {
    let bug = planted(root, &[name.to_owned()])?.remove(0);
    let check = bug.check.as_deref().unwrap_or("happens:");
    ensure!(!spans_runs(check), "no single run of the simulator shows {name}");
    println!("planting {name} in a copy of the tree and simulating until '{check}' fails");
    let scratch = Scratch::new(root)?;
    scratch.plant(&bug)?;
    let out = target_folder(root)?.join("show-bug").join(name);
    let mut command = Command::new(scratch.build("kvraft-hunt", "hunt")?);
    command.args(["--from", "0", "--check", check, "--progress", "--seconds", "600"]);
    command.args(["--shrink-seconds", "60", "--out"]).arg(&out).stderr(Stdio::inherit());
    let found = json_output(&mut command)?;
    ensure!(found["is_found"] == true, "'{check}' did not fail in {} runs", found["seeds"]);
    println!("\n{}", fs::read_to_string(out.join("run.plan"))?);
    let page = out.join("run.html");
    println!("viewer page: {}", page.display());
    if should_open {
        let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
        // Ignore failure, for example without a display. The page's path has been printed.
        drop(Command::new(opener).arg(&page).stderr(Stdio::null()).status());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Outcome, summary};

    fn outcome(name: &str, check: &str, seconds: &[f64]) -> Outcome {
        let mut outcome = Outcome { name: name.into(), check: "a".into(), ..Outcome::default() };
        for (start, seconds) in (0..).zip(seconds) {
            let found = json!({
                "is_found": true, "check": check, "seconds": seconds, "seeds": 7, "others": {}
            });
            outcome.add(start, &found).unwrap();
        }
        outcome
    }

    #[test]
    fn report_uses_the_median_and_counts_a_partial_miss_as_not_found() {
        let mut outcomes = [
            outcome("x", "a", &[90.0, 1.0, 2.0]),
            outcome("y", "b", &[31.0]),
            outcome("z", "a", &[1.0]),
        ];
        outcomes[2].misses.push(String::new());
        assert_eq!(outcomes[0].row(), "| x | a | 3 of 3 | 2.0 | 7 |  |  |");
        assert_eq!(outcomes[1].row(), "| y | b (patch names a) | 1 of 1 | 31.0 | 7 |  |  |");
        assert_eq!(outcomes[2].row(), "| z | a | 1 of 2 | MISSED | 7 |  |  |");
        assert_eq!(
            summary(&outcomes),
            "found 2 of 3 bugs, 1 (33 %) within 30 CPU seconds; the slowest was y, with 31.0 s"
        );
    }
}
