//! The service `v3lockpb.Lock`.

use bytes::Bytes;
use kvraft_base::LeaseId;
use kvraft_proto::v3lockpb::{
    LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock,
};
use tonic::Status;

use super::{GrpcRequest, GrpcResult, Service, lock_queue};

#[tonic::async_trait]
impl Lock for Service {
    async fn lock(&self, request: GrpcRequest<LockRequest>) -> GrpcResult<LockResponse> {
        let LockRequest { name, lease } = request.into_inner();
        let lease = self.lease_or_new(LeaseId(lease)).await?;
        let won = lock_queue::wait_for_turn(self, &name, lease, Bytes::new()).await?;
        let (entry, revision) = won.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
        let response = LockResponse { header: self.header(revision), key: entry.key.clone() };
        Ok(tonic::Response::new(response))
    }

    async fn unlock(&self, request: GrpcRequest<UnlockRequest>) -> GrpcResult<UnlockResponse> {
        let revision = lock_queue::unlock(self, &request.into_inner().key).await?;
        Ok(tonic::Response::new(UnlockResponse { header: self.header(revision) }))
    }
}
