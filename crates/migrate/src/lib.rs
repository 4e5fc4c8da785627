//! Moves data in and out of clusters, over the network and real disks. `kvraft-backup` defines the
//! formats.
//!
//! [`follow::run`] must clean up when it ends, so it takes a cancellation token. All other futures
//! can be dropped at any time.

#![warn(missing_docs)]

pub mod continuous;
mod file;
pub mod follow;
mod records;
pub mod restore;
pub mod revert;
pub mod snapshot;
pub mod usage;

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

/// Discards all messages.
#[cfg(test)]
impl Reporter for () {
    fn info(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }

    fn warn(&self, _: &str) {}

    fn step(&self, _: &'static str, _: u64) -> Progress {
        Box::new(|_| true)
    }
}
