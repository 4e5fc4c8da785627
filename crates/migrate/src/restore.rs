//! Creates a new cluster from a backup or from etcd's data.
//!
//! Invariants:
//! - the source is not modified, and the data directory must be empty;
//! - anything in the source that is not restored is reported, and is an error if it could matter.

pub(crate) mod point;
pub(crate) mod source;
mod target;
#[cfg(test)]
mod tests;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
pub use kvraft_backup::Overrides;
use kvraft_backup::{EtcdFile, NewCluster, RestoreOptions, Restored, restore_with_overrides};
use kvraft_bootstrap::group_members;
use kvraft_server::{ConfigFile, IdSalt, MemberEntry, ServerConfig};

pub use self::point::{RestorePoint, parse_time};
use self::target::Target;
use crate::{Reporter, location::Location};

/// The state to restore, and the checks to skip.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The point in a continuous backup to restore. `None` selects its latest revision.
    pub point: Option<RestorePoint>,
    /// Use the nearest known users and roles if the exact ones are unknown.
    pub approximate_auth: bool,
    /// Options that adjust the revision and the history of the restored data.
    pub revisions: RestoreOptions,
    /// Omit requests that are in etcd's WAL but not yet in its database.
    pub skip_wal: bool,
    /// Omit keys of the v2 API instead of failing.
    pub skip_v2: bool,
    /// Accept a file whose checksum is wrong or missing.
    pub skip_hash_check: bool,
}

/// The result of a restore.
#[derive(Debug)]
pub struct RestoreReport {
    /// The new cluster id, and counts of the restored data.
    pub restored: Restored,
    /// The `HashKV` of the restored data.
    pub hash: u32,
    /// Warnings for the operator, one per line.
    pub notes: String,
}

/// Restores the backup or etcd data directory at `path` into the empty `data_dir`.
pub fn run(
    path: &Path,
    data_dir: &Path,
    cluster: &NewCluster,
    options: &Options,
    reporter: &dyn Reporter,
) -> Result<RestoreReport> {
    run_with_overrides(path, data_dir, cluster, options, Overrides::default(), reporter)
}

/// As [`run`], at another revision or cluster version.
pub fn run_with_overrides(
    path: &Path,
    data_dir: &Path,
    cluster: &NewCluster,
    options: &Options,
    overrides: Overrides,
    reporter: &dyn Reporter,
) -> Result<RestoreReport> {
    // Lock and mark the data directory first, because reading the source can take minutes.
    let target = Target::claim(data_dir)?;
    let location = Location::open(path)?;
    let archive = &location.archive;
    ensure!(
        archive.is_some() || options.point.is_none(),
        "--at and --revision need a directory of `kvraft backup --continuous`, which {} is not",
        path.display()
    );
    if options.point.is_none() {
        location.check_newest()?;
    }
    let choose = |archive| point::choose(archive, options.point, options.approximate_auth);
    let chosen = archive.as_ref().map(choose);
    let chosen = chosen.transpose().with_context(|| location.describe())?;
    let source = location.source(chosen.as_ref().map(|(changes, _)| changes.base()), reporter)?;
    let source_name = || source.path.display().to_string();
    let mut file = EtcdFile::open(&*source.file).with_context(source_name)?;
    let mut notes = String::new();
    match options.skip_hash_check {
        true => notes.push_str("Warning: the checksum was not verified.\n"),
        false => notes.extend(source.verify_checksum(&file, reporter)?),
    }
    if !options.skip_wal {
        source.check_wal(&file)?;
    }
    notes.extend(source.check_v2(&file, options.skip_v2)?);
    if let Some((changes, note)) = &chosen {
        file = file.with_changes(changes).with_context(source_name)?;
        notes.push_str(note);
    }
    let (disk, size) = (&target.disk, file.size_bytes());
    let mut progress = reporter.step("copying", size);
    let restored =
        restore_with_overrides(disk, &file, cluster, options.revisions, overrides, &mut progress);
    let restored = restored.with_context(source_name)?;
    // The amount of verification work is unknown, so it is shown as a full bar.
    progress = reporter.step("verifying the copy", size);
    ensure!(progress(size), "the restore was cancelled");
    let hash = kvraft_backup::verify_with_progress(disk, &restored, &mut |_| progress(0))?.hash;
    target.keep();
    notes.extend(check_hold(overrides, restored.cluster_version));
    Ok(RestoreReport { restored, hash, notes })
}

/// Returns a warning if the restored cluster's `version` exceeds the hold.
fn check_hold(overrides: Overrides, version: u32) -> Option<String> {
    let hold = overrides.version_hold.filter(|hold| *hold < version)?;
    Some(format!(
        "Warning: hold-cluster-version is {hold}, but a restore needs cluster version {version}. \
         Builds without that version cannot serve the restored data.\n"
    ))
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
    let mut file = ConfigFile::from(&ServerConfig::alone(data_dir.to_owned(), client, peer));
    (file.cluster, file.cluster_token) = (None, Some(token.to_owned()));
    if members.is_empty() {
        file.member = id.or(Some(1));
        for member in &mut file.members {
            (member.id, member.name) = (file.member, name.unwrap_or_default().to_owned());
        }
    } else {
        ensure!(
            name.is_some() || id.is_some(),
            "--initial-cluster has several members: select this server with --name"
        );
        (file.member, file.name) = (id, name.map(str::to_owned));
        file.members = group_members(members, name.filter(|_| id.is_none()));
    }
    IdSalt::of_new_cluster(&file).apply(&mut file);
    let config = file.resolve()?;
    let directory = kvraft_server::random_u64() | 1;
    // Give separate restores of one backup different cluster ids: salt the token with the id
    // derived from the members' addresses, or with a random number if no members are given.
    let salt = if members.is_empty() { directory } else { config.cluster.0 };
    let (token, members) = (format!("{token} {salt}"), config.first_members()?);
    Ok(NewCluster { token, member: config.member, members, directory })
}
