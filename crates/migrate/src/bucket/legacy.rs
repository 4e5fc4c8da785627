//! Commits in format 1, in which each commit replaces `manifest`, with `If-Match`.
//!
//! A prefix keeps its format, so that release 0.2.0 can restore and continue it after a rollback. A
//! version hold cannot decide this, because a backup may be upgraded before any server has one.

use anyhow::{Result, bail, ensure};
use kvraft_base::DiskErrorKind;
use object_store::{PutMode, UpdateVersion};

use super::{
    Store,
    commits::{get, ignores_condition, manifests_missing, other_writer, put_if},
    manifest::{MANIFEST, Manifest, Status},
};

/// Replaces the manifest if it still has `version`, and returns the new version. Drops the fields
/// that format 1 lacks.
pub(super) async fn commit(
    store: &Store,
    manifest: &mut Manifest,
    version: &UpdateVersion,
) -> Result<UpdateVersion> {
    manifest.retired.clear();
    if manifest.status == Status::Stopped {
        manifest.status = Status::Running;
    }
    // Ceph sends an ETag in quotes, but matches it only without them.
    let e_tag = version.e_tag.as_ref().map(|it| it.trim_matches('"').to_owned());
    for version in [version.clone(), UpdateVersion { e_tag, version: None }] {
        if let Some(written) = put_if(store, MANIFEST, manifest, PutMode::Update(version)).await? {
            return Ok(written);
        }
    }
    let Some((_, current)) = get(store, MANIFEST).await? else { bail!(manifests_missing(store)) };
    ensure!(current.e_tag == version.e_tag, other_writer(store));
    bail!(
        "{}: the store rejects a correct If-Match, which continuing the backup of an older kvraft \
         needs: use another prefix",
        store.url("")
    )
}

/// Fails unless the store rejects a write with a false `If-Match`.
pub(super) async fn check_condition(store: &Store, current: &Manifest) -> Result<()> {
    let wrong = UpdateVersion { e_tag: Some(format!("\"{:032}\"", 0)), version: None };
    match store.put(MANIFEST, current.encode(), PutMode::Update(wrong)).await {
        Ok(_) => bail!(ignores_condition(store, "If-Match")),
        Err(error) if error.kind == DiskErrorKind::Locked => Ok(()),
        Err(error) => Err(error.into()),
    }
}
