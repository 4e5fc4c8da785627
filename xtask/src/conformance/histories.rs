//! Swaps the program of etcd clusters with generated pasts, and compares the result with a restart
//! of etcd. Also provides the releases of etcd that those clusters run.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};

use super::go::{Go, score};
use super::runbooks;
use crate::run::{Step, output, target_folder};

/// The Go test that runs the histories.
pub(super) const TEST: &str = "TestHistories";

/// The releases that have a module in `tests/conformance/releases`.
const PINNED_RELEASES: [&str; 3] = ["3.5.16", "3.5", "3.6"];

/// The folder of their programs, below the target folder.
const RELEASES_FOLDER: &str = "conformance/releases";

/// Seeds that need only etcd 3.7 and the first pinned release, because releases build slowly.
/// They cover a swap node by node, a restore, a corrupt member, and promotions on 3.5.16. A change
/// to the steps changes their meaning; the test's flag `-steps` helps to choose others.
const QUICK_SEEDS: &str = "13,31,58,112";

pub(crate) const DAILY_SEED_COUNT: u64 = 200;

/// Runs `seeds`. By default, a quick run has fixed seeds, and a full run has new ones each day.
pub(super) fn step<'a>(
    root: &'a Path,
    go: &'a Go,
    kvraft: &'a Path,
    seeds: Option<&'a str>,
    is_quick: bool,
) -> Step<'a> {
    Step::new("etcd-histories: a swap after a generated past", move || {
        let target = target_folder(root)?;
        let releases = target.join(RELEASES_FOLDER);
        let kept = target.join("tmp");
        fs::create_dir_all(&kept)?;
        provide_releases(go, &releases, seeds.is_some() || !is_quick)?;
        let seeds = match seeds {
            Some(seeds) => seeds.to_owned(),
            None if is_quick => QUICK_SEEDS.to_owned(),
            None => daily_seeds(DAILY_SEED_COUNT)?,
        };
        println!("to repeat this run: cargo xtask conformance etcd-histories --seeds {seeds}");
        let mut command = runbooks::command(go, kvraft, &["-test.run", TEST])?;
        command.args(["-test.parallel=8", "-seeds", &seeds]);
        command.arg(format!("-checkpoints={}", !is_quick));
        command.arg("-releases").arg(releases).arg("-keep").arg(kept);
        let log = go.log("etcd-histories");
        let has_passed = score(&mut command, &log)?.failed.is_empty();
        let text = fs::read_to_string(&log)?;
        // After a failure, the other lines hold the seeds and their steps.
        let is_shown = |line: &&str| match has_passed {
            true => line.starts_with("histories: "),
            false => !line.starts_with("=== ") && !line.contains("--- PASS"),
        };
        text.lines().filter(is_shown).for_each(|line| println!("{line}"));
        ensure!(has_passed, "a history failed: see {}", log.display());
        Ok(())
    })
}

pub(super) fn daily_seeds(count: u64) -> Result<String> {
    let day = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() / (24 * 60 * 60);
    Ok(format!("{}..{}", day * count, (day + 1) * count))
}

/// Builds the releases that a quick run needs.
pub(crate) fn build_quick_releases(root: &Path) -> Result<()> {
    provide_releases(&Go::find(root)?, &target_folder(root)?.join(RELEASES_FOLDER), false)
}

/// Puts the programs of each release into a folder of `releases`.
fn provide_releases(go: &Go, releases: &Path, needs_all: bool) -> Result<()> {
    link(&releases.join("3.7"), [&go.etcd()?, &go.etcdutl()?])?;
    for name in if needs_all { &PINNED_RELEASES[..] } else { &PINNED_RELEASES[..1] } {
        let release = go.nested(&format!("releases/{name}"));
        release.etcd()?;
        release.etcdutl()?;
    }
    if needs_all {
        unpack_debians_release(&releases.join("3.4"))?;
    }
    Ok(())
}

/// Unpacks etcd 3.4, which is not a valid Go module. Installing its package would start a server.
fn unpack_debians_release(folder: &Path) -> Result<()> {
    if folder.join("etcd").exists() {
        return Ok(());
    }
    fs::create_dir_all(folder)?;
    let packages = tempfile::tempdir()?;
    let mut download = Command::new("apt-get");
    download.args(["download", "-o", "Acquire::Retries=5", "etcd-server=3.4*", "etcd-client=3.4*"]);
    output(download.current_dir(&packages)).with_context(|| {
        format!("without Debian 12, put etcd and etcdctl 3.4 into {}", folder.display())
    })?;
    for package in fs::read_dir(&packages)? {
        output(Command::new("dpkg-deb").arg("--extract").arg(package?.path()).arg(folder))?;
    }
    link(folder, [&folder.join("usr/bin/etcdctl"), &folder.join("usr/bin/etcd")])
}

fn link(folder: &Path, programs: [&Path; 2]) -> Result<()> {
    fs::create_dir_all(folder)?;
    output(Command::new("ln").arg("-sf").args(programs).arg(folder)).map(drop)
}
