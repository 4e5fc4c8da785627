//! `cargo xtask coverage`: lists the functions of the deterministic core that the simulator never
//! runs, and fails unless [`LIST_PATH`] gives a reason for each.
//!
//! Any change to the code changes what each seed does, so a fixed set of seeds would miss a rare
//! function by chance. While an unlisted function has not run, the sweep therefore continues. A
//! failing run takes ten times as long.

mod all;
mod functions;
mod listed;
mod profile;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvraft_harness::map_parallel;

use self::functions::Function;
use self::listed::Listed;
use self::profile::Profile;
use crate::run::{cargo, json_output, run, target_folder};

const CRATES: [&str; 5] = ["raft", "kv", "store", "replica", "session"];
const LIST_PATH: &str = "testdata/unsimulated.txt";

#[derive(clap::Args)]
pub(crate) struct CoverageOptions {
    /// List the functions of all crates that no check runs (needs Linux and minio)
    #[arg(long, conflicts_with = "seeds_max")]
    all: bool,
    /// Number of seeds
    #[arg(long, default_value_t = Self::default().seeds)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    seeds: u32,
    /// Continue up to this many seeds while an unlisted function has not run
    #[arg(long, default_value_t = Self::default().seeds_max)]
    seeds_max: u32,
    /// Number of processes
    #[arg(long, default_value_t = Self::default().jobs)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    jobs: u32,
}

impl Default for CoverageOptions {
    /// A function that one seed in 1,000 runs is missed with a probability of `e^-10`.
    fn default() -> Self {
        Self { all: false, seeds: 1_000, seeds_max: 10_000, jobs: 2 }
    }
}

pub(crate) fn coverage(root: &Path, options: &CoverageOptions) -> Result<()> {
    if options.all {
        return all::list_unreached(root, options);
    }
    let mut unreached = functions::of_crates(&root.join("crates"), &CRATES)?;
    let text = std::fs::read_to_string(root.join(LIST_PATH)).context(LIST_PATH)?;
    let listed = Listed::parse(&text).context(LIST_PATH)?;
    let function_count = unreached.len();
    let unknown = listed.matching_none(&unreached);
    let target = target_folder(root)?.join("coverage");
    let profile = Profile::new(target.join("profile"))?;
    let hunt = build(root, &target)?;
    let is_unlisted = |function: &Function| !listed.contains(function);
    let mut seed_count = 0;
    let mut findings = Vec::new();
    while seed_count == 0 || (seed_count < options.seeds_max && unreached.iter().any(is_unlisted)) {
        let seeds = seed_count..seed_count.saturating_add(options.seeds);
        seed_count = seeds.end;
        findings.extend(sweep_in_parallel(&hunt, &profile, seeds, options.jobs)?);
        let executed = profile.executed_lines([hunt.clone()])?;
        unreached.retain(|it| !it.has_run(&executed));
        let count = unreached.len();
        println!("{seed_count} seeds never run {count} of {function_count} functions:");
        for function in &unreached {
            if is_unlisted(function) {
                println!("  UNLISTED {function}");
            } else if seed_count == options.seeds {
                println!("  listed   {function}");
            }
        }
    }
    for entry in listed.matching_none(&unreached).difference(&unknown) {
        println!("note: {entry} has run; unless that is rare, remove it from {LIST_PATH}");
    }
    println!("counts for each line: {}", profile.lcov_path().display());
    let mut errors = findings;
    errors.extend(unknown.iter().map(|entry| format!("{LIST_PATH}: no such function: {entry}")));
    errors.extend(unreached.iter().filter(|it| is_unlisted(it)).map(|function| {
        format!("{function} never runs: simulate it, delete it, or give the reason in {LIST_PATH}")
    }));
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Builds the instrumented simulator in `target`, and returns its path.
fn build(root: &Path, target: &Path) -> Result<PathBuf> {
    let mut build = cargo(root);
    build.args(["build", "--locked", "--profile", "quick", "--package", "kvraft-hunt"]);
    build.args(["--bin", "hunt", "--target-dir"]).arg(target);
    build.env("CARGO_PROFILE_QUICK_DEBUG", "false");
    run(build.env("RUSTC_WORKSPACE_WRAPPER", root.join("xtask/instrument.sh")))?;
    Ok(target.join("quick/hunt"))
}

/// Uses processes rather than threads, because the counters are not atomic.
fn sweep_in_parallel(
    hunt: &Path,
    profile: &Profile,
    seeds: Range<u32>,
    jobs: u32,
) -> Result<Vec<String>> {
    let share = (seeds.end - seeds.start).div_ceil(jobs);
    let results = map_parallel(seeds.clone().step_by(share as usize), jobs as usize, |first| {
        sweep(hunt, profile, first..seeds.end.min(first.saturating_add(share)))
    });
    Ok(results.into_iter().collect::<Result<Vec<_>>>()?.concat())
}

/// Runs all `seeds`, and describes those that fail a check.
fn sweep(hunt: &Path, profile: &Profile, mut seeds: Range<u32>) -> Result<Vec<String>> {
    let mut findings = Vec::new();
    while !seeds.is_empty() {
        let mut command = Command::new(hunt);
        command.args(["--jobs", "1", "--seconds", "3600", "--from", &seeds.start.to_string()]);
        command.args(["--seeds", &seeds.len().to_string()]);
        let result = json_output(command.env("LLVM_PROFILE_FILE", profile.raw_path(seeds.start)))?;
        let count = result["seeds"].as_u64().filter(|count| *count > 0);
        let count = count.with_context(|| format!("seed {} does not end", seeds.start))?;
        seeds.start += u32::try_from(count)?;
        let describe = |seed| format!("seed {seed} fails: {}", result["detail"]);
        findings.extend(result["found"].as_u64().map(describe));
    }
    Ok(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finds an outdated entry without the instrumented build, which only the nightly run has.
    #[test]
    fn list_names_only_existing_functions() {
        let root = crate::run::workspace_root();
        let functions = functions::of_crates(&root.join("crates"), &CRATES).unwrap();
        let text = std::fs::read_to_string(root.join(LIST_PATH)).unwrap();
        let unknown = Listed::parse(&text).unwrap().matching_none(&functions);
        assert!(unknown.is_empty(), "remove these from {LIST_PATH}: {unknown:?}");
    }
}
