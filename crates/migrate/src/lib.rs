//! Moves data in and out of clusters, over the network and real disks. `kvraft-backup` defines the
//! formats.
//!
//! The path of a backup may be `s3://BUCKET/PREFIX`, except in an export. The `AWS_*` environment
//! variables then supply the endpoint and the credentials.
//!
//! [`follow::run`] and [`continuous::run`] have work to finish when they end, so they take a
//! cancellation token. All other futures can be dropped at any time.
//!
//! A refused operation leaves all files as they were, with these exceptions:
//! - `LOCK` has the id of the process that locked the directory;
//! - an export or recovery first completes an interrupted conversion of the data directory;
//! - a restore that has begun to copy has deleted the files of an earlier, unfinished restore;
//! - a continuous backup that cannot save its first base keeps the changes that it has saved;
//! - in a bucket, a backup deletes the token of another writer, which replaces it, and closes a
//!   prefix that holds another cluster with the same id.
//!
//! Backups, their verification and restores use buffers that together fit in 128 MiB. Their memory
//! still grows with users, roles, leases and leased keys, with the changes of one revision, with a
//! Bloom filter of up to 40 MiB, and with the files in `TMPDIR` if that is a tmpfs. Under a version
//! hold below 8, the whole index is in memory. An export uses a server's default sizes.

#![warn(missing_docs)]

mod advice;
mod bucket;
pub mod continuous;
mod download;
mod file;
pub mod follow;
mod location;
mod records;
pub mod restore;
pub mod restore_from;
pub mod revert;
pub mod snapshot;
mod spool;
mod unpack;
pub mod usage;
pub mod verify;

use std::time::{SystemTime, UNIX_EPOCH};

use kvraft_client::{
    Client, Error,
    proto::etcdserverpb::{RangeRequest, ResponseHeader},
};

/// Receives messages for the operator.
pub trait Reporter: Send + Sync {
    /// Reports a result or an instruction. If reporting fails, the operation ends with that error.
    fn info(&self, message: &str) -> anyhow::Result<()>;

    /// Reports a problem that does not end the operation.
    fn warn(&self, message: &str);

    /// Starts reporting progress for a step that processes `size_bytes`. The step ends when the
    /// returned callback is dropped.
    fn step(&self, name: &'static str, size_bytes: u64) -> Progress;
}

/// A callback that receives the bytes processed since its last call. It returns false to cancel.
pub type Progress = Box<dyn FnMut(u64) -> bool + Send>;

/// Reads the cluster id and the current revision, linearizably.
pub async fn read_header(client: &Client) -> Result<ResponseHeader, Error> {
    let response = client.range(RangeRequest { key: "\0".into(), ..Default::default() }).await?;
    Ok(response.header.unwrap_or_default())
}

fn wall_ms() -> u64 {
    unix_ms(SystemTime::now())
}

fn unix_ms(time: SystemTime) -> u64 {
    let wall = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(wall.as_millis()).unwrap_or(u64::MAX)
}

/// Discards all messages.
impl Reporter for () {
    fn info(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }

    fn warn(&self, _: &str) {}

    fn step(&self, _: &'static str, _: u64) -> Progress {
        Box::new(|_| true)
    }
}
