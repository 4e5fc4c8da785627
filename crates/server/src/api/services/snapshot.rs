//! `Maintenance.Snapshot`: streams this server's state in the format of etcd's backend.
//!
//! The state is first written to an unnamed file in the data directory, so that a slow client pins
//! no old pages of the table, and the size is known before the first byte is sent.
//!
//! One such file is written at a time, so each check of free disk space includes all earlier files.
//! `snapshot_files` limits their number.
//!
//! As in etcd, parts have 32 KiB, and a final part holds the file's SHA-256. The snapshot is of the
//! local state, so a backup needs no quorum.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use kvraft_backup::{BackupError, BackupMembers, STORAGE_VERSION, write_backup};
use kvraft_base::Index;
use kvraft_proto::etcdserverpb as pb;
use kvraft_replica::BackupSource;
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::{OwnedMutexGuard, oneshot},
    task::spawn_blocking,
};
use tokio_util::sync::CancellationToken;
use tonic::{Status, codegen::BoxStream};

use super::{
    Service,
    errors::{self, Certainty},
    snapshot_files::{SnapshotFile, SnapshotFiles},
};
use crate::runtime::driver::TableRequest;

/// As in etcd.
const PART_SIZE_BYTES: usize = 32 * 1024;
/// Size of one read from the file.
const BLOCK_SIZE_BYTES: u64 = 8 * PART_SIZE_BYTES as u64;

/// Resolves when the file is complete. Dropping it cancels the writing.
type PendingFile = oneshot::Receiver<Result<Arc<SnapshotFile>, Status>>;

impl Service {
    pub(super) async fn stream_snapshot(&self) -> Result<BoxStream<pb::SnapshotResponse>, Status> {
        // Check that this server has state. If it has lost its state, or has none yet, the backup
        // would be empty.
        self.read_state(false).await?;
        self.local_reads_open().await?;
        let applied = self.published().raft.applied;
        // Start the snapshot now if it need not queue, so that an error fails the call before the
        // response headers are sent.
        let pending = match Arc::clone(&self.0.snapshot_files).try_lock_owned() {
            Ok(files) if files.has_room() => Some(self.begin_snapshot(files, applied).await?),
            Ok(_) | Err(_) => None,
        };
        let service = self.clone();
        let parts = async move {
            let pending = match pending {
                Some(pending) => pending,
                None => service.queue_for_snapshot(applied).await?,
            };
            let file = pending.await.map_err(|_| stopped())??;
            let stopping = service.0.stopping.clone();
            let download = Download { file, offset: 0, sum: Sha256::new(), stopping };
            let blocks = stream::try_unfold(Some(download), |download| async {
                let Some(download) = download else { return Ok::<_, Status>(None) };
                let read = spawn_blocking(|| download.next_parts()).await;
                read.map_err(|_| stopped())?.map(Some)
            });
            Ok::<_, Status>(
                blocks.map_ok(|parts| stream::iter(parts).map(Ok::<_, Status>)).try_flatten(),
            )
        };
        Ok(Box::pin(parts.try_flatten_stream()))
    }

    async fn queue_for_snapshot(&self, applied: Index) -> Result<PendingFile, Status> {
        let turn = async {
            let mut files = Arc::clone(&self.0.snapshot_files).lock_owned().await;
            let shared = files.find(applied);
            if shared.is_none() {
                files.make_room().await;
            }
            (files, shared)
        };
        let (files, _shared) = tokio::select! {
            turn = turn => turn,
            () = self.0.stopping.cancelled() => return Err(stopped()),
        };
        self.begin_snapshot(files, applied).await
    }

    /// Reuses a snapshot file that covers the log up to `applied`, or starts to write a new one.
    async fn begin_snapshot(
        &self,
        mut files: OwnedMutexGuard<SnapshotFiles>,
        applied: Index,
    ) -> Result<PendingFile, Status> {
        let (client, pending) = oneshot::channel();
        if let Some(file) = files.find(applied) {
            drop(client.send(Ok(file)));
            return Ok(pending);
        }
        // Write the newest state, so that all queued clients can share the file.
        let raft = self.published().raft;
        self.table_request(TableRequest::Checkpointed(raft.applied)).await?;
        let source = self.0.driver.begin_backup().await.ok_or_else(stopped)?;
        let source = source.map_err(|damage| errors::backup_failed(&damage.into()))?;
        let members = BackupMembers {
            members: (*raft.membership.members).clone(),
            peer_scheme: self.0.schemes.peer,
            client_scheme: self.0.schemes.client,
        };
        let (stopping, applied) = (self.0.stopping.clone(), raft.applied);
        let (metrics, began) = (Arc::clone(&self.0.edge.metrics), std::time::Instant::now());
        spawn_blocking(move || {
            let BackupSource { view, file } = source;
            let mut is_wanted = |_| !client.is_closed() && !stopping.is_cancelled();
            let written = write_backup(&view, &members, &*file, &mut is_wanted);
            // Drop the table view before the response stream can end, so that nothing holds the
            // table open once shutdown has drained the streams.
            drop(view);
            let file = match written.and_then(|_| Ok(file.size()?)) {
                Ok(size_bytes) => {
                    metrics.operations.on_backup_written(began.elapsed());
                    Ok(files.add(file, size_bytes, applied))
                }
                Err(BackupError::Cancelled) => Err(stopped()),
                Err(error) => Err(errors::backup_failed(&error)),
            };
            drop(client.send(file));
        });
        Ok(pending)
    }
}

/// One client's position in a file.
struct Download {
    file: Arc<SnapshotFile>,
    offset: u64,
    sum: Sha256,
    stopping: CancellationToken,
}

impl Download {
    /// Reads the next parts from the disk. Also returns itself, unless they are the last ones.
    fn next_parts(mut self) -> Result<(Vec<pb::SnapshotResponse>, Option<Self>), Status> {
        if self.stopping.is_cancelled() {
            return Err(stopped());
        }
        let mut remaining = self.file.size_bytes - self.offset;
        if remaining == 0 {
            return Ok((vec![part(Bytes::copy_from_slice(&self.sum.finalize()), 0)], None));
        }
        let size = usize::try_from(remaining.min(BLOCK_SIZE_BYTES)).expect("a block is small");
        let block = Bytes::from(self.file.read(self.offset, size)?);
        self.sum.update(&block);
        self.offset += size as u64;
        let parts = block.chunks(PART_SIZE_BYTES).map(|blob| {
            remaining -= blob.len() as u64;
            part(block.slice_ref(blob), remaining)
        });
        Ok((parts.collect(), Some(self)))
    }
}

fn part(blob: Bytes, remaining_bytes: u64) -> pb::SnapshotResponse {
    let version = STORAGE_VERSION.to_owned();
    pb::SnapshotResponse { header: None, remaining_bytes, blob, version }
}

fn stopped() -> Status {
    errors::stopped(Certainty::Unknown)
}
