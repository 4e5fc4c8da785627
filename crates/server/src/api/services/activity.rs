//! The `kvraft.v1.Activity` service.

use kvraft_proto::kvraft::v1::{
    ChangesRequest, ChangesResponse, TopRequest, TopResponse, activity_server::Activity,
};

use super::{GrpcRequest, GrpcResult, Service};

/// The default and maximum number of results.
const LIMIT_DEFAULT: usize = 10;
const LIMIT_MAX: usize = 1000;

#[tonic::async_trait]
impl Activity for Service {
    async fn top(&self, request: GrpcRequest<TopRequest>) -> GrpcResult<TopResponse> {
        let top = self.0.edge.metrics.activity.top(limit(request.get_ref().limit));
        Ok(tonic::Response::new(top))
    }

    async fn changes(&self, request: GrpcRequest<ChangesRequest>) -> GrpcResult<ChangesResponse> {
        let wanted = request.into_inner();
        let changes = self.0.edge.metrics.activity.changes(&wanted, limit(wanted.limit));
        Ok(tonic::Response::new(ChangesResponse { changes }))
    }
}

fn limit(wanted: u32) -> usize {
    match usize::try_from(wanted).unwrap_or(usize::MAX) {
        0 => LIMIT_DEFAULT,
        wanted => wanted.min(LIMIT_MAX),
    }
}
