//! Plants bugs in a copy of the tree, one at a time, and requires the simulator to find each with
//! the check that its patch names.
//!
//! Each search runs from several starting seeds drawn at run time, because finding a bug from a
//! hand-picked seed proves little. The unpatched tree must pass on the same seeds. The search runs
//! in `test-support/hunt`, a thin wrapper around the simulator that builds quickly.
//! Bugs in `server` are left to the module `chaos`.

use std::collections::BTreeMap;
use std::fs;
use std::io::Seek as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::chaos::find_bugs;
use crate::planted::{Bug, Scratch, planted};
use crate::processes::Guard;
use crate::run::{json_output, target_folder};

/// A `happens:` check fails if its event occurs in none of this many seeds.
const HAPPENS_SEED_COUNT: u64 = 100;

/// Time limit for verifying the unpatched tree from one starting seed.
const CLEAN_SECONDS: u64 = 1200;

/// Options for the planted-bug search.
#[derive(clap::Args)]
pub(crate) struct BugOptions {
    /// Bugs to search for [default: all]
    names: Vec<String>,
    /// Starting seeds for each bug
    #[arg(long, default_value_t = 5)]
    runs: u64,
    /// Time limit per starting seed
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Shrink the first failing run for at most this many seconds [default: 30]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "30")]
    shrink: Option<u64>,
    /// Base of the starting seeds [default: random, and printed]
    #[arg(long, value_name = "NUMBER")]
    from: Option<u64>,
}

impl BugOptions {
    /// Returns options that search for all bugs from one starting seed. The time limit is generous,
    /// and only stops a search that would never end.
    pub(crate) fn nightly(from: u64) -> Self {
        Self { names: Vec::new(), runs: 1, seconds: 600, shrink: None, from: Some(from) }
    }
}

/// Searches for all bugs or the named ones, and prints a markdown table.
///
/// # Errors
/// Fails if a bug's check misses it from any starting seed, or the unpatched tree fails on the same
/// seeds.
pub(crate) fn bugs(root: &Path, options: &BugOptions) -> Result<()> {
    let mut bugs = planted(root, &options.names)?;
    bugs.retain(|bug| bug.check.is_some() || bug.chaos_check.is_some());
    ensure!(!bugs.is_empty(), "only `cargo xtask model-check --planted` searches for these bugs");
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    let from = options.from.unwrap_or_else(|| u64::from(now.subsec_nanos()));
    println!("to repeat this search: --from {from}");
    let (simulated, real): (Vec<_>, Vec<_>) = bugs.into_iter().partition(|bug| bug.check.is_some());
    let simulated = (!simulated.is_empty()).then(|| simulate(root, &simulated, options, from));
    let real = (!real.is_empty()).then(|| find_bugs(root, &real, from));
    simulated.into_iter().chain(real).collect()
}

fn simulate(root: &Path, bugs: &[Bug], options: &BugOptions, from: u64) -> Result<()> {
    // Space the starts far apart, so that no two runs share seeds.
    let starts: Vec<u64> = (0..options.runs).map(|run| from + run * 1_000_000).collect();
    let scratch = Scratch::new(root)?;
    let clean = target_folder(root)?.join("hunt-without-a-bug");
    fs::copy(scratch.build("kvraft-hunt", "hunt")?, &clean)
        .context("copying the unpatched binary")?;
    let mut table =
        String::from("| bug | found by | caught | seconds | shrunk | other failures |\n");
    table.push_str("|---|---|--:|--:|---|---|\n");
    let (mut missed, mut searched) = (Vec::new(), BTreeMap::new());
    for (number, bug) in (1..).zip(bugs) {
        println!("\n── {number}/{} {}", bugs.len(), bug.name);
        // A failure for one bug does not affect the others, so continue.
        match search_for(&scratch, bug, &starts, options, &mut searched) {
            Ok(row) => table.push_str(&row),
            Err(error) => missed.push(format!("{}: {error:#}", bug.name)),
        }
    }
    println!("\n{table}");
    for ((check, start), seeds) in searched {
        let found = hunt(&clean, &check, start, seeds, CLEAN_SECONDS, 0)?;
        let is_clean = found["is_found"] == false && found["seeds"] == seeds;
        ensure!(is_clean, "the unpatched tree fails {check} from seed {start}: {found}");
    }
    ensure!(missed.is_empty(), "not found:\n{}", missed.join("\n"));
    println!("all {} bugs were found, and the unpatched tree passes on the same seeds", bugs.len());
    Ok(())
}

