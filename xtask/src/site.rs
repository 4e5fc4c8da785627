//! Builds the static site: the tour, the simulator for browsers, and the manual.
//!
//! All links are relative and nothing loads from another host, so the folder works at any address.

mod links;
mod manual;
pub(crate) mod recordings;
mod sources;
mod tools;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use kvraft_harness::remove_folder;
use kvraft_tour::{File, Plan};
use kvraft_trace::run::{Run, runs_of};

use crate::browser_tests::playwright;
use crate::run::{Step, build_debug, cargo, output, run, run_steps, target_folder};

#[derive(clap::Args)]
pub(crate) struct SiteOptions {
    /// Record the lessons with this program instead of building one
    #[arg(long, value_name = "FILE")]
    pub(crate) binary: Option<PathBuf>,
    /// Also test the site in Chromium
    #[arg(long)]
    pub(crate) test: bool,
}

pub(crate) fn site(root: &Path, options: &SiteOptions) -> Result<()> {
    let rustc = tools::wasm_compiler()?;
    let binary = options.binary.clone().map_or_else(|| build_debug(root), Ok)?;
    let out = target_folder(root)?.join("site");
    run_steps(vec![
        Step::new("the tour", || build_tour(&binary, &out)),
        Step::new("the manual", || manual::build(root, &out)),
        Step::new("the simulator", || build_simulator(root, &rustc, &out)),
        Step::new("links", || links::check(&out)),
    ])?;
    if options.test {
        run(playwright(root, &binary)?.arg("tests/browser/site/").env("KVRAFT_SITE", &out))?;
    }
    println!("to view the site: python3 -m http.server --bind 127.0.0.1 -d {}", out.display());
    Ok(())
}

/// Replaces `out` with the files that `kvraft tour` serves.
fn build_tour(binary: &Path, out: &Path) -> Result<()> {
    remove_folder(out)?;
    for (url_path, file) in kvraft_tour::files() {
        let contents = match file {
            File::Stored(contents) => contents,
            File::Simulated(plan) => simulate(binary, &plan).context(plan.name)?,
        };
        write(&out.join(url_path), contents)?;
    }
    Ok(())
}

/// Returns the recording of a plan. Fails if the run violates a rule.
fn simulate(binary: &Path, plan: &Plan) -> Result<Vec<u8>> {
    let folder = tempfile::tempdir()?;
    write(&folder.path().join("run.plan"), &plan.text)?;
    let mut command = Command::new(binary.canonicalize()?);
    output(command.args(["sim", "--plan=run.plan", "--html=run.html"]).current_dir(&folder))?;
    Ok(plan.encode(read_run(&folder.path().join("run.html"))?))
}

pub(crate) fn read_run(page: &Path) -> Result<Run> {
    runs_of(&fs::read_to_string(page)?)?.pop().context("the page has no run")
}

fn build_simulator(root: &Path, rustc: &Path, out: &Path) -> Result<()> {
    // A separate folder, because the compiler may differ from that of the other builds.
    let target = target_folder(root)?.join("wasm");
    let mut build = cargo(root);
    build.args(["build", "--locked", "--package=kvraft-wasm", "--profile=wasm", "--target"]);
    run(build.arg(tools::WASM_TARGET).arg("--target-dir").arg(&target).env("RUSTC", rustc))?;
    let mut bindgen = Command::new(tools::wasm_bindgen(root)?);
    bindgen.args(["--target=web", "--no-typescript", "--remove-name-section", "--out-dir"]);
    run(bindgen.arg(out).arg(target.join(tools::WASM_TARGET).join("wasm/kvraft_wasm.wasm")))
}

/// Writes a file, and creates its folder if necessary.
fn write(path: &Path, contents: impl AsRef<[u8]>) -> Result<()> {
    fs::create_dir_all(path.parent().context("the path has no parent")?)?;
    fs::write(path, contents).with_context(|| format!("writing {}", path.display()))
}
