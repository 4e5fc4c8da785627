//! Reads the backup that a server's option `restore-from` names.

use std::{error::Error, path::Path};

use anyhow::{Context as _, Result, anyhow, ensure};
use kvraft_backup::RestoreOptions;
use kvraft_base::Revision;
use kvraft_server::{RestoreJob, ServerOptions, Severity, log_unfiltered};

use crate::{
    Progress, Reporter,
    restore::{Options, Overrides, RestorePoint, check, new_cluster, parse_time, run_for_server},
};

/// Validates the values of `restore-at` and `restore-revision`.
pub fn check_options(options: &ServerOptions) -> Result<()> {
    point(options).map(drop)
}

/// Checks that the backup is intact, and has the requested state.
pub fn check_backup(options: &ServerOptions) -> Result<()> {
    let context = "restore-from is unusable (remove it if the cluster is already running)";
    check(source(options)?, &restore_options(options)?, Overrides::default(), &Log(None))
        .context(context)
}

/// The [`BackupReader`](kvraft_server::BackupReader) to pass to `Bootstrap::restore`.
pub fn read_backup(job: &RestoreJob) -> Result<(Revision, String), Box<dyn Error + Send + Sync>> {
    restore(job).map_err(|error| format!("{error:#}").into())
}

fn restore_options(options: &ServerOptions) -> Result<Options> {
    ensure!(
        !options.keep_revisions,
        "restore-from always raises the revision: remove keep-revisions, or restore with \
         'kvraft restore BACKUP --keep-revisions'"
    );
    Ok(Options {
        point: point(options)?,
        approximate_auth: options.restore_approximate_auth,
        revisions: RestoreOptions::default(),
        raises_revision: true,
        skip_wal: false,
        skip_v2: false,
        skip_hash_check: false,
        allow_corrupt: false,
    })
}

fn restore(job: &RestoreJob) -> Result<(Revision, String)> {
    let options = restore_options(&job.options)?;
    let mut overrides = Overrides::default();
    overrides.start_revision = Some(job.start_revision);
    overrides.version_hold = job.version_hold;
    // Without members, the cluster gets a random founding id.
    let cluster = new_cluster(&job.data_dir, None, None, &[], "restore-from")?;
    let source = source(&job.options)?;
    let report =
        run_for_server(source, &job.data_dir, &cluster, &options, overrides, &Log(Some(job)))?;
    let restored = report.restored;
    let notes = format!(
        "read {} records, {} leases and {} users from {}\n{}",
        restored.record_count,
        restored.lease_count,
        restored.user_count,
        source.display(),
        report.notes
    );
    Ok((restored.revision, notes))
}

fn point(options: &ServerOptions) -> Result<Option<RestorePoint>> {
    match (options.restore_at.as_str(), options.restore_revision) {
        ("", revision) => Ok(revision.map(RestorePoint::Revision)),
        (time, None) => {
            let wall_ms = parse_time(time).map_err(|why| anyhow!("restore-at: {why}"))?;
            Ok(Some(RestorePoint::Time(wall_ms)))
        }
        (_, Some(_)) => Err(anyhow!("set restore-at or restore-revision, not both")),
    }
}

fn source(options: &ServerOptions) -> Result<&Path> {
    options.restore_from.get().context("restore-from is not set")
}

/// Writes a restore's messages to the server's log. Only a job reports its progress.
struct Log<'a>(Option<&'a RestoreJob>);

impl Reporter for Log<'_> {
    fn info(&self, message: &str) -> Result<()> {
        self.warn(message);
        Ok(())
    }

    fn warn(&self, message: &str) {
        log_unfiltered(Severity::Warning, message);
    }

    fn step(&self, name: &'static str, size_bytes: u64) -> Progress {
        match self.0 {
            Some(job) => job.track(name, size_bytes),
            None => Box::new(|_| true),
        }
    }
}
