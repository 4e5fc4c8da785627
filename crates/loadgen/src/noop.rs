//! A server that responds to every key request immediately, without doing any work.
//!
//! A benchmark baseline: the upper bound for this machine and gRPC library.

use kvraft_client::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
    kv_server::{Kv, KvServer},
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{
    Request, Response, Status,
    transport::{self, Server, server::TcpIncoming},
};

/// Serves until `stop` is cancelled, with at most `streams_max` concurrent calls per connection.
pub async fn serve_noop(
    listener: TcpListener,
    streams_max: u32,
    stop: &CancellationToken,
) -> Result<(), transport::Error> {
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    Server::builder()
        .max_concurrent_streams(streams_max)
        .add_service(KvServer::new(Noop))
        .serve_with_incoming_shutdown(incoming, stop.cancelled())
        .await
}

struct Noop;

type Reply<T> = Result<Response<T>, Status>;

const HEADER: Option<ResponseHeader> =
    Some(ResponseHeader { cluster_id: 1, member_id: 1, revision: 1, raft_term: 1 });

#[tonic::async_trait]
impl Kv for Noop {
    async fn range(&self, _: Request<RangeRequest>) -> Reply<RangeResponse> {
        Ok(Response::new(RangeResponse { header: HEADER, ..RangeResponse::default() }))
    }

    async fn put(&self, _: Request<PutRequest>) -> Reply<PutResponse> {
        Ok(Response::new(PutResponse { header: HEADER, prev_kv: None }))
    }

    async fn delete_range(&self, _: Request<DeleteRangeRequest>) -> Reply<DeleteRangeResponse> {
        Ok(Response::new(DeleteRangeResponse { header: HEADER, ..Default::default() }))
    }

    async fn txn(&self, _: Request<TxnRequest>) -> Reply<TxnResponse> {
        Ok(Response::new(TxnResponse { header: HEADER, ..TxnResponse::default() }))
    }

    async fn compact(&self, _: Request<CompactionRequest>) -> Reply<CompactionResponse> {
        Ok(Response::new(CompactionResponse { header: HEADER }))
    }
}
