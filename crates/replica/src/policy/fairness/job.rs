//! The class, cost and flow of a request.
//!
//! Cost is measured in bytes: a request costs its size plus a fixed amount for handling it.
//! Replicating a value of that fixed size takes about as long as handling one request.

use bytes::Bytes;
use kvraft_base::{checksum, mix};
use kvraft_kv::{
    Answer, KeyValue, PairBatch, Query, RangeRequest, RangeResponse, Request, RequestOp, Response,
    ResponseOp, TxnRequest,
};

use crate::messages::Outcome;

/// The fixed cost of a request.
pub(super) const REQUEST_COST: u64 = 4 << 10;

/// The extra cost of each key that a request changes or returns. For a plain put, [`REQUEST_COST`]
/// already covers its key.
const KEY_COST: u64 = 256;

/// The estimated costs of a range over several keys, and of one batch of a large response.
const RANGE_COST: u64 = 12 << 10;
const BATCH_COST: u64 = 256 << 10;

/// The highest cost of one request. It bounds how long one expensive request can delay the same
/// client's later requests.
const COST_MAX: u64 = 16 << 20;

/// The memory of a queued request in addition to its content: its task, stream and map entries.
const QUEUED_OVERHEAD_BYTES: usize = 2048;

/// The maximum length of the key prefix that identifies a flow.
const PREFIX_SIZE_BYTES_MAX: usize = 128;

/// A kind of request. Each has its own window and queue, because their latencies differ, and one
/// kind may be blocked while another is not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// A write, which waits until a quorum has persisted it.
    Write,
    /// A linearizable read, which needs a quorum to confirm the leader, but no disk write.
    LinearizableRead,
    /// A read that this server answers alone. This includes a large linearizable range once its
    /// read index is known.
    LocalRead,
}

impl Class {
    pub(super) const COUNT: usize = 3;

    /// All classes.
    pub const ALL: [Self; Self::COUNT] = [Self::Write, Self::LinearizableRead, Self::LocalRead];

    /// The name in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::LinearizableRead => "linearizable_read",
            Self::LocalRead => "local_read",
        }
    }
}

/// Identifies a client, and a flow within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowId {
    pub(super) client: u64,
    pub(super) flow: u64,
}

impl FlowId {
    /// The flow of a request for `key`. The client is the authenticated `user`, so that more
    /// connections do not earn a larger share. If `user` is empty, each connection counts as a
    /// client.
    #[must_use]
    pub fn new(user: &[u8], connection: u64, key: &[u8]) -> Self {
        const USER_BIT: u64 = 1 << 63;
        let client =
            if user.is_empty() { connection } else { USER_BIT | u64::from(checksum(user)) };
        Self { client, flow: mix(connection) ^ u64::from(checksum(prefix_of(key))) }
    }
}

/// Returns up to two leading folders of a key, such as `/registry/pods/`. Keys without a folder
/// share the empty prefix.
#[must_use]
pub fn prefix_of(key: &[u8]) -> &[u8] {
    let bytes = key.iter().take(PREFIX_SIZE_BYTES_MAX).enumerate().skip(1);
    let slashes = bytes.filter(|(_, byte)| **byte == b'/');
    slashes.take(2).last().map_or(&[], |(at, _)| &key[..=at])
}

/// The properties of a request that the scheduler needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    /// The class.
    pub class: Class,
    /// The estimated cost. At least 1.
    pub cost: u64,
    /// The memory that the request uses while it is queued.
    pub size_bytes: usize,
}

impl Job {
    fn new(class: Class, size_bytes: usize, cost: u64) -> Self {
        let cost = (REQUEST_COST + size_bytes as u64 + cost).min(COST_MAX);
        Self { class, cost, size_bytes: QUEUED_OVERHEAD_BYTES + size_bytes }
    }

    /// The job for a write of `size_bytes`. Returns `None` for administrative requests, which
    /// bypass the scheduler.
    #[must_use]
    pub fn of_write(request: &Request, size_bytes: usize) -> Option<Self> {
        let cost = match request {
            Request::Txn(txn) => operation_count(txn) * KEY_COST,
            Request::Put(_)
            | Request::DeleteRange(_)
            | Request::GrantLease { .. }
            | Request::RevokeLease { .. }
            | Request::OpenSession { .. }
            | Request::CloseSession { .. } => 0,
            _ => return None,
        };
        Some(Self::new(Class::Write, size_bytes, cost))
    }

    /// The job for one batch of a large response.
    #[must_use]
    pub fn of_batch(batch: &PairBatch) -> Self {
        Self::new(Class::LocalRead, batch.size_bytes(), BATCH_COST)
    }

