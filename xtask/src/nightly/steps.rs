//! The table of nightly checks. Each part of a check is one step.
//!
//! A step should take at most an hour on 2 cores, with its own builds. If one takes longer, raise
//! its number of parts, which changes neither the seeds nor the cases.

use anyhow::{Result, ensure};

use super::checks;
use super::inputs::Inputs;
use super::new_seeds::simulate_new_seeds;
use crate::conformance::{CHART_TOOLS, Group, QUICK_TOOLS};
use crate::part::Part;
use crate::{
    bad_year, browser_tests, client_table, conditions, damage, fuzz, packages, release, vm,
};

type Run = fn(&Inputs<'_>, Part) -> Result<()>;

const GO_TOOLS: &[&str] = &["etcdctl", "go"];
const NAMESPACE_TOOLS: &[&str] = &["ip", "unshare"];

const CHECKS: &[Check] = &[
    // Rust tests.
    Check::new("tests", checks::run_default_and_unit_tests),
    Check::new("long-tests", checks::run_long_tests).split(4),
    Check::new("repeat", checks::repeat_tests).split(checks::ROUND_COUNT).needs(&[
        QUICK_TOOLS,
        browser_tests::TOOLS,
        packages::TOOLS,
    ]),
    Check::new("post-quantum", checks::test_post_quantum),
    Check::new("seaweedfs", |inputs, _| checks::test_bucket(inputs, "seaweedfs"))
        .needs(&[&["curl", "weed"]]),
    Check::new("minio", |inputs, _| checks::test_bucket(inputs, "minio"))
        .needs(&[&["curl", "minio"]]),
    Check::new("fuzz", |inputs, part| fuzz::fuzz(inputs.root, part)).split(2).needs(&[fuzz::TOOLS]),
    // Simulations.
    Check::new("new-seeds", simulate_new_seeds),
    Check::new("whole-servers", checks::simulate_whole_servers).split(2),
    Check::new("rust-example", checks::test_rust_example).needs(&[&["protoc"]]),
    Check::new("coverage", checks::check_coverage),
    Check::new("determinism", checks::check_determinism),
    Check::new("core-bugs", checks::find_core_bugs).split(3),
    Check::new("server-bugs", checks::find_server_bugs),
    Check::new("chaos-bugs", checks::find_chaos_bugs).split(3),
    // The viewer and the tour.
    Check::new("viewer", checks::test_viewer).needs(&[browser_tests::TOOLS]),
    Check::new("recordings", checks::check_recordings),
    Check::new("break-raft", checks::follow_break_raft).split(5),
    Check::new("site", checks::test_site).needs(&[&["chromium", "npm"]]),
    // Programs that were written for etcd.
    Check::new("conformance", |inputs, part| checks::run_group(inputs, Group::Rest, part))
        .needs(&[QUICK_TOOLS, &["javac", "mvn", "npm", "psql", "unshare"]]),
    Check::new("upgrade", |inputs, part| checks::run_group(inputs, Group::Upgrades, part))
        .needs(&[GO_TOOLS]),
    Check::new("runbooks", |inputs, part| checks::run_group(inputs, Group::Runbooks, part))
        .needs(&[GO_TOOLS, CHART_TOOLS]),
    Check::new("etcd-suites", |inputs, part| checks::run_group(inputs, Group::EtcdSuites, part))
        .split(3)
        .needs(&[GO_TOOLS, NAMESPACE_TOOLS, &["curl"]]),
    Check::new("kubernetes", |inputs, part| checks::run_group(inputs, Group::Kubernetes, part))
        .split(2)
        .needs(&[GO_TOOLS, &["kube-apiserver"]]),
    Check::new("etcd-histories", checks::run_etcd_histories).split(2).needs(&[GO_TOOLS]),
    Check::new("chart-sequences", checks::run_chart_sequences)
        .split(2)
        .needs(&[GO_TOOLS, CHART_TOOLS]),
    // Real servers under faults and limits.
    Check::new("damage", checks::damage_directories).needs(&[damage::TOOLS]),
    Check::new("conditions", checks::compare_conditions).needs(&[&["go"], conditions::TOOLS]),
    Check::new("outages", checks::compare_outages).split(4).needs(&[&["go"], conditions::TOOLS]),
    Check::new("client-table", |inputs, _| {
        client_table::check_nightly(inputs.root, inputs.kvraft()?)
    })
    .needs(&[client_table::TOOLS]),
    Check::new("memory", checks::check_memory_limit).needs(&[GO_TOOLS]),
    Check::new("mixes", checks::compare_mixes).split(4).needs(&[GO_TOOLS]),
    Check::new("soak", checks::run_soak).needs(&[GO_TOOLS]),
    // Installation.
    Check::new("packages", checks::test_packages).needs(&[packages::TOOLS]),
    Check::new("bad-year", |inputs, _| {
        bad_year::bad_year(inputs.root, Some(inputs.kvraft()?.to_owned()))
    })
    .needs(&[bad_year::TOOLS]),
    Check::new("install", |inputs, _| release::check_install(inputs.root)),
    Check::new("guest", checks::test_in_guest).split(5).needs(&[vm::TOOLS]),
];

pub(super) struct Check {
    name: &'static str,
    pub(super) run: Run,
    part_count: u32,
    pub(super) tools: &'static [&'static [&'static str]],
}

impl Check {
    const fn new(name: &'static str, run: Run) -> Self {
        Self { name, run, part_count: 1, tools: &[] }
    }

    /// Only for a check whose function uses its [`Part`].
    const fn split(self, part_count: u32) -> Self {
        Self { part_count, ..self }
    }

    const fn needs(self, tools: &'static [&'static [&'static str]]) -> Self {
        Self { tools, ..self }
    }
}

pub(super) struct NightlyStep {
    pub(super) check: &'static Check,
    pub(super) part: Part,
}

impl NightlyStep {
    pub(super) fn name(&self) -> String {
        match self.part.count {
            1 => self.check.name.to_owned(),
            _ => format!("{}-{}", self.check.name, self.part.number),
        }
    }

    fn matches(&self, name: &str) -> bool {
        name == self.check.name || name == self.name()
    }
}

/// Returns the named steps, or else all, in the table's order.
pub(super) fn select(names: &[String]) -> Result<Vec<NightlyStep>> {
    let mut steps = Vec::new();
    for check in CHECKS {
        steps.extend(Part::all(check.part_count).map(|part| NightlyStep { check, part }));
    }
    for name in names {
        let is_known = steps.iter().any(|step| step.matches(name));
        ensure!(is_known, "unknown step {name}: see `cargo xtask nightly --list`");
    }
    steps.retain(|step| names.is_empty() || names.iter().any(|name| step.matches(name)));
    Ok(steps)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(name: &str) -> Vec<String> {
        select(&[name.to_owned()]).unwrap().iter().map(NightlyStep::name).collect()
    }

    #[test]
    fn name_selects_one_step_or_all_parts_of_a_check() {
        for step in select(&[]).unwrap() {
            assert_eq!(selected(&step.name()), [step.name()]);
        }
        assert_eq!(selected("fuzz"), ["fuzz-1", "fuzz-2"]);
        assert!(select(&["fuzz-3".to_owned()]).is_err());
    }
}
