//! The service `kvraft.v1.Backup`.

use kvraft_base::Index;
use kvraft_kv::{Answer, Query};
use kvraft_proto::kvraft::v1::{MetadataRequest, MetadataResponse, backup_server::Backup};

use super::{GrpcRequest, GrpcResult, Service};

#[tonic::async_trait]
impl Backup for Service {
    async fn metadata(
        &self,
        request: GrpcRequest<MetadataRequest>,
    ) -> GrpcResult<MetadataResponse> {
        let after = Index(request.into_inner().after_index);
        match self.query(Query::Metadata { after }, true).await? {
            Answer::Metadata(update) => {
                let header = self.header(update.revision);
                Ok(tonic::Response::new(MetadataResponse { header, update: update.encode() }))
            }
            other => unreachable!("a metadata query returned {other:?}"),
        }
    }
}
