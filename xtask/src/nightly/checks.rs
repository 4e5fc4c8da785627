//! The work of each nightly check, with its seed counts.

use std::process::Command;

use anyhow::{Result, ensure};

use super::inputs::Inputs;
use crate::break_raft::{BreakRaftOptions, break_raft};
use crate::browser_tests::browser_tests;
use crate::bugs::{BugOptions, bugs};
use crate::conditions::{conditions_of_part, is_outage};
use crate::conformance::{self, ConformanceOptions, Group, conformance};
use crate::coverage::{CoverageOptions, coverage};
use crate::damage::{DamageOptions, damage};
use crate::determinism::{determinism, determinism_across_profiles};
use crate::memory::{MemoryOptions, check_memory};
use crate::packages::packages;
use crate::part::Part;
use crate::planted::{Bug, planted};
use crate::release::check_new_tarball;
use crate::repeat::{RepeatOptions, repeat};
use crate::run::{PACKAGED_FEATURES, cargo, output, run};
use crate::site::recordings::{RecordingOptions, recordings};
use crate::site::{SiteOptions, site};
use crate::soak::{SoakOptions, soak};
use crate::suites::{bucket_suite, default_suites, long_suites};
use crate::vm::{VmOptions, check_vm};

const DAMAGE_CASE_COUNT: u64 = 1000;
const WHOLE_SEED_COUNT: u64 = 200;
/// The number of seeds for each test of the suite `servers`.
const SCHEDULE_COUNT: u64 = 5;
const MIX_COUNT: u64 = 60;

/// The number of times that the tests with real servers are repeated.
pub(super) const ROUND_COUNT: u32 = 6;

pub(super) fn run_default_and_unit_tests(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    run_with_all_seeds(inputs, default_suites(inputs.root))
}

pub(super) fn run_long_tests(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    run_with_all_seeds(inputs, long_suites(inputs.root, part)?)
}

/// Also gives the property tests new cases.
fn run_with_all_seeds(inputs: &Inputs<'_>, mut tests: Command) -> Result<()> {
    tests.env("PROPTEST_RNG_SEED", inputs.settings.seed.to_string());
    run(tests.arg("--no-fail-fast").env("KVRAFT_ALL_SEEDS", "1"))
}

pub(super) fn repeat_tests(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    repeat(inputs.root, &RepeatOptions::of_part(ROUND_COUNT, part))
}

pub(super) fn test_post_quantum(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    let root = inputs.root;
    let selection = ["--locked", "--package=kvraft-net", PACKAGED_FEATURES];
    run(cargo(root).arg("test").args(selection))?;
    run(cargo(root).arg("clippy").args(selection).args(["--all-targets", "--", "--deny=warnings"]))
}

pub(super) fn test_bucket(inputs: &Inputs<'_>, store: &str) -> Result<()> {
    run(bucket_suite(inputs.root, store).env("PROPTEST_RNG_SEED", inputs.settings.seed.to_string()))
}

pub(super) fn simulate_whole_servers(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    let mut sweep = default_suites(inputs.root);
    sweep.args(["--test", "simulated", "under_random_faults"]);
    sweep.env("KVRAFT_TEST_SEEDS", format!("{:?}", inputs.seeds(part, WHOLE_SEED_COUNT)));
    ensure!(!output(&mut sweep)?.contains("running 0 tests"), "the swept tests were renamed");
    let mut servers = default_suites(inputs.root);
    servers.args(["--test", "servers"]);
    run(servers.env("KVRAFT_TEST_SEEDS", format!("{:?}", inputs.seeds(part, SCHEDULE_COUNT))))
}

/// Runs the guide's example of virtual time with `etcd-client`.
pub(super) fn test_rust_example(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    let root = inputs.root;
    // The example starts from the workspace's versions of all libraries.
    std::fs::copy(root.join("Cargo.lock"), root.join("tests/conformance/rust/Cargo.lock"))?;
    run(cargo(root).args(["test", "--manifest-path", "tests/conformance/rust/Cargo.toml"]))
}

