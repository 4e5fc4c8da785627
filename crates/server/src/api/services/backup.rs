//! The service `kvraft.v1.Backup`.

use kvraft_base::Index;
use kvraft_kv::{Answer, MetadataContent, Query};
use kvraft_proto::kvraft::v1::{MetadataRequest, MetadataResponse, backup_server::Backup};

use super::{GrpcRequest, GrpcResult, Service, expect_reply};
use crate::api::audit;

#[tonic::async_trait]
impl Backup for Service {
    async fn metadata(
        &self,
        request: GrpcRequest<MetadataRequest>,
    ) -> GrpcResult<MetadataResponse> {
        let after = Index(request.into_inner().after_index);
        let answer = self.query(Query::Metadata { after }, true).await?;
        expect_reply!(Answer::Metadata(update) = answer);
        // A continuous backup polls ten times a second. An empty update reveals nothing.
        if !matches!(&update.content, MetadataContent::Changes(changes) if changes.is_empty()) {
            audit::require_line()?;
        }
        let header = self.header(update.revision);
        Ok(tonic::Response::new(MetadataResponse { header, update: update.encode() }))
    }
}
