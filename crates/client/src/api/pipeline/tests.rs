//! Tests of pipelines, scans and `wait_for_all` against a mock server on a loopback port.

use std::{num::NonZeroUsize, sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kvraft_base::OpId;
use kvraft_proto::{
    etcdserverpb::{kv_server::*, maintenance_server::*, *},
    kvraft::v1::{CloseRequest, CloseResponse, OpenRequest, OpenResponse, session_server::*},
    mvccpb::KeyValue,
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, codegen::BoxStream, transport::Server};

use crate::{
    api::pipeline::{Closed, Completed, Outcome},
    connection::client::Client,
    error::Error,
    tests::{RpcResult, serve},
};

/// A mock store with consecutive keys from `key000`. Puts block until the test adds permits.
#[derive(Clone)]
struct Fake {
    /// Each put consumes one permit.
    permits: Arc<Semaphore>,
    /// The operation numbers, in arrival order.
    ops: Arc<Mutex<Vec<u64>>>,
    status: StatusResponse,
    parts: Streaming,
    /// The kind of each received range request. The store's revision increases with every request.
    ranges: Arc<Mutex<Vec<&'static str>>>,
}

/// The server's support for streamed ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Streaming {
    Supported,
    /// The method is unimplemented.
    Unknown,
    /// The first streamed request fails.
    FailsOnce,
}

const KEY_COUNT: usize = 150;

impl Fake {
    fn new(permit_count: usize) -> Self {
        let header = Some(ResponseHeader { cluster_id: 5, ..ResponseHeader::default() });
        let status = StatusResponse { header, leader: 1, ..StatusResponse::default() };
        let permits = Arc::new(Semaphore::new(permit_count));
        Self {
            permits,
            ops: Arc::default(),
            status,
            parts: Streaming::Unknown,
            ranges: Arc::default(),
        }
    }

    fn start(&self) -> String {
        serve(
            Server::builder()
                .add_service(KvServer::new(self.clone()))
                .add_service(MaintenanceServer::new(self.clone()))
                .add_service(SessionServer::new(self.clone())),
        )
    }

    fn client(&self) -> Client {
        Client::builder().endpoints([self.start()]).exactly_once().build().unwrap()
    }

    fn find(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let RangeRequest { key, range_end, limit, revision, .. } = request;
        if key.is_empty() {
            return Err(Status::invalid_argument("etcdserver: key is not provided"));
        }
        let keys = (0..KEY_COUNT).map(|number| format!("key{number:03}"));
        let mut kvs: Vec<_> = keys
            .filter(|it| key <= *it && (it.as_bytes() < &range_end[..] || *it == key))
            .map(|key| KeyValue { key: key.into(), ..KeyValue::default() })
            .collect();
        assert!(revision == 0 || revision == 77, "later pages must use the first page's revision");
        let limit = if limit == 0 { usize::MAX } else { usize::try_from(limit).unwrap() };
        let more = limit < kvs.len();
        kvs.truncate(limit);
        let revision = 76 + i64::try_from(self.ranges.lock().len()).unwrap();
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        Ok(RangeResponse { header, kvs, more, count: 0 })
    }
}