pub(super) fn check_coverage(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    coverage(inputs.root, &CoverageOptions::default())
}

pub(super) fn check_determinism(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    determinism_across_profiles(inputs.root, inputs.kvraft()?)?;
    determinism(inputs.root)
}

pub(super) fn find_core_bugs(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    find_bugs(inputs, part, |bug| bug.check.is_some())
}

pub(super) fn find_server_bugs(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    find_bugs(inputs, part, |bug| bug.test.is_some())
}

/// Each of these bugs needs an optimized build of its own.
pub(super) fn find_chaos_bugs(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    find_bugs(inputs, part, |bug| bug.chaos_check.is_some())
}

fn find_bugs(inputs: &Inputs<'_>, part: Part, is_selected: fn(&Bug) -> bool) -> Result<()> {
    let selected = planted(inputs.root, &[])?.into_iter().filter(is_selected);
    let names = part.select(selected.map(|bug| bug.name))?;
    bugs(inputs.root, &BugOptions::nightly(names, inputs.first_seed()))
}

pub(super) fn test_viewer(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    browser_tests(inputs.root, inputs.kvraft()?, &["--grep", "@nightly"])
}

pub(super) fn check_recordings(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    recordings(inputs.root, &RecordingOptions::default())
}

pub(super) fn follow_break_raft(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    break_raft(inputs.root, &BreakRaftOptions::of_part(part)?)
}

pub(super) fn test_site(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    site(inputs.root, &SiteOptions { binary: Some(inputs.kvraft()?.to_owned()), test: true })
}

pub(super) fn run_group(inputs: &Inputs<'_>, group: Group, part: Part) -> Result<()> {
    conformance(inputs.root, &ConformanceOptions::of_group(inputs.kvraft()?, group, part))
}

pub(super) fn run_etcd_histories(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    let seeds = inputs.seeds(part, conformance::DAILY_SEED_COUNT);
    let options = ConformanceOptions::of_seeds(inputs.kvraft()?, Group::Histories, seeds);
    conformance(inputs.root, &options)
}

pub(super) fn run_chart_sequences(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    let seeds = inputs.seeds(part, conformance::DAILY_SEQUENCE_COUNT);
    let options = ConformanceOptions::of_seeds(inputs.kvraft()?, Group::ChartSequences, seeds);
    conformance(inputs.root, &options)
}

pub(super) fn damage_directories(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    let seeds = inputs.seeds(part, DAMAGE_CASE_COUNT);
    damage(inputs.root, &DamageOptions::of_seeds(inputs.kvraft()?, seeds))
}

pub(super) fn compare_conditions(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    conditions_of_part(inputs.root, inputs.kvraft()?, |row| !is_outage(row), part)
}

pub(super) fn compare_outages(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    conditions_of_part(inputs.root, inputs.kvraft()?, is_outage, part)
}

pub(super) fn check_memory_limit(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    check_memory(inputs.root, &MemoryOptions::of_loads(inputs.kvraft()?))
}

pub(super) fn compare_mixes(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    let seeds = inputs.seeds(part, MIX_COUNT);
    check_memory(inputs.root, &MemoryOptions::of_seeds(inputs.kvraft()?, seeds))
}

pub(super) fn run_soak(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    soak(inputs.root, &SoakOptions::of_program(inputs.kvraft()?))
}

pub(super) fn test_packages(inputs: &Inputs<'_>, _: Part) -> Result<()> {
    check_new_tarball(inputs.root, inputs.kvraft()?)?;
    packages(inputs.root, inputs.kvraft()?)
}

pub(super) fn test_in_guest(inputs: &Inputs<'_>, part: Part) -> Result<()> {
    check_vm(inputs.root, &VmOptions::of_part(inputs.kvraft()?, part)?)
}
