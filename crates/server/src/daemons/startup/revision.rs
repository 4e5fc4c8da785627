//! Keeps a forced new cluster from reusing the revisions of writes that it may have lost.

use std::path::Path;

use kvraft_backup::{
    BackupError, Raise, finish_raise, last_revision, schedule_raise, scheduled_raises,
};
use kvraft_base::{ClusterId, DiskError, Revision};
use kvraft_replica::startup::{StoredMembers, start_revision_above, start_revision_at};
use kvraft_store::Options;

use crate::{
    config::ServerOptions,
    disk::{RealDisk, refusal},
    observe::logs::{Severity, log_unfiltered},
    os::wall_ms,
};

/// Chooses a revision above all that clients have seen, for data that ends at `last`. Logs a
/// warning if the clock is wrong.
#[must_use]
pub fn choose_start_revision(last: Revision) -> Revision {
    let wall_ms = wall_ms();
    let start = start_revision_above(last, wall_ms);
    if start_revision_at(wall_ms) != Some(start) {
        let warning = format!(
            "the clock is wrong, or the data's revision {last} is ahead of it, so the revision \
             rises to {start} instead. If clients have seen a higher one, restart them"
        );
        log_unfiltered(Severity::Warning, &warning);
    }
    start
}

/// Whether `force-new-cluster` raises the revision. `stored` is `None` if the members are unknown.
pub(super) fn is_raise_wanted(options: &ServerOptions, stored: Option<&StoredMembers>) -> bool {
    let by_default = !options.keep_revisions && stored.is_none_or(StoredMembers::may_lack_writes);
    options.force_new_cluster_raises_revision.unwrap_or(by_default)
}

/// Schedules a raise for the time when the directory belongs to `cluster`, or cancels any.
pub(super) fn schedule(
    disk: &RealDisk,
    cluster: ClusterId,
    is_wanted: bool,
) -> Result<(), DiskError> {
    if !is_wanted {
        return schedule_raise(disk, None);
    }
    let last = last_revision(disk, &Options::default()).map_err(|error| failure(disk, &error))?;
    tracing::warn!(
        "force-new-cluster raises the revision and drops the history of all keys, so that watchers \
         start over; with keep-revisions it does neither, but watchers can miss changes"
    );
    schedule_raise(disk, Some(Raise { cluster, start: choose_start_revision(last) }))
}

/// Carries out a scheduled raise, including one that an interrupted `kvraft recover` has left.
pub(super) fn finish(data_dir: &Path) -> Result<(), DiskError> {
    // Unlike `open`, this creates no file in a new directory. The start reports an unreadable one.
    let scheduled = RealDisk::inspect(data_dir).and_then(|disk| scheduled_raises(&disk));
    if scheduled.unwrap_or_default().is_empty() {
        return Ok(());
    }
    let disk = RealDisk::open(data_dir)?;
    if matches!(kvraft_store::is_formatted(&disk), Ok(false)) {
        return schedule_raise(&disk, None);
    }
    let raised =
        finish_raise(&disk, &Options::default()).map_err(|error| failure(&disk, &error))?;
    if let Some(start) = raised {
        tracing::warn!(revision = start.0, "raised the revision, and compacted all history");
    }
    Ok(())
}

fn failure(disk: &RealDisk, error: &BackupError) -> DiskError {
    let problem = format!(
        "the revision cannot be raised: {error}. Fix the cause, and start again. To reuse the \
         revisions of lost writes instead, run 'kvraft recover --force-new-cluster \
         --keep-revisions --data-dir DIR', and restart the clients that watch keys"
    );
    refusal(disk.path(), &problem)
}