/// Plants `bug`, searches for it from each starting seed, and returns its row of the result table.
/// Records in `searched` how many seeds were run, per check and starting seed.
fn search_for(
    scratch: &Scratch,
    bug: &Bug,
    starts: &[u64],
    options: &BugOptions,
    searched: &mut BTreeMap<(String, u64), u64>,
) -> Result<String> {
    scratch.plant(bug)?;
    let binary = scratch.build("kvraft-hunt", "hunt")?;
    let check = bug.check.as_deref().context("the patch has no 'check:' line")?;
    let spans_runs = check == "deterministic" || check.starts_with("happens:");
    let seeds = if check.starts_with("happens:") { HAPPENS_SEED_COUNT } else { u64::MAX };
    let (mut seconds, mut shrunk, mut others) = (Vec::new(), String::new(), BTreeMap::new());
    for start in starts {
        // Shrinking the first failing run is enough.
        let shrink = options.shrink.filter(|_| shrunk.is_empty()).unwrap_or(0);
        let found = hunt(&binary, check, *start, seeds, options.seconds, shrink)?;
        println!("  from {start}: {}", found["detail"]);
        // Record the seeds to rerun on the unpatched tree, where every check must pass.
        let clean = if spans_runs { check } else { "any" };
        let most = searched.entry((clean.to_owned(), *start)).or_default();
        *most = found["seeds"].as_u64().context("'seeds' is missing")?.max(*most);
        for (name, count) in found["others"].as_object().context("'others' is missing")? {
            *others.entry(name.clone()).or_insert(0) += count.as_u64().unwrap_or(0);
        }
        if found["is_found"] == true {
            seconds.push(found["seconds"].as_f64().context("'seconds' is missing")?);
        }
        if let Some(plan) = found["shrunk"]["plan"].as_str() {
            println!("{plan}");
            let (operations, faults) = (&found["shrunk"]["operations"], &found["shrunk"]["faults"]);
            shrunk = format!("{operations} operations, {faults} faults");
        }
    }
    ensure!(
        seconds.len() == starts.len(),
        "check '{check}' found the bug from only {} of the starting seeds",
        seconds.len()
    );
    seconds.sort_by(f64::total_cmp);
    let (median, count) = (seconds[seconds.len() / 2], seconds.len());
    let others: Vec<_> = others.iter().map(|(name, count)| format!("{name} {count}")).collect();
    let others = others.join(", ");
    Ok(format!("| {} | {check} | {count} | {median:.1} | {shrunk} | {others} |\n", bug.name))
}

/// Searches `seeds` seeds from `start` and returns the program's output.
fn hunt(
    binary: &Path,
    check: &str,
    start: u64,
    seeds: u64,
    seconds: u64,
    shrink: u64,
) -> Result<Value> {
    let mut command = Command::new(binary);
    command.args(["--check", check, "--from", &start.to_string(), "--seeds", &seeds.to_string()]);
    command.args(["--seconds", &seconds.to_string(), "--shrink-seconds", &shrink.to_string()]);
    let mut output = tempfile::tempfile()?;
    let mut guard = Guard::spawn(command.stdout(output.try_clone()?))?;
    // Wait with a timeout, because a planted bug may hang a simulated server. Dropping `guard` then
    // kills the search process.
    guard.wait(Duration::from_secs(seconds + shrink + 60)).context("the search")?;
    output.rewind()?;
    serde_json::from_reader(output).context("parsing the search result")
}

/// Plants a bug, finds it, shrinks the failing run, and opens the viewer at the rule violation.
///
/// # Errors
/// Fails if the bug does not exist, is not meant for the simulator, or is not found.
pub(crate) fn show_bug(root: &Path, name: &str, should_open: bool) -> Result<()> {
    let bug = planted(root, &[name.to_owned()])?.remove(0);
    let check = bug.check.as_deref().unwrap_or("happens:");
    let spans_runs = check == "deterministic" || check.starts_with("happens:");
    ensure!(!spans_runs, "no single run of the simulator shows {name}");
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
