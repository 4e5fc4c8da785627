//! The service `kvraft.v1.Quotas`.

use bytes::Bytes;
use kvraft_kv::{Answer, Query, Quota, Request, Response, VERSION_STORAGE};
use kvraft_proto::kvraft::v1::{self as pb, quotas_server::Quotas};
use prost::Message as _;
use tonic::Status;

use super::{GrpcRequest, GrpcResult, Service, expect_reply};

#[tonic::async_trait]
impl Quotas for Service {
    async fn set(
        &self,
        request: GrpcRequest<pb::SetQuotaRequest>,
    ) -> GrpcResult<pb::SetQuotaResponse> {
        let size_bytes = request.get_ref().encoded_len();
        let pb::SetQuotaRequest { prefix, size_bytes_max } = request.into_inner();
        self.wait_for_version(VERSION_STORAGE).await?;
        let request = Request::SetQuota { prefix, size_bytes_max };
        let response = self.propose(request, size_bytes, None).await?;
        expect_reply!(Response::Set { revision, has_changed } = response);
        let header = self.header(revision);
        Ok(tonic::Response::new(pb::SetQuotaResponse { header, has_changed }))
    }

    async fn list(
        &self,
        _: GrpcRequest<pb::ListQuotasRequest>,
    ) -> GrpcResult<pb::ListQuotasResponse> {
        let to_proto = |(prefix, Quota { size_bytes_max, used_bytes })| pb::Quota {
            prefix,
            size_bytes_max,
            used_bytes,
        };
        let quotas = self.read_quotas(true).await?.into_iter().map(to_proto).collect();
        Ok(tonic::Response::new(pb::ListQuotasResponse { quotas }))
    }
}

impl Service {
    async fn read_quotas(&self, linearizable: bool) -> Result<Vec<(Bytes, Quota)>, Status> {
        expect_reply!(Answer::Quotas(quotas) = self.query(Query::Quotas, linearizable).await?);
        Ok(quotas)
    }

    /// Reads the quotas from this server's state, with the server's own permissions.
    pub(crate) async fn local_quotas(&self) -> Result<Vec<(Bytes, Quota)>, Status> {
        Self::as_server(self.read_quotas(false)).await
    }
}
