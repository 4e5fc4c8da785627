//! Records requests for `kvraft top` and the audit log, and their changes for `kvraft who`.

use bytes::Bytes;
use kvraft_proto::etcdserverpb::{self as pb, request_op::Request as Op, response_op::Response};
use tonic::{Status, codegen::http::request::Parts};

use super::{
    Dispatcher, Payload,
    kv::{KvMethod, KvRequest},
};
use crate::{
    api::{
        audit::{self, AuditedCall, requests},
        auth::Caller,
        message::plain_content,
    },
    observe::{
        activity::{Access, Changed, Write},
        audit::Record,
    },
};

impl Dispatcher {
    pub(super) fn count_request(&self, request: &KvRequest, size_bytes: usize) {
        let activity = &self.state().edge.metrics.activity;
        activity.count(self.client.address(), size_bytes, || main_key(request));
    }

    /// Returns `None` while the audit log is off.
    pub(super) fn begin_audit(
        &self,
        head: &Parts,
        payload: &Payload,
    ) -> Result<Option<AuditedCall>, Status> {
        let Some(log) = self.state().edge.audit.get() else { return Ok(None) };
        let action = requests::action_of(head.uri.path());
        let mut record = Record { action, client: self.client.audit_fields(), ..Record::default() };
        match payload {
            Payload::Kv(KvRequest::Range(it), _) => requests::describe_range(it, &mut record),
            Payload::Kv(KvRequest::Put(it), _) => requests::describe_put(it, &mut record),
            Payload::Kv(KvRequest::DeleteRange(it), _) => {
                requests::describe_delete(it, &mut record)
            }
            Payload::Kv(KvRequest::Txn(it), _) => requests::describe_txn(it, None, &mut record),
            // The dispatcher has already failed to decode this request.
            Payload::Encoded(_) if KvMethod::of(head.uri.path()).is_some() => {
                record.is_malformed = true;
            }
            Payload::Encoded(message) => {
                record.is_malformed = match plain_content(message, &head.headers) {
                    Some(content) => requests::describe_encoded(content, &mut record).is_err(),
                    None => true,
                };
            }
            Payload::Stream(_) => {}
        }
        AuditedCall::begin(log, record).map(Some)
    }

    /// Records the keys that the current caller has changed, for `kvraft who` and the audit log.
    pub(super) fn record_changes(&self, header: Option<pb::ResponseHeader>, changes: &[Changed]) {
        audit::note_changes(changes);
        let state = self.state();
        // Record no user while authentication is disabled, because the name that the caller claims
        // is then unverified.
        let is_verified = state.edge.gate.auth_status().is_some_and(|status| status.enabled);
        let user = if is_verified { state.tokens.user(&Caller::current()) } else { Bytes::new() };
        let write = Write {
            revision: header.unwrap_or_default().revision,
            time_ms: crate::os::wall_ms(),
            client: self.client.address(),
            user: &user,
        };
        state.edge.metrics.activity.record_changes(&write, changes);
    }
}

/// Returns the first key that a request may write, or else the first that it may read.
pub(super) fn main_key(request: &KvRequest) -> (Access, &[u8]) {
    match request {
        KvRequest::Range(range) => (Access::Read, &range.key),
        KvRequest::Put(put) => (Access::Write, &put.key),
        KvRequest::DeleteRange(delete) => (Access::Write, &delete.key),
        KvRequest::Txn(txn) => main_txn_key(txn).unwrap_or((Access::Read, &[])),
    }
}

fn main_txn_key(txn: &pb::TxnRequest) -> Option<(Access, &[u8])> {
    let operations = txn.success.iter().chain(&txn.failure);
    let keys = operations.filter_map(|operation| match operation.request.as_ref()? {
        Op::RequestPut(put) => Some((Access::Write, put.key.as_ref())),
        Op::RequestDeleteRange(delete) => Some((Access::Write, delete.key.as_ref())),
        Op::RequestRange(range) => Some((Access::Read, range.key.as_ref())),
        Op::RequestTxn(nested) => main_txn_key(nested),
    });
    // `false` sorts first, so this selects the first write, or else the first read.
    keys.min_by_key(|(access, _)| *access == Access::Read)
}

pub(super) fn put_change(put: &pb::PutRequest) -> Changed {
    Changed { key: put.key.clone(), ..Changed::default() }
}

pub(super) fn delete_change(delete: &pb::DeleteRangeRequest) -> Changed {
    Changed { key: delete.key.clone(), range_end: delete.range_end.clone(), is_delete: true }
}

/// The changes that a transaction, or one of its operations, may make.
pub(super) enum PossibleChanges {
    None,
    Keys(Changed),
    /// The success and failure branches, with one entry per operation.
    Txn([Vec<Self>; 2]),
}

impl PossibleChanges {
    pub(super) fn of(txn: &pb::TxnRequest) -> Self {
        let of_operation = |operation: &pb::RequestOp| match &operation.request {
            Some(Op::RequestPut(put)) => Self::Keys(put_change(put)),
            Some(Op::RequestDeleteRange(delete)) => Self::Keys(delete_change(delete)),
            Some(Op::RequestTxn(nested)) => Self::of(nested),
            Some(Op::RequestRange(_)) | None => Self::None,
        };
        Self::Txn([&txn.success, &txn.failure].map(|ops| ops.iter().map(of_operation).collect()))
    }

    /// Appends the changes that the transaction made, according to its response.
    pub(super) fn resolve(self, txn: &pb::TxnResponse, changes: &mut Vec<Changed>) {
        let Self::Txn([success, failure]) = self else { return };
        let branch = if txn.succeeded { success } else { failure };
        for (possible, operation) in branch.into_iter().zip(&txn.responses) {
            match (possible, &operation.response) {
                (_, Some(Response::ResponseDeleteRange(delete))) if delete.deleted == 0 => {}
                (Self::Keys(change), _) => changes.push(change),
                (nested, Some(Response::ResponseTxn(txn))) => nested.resolve(txn, changes),
                _ => {}
            }
        }
    }
}
