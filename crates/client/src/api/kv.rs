//! Reads, writes, transactions and compactions.

use bytes::Bytes;
use kvraft_proto::{
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
        request_op::Request as Op,
    },
    mvccpb::KeyValue,
};
use kvraft_session::Kind;

use crate::{
    connection::{
        call::{PendingOperation, rpc},
        client::{Client, kv},
        tracer::TraceContext,
    },
    error::Error,
};

impl Client {
    /// Writes one key.
    ///
    /// # Errors
    /// See [`Error`], which applies to all operations.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<PutResponse, Error> {
        let key = key.into();
        let value = value.into();
        self.put_with(PutRequest { key, value, ..PutRequest::default() }).await
    }

    /// Writes one key, with all options.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put_with(&self, request: PutRequest) -> Result<PutResponse, Error> {
        let pending = self.begin_put(&request, false);
        self.finish_put(pending, request).await
    }

    pub(crate) fn begin_put(&self, request: &PutRequest, numbered: bool) -> PendingOperation {
        let context = TraceContext::put(&request.key, &request.value);
        self.begin_traced(Kind::Mutation, numbered, Some(context))
    }

    pub(crate) async fn finish_put(
        &self,
        pending: PendingOperation,
        request: PutRequest,
    ) -> Result<PutResponse, Error> {
        pending.run(request, rpc!(kv, put)).await
    }

    /// Reads one key, linearizably.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Error> {
        let request = RangeRequest { key: key.into(), ..RangeRequest::default() };
        Ok(self.range(request).await?.kvs.pop())
    }

    /// Reads a range of keys, with all options. If the response takes longer than
    /// [`RetryPolicy::attempt_timeout`](crate::RetryPolicy::attempt_timeout), the client tries
    /// another server. For large ranges, use [`Client::scan`], or raise that timeout and
    /// [`Builder::request_timeout`](crate::Builder::request_timeout).
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Error> {
        let pending = self.begin_range(&request, false);
        self.finish_range(pending, request).await
    }

    pub(crate) fn begin_range(&self, request: &RangeRequest, numbered: bool) -> PendingOperation {
        let context = request.range_end.is_empty().then(|| TraceContext::get(&request.key));
        self.begin_traced(Kind::Repeatable, numbered, context)
    }

    pub(crate) async fn finish_range(
        &self,
        pending: PendingOperation,
        request: RangeRequest,
    ) -> Result<RangeResponse, Error> {
        pending.run_reading(request, rpc!(kv, range), first_value).await
    }

    /// Deletes one key.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<DeleteRangeResponse, Error> {
        let request = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        self.delete_range(request).await
    }

    /// Deletes a range of keys, with all options.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        self.call(Kind::Mutation, request, rpc!(kv, delete_range)).await
    }

    /// Atomically evaluates the comparisons and executes one of two lists of operations.
    /// [`Client::transaction`] builds such a request.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Error> {
        let kind = if is_read_only(&request) { Kind::Repeatable } else { Kind::Mutation };
        self.txn_as(kind, request).await
    }

    pub(crate) async fn txn_as(
        &self,
        kind: Kind,
        request: TxnRequest,
    ) -> Result<TxnResponse, Error> {
        self.call(kind, request, rpc!(kv, txn)).await
    }

    /// Discards the history before `revision`. With `physical`, waits until the space is freed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn compact(
        &self,
        revision: i64,
        physical: bool,
    ) -> Result<CompactionResponse, Error> {
        let request = CompactionRequest { revision, physical };
        self.call(Kind::Mutation, request, rpc!(kv, compact)).await
    }
}

fn first_value(response: &RangeResponse) -> Option<&[u8]> {
    Some(response.kvs.first()?.value.as_ref())
}

pub(crate) fn is_read_only(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    ops.all(|op| matches!(op.request, None | Some(Op::RequestRange(_))))
}

/// Returns the range end for all keys that start with `prefix`. If there is no greater key of that
/// length, returns `\0`, which means "no upper bound". Servers reject an empty key, so a
/// [`Client::range`] over all keys starts at `\0`.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        None => Bytes::from_static(b"\0"),
        Some(at) => {
            let mut end = prefix[..=at].to_vec();
            end[at] += 1;
            end.into()
        }
    }
}
