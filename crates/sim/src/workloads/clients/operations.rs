//! Converts between the types of plans and histories and those of the servers.
//!
//! Histories have their own types, so that the checkers share no code with the servers. This is the
//! only module that uses both.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::Revision;
use kvraft_history::{
    Action, Answer, Condition, Operand, Operation, Relation, Seen, Shown, words::describe_operation,
};
use kvraft_kv::{
    Answer as KvAnswer, CompactRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest,
    KeyValue, PutRequest, Query, RangeRequest, RangeResponse, Request, RequestError, RequestOp,
    Response, ResponseOp, TxnRequest,
};

use crate::{plan::Intent, workloads::put};

/// A client's request to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WorkloadRequest {
    /// Opens a session for exactly-once semantics. This is not a store operation, and appears in no
    /// history.
    OpenSession {
        /// See [`Request::OpenSession`].
        ttl_ms: u64,
    },
    /// An operation on the store.
    Do(Operation),
}

impl WorkloadRequest {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::OpenSession { .. } => "open a session".to_owned(),
            Self::Do(operation) => describe_operation(operation),
        }
    }
}

/// A client's latest observations, which determine what a swap compares with.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Mod revision by key.
    seen: BTreeMap<Bytes, i64>,
    /// The newest store revision that the client has seen.
    revision: i64,
}

impl Memory {
    /// Converts a planned request to an operation, filling in the revisions that the client has
    /// seen.
    pub(super) fn resolve(&self, intent: &Intent) -> Operation {
        match intent {
            Intent::One(action) => Operation::One(recorded(action)),
            Intent::Stale(action) => Operation::Serializable(action.clone()),
            Intent::Swap { key, value } => self.swap(key, value),
            Intent::Past { key, end, back } => {
                let key = key.clone();
                let end = end.clone();
                Operation::Past { key, end, revision: self.revision_before(*back) }
            }
            Intent::Compact { back } => {
                Operation::Compact { revision: self.revision_before(*back) }
            }
            Intent::Together(actions) => {
                let conditions = Vec::new();
                let otherwise = Vec::new();
                Operation::Txn {
                    conditions,
                    then: actions.iter().map(recorded).collect(),
                    otherwise,
                }
            }
        }
    }

    /// The newest observed revision minus `back`, but at least 1.
    fn revision_before(&self, back: u64) -> i64 {
        self.revision.saturating_sub_unsigned(back).max(1)
    }

    /// A compare-and-swap on the key's mod revision, followed by a read of the result.
    fn swap(&self, key: &Bytes, value: &Bytes) -> Operation {
        let modified = self.seen.get(key).copied().unwrap_or(0);
        let condition = Condition {
            key: key.clone(),
            relation: Relation::Equal,
            operand: Operand::Mod(modified),
        };
        let get = Action::Range { key: key.clone(), end: None };
        let put = Action::Put { key: key.clone(), value: unpadded(value) };
        let then = vec![put, get.clone()];
        Operation::Txn { conditions: vec![condition], then, otherwise: vec![get] }
    }

    /// Records the observations in a response.
    pub(super) fn learn(&mut self, seen: &Seen) {
        self.revision = self.revision.max(seen.revision);
        for answer in &seen.answers {
            let Answer::Range(shown) = answer else { continue };
            for shown in shown {
                self.seen.insert(shown.key.clone(), shown.modified);
            }
        }
    }
}

/// Converts a write to its log request.
pub(super) fn request(request: &WorkloadRequest) -> Request {
    match request {
        WorkloadRequest::OpenSession { ttl_ms } => Request::OpenSession { ttl_ms: *ttl_ms },
        WorkloadRequest::Do(Operation::One(Action::Put { key, value })) => {
            Request::Put(put(key.clone(), value.clone()))
        }
        WorkloadRequest::Do(Operation::One(Action::Delete { key, end })) => {
            Request::DeleteRange(delete(key, end))
        }
        WorkloadRequest::Do(Operation::Txn { conditions, then, otherwise }) => {
            Request::Txn(txn(conditions, then, otherwise))
        }
        WorkloadRequest::Do(Operation::Compact { revision }) => {
            Request::Compact(CompactRequest { revision: Revision(*revision), physical: false })
        }
        WorkloadRequest::Do(_) => unreachable!("reads do not go through the log"),
    }
}

/// The padding byte of lengthened values.
const PADDING: u8 = 0;

fn unpadded(value: &Bytes) -> Bytes {
    let end = value.iter().rposition(|byte| *byte != PADDING).map_or(0, |last| last + 1);
    value.slice(..end)
}

/// Removes trailing padding bytes from a planned value, because reads show it without them.
fn recorded(action: &Action) -> Action {
    match action {
        Action::Put { key, value } => Action::Put { key: key.clone(), value: unpadded(value) },
        other => other.clone(),
    }
}

/// Pads values to at least `size_bytes`. Histories show them without the padding.
pub(super) fn pad_values(request: &mut Request, size_bytes: usize) {
    let lengthen = |put: &mut PutRequest| {
        if put.value.len() < size_bytes {
            let mut value = put.value.to_vec();
            value.resize(size_bytes, PADDING);
            put.value = value.into();
        }
    };
    match request {
        Request::Put(put) => lengthen(put),
        Request::Txn(TxnRequest { success, failure, .. }) => {
            for op in success.iter_mut().chain(failure) {
                if let RequestOp::Put(put) = op {
                    lengthen(put);
                }
            }
        }
        _ => {}
    }
}

