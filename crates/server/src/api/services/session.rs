//! The `kvraft.v1.Session` service: replicated sessions for exactly-once requests.

use kvraft_base::ClientId;
use kvraft_kv::{Request, Response};
use kvraft_proto::kvraft::v1::{
    CloseRequest, CloseResponse, OpenRequest, OpenResponse, session_server::Session,
};
use tonic::Status;

use super::{GrpcRequest, GrpcResult, Service, expect_reply};

#[tonic::async_trait]
impl Session for Service {
    async fn open(&self, request: GrpcRequest<OpenRequest>) -> GrpcResult<OpenResponse> {
        let ttl_ms = u64::try_from(request.into_inner().ttl_ms).map_err(|_| {
            Status::invalid_argument("kvraft: the session TTL must not be negative")
        })?;
        let response = self.propose(Request::OpenSession { ttl_ms }, 0, None).await?;
        expect_reply!(Response::SessionOpened { revision, client } = response);
        let header = self.header(revision);
        Ok(tonic::Response::new(OpenResponse { header, client_id: client.0 }))
    }

    async fn close(&self, request: GrpcRequest<CloseRequest>) -> GrpcResult<CloseResponse> {
        let client = ClientId(request.into_inner().client_id);
        let response = self.propose(Request::CloseSession { client }, 0, None).await?;
        expect_reply!(Response::SessionClosed { revision } = response);
        let header = self.header(revision);
        Ok(tonic::Response::new(CloseResponse { header }))
    }
}
