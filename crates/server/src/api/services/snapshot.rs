//! `Maintenance.Snapshot`: streams this server's state in the format of etcd's backend.
//!
//! The file is generated from a view of the table while the client reads it, so it takes no disk
//! space. But the view keeps the table from freeing space, so a download must make progress.
//!
//! As in etcd, a final part holds the file's SHA-256. The snapshot is of the local state, so a
//! backup needs no quorum.
//!
//! Three stages run concurrently: one thread generates the file, another hashes it, and a task
//! sends it. The hash is OpenSSL's, which uses SIMD on a CPU without SHA instructions.
//!
//! Because the file is not stored first, a damaged record fails a download midway.
//!
//! Invariants:
//! - the checksum is sent only if the whole file was generated without an error;
//! - at most [`DOWNLOAD_COUNT_MAX`] views are open, however many clients there are;
//! - a download is aborted only if it is stalled, or slow while its slot or disk space is needed;
//! - the client has the permission in a state that is at least as new as its view;
//! - the view is closed before the stream ends, so shutdown leaves the table closed.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvraft_backup::{BackupError, BackupMembers, Progress, STORAGE_VERSION, stream_backup};
use kvraft_kv::{Action, Query, Requester, StateHeader};
use kvraft_proto::etcdserverpb as pb;
use kvraft_store::TableView;
use openssl::sha::Sha256;
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc},
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tonic::{Status, codegen::BoxStream};

use super::{
    Service,
    errors::{self, Certainty},
};
use crate::{
    api::auth::Caller,
    runtime::{driver::TableRequest, request_memory::Urgency},
};

/// The number of snapshot bytes per response message. With etcd's 32 KiB, the encoded message
/// exceeds a size class of Go's gRPC client, which then clears a buffer of 1 MiB for each part.
const PART_SIZE_BYTES: usize = 28 * 1024;

/// The stages pass the file on in pieces of this size, however large its values are.
const PIECE_SIZE_BYTES: usize = 8 * PART_SIZE_BYTES;

/// The number of pieces or parts that may wait between two stages. Longer queues delay the
/// other responses on the same connection.
const QUEUED_COUNT_MAX: usize = 4;

/// Maximum concurrent snapshot downloads. With two, a single slow client neither delays other
/// backups nor is aborted because of them. Each download takes two threads and a few MiB of memory.
const DOWNLOAD_COUNT_MAX: usize = 2;

/// A client is slow if it reads less than 1 MiB/s while the server waits for it for this long.
const RATE_INTERVAL: Duration = Duration::from_secs(5);
const RATE_BYTES_MIN: usize = 5 << 20;

/// A download is aborted if its client reads nothing for this long.
const STALL_TIME_MAX: Duration = Duration::from_secs(120);

/// The interval at which a download checks whether the state machine has reached its view.
const APPLIED_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Limits the concurrent downloads.
pub(crate) struct SnapshotSlots {
    slots: Semaphore,
    waiting_count: AtomicUsize,
}

impl Default for SnapshotSlots {
    fn default() -> Self {
        Self { slots: Semaphore::new(DOWNLOAD_COUNT_MAX), waiting_count: AtomicUsize::new(0) }
    }
}

impl SnapshotSlots {
    async fn acquire(&self) -> SemaphorePermit<'_> {
        struct Waiting<'a>(&'a AtomicUsize);
        impl Drop for Waiting<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Ordering::Relaxed);
            }
        }
        self.waiting_count.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.waiting_count);
        self.slots.acquire().await.expect("the semaphore is never closed")
    }
}

/// A piece of the file, and the number of bytes after it.
type Piece = (Bytes, u64);