/// Converts a read to its query, and returns whether it must be linearizable.
pub(super) fn query(operation: &Operation) -> (Query, bool) {
    match operation {
        Operation::One(Action::Range { key, end }) => (Query::Range(range(key, end)), true),
        Operation::Serializable(Action::Range { key, end }) => {
            (Query::Range(range(key, end)), false)
        }
        Operation::Past { key, end, revision } => {
            let revision = Revision(*revision);
            (Query::Range(RangeRequest { revision, ..range(key, end) }), true)
        }
        Operation::Txn { conditions, then, otherwise } => {
            (Query::Txn(txn(conditions, then, otherwise)), true)
        }
        _ => unreachable!("writes are not queries"),
    }
}

fn txn(conditions: &[Condition], then: &[Action], otherwise: &[Action]) -> TxnRequest {
    TxnRequest {
        compare: conditions.iter().map(compare).collect(),
        success: then.iter().map(request_op).collect(),
        failure: otherwise.iter().map(request_op).collect(),
    }
}

fn delete(key: &Bytes, end: &Option<Bytes>) -> DeleteRangeRequest {
    let range_end = end.clone().unwrap_or_default();
    DeleteRangeRequest { key: key.clone(), range_end, ..DeleteRangeRequest::default() }
}

fn range(key: &Bytes, end: &Option<Bytes>) -> RangeRequest {
    let range_end = end.clone().unwrap_or_default();
    RangeRequest { key: key.clone(), range_end, ..RangeRequest::default() }
}

fn request_op(action: &Action) -> RequestOp {
    match action {
        Action::Put { key, value } => RequestOp::Put(put(key.clone(), value.clone())),
        Action::Range { key, end } => RequestOp::Range(range(key, end)),
        Action::Delete { key, end } => RequestOp::DeleteRange(delete(key, end)),
    }
}

fn compare(condition: &Condition) -> Compare {
    let Condition { key, relation: Relation::Equal, operand: Operand::Mod(revision) } = condition
    else {
        unreachable!("only a swap has a condition")
    };
    let target = CompareTarget::Mod(Revision(*revision));
    Compare { result: CompareResult::Equal, target, key: key.clone(), range_end: Bytes::new() }
}

/// Converts a write response to a client observation. Returns `None` if it is not a store
/// operation.
pub(super) fn seen_of_response(response: &Response) -> Option<Seen> {
    let (succeeded, answers) = match response {
        Response::Put(_) => (true, vec![Answer::Put]),
        Response::DeleteRange(delete) => (true, vec![Answer::Deleted(delete.deleted)]),
        Response::Txn(txn) => {
            (txn.succeeded, txn.responses.iter().map(answer_of).collect::<Option<_>>()?)
        }
        Response::Compact(_) => (true, vec![Answer::Compacted]),
        _ => return None,
    };
    Some(Seen { revision: response.revision().0, succeeded, answers })
}

/// Converts a compacted-revision or future-revision error to a client observation. Returns `None`
/// for other errors.
pub(super) fn seen_of_refused(refused: &RequestError) -> Option<Seen> {
    match refused {
        RequestError::Compacted => Some(Seen::refused(Answer::TooOld)),
        RequestError::FutureRevision => Some(Seen::refused(Answer::TooNew)),
        _ => None,
    }
}

/// Converts a query response to a client observation. Returns `None` for queries outside the
/// workload.
pub(super) fn seen_of_answer(answer: &KvAnswer) -> Option<Seen> {
    if let KvAnswer::Txn(txn) = answer {
        let answers = txn.responses.iter().map(answer_of).collect::<Option<_>>()?;
        return Some(Seen { revision: txn.revision.0, succeeded: txn.succeeded, answers });
    }
    let KvAnswer::Range(range) = answer else { return None };
    let answers = vec![Answer::Range(shown_in(range))];
    Some(Seen { revision: range.revision.0, succeeded: true, answers })
}

fn answer_of(response: &ResponseOp) -> Option<Answer> {
    match response {
        ResponseOp::Put(_) => Some(Answer::Put),
        ResponseOp::Range(range) => Some(Answer::Range(shown_in(range))),
        ResponseOp::DeleteRange(delete) => Some(Answer::Deleted(delete.deleted)),
        ResponseOp::Txn(_) => None,
    }
}

fn shown_in(range: &RangeResponse) -> Vec<Shown> {
    range.kvs.iter().map(shown).collect()
}

/// Converts a key-value pair to its form in a history.
pub(super) fn shown(kv: &KeyValue) -> Shown {
    Shown {
        key: kv.key.clone(),
        value: unpadded(&kv.value),
        create: kv.create_revision.0,
        modified: kv.mod_revision.0,
        version: kv.version,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_value_is_unpadded_in_the_history() {
        let with_value = |value: &'static [u8]| {
            let put = PutRequest { value: value.into(), ..PutRequest::default() };
            let success = vec![RequestOp::Put(put.clone())];
            [Request::Put(put), Request::Txn(TxnRequest { success, ..TxnRequest::default() })]
        };
        let mut requests = with_value(b"v1");
        requests.iter_mut().for_each(|request| pad_values(request, 4));
        assert_eq!(requests, with_value(b"v1\0\0"));
        let kv = KeyValue { value: "v1\0\0".into(), ..KeyValue::default() };
        assert_eq!(shown(&kv).value, "v1");
    }
}
