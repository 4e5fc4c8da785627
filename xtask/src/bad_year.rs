//! Operates one cluster from `kvraft init` through a year of failures, with the guides' commands.
//!
//! An application writes all the time. After each job, the cluster and its backup are checked, all
//! servers are killed and started, and the checks are repeated.
//!
//! The run has its own network and process namespaces, so no process outlives it. It needs root,
//! because its machines have several users.

mod application;
mod checks;
mod jobs;
mod machine;
mod site;
mod units;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kvraft_harness::in_own_network;

use self::application::Application;
use self::checks::Checkpoint;
use self::site::Site;
use crate::run::{build_debug, empty_folder, run, target_folder};
use crate::tools::{find, is_root, need};

pub(crate) const TOOLS: &[&str] =
    &["etcdctl", "ip", "mount", "nsenter", "script", "setpriv", "unshare"];

const WAIT_TIME_MAX: Duration = Duration::from_secs(120);

struct Job {
    name: &'static str,
    /// The most commands that the job may take, on all machines together.
    command_count_max: usize,
    run: fn(&mut Year<'_>) -> Result<()>,
}

/// Each job works on the state that the earlier ones have left. Only a renewal updates the settings
/// of `a` and `b`, so they still list `c` instead of `d` during the recovery and the restore.
const JOBS: [Job; 11] = [
    Job { name: "set-up", command_count_max: 15, run: |year| year.set_up() },
    Job { name: "a lost disk", command_count_max: 2, run: |year| year.replace_disk("b") },
    Job { name: "a lost machine", command_count_max: 6, run: |year| year.replace("c", "d") },
    Job { name: "a lost quorum", command_count_max: 9, run: |year| year.recover("d") },
    Job { name: "accidental deletions", command_count_max: 4, run: |year| year.undo_deletions() },
    Job { name: "a restore to a time", command_count_max: 10, run: |year| year.restore("a") },
    Job { name: "new certificates", command_count_max: 9, run: |year| year.renew() },
    Job { name: "another lost machine", command_count_max: 6, run: |year| year.replace("b", "e") },
    Job { name: "a new CA", command_count_max: 24, run: |year| year.replace_ca() },
    Job { name: "a lost system disk", command_count_max: 3, run: |year| year.reinstall("a") },
    Job { name: "a rehearsal", command_count_max: 1, run: |year| year.rehearse() },
];

struct Year<'a> {
    site: Site,
    application: &'a Application,
    /// The machines that should be the cluster's members.
    servers: [&'static str; 3],
    /// The states that the backup has had, which must all stay restorable.
    checkpoints: Vec<Checkpoint>,
}

/// Leaves the machines' files and logs in `target/bad-year`.
pub(crate) fn bad_year(root: &Path, binary: Option<PathBuf>) -> Result<()> {
    need(TOOLS)?;
    ensure!(is_root()?, "this check needs root, because its machines have several users");
    let kvraft = binary.map_or_else(|| build_debug(root), Ok)?;
    let folder = target_folder(root)?.join("bad-year");
    empty_folder(&folder)?;
    let programs = folder.join("bin");
    fs::create_dir(&programs)?;
    fs::copy(&kvraft, programs.join("kvraft")).with_context(|| kvraft.display().to_string())?;
    fs::copy(find("etcdctl").context("etcdctl is not on PATH")?, programs.join("etcdctl"))?;
    let namespaces = ["--net", "--pid", "--mount-proc", "--kill-child"];
    let mut isolated = in_own_network(&namespaces, &std::env::current_exe()?);
    let outcome = run(isolated.arg("bad-year-isolated").arg(&folder));
    outcome.with_context(|| format!("the machines' logs are in {}", folder.display()))
}

/// The part of [`bad_year`] that runs in its namespaces.
pub(crate) fn run_isolated(folder: &Path) -> Result<()> {
    ensure!(std::process::id() == 1, "this command is internal: run `cargo xtask bad-year`");
    let site = Site::new(folder)?;
    let application = &Application::new(site.machine("app").clone());
    let mut year = Year { site, application, servers: ["a", "b", "c"], checkpoints: Vec::new() };
    application
        .write_during(|| JOBS.iter().try_for_each(|job| year.run_job(job).context(job.name)))?;
    println!("\n{}", application.ledger());
    Ok(())
}

impl Year<'_> {
    fn run_job(&mut self, job: &Job) -> Result<()> {
        println!("\n── {}", job.name);
        (job.run)(self)?;
        let count = self.site.take_command_count();
        println!("commands: {count} of at most {}", job.command_count_max);
        ensure!(count <= job.command_count_max, "the job takes too many commands");
        self.check()?;
        self.site.crash_and_boot(&self.servers).context("restarting all servers")?;
        self.check().context("after a restart of all servers")
    }
}
