//! Runs the checks that are too slow for every change, or whose verdict depends on the day or the
//! machine. [`steps`] lists them.
//!
//! Steps do not depend on each other, so they can run in any order and on different machines.

mod checks;
mod inputs;
mod new_seeds;
mod results;
mod steps;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};

use self::inputs::{Inputs, Settings};
use self::results::{Outcome, Record, Results};
use self::steps::NightlyStep;
use crate::run::{Step, output, run_steps, target_folder};
use crate::tools::need;

#[derive(clap::Args)]
pub(crate) struct NightlyOptions {
    /// Steps to run. A name without its number selects all parts [default: all]
    steps: Vec<String>,
    /// List the steps with their last commit, time and result, and run nothing
    #[arg(long, conflicts_with_all = ["resume", "seed", "binary"])]
    list: bool,
    /// List only the names, as a JSON array
    #[arg(long, requires = "list")]
    json: bool,
    /// Keep the last run's --seed and --binary, and skip the steps that have passed with them, even
    /// at an earlier commit
    #[arg(long)]
    resume: bool,
    /// Base of all seeds [default: days since 1970; with named steps, the last run's]
    #[arg(long)]
    seed: Option<u32>,
    /// Use this optimized kvraft instead of building with the `dist` profile
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

/// Runs the selected steps, even after one of them has failed.
pub(crate) fn nightly(root: &Path, options: &NightlyOptions) -> Result<()> {
    let steps = steps::select(&options.steps)?;
    let names: Vec<_> = steps.iter().map(NightlyStep::name).collect();
    if options.json {
        println!("{}", serde_json::to_string(&names)?);
        return Ok(());
    }
    if !options.list {
        let tools = steps.iter().flat_map(|step| step.check.tools.concat());
        need(&Vec::from_iter(tools.chain(["git"])))?;
    }
    let mut results = Results::open(&target_folder(root)?.join("nightly"))?;
    if options.list {
        print!("{}", results.table(&names));
        return Ok(());
    }

    let inputs = Inputs::new(root, choose_settings(options, &results)?);
    println!("to repeat this run: cargo xtask nightly --seed {}", inputs.settings.seed);
    let mut errors = Vec::new();
    for step in &steps {
        if options.resume && results.has_passed(&step.name(), &inputs.settings) {
            continue;
        }
        if let Err(error) = run_and_record(step, &inputs, &mut results) {
            println!("{error:#}");
            errors.push(format!("{error:#}"));
        }
    }
    print!("\n{}", results.table(&names));
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

fn choose_settings(options: &NightlyOptions, results: &Results) -> Result<Settings> {
    let day = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / (24 * 60 * 60);
    let mut settings = match results.last_settings() {
        // A step that is repeated by name belongs to the same run.
        Some(last) if options.resume || !options.steps.is_empty() => last.clone(),
        _ => Settings { seed: day, binary: None },
    };
    if let Some(seed) = options.seed {
        settings.seed = seed.into();
    }
    if let Some(binary) = &options.binary {
        let path = binary.canonicalize().with_context(|| binary.display().to_string())?;
        settings.binary = Some(path);
    }
    Ok(settings)
}

fn run_and_record(step: &NightlyStep, inputs: &Inputs<'_>, results: &mut Results) -> Result<()> {
    let mut record = Record {
        step: step.name(),
        commit: describe_commit(inputs.root)?,
        settings: inputs.settings.clone(),
        seconds: 0,
        outcome: Outcome::Unfinished,
    };
    results.save(record.clone())?;
    let start = Instant::now();
    let result = run_steps(vec![Step::new(step.name(), || (step.check.run)(inputs, step.part))]);
    record.seconds = start.elapsed().as_secs();
    record.outcome = if result.is_ok() { Outcome::Passed } else { Outcome::Failed };
    results.save(record)?;
    result
}

fn describe_commit(root: &Path) -> Result<String> {
    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*", "describe", "--always", "--exclude=*"]);
    Ok(output(git.arg("--dirty=-modified").current_dir(root))?.trim().to_owned())
}
