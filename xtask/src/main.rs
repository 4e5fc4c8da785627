//! `cargo xtask`: maintainer commands. A step that cannot run fails instead of being skipped.

mod bad_year;
mod bench;
mod break_raft;
mod browser_tests;
mod budget;
mod bugs;
mod chaos;
mod chart;
mod ci;
mod client_table;
mod cluster;
mod conditions;
mod conformance;
mod coverage;
mod damage;
mod determinism;
mod example;
mod fuzz;
mod load;
mod memory;
mod mistakes;
mod model;
mod mutants;
mod nightly;
mod outline;
mod packages;
mod part;
mod pgo;
mod planted;
mod platforms;
mod processes;
mod release;
mod repeat;
mod run;
mod scripts;
mod seed_demo;
mod site;
mod soak;
mod suites;
mod tools;
mod vm;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

use bench::{BenchOptions, InterfacesOptions, KubernetesOptions, RejoinOptions, StorageOptions};
use bugs::BugOptions;
use conformance::ConformanceOptions;

/// Maintenance commands of kvraft.
#[derive(Parser)]
#[command(name = "cargo xtask")]
enum Job {
    /// Run every check that a change must pass
    Ci,
    /// Run a background part of `ci`
    CiBackground {
        #[arg(default_value = "lint")]
        work: ci::Background,
    },
    /// Run the tests of `cargo test --workspace`, and the long suites
    Test,
    /// Run the slow checks, and the searches whose seeds change daily
    Nightly(nightly::NightlyOptions),
    /// Check the number of compiled packages, and the development program's code size
    Budget,
    /// Repeat the tests that run real servers, to find intermittent failures
    Repeat(repeat::RepeatOptions),
    /// Test the viewer in Chromium
    BrowserTests {
        /// Test this program instead of building one
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
        /// Arguments for `playwright test`
        #[arg(last = true)]
        arguments: Vec<String>,
    },
    /// Replace the screenshots and the animation in docs/images
    Screenshots {
        /// Use this program instead of building one
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
    },
    /// Build the tour, the simulator for browsers and the manual in target/site
    Site(site::SiteOptions),
    /// Check the tour's recordings against their planted bugs, or record them again
    Recordings(site::recordings::RecordingOptions),
    /// Test with etcd's clients and Kubernetes while servers are killed, added and removed
    Conformance(ConformanceOptions),
    /// Compare kvraft with etcd on slow disks, full disks and bad networks
    Conditions(conditions::ConditionsOptions),
    /// Check that no real client is worse off than with etcd when members fail
    ClientTable(client_table::ClientTableOptions),
    /// Damage the data directories of real servers, and check what they serve and keep
    Damage(damage::DamageOptions),
    /// Follow the guides through a year of failures on one cluster from `kvraft init`; needs root
    BadYear {
        /// Test this program instead of building one
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
    },
    #[command(hide = true)]
    BadYearIsolated { folder: PathBuf },
    /// Check that `kvraft chaos` reports faulty programs and libraries, and no corrected ones
    Mistakes(mistakes::MistakeOptions),
    /// List the functions of the deterministic core that the simulator never runs
    Coverage(coverage::CoverageOptions),
    /// Check that seeds give identical runs in debug on one thread and in release on three
    Determinism,
    /// Plant each of bugs/*.patch in a copy of the tree; the check that it names must find it
    Bugs(BugOptions),
    /// Follow the guide "Break Raft yourself" with each of its patches
    BreakRaft(break_raft::BreakRaftOptions),
    /// Count how many of a random sample of mutants the simulator finds
    Mutants(mutants::MutantOptions),
    /// Plant one of bugs/*.patch in a copy of the tree, find it, shrink the failing run, and open
    /// the viewer at the violation
    ShowBug {
        /// The patch's name
        name: String,
        /// Do not open the page
        #[arg(long)]
        no_open: bool,
    },
    /// Record the run for `kvraft sim --example` again, with its planted bug
    Example,
    /// Explore every event order in small clusters, within bounds
    ModelCheck {
        /// Time limit per search
        #[arg(long, default_value_t = 3600)]
        seconds: u64,
        /// Instead, find each bug of bugs/*.patch that has a "model:" line
        #[arg(long)]
        planted: bool,
    },
    /// Build the Debian package, install it into a directory, and start the server as its unit does
    Packages {
        /// Package this program instead of building one
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
    },
    /// Build the program of the packages, with profile-guided optimization, as target/pgo/kvraft
    Pgo,
    /// Build the tarball, the Debian package and their checksums in target/release-files
    Release(release::ReleaseOptions),
    /// Add the chart and the checksums to the packages of all architectures
    AssembleRelease,
    /// Generate packaging/kubernetes.yml from the Helm chart
    Manifest,
    /// Lint the workflows with actionlint, and the shell scripts with shellcheck
    LintScripts,
    /// Run the packages and the guides in an emulated Debian guest, with systemd and Docker
    CheckVm(vm::VmOptions),
    /// Package the crates as for crates.io, and run a program that is built from those packages
    CheckCrates,
    /// Type-check the program for macOS
    CheckMacos,
    /// Check that seeds give identical runs on this machine and on emulated 64-bit ARM
    CheckArm {
        /// Compare with this program instead of building one
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
    },
    /// Run KVRaft (Go)'s example end to end; writes logs and a page to target/seed-demo
    SeedDemo,
    /// Check that servers stay below their memory-limit, and serve what etcd serves within it
    CheckMemory(memory::MemoryOptions),
    /// Run checked clients and faults for 30 minutes, and fail if a resource keeps growing
    Soak(soak::SoakOptions),
    /// Compare throughput, latency and resource use with etcd, for tests/conformance/bench
    Bench(BenchOptions),
    /// Draw the charts of the benchmarks in docs/images from docs/benchmarks.tsv
    Charts,
    /// Compare disk use, paging, compaction, memory and startup time of one server with etcd
    BenchStorage(StorageOptions),
    /// Compare latency and memory under Kubernetes' load with etcd, by store size
    BenchKubernetes(KubernetesOptions),
    /// Compare the CPU time of each command and API with etcd, at two sizes
    BenchInterfaces(InterfacesOptions),
    /// Measure the write pause when leaders are killed, or stopped without closing connections
    FailOver {
        /// Number of leaders to fail
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
        count: u16,
        /// Use this kvraft binary instead of building with the `dist` profile
        #[arg(long, value_name = "FILE")]
        binary: Option<PathBuf>,
    },
    /// Measure write latency while a follower catches up on many keys
    Rejoin(RejoinOptions),
}