impl Service {
    pub(super) async fn stream_snapshot(&self) -> Result<BoxStream<pb::SnapshotResponse>, Status> {
        let by = self.identity(Urgency::Ordinary).await?;
        let (client, mut parts) = mpsc::channel(QUEUED_COUNT_MAX);
        // Download in a separate task, which can abort a stalled download. The response stream
        // could not, because it is not polled while its client does not read.
        let service = self.clone();
        let download = async move { service.download(&client, by).await };
        let download = tokio::spawn(Caller::current().run(download));
        let parts = stream::poll_fn(move |context| parts.poll_recv(context)).map(Ok);
        // After the parts, the stream yields the download's error, if any.
        let failure = stream::once(async { download.await.map_err(|_| stopped())? });
        Ok(Box::pin(parts.chain(failure.try_filter_map(async |()| Ok(None)))))
    }

    /// Checks the caller's permission against a state that is at least as new as `view`.
    async fn permit_view(&self, view: &TableView, by: Requester) -> Result<(), Status> {
        let header = StateHeader::read(view).map_err(|it| errors::backup_failed(&it.into()))?;
        while self.published_status().raft.applied < header.applied.index {
            tokio::time::sleep(APPLIED_POLL_INTERVAL).await;
        }
        let by = self.revalidate(by).await?;
        self.query_as(Some(by), Box::new(Query::CheckAccess(Action::Admin)), false).await.map(drop)
    }

    /// Opens a view of the table, and runs the three stages. `by` is the caller's identity at the
    /// start of the call.
    async fn download(
        &self,
        client: &mpsc::Sender<pb::SnapshotResponse>,
        by: Requester,
    ) -> Result<(), Status> {
        let begin = async {
            let slot = self.0.snapshot_slots.acquire().await;
            // The published index can trail the last response by one turn of the core. This query
            // waits for the next turn, so the snapshot has every write that this server has
            // acknowledged or returned.
            Self::as_server(self.query(Query::CheckAccess(Action::Any), false)).await?;
            let raft = self.published_status().raft;
            self.table_request(TableRequest::Checkpointed(raft.applied)).await?;
            let view = self.0.driver.begin_backup().await.ok_or_else(stopped)?;
            let view = view.map_err(|damage| errors::backup_failed(&damage.into()))?;
            self.permit_view(&view, by).await?;
            let members = BackupMembers {
                source: Some(self.0.member),
                members: (*raft.membership.members).clone(),
                peer_scheme: self.0.schemes.peer,
                client_scheme: self.0.schemes.client,
            };
            Ok((slot, view, members))
        };
        let (_slot, view, members) = self.while_wanted(client, begin).await?;
        let began = Instant::now();
        let (to_hasher, unhashed) = mpsc::channel(QUEUED_COUNT_MAX);
        let (to_client, pieces) = mpsc::channel(QUEUED_COUNT_MAX);
        let hashed = to_client.clone();
        let hasher = spawn_blocking(move || hash(unhashed, &hashed));
        let generator = spawn_blocking(move || {
            generate(&view, &members, &to_hasher, &mut |_| !to_client.is_closed())?;
            Ok(to_client)
        });
        // The checksum follows only if both threads have succeeded.
        let finish = async {
            let generated = generator.await.map_err(|_| stopped())?;
            let sum = hasher.await.map_err(|_| stopped())?;
            let to_client = generated.map_err(|error| errors::backup_failed(&error))?;
            to_client.send((sum, 0)).await.map_err(|_| stopped())
        };
        let forward = self.while_wanted(client, self.forward(pieces, client));
        let (forwarded, finished) = tokio::join!(forward, finish);
        forwarded?;
        finished?;
        self.0.edge.metrics.operations.on_backup_written(began.elapsed());
        Ok(())
    }

