//! The requests of a build that knows only format 1, in which each commit replaces `manifest`.

use anyhow::{Context as _, Result, ensure};
use kvraft_base::{DiskErrorKind, checksum};
use object_store::{PutMode, UpdateVersion};

use crate::bucket::{MANIFEST, Store, manifest::Manifest, store::if_found};

const VERSION_OFFSET: usize = 8;
/// The number, an empty list of retired files, and the checksum.
const TRAILER_SIZE_BYTES: usize = 16;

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
    let mut bytes = manifest.encode().to_vec();
    bytes[VERSION_OFFSET] = 1;
    bytes.truncate(bytes.len() - TRAILER_SIZE_BYTES);
    bytes.extend(checksum(&bytes).to_le_bytes());
    match store.put(MANIFEST, bytes.into(), mode).await {
        Err(error) if error.kind == DiskErrorKind::Locked => {
            let own = read(store).await?.filter(|(found, _)| found == manifest);
            Ok(own.context("another process is writing")?.1)
        }
        outcome => Ok(outcome?),
    }
}
