//! The `kvraft.v1.Activity` service, and the extraction of activity data from requests.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_proto::{
    etcdserverpb::{self as pb, request_op::Request as Op, response_op::Response},
    kvraft::v1::{
        ChangesRequest, ChangesResponse, TopRequest, TopResponse,
        activity_server::Activity as ActivityService,
    },
};
use prost::Message as _;

use super::{GrpcRequest, GrpcResult, Service, direct::DirectRequest};
use crate::{
    api::auth::{Caller, ClientName},
    observe::activity::{Access, Changed},
};

/// The default and maximum number of results.
const LIMIT_DEFAULT: usize = 10;
const LIMIT_MAX: usize = 1000;

/// The changes that a request may make. Its response determines which were made.
pub(super) enum Touched {
    Nothing,
    Keys(Changed),
    /// One entry per operation, in the order of the responses.
    Txn {
        success: Vec<Self>,
        failure: Vec<Self>,
    },
}

/// The changes that a request has made.
#[derive(Default)]
pub(super) struct Done {
    revision: i64,
    changes: Vec<Changed>,
}

impl Touched {
    /// Returns the change made by a put or delete. A delete that matches no key changes nothing.
    pub(super) fn done(self, header: Option<&pb::ResponseHeader>, has_changed: bool) -> Done {
        match self {
            Self::Keys(change) if has_changed => Done::new(header, vec![change]),
            _ => Done::default(),
        }
    }

    /// Returns the changes made by a transaction.
    pub(super) fn done_by_txn(self, answer: &pb::TxnResponse) -> Done {
        let mut changes = Vec::new();
        self.collect(answer, &mut changes);
        Done::new(answer.header.as_ref(), changes)
    }

    fn collect(self, answer: &pb::TxnResponse, changes: &mut Vec<Changed>) {
        let Self::Txn { success, failure } = self else { return };
        let branch = if answer.succeeded { success } else { failure };
        for (touched, answer) in branch.into_iter().zip(&answer.responses) {
            match (touched, &answer.response) {
                (_, Some(Response::ResponseDeleteRange(answer))) if answer.deleted == 0 => {}
                (Self::Keys(change), _) => changes.push(change),
                (nested, Some(Response::ResponseTxn(answer))) => nested.collect(answer, changes),
                _ => {}
            }
        }
    }
}

impl Done {
    fn new(header: Option<&pb::ResponseHeader>, changes: Vec<Changed>) -> Self {
        Self { revision: header.map_or(0, |header| header.revision), changes }
    }
}

impl DirectRequest {
    /// Returns the request's access type, representative key and size.
    pub(super) fn describe(&self) -> (Access, &[u8], usize) {
        match self {
            Self::Range(range) => (Access::Read, &range.key, range.encoded_len()),
            Self::Put(put) => (Access::Write, &put.key, put.encoded_len()),
            Self::DeleteRange(delete) => (Access::Write, &delete.key, delete.encoded_len()),
            Self::Txn(txn) => {
                let (access, key) = main_key(txn).unwrap_or((Access::Read, &[]));
                (access, key, txn.encoded_len())
            }
        }
    }

    pub(super) fn touched(&self) -> Touched {
        match self {
            Self::Range(_) => Touched::Nothing,
            Self::Put(put) => of_put(put),
            Self::DeleteRange(delete) => of_delete(delete),
            Self::Txn(txn) => of_txn(txn),
        }
    }
}

/// The first key that a transaction may write, or else the first that it may read.
fn main_key(txn: &pb::TxnRequest) -> Option<(Access, &[u8])> {
    let operations = txn.success.iter().chain(&txn.failure);
    let keys = operations.filter_map(|operation| match operation.request.as_ref()? {
        Op::RequestPut(put) => Some((Access::Write, put.key.as_ref())),
        Op::RequestDeleteRange(delete) => Some((Access::Write, delete.key.as_ref())),
        Op::RequestRange(range) => Some((Access::Read, range.key.as_ref())),
        Op::RequestTxn(nested) => main_key(nested),
    });
    keys.min_by_key(|(access, _)| *access == Access::Read)
}

// Keys are copied, because a slice would keep the whole request in memory.

fn of_put(put: &pb::PutRequest) -> Touched {
    Touched::Keys(Changed { key: Bytes::copy_from_slice(&put.key), ..Changed::default() })
}

fn of_delete(delete: &pb::DeleteRangeRequest) -> Touched {
    let [key, range_end] = [&delete.key, &delete.range_end].map(|it| Bytes::copy_from_slice(it));
    Touched::Keys(Changed { key, range_end, is_delete: true, ..Changed::default() })
}

fn of_txn(txn: &pb::TxnRequest) -> Touched {
    let of_operation = |operation: &pb::RequestOp| match &operation.request {
        Some(Op::RequestPut(put)) => of_put(put),
        Some(Op::RequestDeleteRange(delete)) => of_delete(delete),
        Some(Op::RequestTxn(nested)) => of_txn(nested),
        Some(Op::RequestRange(_)) | None => Touched::Nothing,
    };
    let [success, failure] =
        [&txn.success, &txn.failure].map(|branch| branch.iter().map(of_operation).collect());
    Touched::Txn { success, failure }
}

impl Service {
    /// Records the changes and their author.
    pub(super) fn note(&self, done: Done, client: &ClientName, caller: &Caller) {
        let Done { revision, changes } = done;
        if changes.is_empty() {
            return;
        }
        // Without authentication, the claimed user is unverified.
        let is_known = self.auth_status().enabled;
        let user = if is_known { self.0.tokens.user(caller) } else { Bytes::new() };
        let time_ms = self.0.driver.wall_ms();
        let client = client.address();
        self.0.edge.metrics.activity.changed(changes.into_iter().map(|change| Changed {
            revision,
            time_ms,
            client: Arc::clone(client),
            user: user.clone(),
            ..change
        }));
    }
}

#[tonic::async_trait]
impl ActivityService for Service {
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
