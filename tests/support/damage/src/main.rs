//! Damages the data directories of real servers, and checks what they serve and what they keep, for
//! `cargo xtask damage`. It uses only the commands and the JSON API of the program under test, so
//! it runs against any build.
//!
//! Each case is a child process, which copies a template of stopped servers, damages it, and takes
//! an operator's next steps.
//!
//! Invariants:
//! - a seed determines its case, but not the timing of the servers;
//! - a case that cannot be set up fails;
//! - the host's network and mounts stay unchanged.

mod advice;
mod api;
mod case;
mod cluster;
mod files;
mod history;
mod mutation;
mod observe;
mod pacer;
mod report;
mod salvage;
mod strangers;
mod sweep;
mod template;
mod trial;
mod volumes;

use std::{num::NonZeroUsize, ops::Range, path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use clap::Parser;
use kvraft_harness::parse_seeds;

use crate::{case::Case, trial::Trial};

#[derive(Parser)]
enum Job {
    /// Run the cases of a range of seeds
    Sweep {
        #[command(flatten)]
        options: Options,
        /// One seed, or a range such as 0..1000
        #[arg(long, value_parser = parse_seeds)]
        seeds: Range<u64>,
        /// Run only the cases whose description has one of these words
        #[arg(long, value_name = "WORDS", value_delimiter = ',')]
        only: Vec<String>,
        /// The most cases that run at once. Fewer do while the machine is busy
        #[arg(long, default_value = "24")]
        jobs: NonZeroUsize,
    },
    /// Run one case of a sweep in the current namespaces, and print its report as JSON
    #[command(hide = true)]
    Case {
        #[command(flatten)]
        options: Options,
        seed: u64,
        first_port: u16,
    },
}

#[derive(clap::Args)]
struct Options {
    /// The program to test
    #[arg(long, value_name = "FILE")]
    kvraft: PathBuf,
    /// The directory for templates and cases
    #[arg(long, value_name = "DIRECTORY")]
    out: PathBuf,
    /// The time after which a server that neither serves nor refuses fails its case
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u32,
    /// Use no namespaces: the cases of a template take turns, and a large disk-reserve stands in
    /// for each full volume
    #[arg(long)]
    no_namespaces: bool,
    /// Keep the directories of passed cases too
    #[arg(long)]
    keep: bool,
}

impl Options {
    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }

    fn case(&self, seed: u64) -> Case {
        Case::draw(seed, !self.no_namespaces)
    }

    fn case_folder(&self, seed: u64) -> PathBuf {
        self.out.join(format!("seed-{seed}"))
    }
}

fn main() -> Result<()> {
    match Job::parse() {
        Job::Sweep { mut options, seeds, only, jobs } => {
            // Commands run in the folder of their case.
            options.kvraft = std::path::absolute(&options.kvraft)?;
            options.out = std::path::absolute(&options.out)?;
            let is_chosen = |seed: &u64| {
                let description = options.case(*seed).to_string();
                only.is_empty() || only.iter().any(|word| description.contains(word))
            };
            let seeds: Vec<_> = seeds.filter(is_chosen).collect();
            ensure!(!seeds.is_empty(), "no case matches --only");
            sweep::run(&options, &seeds, jobs)
        }
        Job::Case { options, seed, first_port } => {
            let report = Trial::prepare(&options, seed, first_port)?.run(options.keep)?;
            println!("{}", serde_json::to_string(&report)?);
            Ok(())
        }
    }
}
