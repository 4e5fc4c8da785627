//! Decides whether a backup may use a folder.
//!
//! Invariant: these checks only read. Locking and resuming change the folder, and resuming also
//! removes the evidence of a truncation, so both come afterwards.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_backup::{
    BackupError,
    archive::{Archive, ArchiveError, BrokenKind, Place, UNFINISHED_CHANGES_FILE, base_name},
    bolt::BoltError,
};
use kvraft_client::Client;
use kvraft_server::{LOCK_FILE, RealDisk};

use super::{bases::PARTIAL_FILE, history, poll::ACCOUNTS_FILE};
use crate::{file, read_header};

pub(super) const MOVE_DAMAGED_FILE: &str = "Move the damaged file away to continue";

/// Fails unless the folder is new, or holds a backup that this cluster continues.
pub(super) async fn check(path: &Path, client: &Client) -> Result<()> {
    if file::metadata(path)?.is_none() {
        return Ok(());
    }
    let name = || path.display().to_string();
    let cluster = read_header(client).await?.cluster_id;
    let disk = RealDisk::inspect(path)?;
    let places = tokio::task::spawn_blocking(move || read_places(&disk, cluster)).await?;
    for place in places.with_context(name)? {
        let is_continued = history::is_continued(client, &place).await.with_context(name)?;
        ensure!(is_continued, "{}: {}", name(), ArchiveError::OtherCluster);
    }
    Ok(())
}

/// Returns the positions that must be in the history of `cluster`.
fn read_places(disk: &RealDisk, cluster: u64) -> Result<Vec<Place>> {
    let archive = Archive::open(disk)?;
    if archive.is_empty() {
        reject_foreign_files(disk.path())?;
    }
    let end = archive.end()?;
    let is_same_id = end.place.as_ref().is_none_or(|place| place.cluster == cluster);
    ensure!(is_same_id, ArchiveError::OtherCluster);
    if let Some(broken) = end.broken.iter().find(|broken| broken.kind == BrokenKind::Damaged) {
        bail!("{broken}. {MOVE_DAMAGED_FILE}");
    }
    let mut places = Vec::from_iter(end.place);
    let Some(&revision) = archive.bases().last() else { return Ok(places) };
    let newest = match archive.last_change_in(revision) {
        Ok(newest) => newest,
        Err(error @ (BackupError::Directory(_) | BackupError::File(BoltError::Disk(_)))) => {
            return Err(error.into());
        }
        Err(error) => bail!("{}: {error}. {MOVE_DAMAGED_FILE}", base_name(revision)),
    };
    // A base records no cluster id, but is the only evidence if no later change is readable.
    if !places.iter().any(|place| place.revision >= revision && place.newest.is_some()) {
        places.push(Place { cluster, revision, newest });
    }
    Ok(places)
}

/// Fails if the backup would replace a file in a folder that no backup has locked before.
fn reject_foreign_files(folder: &Path) -> Result<()> {
    if file::is_lock(&folder.join(LOCK_FILE))? {
        return Ok(());
    }
    for name in [LOCK_FILE, PARTIAL_FILE, ACCOUNTS_FILE, UNFINISHED_CHANGES_FILE] {
        ensure!(
            file::link_metadata(&folder.join(name))?.is_none(),
            "the backup would replace {name}, which it did not create: move that file away, or use \
             another folder"
        );
    }
    Ok(())
}
