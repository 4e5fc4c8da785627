//! Creates a new cluster from a backup or from etcd's data.
//!
//! Invariants:
//! - the source is not modified, and the data directory must be empty;
//! - anything in the source that is not restored is reported, and is an error if it could matter.

mod leftovers;
pub(crate) mod point;
pub(crate) mod source;
pub(crate) mod summary;
mod target;
#[cfg(test)]
pub(crate) mod tests;

use std::path::Path;

use anyhow::{Result, ensure};
pub use kvraft_backup::Overrides;
use kvraft_backup::{
    BackupError, EtcdFile, NewCluster, RestoreOptions, Restored, restore_with_overrides,
};
use kvraft_server::{ConfigFile, IdSalt, MemberEntry, choose_start_revision, group_members};

pub use self::point::{RestorePoint, parse_time};
use self::{source::Source, target::Target};
use crate::{
    Reporter,
    advice::{Command, Request},
    location::Location,
};

/// The state to restore, and the checks to skip.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The point in a continuous backup to restore. `None` selects its latest revision.
    pub point: Option<RestorePoint>,
    /// Use the nearest known users and roles if the exact ones are unknown.
    pub approximate_auth: bool,
    /// Options that adjust the revision and the history of the restored data.
    pub revisions: RestoreOptions,
    /// Start above all revisions that clients have seen, with all history compacted, unless
    /// [`Overrides::start_revision`] is above the data's revision.
    pub raises_revision: bool,
    /// Omit requests that are in etcd's WAL but not yet in its database.
    pub skip_wal: bool,
    /// Omit keys of the v2 API instead of failing.
    pub skip_v2: bool,
    /// Accept a file whose checksum is wrong or missing.
    pub skip_hash_check: bool,
    /// Accept data to which a `CORRUPT` alarm applies.
    pub allow_corrupt: bool,
}

/// The result of a restore.
#[derive(Debug)]
pub struct RestoreReport {
    /// The new cluster id, and counts of the restored data.
    pub restored: Restored,
    /// The `HashKV` of the restored data, to compare with the source cluster's. `None` if the
    /// restore has compacted the history, because only hashes with the same compaction revision are
    /// comparable.
    pub hash: Option<u32>,
    /// Lines for the operator: the revision and time at which the data ends, and all that was left
    /// out. A warning begins with `Warning: `.
    pub notes: String,
}

/// Restores the backup or etcd data directory at `path` into the empty `data_dir`.
pub fn run(
    path: &Path,
    data_dir: &Path,
    cluster: &NewCluster,
    options: &Options,
    overrides: Overrides,
    reporter: &dyn Reporter,
) -> Result<RestoreReport> {
    let request = Request { command: Command::Restore, path, point: options.point };
    restore(request, data_dir, cluster, options, overrides, reporter)
}

/// As [`run`], for `kvraft rehearse`, which has no flags that skip checks.
pub fn rehearse(
    path: &Path,
    data_dir: &Path,
    cluster: &NewCluster,
    options: &Options,
    reporter: &dyn Reporter,
) -> Result<RestoreReport> {
    let request = Request { command: Command::Rehearse, path, point: options.point };
    restore(request, data_dir, cluster, options, Overrides::default(), reporter)
}

/// As [`run`], for the setting `restore-from`. Errors advise a server's settings
/// instead of the flags of `kvraft restore`.
pub(crate) fn run_for_server(
    path: &Path,
    data_dir: &Path,
    cluster: &NewCluster,
    options: &Options,
    overrides: Overrides,
    reporter: &dyn Reporter,
) -> Result<RestoreReport> {
    let request = Request { command: Command::Server, path, point: options.point };
    restore(request, data_dir, cluster, options, overrides, reporter)
}

/// Runs the checks of the source that [`run_for_server`] runs before it copies. Writes no data
/// directory.
pub(crate) fn check(
    path: &Path,
    options: &Options,
    overrides: Overrides,
    reporter: &dyn Reporter,
) -> Result<()> {
    let request = Request { command: Command::Server, path, point: options.point };
    with_checked_source(request, options, overrides, reporter, |_, _, _, _| Ok(()))
}

fn restore(
    request: Request<'_>,
    data_dir: &Path,
    cluster: &NewCluster,
    options: &Options,
    overrides: Overrides,
    reporter: &dyn Reporter,
) -> Result<RestoreReport> {
    // Lock and mark the data directory first, because reading the source can take minutes.
    let mut target = Target::claim(data_dir)?;
    with_checked_source(
        request,
        options,
        overrides,
        reporter,
        |source, file, overrides, mut notes| {
            let disk = target.begin_writing()?;
            let size = file.size_bytes();
            let mut progress = reporter.step("copying", size);
            let restored = restore_with_overrides(
                disk,
                file,
                cluster,
                options.revisions,
                overrides,
                &mut progress,
            );
            let restored = restored.map_err(|error| source.explain(error))?;
            // The amount of verification work is unknown, so it is shown as a full bar.
            progress = reporter.step("verifying the copy", size);
            ensure!(progress(size), "the restore was cancelled");
            let progress = &mut |_| progress(0);
            let hash = if restored.compacted == file.compacted {
                Some(kvraft_backup::verify_with_progress(disk, &restored, progress)?.hash)
            } else {
                kvraft_backup::verify_without_hash(disk, &restored, progress)?;
                None
            };
            target.keep();
            notes.push_str(&summary::differences(file, &restored, overrides));
            Ok(RestoreReport { restored, hash, notes })
        },
    )
}

