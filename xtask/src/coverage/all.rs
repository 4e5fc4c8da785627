//! `cargo xtask coverage --all`: lists the functions of all crates that no check runs.
//!
//! The build shares the dev profile's folder, so that it compiles only the workspace's own crates.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use cargo_metadata::Message;

use super::profile::Profile;
use super::{CoverageOptions, functions, sweep_in_parallel};
use crate::browser_tests::{self, browser_tests};
use crate::chaos::chaos;
use crate::conformance::{ConformanceOptions, QUICK_TOOLS, conformance};
use crate::mistakes::{MistakeOptions, mistakes};
use crate::packages::{self, packages};
use crate::part::Part;
use crate::run::{Step, cargo, line, output, run, run_all_steps, target_folder};
use crate::seed_demo::seed_demo;
use crate::suites::{bucket_suite, default_suites, long_suites};
use crate::tools::need;

pub(super) fn list_unreached(root: &Path, options: &CoverageOptions) -> Result<()> {
    need(&[QUICK_TOOLS, browser_tests::TOOLS, packages::TOOLS, &["minio"]].concat())?;
    let functions = functions::of_all_crates(&root.join("crates"))?;
    let target = target_folder(root)?;
    let profile = Profile::new(target.join("coverage/all"))?;
    let name_source = profile.write_name_source()?;

    let mut build = cargo(root);
    build.args(["build", "--locked", "--workspace", "--exclude=xtask", "--bins", "--tests"]);
    let mut programs = executables(instrument(&mut build, root, &name_source))?;
    for mut suite in suites(root)? {
        programs.extend(executables(instrument(&mut suite, root, &name_source).arg("--no-run"))?);
    }

    let kvraft = target.join("debug/kvraft");
    let mut steps = Vec::new();
    for mut suite in suites(root)? {
        instrument(&mut suite, root, &name_source).arg("--no-fail-fast");
        steps.push(Step::new(line(&suite), move || run(&mut suite)));
    }
    steps.push(Step::new("simulation", || {
        let hunt = target.join("debug/hunt");
        let findings = sweep_in_parallel(&hunt, &profile, 0..options.seeds, options.jobs)?;
        ensure!(findings.is_empty(), "{}", findings.join("\n"));
        Ok(())
    }));
    steps.push(Step::new("chaos on real processes", || chaos(&kvraft, 0..3)));
    steps.push(Step::new("the example of KVRaft (Go)", || seed_demo(root, &kvraft)));
    steps.push(Step::new("packages", || packages(root, &kvraft)));
    steps.push(Step::new("browser tests", || {
        browser_tests(root, &kvraft, &["--grep-invert", "@nightly"])
    }));
    steps.push(Step::new("conformance", || {
        let mut options = ConformanceOptions::quick(kvraft.clone());
        options.keeps_going = true;
        conformance(root, &options)
    }));
    steps.push(Step::new("migrations", || {
        conformance(root, &ConformanceOptions::migrations(kvraft.clone()))
    }));
    steps.push(Step::new("clients' mistakes", || {
        mistakes(root, &MistakeOptions::quick(kvraft.clone()))
    }));
    // An instrumented server can miss a time limit, so a failure must not discard the counters.
    let verdict = run_all_steps(steps);

    let executed = profile.executed_lines(programs)?;
    let unreached: Vec<_> = functions.iter().filter(|it| !it.has_run(&executed)).collect();
    println!("\nno check runs {} of {} functions:", unreached.len(), functions.len());
    for function in unreached {
        println!("  crates/{}:{} {}", function.file, function.lines.start(), function.name);
    }
    println!("counts for each line: {}", profile.lcov_path().display());
    verdict
}

/// Omits doctests, which the wrapper does not compile.
fn suites(root: &Path) -> Result<[Command; 3]> {
    let mut default = default_suites(root);
    default.args(["--exclude=xtask", "--tests"]);
    let mut long = long_suites(root, Part::default())?;
    long.arg("--exclude=xtask");
    let mut bucket = bucket_suite(root, "minio");
    bucket.arg("--exclude=xtask");
    Ok([default, long, bucket])
}

fn instrument<'a>(cargo: &'a mut Command, root: &Path, name_source: &Path) -> &'a mut Command {
    cargo.env("RUSTC_WORKSPACE_WRAPPER", root.join("xtask/instrument-all.sh"));
    cargo.env("COVERAGE_NAME_SOURCE", name_source).env("CARGO_INCREMENTAL", "0")
}

/// Runs a build, and returns its programs and tests.
fn executables(build: &mut Command) -> Result<BTreeSet<PathBuf>> {
    build.arg("--message-format=json-render-diagnostics").stderr(Stdio::inherit());
    let mut programs = BTreeSet::new();
    for message in Message::parse_stream(output(build)?.as_bytes()) {
        if let Message::CompilerArtifact(artifact) = message? {
            programs.extend(artifact.executable.map(PathBuf::from));
        }
    }
    Ok(programs)
}