    /// Runs `work` until the client disconnects or the server stops.
    async fn while_wanted<T>(
        &self,
        client: &mpsc::Sender<pb::SnapshotResponse>,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            result = work => result,
            () = client.closed() => Err(stopped()),
            () = self.0.stopping.cancelled() => Err(stopped()),
        }
    }

    /// Sends the pieces to the client in parts, unless it reads too slowly.
    async fn forward(
        &self,
        mut pieces: mpsc::Receiver<Piece>,
        client: &mpsc::Sender<pb::SnapshotResponse>,
    ) -> Result<(), Status> {
        let mut waited = Duration::ZERO;
        let mut sent_bytes = 0;
        while let Some((piece, after)) = pieces.recv().await {
            let mut remaining_bytes = after + piece.len() as u64;
            for blob in piece.chunks(PART_SIZE_BYTES) {
                let since = Instant::now();
                // Only the time spent waiting for the client counts towards its rate.
                let permit = loop {
                    let began = Instant::now();
                    let reserved = timeout(RATE_INTERVAL - waited, client.reserve()).await;
                    waited += began.elapsed();
                    if waited >= RATE_INTERVAL {
                        self.check_rate(sent_bytes, since.elapsed())?;
                        waited = Duration::ZERO;
                        sent_bytes = 0;
                    }
                    if let Ok(permit) = reserved {
                        break permit.map_err(|_| stopped())?;
                    }
                };
                sent_bytes += blob.len();
                remaining_bytes -= blob.len() as u64;
                let blob = piece.slice_ref(blob);
                let version = STORAGE_VERSION.to_owned();
                permit.send(pb::SnapshotResponse { header: None, remaining_bytes, blob, version });
            }
        }
        Ok(())
    }

    /// Fails if the download must be aborted. `sent_bytes` covers the last [`RATE_INTERVAL`].
    fn check_rate(&self, sent_bytes: usize, stalled_for: Duration) -> Result<(), Status> {
        let cause = if stalled_for >= STALL_TIME_MAX {
            "it was not read for two minutes"
        } else if sent_bytes >= RATE_BYTES_MIN {
            return Ok(());
        } else if self.0.snapshot_slots.waiting_count.load(Ordering::Relaxed) > 0 {
            "it was read at less than 1 MiB/s while another client waited for a snapshot"
        } else if self.published_status().condition.is_disk_low {
            "it was read at less than 1 MiB/s while the disk was nearly full"
        } else {
            return Ok(());
        };
        tracing::warn!(cause, "aborted a snapshot download");
        let text = format!("kvraft: the snapshot was aborted because {cause}; try again");
        Err(Status::unavailable(text))
    }
}

/// Sends the snapshot file to `pieces`, blocking the calling thread. All pieces but the last have
/// [`PIECE_SIZE_BYTES`].
fn generate(
    view: &TableView,
    members: &BackupMembers,
    pieces: &mpsc::Sender<Piece>,
    progress: &mut Progress<'_>,
) -> Result<(), BackupError> {
    let mut buffer = Vec::new();
    let mut send = |mut bytes: &[u8], after: u64| {
        while !bytes.is_empty() {
            let room = PIECE_SIZE_BYTES - buffer.len();
            let (head, rest) = bytes.split_at(room.min(bytes.len()));
            buffer.reserve_exact(room);
            buffer.extend_from_slice(head);
            bytes = rest;
            let remaining_bytes = after + rest.len() as u64;
            if buffer.len() == PIECE_SIZE_BYTES || remaining_bytes == 0 {
                let piece = Bytes::from(std::mem::take(&mut buffer));
                if pieces.blocking_send((piece, remaining_bytes)).is_err() {
                    return false;
                }
            }
        }
        true
    };
    stream_backup(view, members, &mut send, progress)
}

/// Passes pieces on until either channel is closed, and returns their SHA-256. Blocks the calling
/// thread.
fn hash(mut unhashed: mpsc::Receiver<Piece>, hashed: &mpsc::Sender<Piece>) -> Bytes {
    let mut sum = Sha256::new();
    while let Some((piece, after)) = unhashed.blocking_recv() {
        sum.update(&piece);
        if hashed.blocking_send((piece, after)).is_err() {
            break;
        }
    }
    Bytes::copy_from_slice(&sum.finish())
}

fn stopped() -> Status {
    errors::stopped(Certainty::Unknown)
}
