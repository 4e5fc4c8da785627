//! Copies files between servers that have not started yet, as numbered frames after the handshake.

use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use kvraft_base::{ClusterId, Disk as _, DiskError, DiskFile, MemberId};
use kvraft_replica::startup::RestoredCopy;
use tokio_tungstenite::tungstenite::Message;

use super::{
    PeerTls,
    connect::{STEP_TIMEOUT_MIN, Timeouts, exchange_hello},
    dial::Socket,
    frame::{FEATURE_FETCH, Hello, HelloResponse, seal, unseal},
    timeout_without_progress,
};
use crate::{disk::RealDisk, os::blocking::run_blocking};

const CHUNK_SIZE_BYTES: u64 = 256 << 10;
/// A transfer fails if no byte moves for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why files were not fetched.
pub(crate) enum FetchError {
    /// A retry may succeed.
    Peer(String),
    Disk(DiskError),
}

impl From<DiskError> for FetchError {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

fn failed(error: &dyn ToString) -> FetchError {
    FetchError::Peer(error.to_string())
}

/// One end of a connection that carries files. No frame spans two files.
pub(super) struct Transfer {
    socket: Socket,
    frame_count: u64,
}

impl Transfer {
    pub(super) fn new(socket: Socket) -> Self {
        Self { socket, frame_count: 0 }
    }

    /// Asks the server at `address` for its files, as `member` of `cluster`.
    async fn request(
        address: &str,
        tls: Option<&PeerTls>,
        (cluster, member): (ClusterId, MemberId),
    ) -> Result<(Self, HelloResponse), FetchError> {
        let hello =
            Hello { features: FEATURE_FETCH, ..Hello::new(cluster, member, MemberId::ZERO) };
        let exchange = exchange_hello(address, tls, &hello, Timeouts::each(STEP_TIMEOUT_MIN)).await;
        let (socket, response) = exchange.map_err(|error| failed(&error))?;
        Ok((Self::new(socket), response))
    }

    pub(super) async fn send(&mut self, file: &dyn DiskFile, size: u64) -> anyhow::Result<()> {
        let moved = self.socket.get_ref().moved();
        for number in 0..size.div_ceil(CHUNK_SIZE_BYTES) {
            let offset = number * CHUNK_SIZE_BYTES;
            let length = usize::try_from(CHUNK_SIZE_BYTES.min(size - offset))?;
            self.frame_count += 1;
            let frame = seal(self.frame_count, &file.read_vec(offset, length)?);
            let send = self.socket.send(Message::Binary(frame));
            timeout_without_progress(&moved, STALL_TIMEOUT, send).await??;
        }
        Ok(())
    }

    async fn receive(
        &mut self,
        file: &dyn DiskFile,
        size: u64,
        mut progress: impl FnMut(u64) -> bool,
    ) -> Result<(), FetchError> {
        let moved = self.socket.get_ref().moved();
        let mut offset = 0;
        while offset < size {
            let message = timeout_without_progress(&moved, STALL_TIMEOUT, self.socket.next()).await;
            let Ok(Some(Ok(Message::Binary(frame)))) = message else {
                return Err(failed(&"the transfer was interrupted"));
            };
            self.frame_count += 1;
            let chunk = unseal(self.frame_count, frame).map_err(|error| failed(&error))?;
            run_blocking(|| file.write_at(offset, &chunk))?;
            offset += chunk.len() as u64;
            if !progress(chunk.len() as u64) {
                return Err(failed(&"the transfer was cancelled"));
            }
        }
        Ok(())
    }

    pub(super) async fn close(mut self) -> anyhow::Result<()> {
        Ok(tokio::time::timeout(STALL_TIMEOUT, self.socket.close(None)).await??)
    }
}

/// Copies the etcd database of the server at `address` into `file`. `progress` receives the size of
/// each chunk, and returns false to cancel.
pub(crate) async fn fetch_database(
    address: &str,
    tls: Option<&PeerTls>,
    ids: (ClusterId, MemberId),
    file: &dyn DiskFile,
    progress: impl FnMut(u64) -> bool,
) -> Result<(), FetchError> {
    let (mut transfer, response) = Transfer::request(address, tls, ids).await?;
    let HelloResponse::Database(size) = response else {
        return Err(failed(&"it no longer offers etcd's database"));
    };
    transfer.receive(file, size, progress).await
}

/// Durably copies the files of `copy` from the server at `address` to `disk`. `track` receives
/// their total size, and returns the progress callback.
pub(crate) async fn fetch_restored<P: FnMut(u64) -> bool>(
    address: &str,
    tls: Option<&PeerTls>,
    copy: RestoredCopy,
    member: MemberId,
    disk: &RealDisk,
    track: impl FnOnce(u64) -> P,
) -> Result<(), FetchError> {
    let (mut transfer, response) = Transfer::request(address, tls, (copy.cluster, member)).await?;
    let files = match response {
        HelloResponse::Restored(offered, files) if offered == copy => files,
        _ => return Err(failed(&"it no longer offers the restored data")),
    };
    let total_bytes = files.iter().map(|(_, size)| *size).fold(0, u64::saturating_add);
    let mut progress = track(total_bytes);
    for (path, size) in &files {
        if let Some((folder, _)) = path.split_once('/') {
            disk.create_dir(folder)?;
        }
        let file = disk.create(path)?;
        transfer.receive(&*file, *size, &mut progress).await?;
    }
    // Sync only now, because the sender would take a slow sync for a stalled connection.
    for (path, _) in &files {
        let folder = path.split_once('/').map_or("", |(folder, _)| folder);
        run_blocking(|| disk.open(path)?.sync())?;
        run_blocking(|| disk.sync_dir(folder))?;
    }
    Ok(())
}