#[tonic::async_trait]
impl Kv for Fake {
    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let op = request.metadata().get("kvraft-op").unwrap().to_str().unwrap();
        self.ops.lock().push(op.parse().unwrap());
        self.permits.acquire().await.unwrap().forget();
        Ok(Response::new(PutResponse::default()))
    }

    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        self.ranges.lock().push("whole");
        self.find(request.into_inner()).map(Response::new)
    }

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> RpcResult<BoxStream<RangeStreamResponse>> {
        let is_first = !self.ranges.lock().contains(&"parts");
        self.ranges.lock().push("parts");
        match self.parts {
            Streaming::Unknown => return Err(Status::unimplemented("unknown method RangeStream")),
            Streaming::FailsOnce if is_first => return Err(Status::out_of_range("not now")),
            Streaming::Supported | Streaming::FailsOnce => {}
        }
        let mut last = self.find(request.into_inner())?;
        let kvs = last.kvs.drain(..last.kvs.len() / 2).collect();
        let first = RangeResponse { kvs, ..RangeResponse::default() };
        let parts =
            [first, last].map(|part| Ok(RangeStreamResponse { range_response: Some(part) }));
        Ok(Response::new(stream::iter(parts).boxed()))
    }

    async fn delete_range(&self, _: Request<DeleteRangeRequest>) -> RpcResult<DeleteRangeResponse> {
        Ok(Response::new(DeleteRangeResponse { deleted: 3, ..DeleteRangeResponse::default() }))
    }

    async fn txn(&self, _: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        Ok(Response::new(TxnResponse { succeeded: true, ..TxnResponse::default() }))
    }
}

#[tonic::async_trait]
impl Session for Fake {
    async fn open(&self, _: Request<OpenRequest>) -> RpcResult<OpenResponse> {
        Ok(Response::new(OpenResponse { header: None, client_id: 7 }))
    }

    async fn close(&self, _: Request<CloseRequest>) -> RpcResult<CloseResponse> {
        Ok(Response::new(CloseResponse::default()))
    }
}

#[tonic::async_trait]
impl Maintenance for Fake {
    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        Ok(Response::new(self.status.clone()))
    }
}

fn two() -> NonZeroUsize {
    NonZeroUsize::new(2).unwrap()
}

/// How long to wait before concluding that a call blocks. A slow machine cannot cause a false
/// failure, because the call is expected to time out.
const BRIEF: Duration = Duration::from_millis(50);

/// Each result carries its operation's id. A missing key yields `None`.
#[tokio::test]
async fn results_arrive_on_channel() {
    let client = Fake::new(9).client();
    let (pipeline, mut results) = client.pipeline(NonZeroUsize::new(5).unwrap()).await.unwrap();
    assert_eq!(pipeline.put("k", "v").await, Ok(OpId(1)));
    assert_eq!(pipeline.get("no such key").await, Ok(OpId(2)));
    assert_eq!(pipeline.get("key007").await, Ok(OpId(3)));
    assert_eq!(pipeline.delete_range(DeleteRangeRequest::default()).await, Ok(OpId(4)));
    assert_eq!(pipeline.txn(TxnRequest::default()).await, Ok(OpId(5)));
    pipeline.stop().await;
    let mut all = Vec::new();
    while let Some(Completed { op, result }) = results.recv().await {
        all.push((op, result.unwrap()));
    }
    all.sort_by_key(|(op, _)| *op);
    let [put, missing, found, deleted, txn] = &all[..] else { panic!("{all:?}") };
    assert_eq!(put.1, Outcome::Put(PutResponse::default()));
    assert_eq!(missing.1, Outcome::Get(None));
    assert!(matches!(&found.1, Outcome::Get(Some(record)) if record.key == "key007"));
    assert!(matches!(&deleted.1, Outcome::Delete(response) if response.deleted == 3));
    assert!(matches!(&txn.1, Outcome::Txn(response) if response.succeeded));
}

/// In-flight operations are limited to the capacity, and reading a result frees a slot.
#[tokio::test]
async fn in_flight_operations_are_bounded() {
    let fake = Fake::new(0);
    let client = fake.client();
    let (pipeline, mut results) = client.pipeline(two()).await.unwrap();
    pipeline.put("a", "1").await.unwrap();
    pipeline.get("b").await.unwrap();
    // The get has completed, but its result is unread.
    let third = tokio::time::timeout(BRIEF, pipeline.put("c", "3")).await;
    assert!(third.is_err());
    assert_eq!(results.recv().await.unwrap().op, OpId(2));
    assert_eq!(pipeline.put("c", "3").await, Ok(OpId(3)), "a cancelled put uses no number");
    fake.permits.add_permits(2);
    let rest: Vec<_> = (&mut results).take(2).map(|completed| completed.op.0).collect().await;
    assert_eq!(rest.iter().sum::<u64>(), 1 + 3);
    // The puts' session sequence numbers equal their pipeline ids, because the get used up sequence
    // number 2.
    let mut ops = fake.ops.lock().clone();
    ops.sort_unstable();
    assert_eq!(ops, [1, 3]);
}