/// Opens and checks the requested state, and passes it to `read` with the final overrides and the
/// notes so far.
fn with_checked_source<T>(
    request: Request<'_>,
    options: &Options,
    mut overrides: Overrides,
    reporter: &dyn Reporter,
    read: impl FnOnce(&Source<'_>, &EtcdFile<'_>, Overrides, String) -> Result<T>,
) -> Result<T> {
    let location = Location::open(request)?;
    let chosen = location.choose(options.approximate_auth)?;
    let source = location.source(chosen.as_ref().map(|(changes, _)| changes.base()), reporter)?;
    let explain = |error| source.explain(error);
    let mut file = EtcdFile::open(&*source.file).map_err(explain)?;
    if chosen.is_none() {
        request.reject_point()?;
    }
    let source_warnings = check_source(&source, &file, options, reporter)?;
    let base = file.revision().map_err(explain)?;
    let last = chosen.as_ref().map_or(base, |(changes, _)| changes.revision());
    if options.raises_revision && overrides.start_revision.is_none_or(|start| start <= last) {
        overrides.start_revision = Some(choose_start_revision(last));
    }
    if let Some(start) = overrides.start_revision.filter(|start| *start <= last) {
        return Err(explain(BackupError::StartTooLow { start: start.0, revision: last.0 }));
    }
    let mut notes = summary::end_of_snapshot(base, source.modified_ms);
    if let (Some(archive), Some((changes, warnings))) = (&location.archive, &chosen) {
        file = file.with_changes(changes).map_err(explain)?;
        // Without a time mark, only the base's file has a time.
        if changes.mark().is_some() || changes.revision() > base {
            notes = summary::end_of_changes(changes);
        }
        notes.push_str(warnings);
        if request.point.is_some() {
            notes.push_str(&summary::later_changes(archive, changes.revision()));
        }
    }
    notes.push_str(&source_warnings);
    read(&source, &file, overrides, notes)
}

/// Checks that the file is intact and complete. Returns a warning for each check that is skipped.
fn check_source(
    source: &Source<'_>,
    file: &EtcdFile<'_>,
    options: &Options,
    reporter: &dyn Reporter,
) -> Result<String> {
    let mut warnings = String::new();
    match options.skip_hash_check {
        true => warnings.push_str("Warning: the checksum was not verified.\n"),
        false => source.verify_checksum(file, reporter)?,
    }
    if !options.allow_corrupt {
        source.check_alarms(file)?;
    }
    match options.skip_wal {
        true => warnings.extend(source.describe_skipped_wal(file)),
        false => source.check_wal(file)?,
    }
    warnings.extend(source.check_v2(file, options.skip_v2)?);
    Ok(warnings)
}

/// Resolves the membership by the same rules as `kvraft server`. `name` or `id` selects this server
/// among `members`. Without members, it is the only one.
pub fn new_cluster(
    data_dir: &Path,
    name: Option<&str>,
    id: Option<u64>,
    members: &[MemberEntry],
    token: &str,
) -> Result<NewCluster> {
    let [client, peer] = [2379, 2380].map(|port| ([127, 0, 0, 1], port).into());
    let mut file = ConfigFile::alone(data_dir.to_owned(), client, peer);
    file.cluster_token = Some(token.to_owned());
    if members.is_empty() {
        file.member = id.or(Some(1));
        for member in &mut file.members {
            member.id = file.member;
            member.name = name.unwrap_or_default().to_owned();
        }
    } else {
        ensure!(
            name.is_some() || id.is_some(),
            "select this server in --initial-cluster with --name, or by its id with --member"
        );
        file.member = id;
        file.name = name.map(str::to_owned);
        let own_name = if id.is_some() { None } else { name };
        file.members = group_members(members, own_name);
    }
    IdSalt::of_new_cluster(&file).apply(&mut file);
    let config = file.resolve()?;
    let directory = kvraft_server::random_u64() | 1;
    // Give separate restores of one backup different cluster ids: salt the token with the id
    // derived from the members' addresses, or with a random number if no members are given.
    let salt = if members.is_empty() { directory } else { config.cluster.0 };
    let token = format!("{token} {salt}");
    let members = config.first_members()?;
    Ok(NewCluster { token, member: config.member, members, directory })
}
