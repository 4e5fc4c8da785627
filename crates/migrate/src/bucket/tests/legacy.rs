//! The requests of a build that knows only format 1, in which each commit replaces `manifest`.

use anyhow::{Context as _, Result, ensure};
use kvraft_base::DiskErrorKind;
use object_store::{PutMode, UpdateVersion};

use crate::bucket::{MANIFEST, Store, manifest::Manifest, store::if_found};

const VERSION_OFFSET: usize = 8;

pub(super) async fn read(store: &Store) -> Result<Option<(Manifest, UpdateVersion)>> {
    let found = if_found(store.get(MANIFEST, 0, usize::MAX).await)?;
    let Some((bytes, version)) = found else { return Ok(None) };
    ensure!(bytes[VERSION_OFFSET] == 1, "format 2 needs a newer kvraft");
    Ok(Some((Manifest::decode(&bytes)?.unwrap(), version)))
}

pub(super) async fn commit(
    store: &Store,
    manifest: &mut Manifest,
    mode: PutMode,
) -> Result<UpdateVersion> {
    manifest.nonce = kvraft_server::random_u64();
    match store.put(MANIFEST, manifest.encode(), mode).await {
        Err(error) if error.kind == DiskErrorKind::Locked => {
            let own = read(store).await?.filter(|(found, _)| found == manifest);
            Ok(own.context("another process is writing")?.1)
        }
        outcome => Ok(outcome?),
    }
}
