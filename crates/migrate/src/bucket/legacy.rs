//! Converts a prefix of format 1, whose only manifest is the object `manifest`.
//!
//! The formats differ only in their manifests. One write with `If-Match` replaces `manifest` with
//! an initial manifest of format 2 that lists the same files. That write also fences a writer of
//! format 1, whose commits have the same condition.

use anyhow::{Result, bail, ensure};
use kvraft_base::DiskErrorKind;
use object_store::{PutMode, UpdateVersion};

use super::{
    Store,
    commits::{get, ignores_condition, manifests_missing, other_writer, put_if},
    manifest::{MANIFEST, Manifest},
};

/// Replaces the manifest with `initial`, if it still has `version`.
pub(super) async fn replace(
    store: &Store,
    initial: &Manifest,
    version: &UpdateVersion,
) -> Result<()> {
    // Ceph sends an ETag in quotes, but matches it only without them.
    let e_tag = version.e_tag.as_ref().map(|it| it.trim_matches('"').to_owned());
    for version in [version.clone(), UpdateVersion { e_tag, version: None }] {
        if put_if(store, MANIFEST, initial, PutMode::Update(version)).await? {
            return Ok(());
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

/// Fails unless the store enforces the conditions that the conversion and later commits need.
pub(super) async fn check_conditions(store: &Store, current: &Manifest) -> Result<()> {
    let wrong = UpdateVersion { e_tag: Some(format!("\"{:032}\"", 0)), version: None };
    for (header, mode) in [("If-Match", PutMode::Update(wrong)), ("If-None-Match", PutMode::Create)]
    {
        match store.put(MANIFEST, current.encode(), mode).await {
            Ok(_) => bail!(ignores_condition(store, header)),
            Err(error) if error.kind == DiskErrorKind::Locked => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