    /// The job for a query. Returns `None` unless it reads keys, so that the permission checks of
    /// keep-alives and watches never wait.
    #[must_use]
    pub fn of_query(query: &Query, is_linearizable: bool) -> Option<Self> {
        let of_range =
            |range: &RangeRequest| if range.range_end.is_empty() { 0 } else { RANGE_COST };
        let cost = match query {
            Query::OnBehalfOf { query, .. } => return Self::of_query(query, is_linearizable),
            Query::Range(range) | Query::RangePage(range) => of_range(range),
            Query::Txn(txn) => operations(txn).fold(0, |cost, operation| match operation {
                RequestOp::Range(range) => cost + KEY_COST + of_range(range),
                _ => cost,
            }),
            Query::Pairs(batch) => return Some(Self::of_batch(batch)),
            _ => return None,
        };
        let class = if is_linearizable { Class::LinearizableRead } else { Class::LocalRead };
        Some(Self::new(class, query.size_bytes(), cost))
    }
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    txn.success.iter().chain(&txn.failure)
}

/// Counts a transaction's operations, including nested ones. The recursion is bounded, because the
/// decoder limits the nesting depth.
fn operation_count(txn: &TxnRequest) -> u64 {
    let count = |operation: &RequestOp| match operation {
        RequestOp::Txn(nested) => 1 + operation_count(nested),
        _ => 1,
    };
    operations(txn).map(count).sum()
}

/// The key that determines a write's flow, if it has one.
#[must_use]
pub fn key_of_write(request: &Request) -> Option<&Bytes> {
    match request {
        Request::Put(put) => Some(&put.key),
        Request::DeleteRange(delete) => Some(&delete.key),
        Request::Txn(txn) => key_of_txn(txn),
        _ => None,
    }
}

/// The key that determines a query's flow, if it has one.
#[must_use]
pub fn key_of_query(query: &Query) -> Option<&Bytes> {
    match query {
        Query::Range(range) | Query::RangePage(range) => Some(&range.key),
        Query::Txn(txn) => key_of_txn(txn),
        Query::OnBehalfOf { query, .. } => key_of_query(query),
        _ => None,
    }
}

fn key_of_txn(txn: &TxnRequest) -> Option<&Bytes> {
    let first = operations(txn).find_map(|operation| match operation {
        RequestOp::Range(range) => Some(&range.key),
        RequestOp::Put(put) => Some(&put.key),
        RequestOp::DeleteRange(delete) => Some(&delete.key),
        RequestOp::Txn(nested) => key_of_txn(nested),
    });
    first.or_else(|| txn.compare.first().map(|compare| &compare.key))
}

/// The cost of the keys that a request read or deleted, which is known only from its result.
/// Returns `None` if the request was not executed.
#[must_use]
pub fn cost_of_outcome(outcome: &Outcome) -> Option<u64> {
    let cost = match outcome {
        Outcome::Answered(Ok(Answer::Range(range))) => cost_of_range(range),
        Outcome::Answered(Ok(Answer::Pairs(rows))) => {
            rows.iter().map(|row| KEY_COST + row.len() as u64).sum()
        }
        Outcome::Answered(Ok(Answer::Txn(txn))) | Outcome::Done(Ok(Response::Txn(txn))) => {
            txn.responses.iter().map(cost_of_operation).sum()
        }
        Outcome::Done(Ok(Response::DeleteRange(delete))) => cost_of_keys(delete.deleted),
        Outcome::Answered(_) | Outcome::Done(_) => 0,
        _ => return None,
    };
    Some(cost.min(COST_MAX))
}

fn cost_of_operation(response: &ResponseOp) -> u64 {
    match response {
        ResponseOp::Range(range) => cost_of_range(range),
        ResponseOp::DeleteRange(delete) => cost_of_keys(delete.deleted),
        ResponseOp::Txn(txn) => txn.responses.iter().map(cost_of_operation).sum(),
        ResponseOp::Put(_) => 0,
    }
}

fn cost_of_keys(count: i64) -> u64 {
    count.unsigned_abs().saturating_mul(KEY_COST).min(COST_MAX)
}

/// The cost of a range response. Key-value pairs that are fetched later (`deferred`) count only
/// with the memory needed to list them, because each batch of them is scheduled as its own request.
fn cost_of_range(range: &RangeResponse) -> u64 {
    let of_pair = |kv: &KeyValue| KEY_COST + (kv.key.len() + kv.value.len()) as u64;
    let selected = range.deferred.as_ref().map_or(0, |pairs| pairs.sizes().memory as u64);
    range.kvs.iter().map(of_pair).sum::<u64>() + selected
}
