//! Scores the simulator with a random sample of the mutants that `cargo mutants` lists. Unlike the
//! planted bugs, a new sample contains nothing that the simulator was tuned against.
//!
//! One build contains the sample and the planted bugs, behind
//! [runtime switches](crate::planted::switches). A surviving mutant is a result, not an error.
//!
//! A build for each mutant would take longer than its search. Each seed runs in its own process,
//! which bounds hangs and memory.

mod build;
mod sample;
mod search;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvraft_harness::map_parallel;

use crate::run::{empty_folder, target_folder};
use search::{Control, Outcome};

/// Options for the mutation score.
#[derive(clap::Args)]
pub(crate) struct MutantOptions {
    /// Ids of the mutants to build and search for [default: the whole sample]
    ids: Vec<String>,
    /// The seed that selects the mutants
    #[arg(long, value_name = "SEED")]
    sample: u64,
    /// Omit the mutants of this earlier sample; may be repeated
    #[arg(long, value_name = "SEED")]
    except: Vec<u64>,
    /// Number of mutants in the sample
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=500))]
    count: u16,
    /// Limit per mutant, in CPU seconds
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// The first seed to simulate [default: a million times the sample's seed]
    #[arg(long, value_name = "NUMBER")]
    from: Option<u64>,
    /// Number of mutants to search for at once, each on one thread
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// Only build the sample, as target/mutants/SEED/hunt
    #[arg(long)]
    no_run: bool,
    /// Use the last build of this sample
    #[arg(long, conflicts_with_all = ["no_run", "except", "count"])]
    no_build: bool,
}

/// Searches for each mutant of a sample, and prints a markdown table.
///
/// # Errors
/// Fails if the sample cannot be built, or a seed fails without a mutant.
pub(crate) fn mutants(root: &Path, options: &MutantOptions) -> Result<()> {
    let folder = target_folder(root)?.join("mutants").join(options.sample.to_string());
    let binary = folder.join("hunt");
    let list = folder.join("mutants.txt");
    if !options.no_build {
        let count =
            if options.ids.is_empty() { usize::from(options.count) } else { options.ids.len() };
        let draws = sample::draw(root, options)?;
        let (built, sample) = build::build(root, &draws, count)?;
        empty_folder(&folder)?;
        fs::copy(built, &binary)?;
        let lines = sample.iter().map(|mutant| format!("{} {}\n", mutant.id, mutant.name));
        fs::write(&list, lines.collect::<String>())?;
        println!("built {}", binary.display());
    }
    if options.no_run {
        return Ok(());
    }
    let text = fs::read_to_string(&list).context("the sample is not built: remove --no-build")?;
    let mut sample: Vec<_> = text.lines().filter_map(|line| line.split_once(' ')).collect();
    for id in &options.ids {
        ensure!(sample.iter().any(|it| it.0 == id), "unknown mutant {id}: see {}", list.display());
    }
    sample.retain(|(id, _)| options.ids.is_empty() || options.ids.iter().any(|it| it == id));
    score(&binary, &sample, options)
}

fn score(binary: &Path, sample: &[(&str, &str)], options: &MutantOptions) -> Result<()> {
    let from = options.from.unwrap_or_else(|| options.sample.wrapping_mul(1_000_000));
    let run = |id: &str, seed, seconds| search::run_seed(binary, id, seed, seconds);
    let control = Control::record(from, f64::from(options.seconds), |seed, it| run("", seed, it))?;
    println!("the control ran {} seeds from {from}", control.seed_count());
    println!("\n| id | mutant | found by | CPU seconds | seeds that reach it | that it changes |");
    println!("|---|---|---|--:|--:|--:|");
    let outcomes = map_parallel(sample, options.jobs, |(id, name)| {
        let outcome = control.search(id, |seed, seconds| run(id, seed, seconds))?;
        let Outcome { found, seconds, reached_count, changed_count } = &outcome;
        let found = found.as_ref().map(|(seed, check)| format!("{check}, seed {seed}"));
        let found = found.as_deref().unwrap_or("SURVIVED");
        let name = name.replace('|', "\\|");
        println!(
            "| {id} | `{name}` | {found} | {seconds:.1} | {reached_count} | {changed_count} |"
        );
        Ok(outcome)
    });
    let outcomes = outcomes.into_iter().collect::<Result<Vec<_>>>()?;
    println!(
        "\nfound {} of {} mutants within {} CPU seconds; {} were never reached",
        outcomes.iter().filter(|it| it.found.is_some()).count(),
        outcomes.len(),
        options.seconds,
        outcomes.iter().filter(|it| it.reached_count == 0).count(),
    );
    let failed = control.failed_seeds();
    ensure!(failed.is_empty(), "these seeds fail without a mutant, and were skipped: {failed:?}");
    Ok(())
}
