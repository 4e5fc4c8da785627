//! Checks that are too slow for every change, or whose verdict depends on the day or the machine.

use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};

use crate::break_raft::{BreakRaftOptions, break_raft};
use crate::browser_tests::{self, browser_tests};
use crate::bugs::{BugOptions, bugs};
use crate::conditions::{self, ConditionsOptions, conditions};
use crate::conformance::{self, full_conformance};
use crate::coverage::{CoverageOptions, coverage};
use crate::damage::{DamageOptions, damage};
use crate::determinism::determinism;
use crate::memory::{MemoryOptions, check_memory};
use crate::repeat::{RepeatOptions, repeat};
use crate::run::{PACKAGED_FEATURES, Step, build_debug, cargo, output, run, run_all_steps};
use crate::site::recordings::{RecordingOptions, recordings};
use crate::site::{SiteOptions, site};
use crate::soak::{SoakOptions, soak};
use crate::suites::{all_suites, bucket_suite};
use crate::tools::need;

const SEED_COUNT: u64 = 2700;
const DAMAGE_CASE_COUNT: u64 = 1000;
const WHOLE_SEED_COUNT: u64 = 200;
const MIX_COUNT: u64 = 60;

/// The number of times that the tests with real servers are repeated.
const ROUND_COUNT: u32 = 6;

/// Runs every check. All seeds derive from `seed`, which defaults to the number of days since 1970.
pub(crate) fn nightly(root: &Path, seed: Option<u64>) -> Result<()> {
    let others: &[&str] =
        &["curl", "git", "go", "javac", "minio", "mvn", "protoc", "psql", "python3"];
    let tools = [
        others,
        browser_tests::TOOLS,
        conditions::TOOLS,
        conformance::CHART_TOOLS,
        crate::packages::TOOLS,
    ];
    need(&tools.concat())?;
    let day = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / (24 * 60 * 60);
    let seed = seed.unwrap_or(day);
    println!("to repeat this run: cargo xtask nightly --seed {seed}");
    let first = seed * SEED_COUNT;
    let kvraft = build_debug(root)?;
    run_all_steps(vec![
        Step::new("tests with all their seeds, and new property test cases", || {
            all_suites(root)?.iter_mut().try_for_each(|test| {
                run(test.env("KVRAFT_ALL_SEEDS", "1").env("PROPTEST_RNG_SEED", seed.to_string()))
            })
        }),
        Step::new("repeated tests with real servers", || {
            let names = Vec::new();
            let suites = Vec::new();
            repeat(root, &RepeatOptions { names, suites, rounds: ROUND_COUNT })
        }),
        Step::new("TLS with the post-quantum key exchange", || test_post_quantum(root)),
        Step::new("backups in SeaweedFS", || test_bucket(root, "seaweedfs", seed)),
        Step::new("backups in MinIO, with versioning", || test_bucket(root, "minio", seed)),
        Step::new("simulation of new seeds", || {
            let seeds = format!("{first}..{}", first + SEED_COUNT);
            run(Command::new(&kvraft).args(["sim", "--seeds", &seeds]))
        }),
        Step::new("whole servers in virtual time", || simulate_whole_servers(root, first)),
        Step::new("damaged data directories", || {
            damage(root, &DamageOptions::of_seeds(&kvraft, first..first + DAMAGE_CASE_COUNT))
        }),
        Step::new("coverage of the simulator", || coverage(root, &CoverageOptions::default())),
        Step::new("the viewer at full size", || {
            browser_tests(root, &kvraft, &["--grep", "@nightly"])
        }),
        Step::new("the tour's recordings", || recordings(root, &RecordingOptions::default())),
        Step::new("the guide to breaking Raft", || break_raft(root, &BreakRaftOptions::default())),
        Step::new("the site", || {
            site(root, &SiteOptions { binary: Some(kvraft.clone()), test: true })
        }),
        Step::new("full conformance, and an upgrade from each release", || full_conformance(root)),
        Step::new("adverse conditions and outages, beside etcd", || {
            conditions(root, &ConditionsOptions::default())
        }),
        Step::new("the memory limit", || check_memory(root, &MemoryOptions::default())),
        Step::new("new mixes under a memory limit, beside etcd", || {
            check_memory(root, &MemoryOptions::of_seeds(first..first + MIX_COUNT))
        }),
        Step::new("soak", || soak(root, &SoakOptions::default())),
        Step::new("determinism across build profiles", || determinism(root)),
        Step::new("planted bugs", || bugs(root, &BugOptions::nightly(first))),
    ])
}

/// Sweeps new seeds, and runs the guide's example with `etcd-client`.
fn simulate_whole_servers(root: &Path, first: u64) -> Result<()> {
    let mut sweep = cargo(root);
    sweep.args(["test", "--workspace", "--test", "simulated", "under_random_faults"]);
    sweep.env("KVRAFT_TEST_SEEDS", format!("{first}..{}", first + WHOLE_SEED_COUNT));
    ensure!(!output(&mut sweep)?.contains("running 0 tests"), "the swept tests were renamed");
    let mut servers = cargo(root);
    servers.args(["test", "--workspace", "--test", "servers"]);
    run(servers.env("KVRAFT_TEST_SEEDS", format!("{first}..{}", first + 5)))?;
    // The example starts from the workspace's versions of all libraries.
    std::fs::copy(root.join("Cargo.lock"), root.join("tests/conformance/rust/Cargo.lock"))?;
    run(cargo(root).args(["test", "--manifest-path", "tests/conformance/rust/Cargo.toml"]))
}

fn test_post_quantum(root: &Path) -> Result<()> {
    let selection = ["--locked", "--package=kvraft-tls", PACKAGED_FEATURES];
    run(cargo(root).arg("test").args(selection))?;
    run(cargo(root).arg("clippy").args(selection).args(["--all-targets", "--", "--deny=warnings"]))
}

fn test_bucket(root: &Path, store: &str, seed: u64) -> Result<()> {
    run(bucket_suite(root, store).env("PROPTEST_RNG_SEED", seed.to_string()))
}
