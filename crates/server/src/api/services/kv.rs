//! The service `etcdserverpb.KV`.

use futures::StreamExt as _;
use kvraft_base::{ClientId, OpId};
use kvraft_kv::{Alarm, AlarmKind, Answer, CompactRequest, Query, Request, Response, SessionOp};
use kvraft_proto::{
    METADATA_ACKED, METADATA_CLIENT, METADATA_OP, METADATA_TRACE,
    etcdserverpb::{self as pb, kv_server::Kv},
};
use kvraft_replica::policy::{client_memory::Pool, replicated_read};
use prost::Message;
use tonic::{
    Status,
    codegen::{BoxStream, http::HeaderMap},
};

use super::{
    GrpcRequest, GrpcResult, Service, convert, errors, expect_reply, layout::Layout,
    reserving::Delivery,
};
use crate::{
    observe::tracer::{Caller, TracedGet, TracedPut},
    runtime::driver::TableRequest,
};

// The dispatcher calls the most frequent methods without the trait, which would copy their futures.
impl Service {
    pub(crate) async fn serve_range(
        &self,
        metadata: &HeaderMap,
        range: pb::RangeRequest,
    ) -> GrpcResult<pb::RangeResponse> {
        let is_single_key = range.range_end.is_empty();
        let tracer = if is_single_key { self.0.edge.tracer.as_deref() } else { None };
        let traced = tracer.map(|tracer| {
            // A read needs no session. A client that sends one does so only for tracing.
            let session = session_of(metadata).ok().flatten();
            let traced = TracedGet::new(Caller::new(metadata, session), &range.key);
            (tracer, tracer.on_request(trace_token(metadata), &traced.received()), traced)
        });
        let range = convert::range_request(range).map_err(errors::refused)?;
        range.check().map_err(errors::refused)?;
        let replicated = if self.replicates_reads() { replicated_read(&range) } else { None };
        if let Some(log) = &self.0.edge.command_log
            && replicated.is_none()
        {
            log.on_read(&range);
        }
        let (mut response, mut reservation) = match replicated {
            // Boxing keeps the future of an ordinary read small.
            Some(request) => Box::pin(self.read_through_log(request, range.key.len())).await?,
            None => {
                let linearizable = !range.serializable;
                let (answer, reservation) =
                    self.read_reserved(None, Query::Range(range), linearizable).await?;
                expect_reply!(Answer::Range(response) = answer);
                (response, reservation)
            }
        };
        let header = self.header(response.revision);
        if let Some(size_bytes) = response.deferred.as_ref().map(|pairs| pairs.sizes().encoded) {
            if traced.is_none() {
                return self.stream_answer(Layout::range(&mut response, header), reservation);
            }
            // A traced read of one key is not streamed, because its trace record needs the value.
            self.load_range(&mut response).await?;
            reservation = self.account().correct(reservation, Pool::Responses, size_bytes);
        }
        let token = traced.and_then(|(tracer, trace, traced)| {
            let value = response.kvs.first().map(|kv| kv.value.as_ref());
            tracer.on_response(trace, &traced.answered(value))
        });
        let response = convert::range_response(response, header);
        Ok(with_token(Delivery::Whole(reservation).respond(response), token))
    }

    /// Whether gets enter the log. A `CORRUPT` alarm would reject them there, like any transaction.
    fn replicates_reads(&self) -> bool {
        let is_corrupt = |alarm: &Alarm| alarm.kind == AlarmKind::Corrupt;
        self.0.replicates_reads && !self.published_status().raised_alarms.iter().any(is_corrupt)
    }

    pub(crate) async fn serve_put(
        &self,
        metadata: &HeaderMap,
        put: pb::PutRequest,
    ) -> GrpcResult<pb::PutResponse> {
        let session = session_of(metadata)?;
        let size_bytes = put.encoded_len();
        let traced = self.0.edge.tracer.as_deref().map(|tracer| {
            let traced = TracedPut::new(Caller::new(metadata, session), &put.key, &put.value);
            (tracer, tracer.on_request(trace_token(metadata), &traced.received()), traced)
        });
        let put = Request::Put(convert::put_request(put));
        let (response, delivery) = self.write_reserved(put, size_bytes, session).await?;
        let Response::Put(response) = response else { return Err(mismatch(&response)) };
        let header = self.header(response.revision);
        let token = traced.and_then(|(tracer, trace, traced)| {
            tracer.on_response(trace, &traced.committed(response.revision.0))
        });
        let response = convert::put_response(response, header);
        Ok(with_token(delivery.respond(response), token))
    }

    pub(crate) async fn serve_delete(
        &self,
        metadata: &HeaderMap,
        delete: pb::DeleteRangeRequest,
    ) -> GrpcResult<pb::DeleteRangeResponse> {
        let session = session_of(metadata)?;
        let size_bytes = delete.encoded_len();
        let delete = Request::DeleteRange(convert::delete_request(delete));
        let (response, delivery) = self.write_reserved(delete, size_bytes, session).await?;
        let Response::DeleteRange(response) = response else { return Err(mismatch(&response)) };
        let header = self.header(response.revision);
        Ok(delivery.respond(convert::delete_response(response, header)))
    }

