//! The service `v3lockpb.Lock`.

use bytes::Bytes;
use kvraft_base::LeaseId;
use kvraft_proto::v3lockpb::{
    LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server::Lock,
};
use kvraft_replica::policy::lock_queue::QueueCall;
use tonic::Status;

use super::{GrpcRequest, GrpcResult, Service, expect_reply, lock_queue};

#[tonic::async_trait]
impl Lock for Service {
    async fn lock(&self, request: GrpcRequest<LockRequest>) -> GrpcResult<LockResponse> {
        let LockRequest { name, lease } = request.into_inner();
        let lease = self.lease_or_new(LeaseId(lease)).await?;
        let call = QueueCall::acquire(&name, lease, Bytes::new());
        let mut entered = lock_queue::enter(self, call).await?;
        let expired = || Status::unknown("mutex: session is expired");
        let revision = entered.complete().await?.ok_or_else(expired)?;
        let (key, _) = entered.call.entry();
        let response = LockResponse { header: self.header(revision), key };
        Ok(tonic::Response::new(response))
    }

    async fn unlock(&self, request: GrpcRequest<UnlockRequest>) -> GrpcResult<UnlockResponse> {
        let call = QueueCall::unlock(request.into_inner().key);
        expect_reply!(Some(revision) = lock_queue::run(self, call).await?);
        Ok(tonic::Response::new(UnlockResponse { header: self.header(revision) }))
    }
}
