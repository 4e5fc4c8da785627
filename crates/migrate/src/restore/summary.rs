//! Describes where the restored data ends, and what the restore has left out.

use std::time::Duration;

use kvraft_backup::{
    EtcdFile, Overrides, Restored,
    archive::{Archive, Chosen, Mark},
};
use kvraft_base::{Revision, units::format_age};
use kvraft_kv::{AlarmKind, VERSION_STORAGE};

use super::point::format_time;
use crate::wall_ms;

/// The end of a state from a continuous backup.
pub(crate) fn end_of_changes(chosen: &Chosen<'_>) -> String {
    format!("The data ends at {}.\n", describe(chosen.revision(), chosen.mark()))
}

/// The end of a snapshot. It records no time, and copying may have renewed that of its file.
pub(super) fn end_of_snapshot(revision: Revision, modified_ms: Option<u64>) -> String {
    match modified_ms {
        Some(modified_ms) => format!(
            "The data ends at revision {revision}, at or before {}, when its file was last \
             modified.\n",
            time_and_age(modified_ms)
        ),
        None => format!("The data ends at {}.\n", describe(revision, None)),
    }
}

/// `mark` is the last one up to `revision`.
fn describe(revision: Revision, mark: Option<Mark>) -> String {
    let Some(mark) = mark else { return format!("revision {revision}, at an unknown time") };
    let relation = if mark.revision == revision { "as of" } else { "written after" };
    format!("revision {revision}, {relation} {}", time_and_age(mark.wall_ms))
}

fn time_and_age(time_ms: u64) -> String {
    let time = format_time(time_ms);
    match wall_ms().checked_sub(time_ms) {
        Some(age_ms) => format!("{time} ({} ago)", format_age(Duration::from_millis(age_ms))),
        None => format!("{time} (ahead of this machine's clock)"),
    }
}

/// Warns of the changes after a state that the operator has selected.
pub(super) fn later_changes(archive: &Archive, restored: Revision) -> String {
    // The restore does not need these files, so it succeeds even if they are unreadable.
    let end = match archive.end() {
        Ok(end) => end,
        Err(error) => return format!("Warning: cannot check for later changes: {error}.\n"),
    };
    let mut notes = String::new();
    let last_change = end.place.map(|place| place.revision);
    let last = last_change.max(archive.bases().last().copied()).unwrap_or_default();
    if last > restored {
        notes.push_str(&format!(
            "Warning: later changes were left out, as requested. The backup continues to {}.\n",
            describe(last, end.mark)
        ));
    }
    if let Some(broken) = end.broken.last() {
        notes.push_str(&format!("Warning: {broken}, so the newest changes may be lost.\n"));
    } else if last_change.is_none() {
        notes.push_str("Warning: the changes files are missing, so later changes may be lost.\n");
    }
    notes
}

/// Lists the other differences between the source's cluster and the restored one.
pub(super) fn differences(
    file: &EtcdFile<'_>,
    restored: &Restored,
    overrides: Overrides,
) -> String {
    let mut notes = String::new();
    match (file.quotas().ok().flatten().map(|quotas| quotas.len()), restored.quota_count) {
        (None, _) if file.is_kvraft_backup() => notes.push_str(
            "This backup is from a release that omitted prefix quotas: set any quotas again.\n",
        ),
        (None | Some(0), _) => {}
        (Some(count), 0) => notes.push_str(&format!(
            "Warning: prefix quotas left out: {count}. They need cluster version \
             {VERSION_STORAGE}.\n"
        )),
        (Some(_), count) => notes.push_str(&format!("Prefix quotas restored: {count}.\n")),
    }
    match file.alarms() {
        Ok(alarms) if alarms.is_empty() => {}
        Ok(alarms) if alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt) => {
            notes.push_str("Warning: the CORRUPT alarm was left out. The data may be wrong.\n");
        }
        Ok(_) => notes.push_str("Warning: etcd's NOSPACE alarm was left out.\n"),
        Err(error) => notes.push_str(&format!("Warning: cannot read etcd's alarms: {error}.\n")),
    }
    if let count @ 1.. = restored.lost_lease_count {
        notes.push_str(&format!(
            "Warning: missing leases: {count}. Keys are attached to them, but the source does not \
             contain them. They were recreated and never expire.\n"
        ));
    }
    let version = restored.cluster_version;
    if let Some(hold) = overrides.version_hold.filter(|hold| *hold < version) {
        notes.push_str(&format!(
            "Warning: hold-cluster-version is {hold}, but a restore needs cluster version \
             {version}. Builds without that version cannot serve the restored data.\n"
        ));
    }
    notes
}
