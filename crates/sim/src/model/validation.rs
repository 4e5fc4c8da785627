//! The rejections that do not depend on any key: versions, limits, malformed requests and alarms.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvraft_base::LeaseId;
use kvraft_kv::{
    AlarmKind, Command, DeleteRangeRequest, PutRequest, Request, RequestError, RequestOp,
    TxnRequest,
};

use super::{State, keys::is_within};

/// The first cluster version that has this command.
pub(super) fn version_min(command: &Command) -> u32 {
    match command.request {
        _ if command.deletion_bytes_max.is_some() => 9,
        Request::SetQuota { .. } => 8,
        Request::SetLimits(_) | Request::SetAlarm { .. } => 7,
        Request::Auth(_) => 5,
        Request::GrantLease { .. } | Request::RevokeLease { .. } | Request::TendLeases { .. } => 4,
        _ => 1,
    }
}

pub(super) fn check(request: &Request, state: &State) -> Result<(), RequestError> {
    match request {
        Request::Put(put) => check_put(put)?,
        Request::Txn(txn) => check_txn(txn, state)?,
        Request::DeleteRange(_)
        | Request::Compact(_)
        | Request::GrantLease { .. }
        | Request::RevokeLease { .. } => {}
        _ => return Ok(()),
    }
    let is_raised = |kind| state.alarms.iter().any(|alarm| alarm.kind == kind);
    if is_raised(AlarmKind::Corrupt) {
        return Err(RequestError::Corrupt);
    }
    if adds_data(request) && is_raised(AlarmKind::NoSpace) {
        Err(RequestError::NoSpace)
    } else {
        Ok(())
    }
}

/// Whether a request may write a value or grant a lease.
pub(crate) fn adds_data(request: &Request) -> bool {
    match request {
        Request::Txn(txn) => has_put(txn),
        other => matches!(other, Request::Put(_) | Request::GrantLease { .. }),
    }
}

fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        RequestOp::Put(_) => true,
        RequestOp::Txn(inner) => has_put(inner),
        RequestOp::Range(_) | RequestOp::DeleteRange(_) => false,
    })
}

fn check_put(put: &PutRequest) -> Result<(), RequestError> {
    if put.ignore_value && !put.value.is_empty() {
        return Err(RequestError::ValueProvided);
    }
    if put.ignore_lease && put.lease != LeaseId::NONE {
        return Err(RequestError::LeaseProvided);
    }
    Ok(())
}

pub(super) fn check_txn(txn: &TxnRequest, state: &State) -> Result<(), RequestError> {
    check_ops(txn, state.txn_ops_max)?;
    writes(&txn.success).and_then(|_| writes(&txn.failure)).map(drop)
}

/// A nested transaction may have as many operations as the outer one has left of the limit.
fn check_ops(txn: &TxnRequest, count_max: usize) -> Result<(), RequestError> {
    let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let left = count_max.checked_sub(count).ok_or(RequestError::TooManyOps)?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
        RequestOp::Put(put) => check_put(put),
        RequestOp::Txn(inner) => check_ops(inner, left),
        RequestOp::Range(_) | RequestOp::DeleteRange(_) => Ok(()),
    })
}

/// The keys that a branch may put, and its deletions.
type Writes<'a> = (BTreeSet<&'a Bytes>, Vec<&'a DeleteRangeRequest>);

/// Fails if a branch may write a key twice. As in etcd, a nested put is not compared with the
/// deletions of later nested transactions.
fn writes(ops: &[RequestOp]) -> Result<Writes<'_>, RequestError> {
    let mut puts = BTreeSet::new();
    let mut deletes = Vec::new();
    let mut groups = Vec::new();
    for op in ops {
        match op {
            RequestOp::DeleteRange(delete) => deletes.push(delete),
            RequestOp::Txn(inner) => {
                let mut either = writes(&inner.success)?;
                let other = writes(&inner.failure)?;
                either.0.extend(other.0);
                either.1.extend(other.1);
                groups.push(either);
            }
            RequestOp::Put(_) | RequestOp::Range(_) => {}
        }
    }
    for op in ops {
        if let RequestOp::Put(put) = op {
            groups.push(([&put.key].into(), Vec::new()));
        }
    }
    for (keys, deleted) in groups {
        for key in keys {
            let is_deleted = deletes.iter().any(|it| is_within(key, &it.key, &it.range_end));
            if is_deleted || !puts.insert(key) {
                return Err(RequestError::DuplicateKey);
            }
        }
        deletes.extend(deleted);
    }
    Ok((puts, deletes))
}