    pub(crate) async fn serve_txn(
        &self,
        metadata: &HeaderMap,
        txn: pb::TxnRequest,
    ) -> GrpcResult<pb::TxnResponse> {
        let session = session_of(metadata)?;
        let size_bytes = txn.encoded_len();
        let txn = convert::txn_request(txn).map_err(errors::refused)?;
        // A transaction without writes is served as a read, and never enters the log.
        let (response, delivery) = if txn.is_readonly() {
            self.check_limits(size_bytes, |ops_max| txn.check_within(ops_max)).await?;
            let linearizable = !txn.is_serializable();
            let (answer, reservation) =
                self.read_reserved(None, Query::Txn(txn), linearizable).await?;
            expect_reply!(Answer::Txn(mut response) = answer);
            if response.has_deferred() {
                let header = self.header(response.revision);
                return self.stream_answer(Layout::txn(&mut response, header), reservation);
            }
            (response, Delivery::Whole(reservation))
        } else {
            let (response, delivery) =
                self.write_reserved(Request::Txn(txn), size_bytes, session).await?;
            let Response::Txn(response) = response else { return Err(mismatch(&response)) };
            (response, delivery)
        };
        let header = self.header(response.revision);
        Ok(delivery.respond(convert::txn_response(response, header)))
    }
}

#[tonic::async_trait]
impl Kv for Service {
    async fn range(&self, request: GrpcRequest<pb::RangeRequest>) -> GrpcResult<pb::RangeResponse> {
        let (metadata, _, range) = request.into_parts();
        self.serve_range(metadata.as_ref(), range).await
    }

    async fn range_stream(
        &self,
        request: GrpcRequest<pb::RangeRequest>,
    ) -> GrpcResult<BoxStream<pb::RangeStreamResponse>> {
        // The dispatcher replaces this empty body with the parts; see `RangeParts`.
        let mut response = tonic::Response::new(futures::stream::empty().boxed());
        response.extensions_mut().insert(self.stream_range(request)?);
        Ok(response)
    }

    async fn put(&self, request: GrpcRequest<pb::PutRequest>) -> GrpcResult<pb::PutResponse> {
        let (metadata, _, put) = request.into_parts();
        self.serve_put(metadata.as_ref(), put).await
    }

    async fn delete_range(
        &self,
        request: GrpcRequest<pb::DeleteRangeRequest>,
    ) -> GrpcResult<pb::DeleteRangeResponse> {
        let (metadata, _, delete) = request.into_parts();
        self.serve_delete(metadata.as_ref(), delete).await
    }

    async fn txn(&self, request: GrpcRequest<pb::TxnRequest>) -> GrpcResult<pb::TxnResponse> {
        let (metadata, _, txn) = request.into_parts();
        self.serve_txn(metadata.as_ref(), txn).await
    }

    async fn compact(
        &self,
        request: GrpcRequest<pb::CompactionRequest>,
    ) -> GrpcResult<pb::CompactionResponse> {
        let session = session_of(request.metadata().as_ref())?;
        let pb::CompactionRequest { revision, physical } = request.into_inner();
        let revision = kvraft_base::Revision(revision);
        let compact = Request::Compact(CompactRequest { revision, physical });
        let response = self.propose(compact, 0, session).await?;
        let Response::Compact(response) = response else { return Err(mismatch(&response)) };
        // A physical compaction also waits until this server's table has removed the revisions.
        if physical {
            let commit = self.published_status().raft.commit;
            self.table_request(TableRequest::Compacted(commit)).await?;
        }
        let header = self.header(response.revision);
        Ok(tonic::Response::new(pb::CompactionResponse { header }))
    }
}

/// The client's tracing token, if any.
fn trace_token(metadata: &HeaderMap) -> Option<&str> {
    metadata.get(METADATA_TRACE)?.to_str().ok()
}

/// Attaches a tracing token to the response, if there is one.
fn with_token<T>(mut response: tonic::Response<T>, token: Option<String>) -> tonic::Response<T> {
    if let Some(token) = token.and_then(|token| token.parse().ok()) {
        response.metadata_mut().insert(METADATA_TRACE, token);
    }
    response
}

/// The error for a session that reuses an operation number for another kind of operation, and so
/// gets a cached result of the wrong type.
fn mismatch(response: &Response) -> Status {
    Status::invalid_argument(format!(
        "kvraft: this operation number was already used for a different request: {}",
        match response {
            Response::Put(_) => "put",
            Response::DeleteRange(_) => "delete range",
            Response::Txn(_) => "txn",
            Response::Compact(_) => "compaction",
            _ => "non-KV request",
        }
    ))
}

/// Parses the request's session from its metadata, if present.
fn session_of(metadata: &HeaderMap) -> Result<Option<SessionOp>, Status> {
    let Some(client) = number(metadata, METADATA_CLIENT)? else { return Ok(None) };
    let op = number(metadata, METADATA_OP)?.ok_or_else(|| errors::bad_metadata(METADATA_OP))?;
    let acked = number(metadata, METADATA_ACKED)?.unwrap_or(0);
    Ok(Some(SessionOp { client: ClientId(client), op: OpId(op), acked: OpId(acked) }))
}

fn number(metadata: &HeaderMap, key: &str) -> Result<Option<u64>, Status> {
    let Some(value) = metadata.get(key) else { return Ok(None) };
    let parsed = value.to_str().ok().and_then(|text| text.parse().ok());
    parsed.map(Some).ok_or_else(|| errors::bad_metadata(key))
}