/// A get waits for an earlier put on the same key, but not for puts on other keys.
#[tokio::test]
async fn operations_on_one_key_keep_their_order() {
    let fake = Fake::new(0);
    let client = fake.client();
    let (pipeline, mut results) = client.pipeline(NonZeroUsize::new(9).unwrap()).await.unwrap();
    pipeline.put("key007", "new").await.unwrap();
    pipeline.get("key007").await.unwrap();
    pipeline.get("key008").await.unwrap();
    assert_eq!(results.recv().await.unwrap().op, OpId(3));
    fake.permits.add_permits(1);
    let rest: Vec<_> = (&mut results).take(2).map(|completed| completed.op.0).collect().await;
    assert_eq!(rest, [1, 2]);
}

/// No operation starts after the result receiver is dropped.
#[tokio::test]
async fn dropping_results_closes_pipeline() {
    let client = Fake::new(9).client();
    let (pipeline, results) = client.pipeline(two()).await.unwrap();
    drop(results);
    assert_eq!(pipeline.put("k", "v").await, Err(Closed));
    pipeline.stop().await;
}

/// A multi-page scan reads one revision in few requests, with or without streamed ranges. After a
/// failure, one page is small and the next is large again.
#[tokio::test]
async fn scan_reads_multiple_pages() {
    for (parts, ranges) in [
        (Streaming::Supported, &["whole", "parts"][..]),
        (Streaming::Unknown, &["whole", "parts", "whole"]),
        (Streaming::FailsOnce, &["whole", "parts", "whole", "parts"]),
    ] {
        let fake = Fake { parts, ..Fake::new(0) };
        let client = fake.client();
        let keys: Vec<_> =
            client.scan("key010", "key999").map_ok(|it| it.key).try_collect().await.unwrap();
        let all: Vec<_> = (10..KEY_COUNT).map(|number| format!("key{number:03}")).collect();
        assert_eq!(keys, all);
        assert_eq!(*fake.ranges.lock(), ranges);
        let none: Vec<_> = client.scan("x", "y").try_collect().await.unwrap();
        assert!(none.is_empty());
    }
}

/// A scan accepts an empty start key, although servers reject one, and begins at the first key.
#[tokio::test]
async fn a_scan_can_begin_at_the_first_key() {
    let client = Fake::new(0).client();
    let all: Vec<_> = client.scan("", "x").try_collect().await.unwrap();
    assert_eq!(all.len(), KEY_COUNT);
}

/// All servers must have joined, and belong to the same cluster.
#[tokio::test]
async fn waits_until_all_have_joined() {
    let fake = Fake::new(0);
    let mut alone = fake.clone();
    alone.status.leader = 0;
    let connect = |endpoints: [String; 2]| {
        Client::builder().endpoints(endpoints).exactly_once().wait_for_all().connect()
    };
    let client = connect([fake.start(), fake.start()]).await.unwrap();
    assert!(client.session().is_some(), "the session is open");
    assert!(tokio::time::timeout(BRIEF, connect([fake.start(), alone.start()])).await.is_err());
    let closed_port = "127.0.0.1:1".to_owned();
    assert!(tokio::time::timeout(BRIEF, connect([fake.start(), closed_port])).await.is_err());
    let mut other = fake.clone();
    other.status.header = None;
    let client = Client::builder().endpoints([fake.start(), other.start()]).build().unwrap();
    assert!(matches!(client.wait_for_all().await, Err(Error::Mixed { .. })));
}
