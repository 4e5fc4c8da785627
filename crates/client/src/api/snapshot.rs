//! Streams a server's state as an etcd backend file.

use kvraft_proto::{
    etcdserverpb::{
        RangeRequest, SnapshotRequest, SnapshotResponse, maintenance_client::MaintenanceClient,
    },
    kvraft::v1::{MetadataRequest, MetadataResponse, backup_client::BackupClient},
};
use kvraft_session::{EndpointId, Kind};
use tonic::{Streaming, transport::Channel};

use crate::{
    connection::{
        call::rpc,
        client::{Client, kv},
        transport::describe,
    },
    error::Error,
};

/// A stream of backup chunks; see [`Client::snapshot`].
#[derive(Debug)]
pub struct Snapshot {
    parts: Streaming<SnapshotResponse>,
    endpoint: String,
}

impl Client {
    /// Waits until the given server has applied every write that was acknowledged before this call,
    /// and returns its revision. A later [`Self::snapshot`] of that server has those writes.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn linearizable_revision(&self, endpoint: EndpointId) -> Result<i64, Error> {
        let request = RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
        let response = self.inner.call_on(Kind::Repeatable, endpoint, request, rpc!(kv, range));
        Ok(response.await?.header.unwrap_or_default().revision)
    }

    /// Requests a backup of the given server's state, which needs no quorum. The concatenated
    /// chunks form a file that `etcdutl` can restore. The last chunk is the SHA-256 of all earlier
    /// ones.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn snapshot(&self, endpoint: EndpointId) -> Result<Snapshot, Error> {
        let rpc = rpc!(MaintenanceClient::new, snapshot);
        let parts = self.inner.call_on(Kind::Repeatable, endpoint, SnapshotRequest {}, rpc).await?;
        Ok(Snapshot { parts, endpoint: self.inner.server(endpoint).name.clone() })
    }

    /// Reads the changes to users, roles and leases after a log index, for a continuous backup.
    ///
    /// # Errors
    /// See [`Error`]. etcd refuses it as unimplemented.
    #[doc(hidden)]
    pub async fn backup_metadata(&self, after_index: u64) -> Result<MetadataResponse, Error> {
        let client =
            |channel: Channel| BackupClient::new(channel).max_decoding_message_size(usize::MAX);
        self.call(Kind::Repeatable, MetadataRequest { after_index }, rpc!(client, metadata)).await
    }
}

impl Snapshot {
    /// Returns the next chunk, or `None` after the last. The first chunk arrives once the server
    /// has written the whole backup.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the server aborts the stream.
    pub async fn next(&mut self) -> Result<Option<SnapshotResponse>, Error> {
        let next = self.parts.message().await;
        next.map_err(|status| Error::Unavailable {
            endpoint: self.endpoint.clone(),
            cause: describe(&status),
        })
    }
}
