//! The `kvraft.v1.Activity` service.

use kvraft_proto::kvraft::v1::{
    ChangesRequest, ChangesResponse, Queue, QueuesRequest, QueuesResponse, TopRequest, TopResponse,
    activity_server::Activity,
};

use super::{GrpcRequest, GrpcResult, Service};
use crate::runtime::scheduler::QueueStatus;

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

    async fn queues(&self, request: GrpcRequest<QueuesRequest>) -> GrpcResult<QueuesResponse> {
        let to_proto = |QueueStatus { requester, class, count, waited }| Queue {
            client: requester.address.to_string(),
            user: String::from_utf8_lossy(&requester.user).into_owned(),
            prefix: requester.prefix,
            class: class.name().to_owned(),
            count: count as u64,
            waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
        };
        let queues = self.0.edge.scheduler.status().queues.into_iter();
        let queues = queues.take(limit(request.get_ref().limit)).map(to_proto).collect();
        Ok(tonic::Response::new(QueuesResponse { queues }))
    }
}

fn limit(wanted: u32) -> usize {
    match usize::try_from(wanted).unwrap_or(usize::MAX) {
        0 => LIMIT_DEFAULT,
        wanted => wanted.min(LIMIT_MAX),
    }
}