impl Job {
    /// The programs that the command needs. Commands that are not listed check their own.
    fn tools(&self) -> &'static [&'static str] {
        match self {
            Self::BrowserTests { .. } => browser_tests::TOOLS,
            Self::ClientTable(_) => client_table::TOOLS,
            Self::Screenshots { .. } => &["chromium", "npm"],
            Self::Packages { .. } => packages::TOOLS,
            Self::Site(options) if options.test => &["chromium", "git", "npm"],
            Self::Bench(_)
            | Self::BenchKubernetes(_)
            | Self::BenchStorage(_)
            | Self::CheckMemory(_)
            | Self::Soak(_) => &["etcdctl", "go"],
            Self::BenchInterfaces(_) => &["curl", "etcdctl", "go", "openssl", "time"],
            Self::FailOver { .. } | Self::Rejoin(_) => &["etcdctl"],
            Self::Bugs(_)
            | Self::Determinism
            | Self::Example
            | Self::ModelCheck { planted: true, .. }
            | Self::Recordings(_)
            | Self::ShowBug { .. }
            | Self::Site(_)
            | Self::Test => &["git"],
            Self::Mutants(_) => &["cargo-mutants", "git"],
            _ => &[],
        }
    }
}

fn main() -> Result<()> {
    let root = run::workspace_root();
    let job = Job::parse();
    tools::need(job.tools())?;
    match job {
        Job::Ci => ci::ci(&root),
        Job::CiBackground { work } => work.run(&root),
        Job::Test => suites::test(&root),
        Job::Nightly(options) => nightly::nightly(&root, &options),
        Job::Budget => budget::check_budget(&root),
        Job::Repeat(options) => repeat::repeat(&root, &options),
        Job::BrowserTests { binary, arguments } => {
            let binary = binary.map_or_else(|| run::build_debug(&root), Ok)?;
            let arguments: Vec<_> = arguments.iter().map(String::as_str).collect();
            browser_tests::browser_tests(&root, &binary, &arguments)
        }
        Job::Screenshots { binary } => browser_tests::screenshots(&root, binary),
        Job::Site(options) => site::site(&root, &options),
        Job::BreakRaft(options) => break_raft::break_raft(&root, &options),
        Job::Recordings(options) => site::recordings::recordings(&root, &options),
        Job::Conformance(options) => conformance::conformance(&root, &options),
        Job::Conditions(options) => conditions::conditions(&root, &options),
        Job::ClientTable(options) => client_table::client_table(&root, &options),
        Job::Damage(options) => damage::damage(&root, &options),
        Job::BadYear { binary } => bad_year::bad_year(&root, binary),
        Job::BadYearIsolated { folder } => bad_year::run_isolated(&folder),
        Job::Mistakes(options) => mistakes::mistakes(&root, &options),
        Job::Coverage(options) => coverage::coverage(&root, &options),
        Job::Determinism => determinism::determinism(&root),
        Job::Bugs(options) => bugs::bugs(&root, &options),
        Job::Mutants(options) => mutants::mutants(&root, &options),
        Job::ShowBug { name, no_open } => bugs::show_bug(&root, &name, !no_open),
        Job::Example => example::example(&root),
        Job::ModelCheck { planted: true, .. } => model::model_check_planted(&root),
        Job::ModelCheck { seconds, planted: false } => model::model_check(&root, seconds),
        Job::Packages { binary } => {
            let build = || run::build_debug(&root);
            packages::packages(&root, &binary.map_or_else(build, Ok)?)
        }
        Job::Pgo => pgo::build_with_pgo(&root).map(drop),
        Job::Release(options) => release::release(&root, &options),
        Job::AssembleRelease => release::assemble_release(&root),
        Job::Manifest => chart::write_manifest(&root),
        Job::LintScripts => scripts::lint_scripts(&root),
        Job::CheckVm(options) => vm::check_vm(&root, &options),
        Job::CheckCrates => release::check_crates(&root),
        Job::CheckMacos => platforms::check_macos(&root),
        Job::CheckArm { binary } => platforms::check_arm(&root, binary),
        Job::SeedDemo => seed_demo::seed_demo(&root, &run::build_debug(&root)?),
        Job::CheckMemory(options) => memory::check_memory(&root, &options),
        Job::Soak(options) => soak::soak(&root, &options),
        Job::Bench(options) => bench::bench(&root, &options),
        Job::Charts => bench::draw_charts(&root),
        Job::BenchStorage(options) => bench::bench_storage(&root, &options),
        Job::BenchKubernetes(options) => bench::bench_kubernetes(&root, &options),
        Job::BenchInterfaces(options) => bench::bench_interfaces(&root, &options),
        Job::FailOver { count, binary } => bench::fail_over(&root, usize::from(count), binary),
        Job::Rejoin(options) => bench::rejoin(&root, &options),
    }
}
