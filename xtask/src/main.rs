//! `cargo xtask`: what a maintainer runs. A step that cannot do its work fails; none is skipped.

mod bench;
mod bugs;
mod certificate;
mod ci;
mod cluster;
mod conformance;
mod determinism;
mod example;
mod load;
mod model;
mod packages;
mod planted;
mod processes;
mod run;
mod seed_demo;
mod viewer;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

use bench::{BenchOptions, CompactionOptions, GrowthOptions, RejoinOptions, WatchersOptions};
use bugs::BugOptions;
use conformance::ConformanceOptions;

/// Maintenance commands of kvraft.
#[derive(Parser)]
#[command(name = "cargo xtask")]
enum Job {
    /// Every check that must pass before a change moves on
    Ci,
    /// What `ci` runs in the background: the simulator's release build, clippy and rustdoc
    CiBackground,
    /// The program under etcd's clients and Kubernetes, with servers killed, added and removed, and
    /// its pages in a browser
    Conformance(ConformanceOptions),
    /// The same seeds in a debug build on one thread and in a release build on three: the same runs
    Determinism,
    /// Each bug of bugs/*.patch, in a copy of the tree, must be found by the check that it names
    Bugs(BugOptions),
    /// Plants a bug of bugs/*.patch in a copy of the tree, finds it, makes the run that shows it
    /// smaller, and opens the page at the moment in which a rule is broken
    ShowBug {
        /// The patch's name
        name: String,
        /// Do not open the page
        #[arg(long)]
        no_open: bool,
    },
    /// Records the run of `kvraft sim --example` anew, with the bug that it takes
    Example,
    /// Every order of events in small groups, within bounds
    ModelCheck {
        /// Longest time for each search
        #[arg(long, default_value_t = 3600)]
        seconds: u64,
        /// Instead, each bug of bugs/*.patch that has a line "model:" must be found
        #[arg(long)]
        planted: bool,
    },
    /// Builds the Debian package, installs it into a folder, and starts the server as its unit does
    Packages {
        /// Package this program instead of building one
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
    },
    /// KVRaft (Go)'s example from beginning to end: its logs and a page stay in target/seed-demo
    SeedDemo,
    /// etcd, kvraft and servers that do nothing, side by side: a markdown table
    BenchEtcd(BenchOptions),
    /// What watchers get and what they cost writers, beside etcd
    BenchWatchers(WatchersOptions),
    /// Speed, memory, idle CPU and the time of a start, by the number of keys, beside etcd
    BenchGrowth(GrowthOptions),
    /// What a compaction does to the latency of puts
    BenchCompaction(CompactionOptions),
    /// How long writes pause when leaders are killed, or stopped without closing connections
    FailOver {
        /// How many leaders
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
        count: u16,
    },
    /// A follower misses many keys and comes back: what that does to the latency of writes
    Rejoin(RejoinOptions),
}

fn main() -> Result<()> {
    let root = run::workspace_root();
    match Job::parse() {
        Job::Ci => ci::ci(&root),
        Job::CiBackground => ci::background_checks(&root),
        Job::Conformance(options) => conformance::conformance(&root, &options),
        Job::Determinism => determinism::determinism(&root),
        Job::Bugs(options) => bugs::bugs(&root, &options),
        Job::ShowBug { name, no_open } => bugs::show_bug(&root, &name, !no_open),
        Job::Example => example::example(&root),
        Job::ModelCheck { planted: true, .. } => model::model_check_planted(&root),
        Job::ModelCheck { seconds, planted: false } => model::model_check(&root, seconds),
        Job::Packages { binary } => {
            let build = || run::build_debug(&root);
            packages::packages(&root, &binary.map_or_else(build, Ok)?)
        }
        Job::SeedDemo => seed_demo::seed_demo(&root, &run::build_debug(&root)?),
        Job::BenchEtcd(options) => bench::bench_etcd(&root, &options),
        Job::BenchWatchers(options) => bench::bench_watchers(&root, &options),
        Job::BenchGrowth(options) => bench::bench_growth(&root, &options),
        Job::BenchCompaction(options) => bench::bench_compaction(&root, &options),
        Job::FailOver { count } => bench::fail_over(&root, usize::from(count)),
        Job::Rejoin(options) => bench::rejoin(&root, &options),
    }
}
