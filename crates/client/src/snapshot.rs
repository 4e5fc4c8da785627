//! A server's state as a file of etcd's backend, in parts.

use kvraft_proto::{
    etcdserverpb::{SnapshotRequest, SnapshotResponse, maintenance_client::MaintenanceClient},
    kvraft::v1::{MetadataRequest, MetadataResponse, backup_client::BackupClient},
};
use kvraft_session::Kind;
use tonic::{Streaming, transport::Channel};

use crate::{Client, EndpointId, Error, call::rpc, transport::describe};

/// The parts of a backup, as [`Client::snapshot`] gets them.
#[derive(Debug)]
pub struct Snapshot {
    parts: Streaming<SnapshotResponse>,
    endpoint: String,
}

impl Client {
    /// Asks this very server for a backup of its state, which needs no quorum. The bytes of all parts
    /// make a file that `etcdutl` can restore. The last part is the SHA-256 of those before it.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn snapshot(&self, endpoint: EndpointId) -> Result<Snapshot, Error> {
        let rpc = rpc!(MaintenanceClient::new, snapshot);
        let parts = self.inner.ask(Kind::Repeatable, endpoint, SnapshotRequest {}, rpc).await?;
        Ok(Snapshot { parts, endpoint: self.inner.server(endpoint).name.clone() })
    }

    /// Reads the changes of users, roles and leases after a log index, for a continuous backup.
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
    /// The next part; `None` after the last. The first one comes when the server has written the
    /// whole backup down.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when the server has given up.
    pub async fn next(&mut self) -> Result<Option<SnapshotResponse>, Error> {
        let next = self.parts.message().await;
        next.map_err(|status| Error::Unavailable {
            endpoint: self.endpoint.clone(),
            cause: describe(&status),
        })
    }
}
