//! Applies entries to a directory's state in memory, to find out what they did.
//!
//! A log has requests, but not their results. It also has retries, denied requests, and both
//! branches of each transaction.

use std::{collections::BTreeMap, ops::RangeInclusive};

use kvraft_base::{Entry, EntryKind, Index, LeaseId};
use kvraft_kv::{
    Applied, Command, DeleteRangeRequest, Kv, PutRequest, Request, RequestOp, Response, ResponseOp,
    TxnRequest, TxnResponse, Versions,
};
use kvraft_store::Opened;

use crate::BackupError;

/// A part of one log that another one lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Difference {
    /// An entry and its effects, of which there is at least one.
    Write(Index, Vec<Change>),
    /// Entries of which no directory has an intact copy. The results of later entries may depend on
    /// them.
    Lost(RangeInclusive<Index>),
    /// A write whose original result is unknown, because it follows lost entries.
    Uncertain(Entry),
}

/// One effect of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A put, alone or in the executed branch of a transaction.
    Put(PutRequest),
    /// Likewise, a deletion.
    Delete(DeleteRangeRequest),
    /// A new lease, and its TTL in seconds.
    GrantLease(LeaseId, i64),
    /// The revocation or expiry of a lease, which deletes its keys.
    EndLease(LeaseId),
    /// A change of users, roles or quotas.
    Other(Entry),
}

/// Applies the table's next entries `shared`, and describes the indexes after them up to `end`.
pub(super) fn run(
    opened: &Opened,
    shared: &[Entry],
    entries: &BTreeMap<Index, Entry>,
    end: Index,
) -> Result<Vec<Difference>, BackupError> {
    let table = opened.table.reader().view()?;
    let mut kv = Kv::load_past_damage(&table, Versions::OF_BUILD)?;
    for entry in shared {
        kv.apply(&table, entry)?;
    }
    let mut differences = Vec::new();
    let mut next = kv.applied().index.next();
    let mut is_exact = true;
    for entry in entries.values() {
        if entry.index > next {
            differences.push(Difference::Lost(next..=Index(entry.index.0 - 1)));
            is_exact = false;
        }
        next = entry.index.next();
        let applied = if is_exact { kv.apply(&table, entry)? } else { None };
        let Some(request) = request_of(entry) else { continue };
        if !is_exact && may_write(&request) {
            differences.push(Difference::Uncertain(entry.clone()));
        } else if let Some(Applied { result: Ok(response), duplicate: false, .. }) = applied {
            let changes = changes(entry, request, &response);
            differences
                .extend((!changes.is_empty()).then_some(Difference::Write(entry.index, changes)));
        }
    }
    if next <= end {
        differences.push(Difference::Lost(next..=end));
    }
    Ok(differences)
}

fn request_of(entry: &Entry) -> Option<Request> {
    if entry.kind != EntryKind::Command {
        return None;
    }
    Command::decode(entry.payload.clone()).ok().map(|command| command.request)
}

/// Whether a request can change something that a backup would hold.
fn may_write(request: &Request) -> bool {
    match request {
        Request::TendLeases { ended, .. } => !ended.is_empty(),
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::GrantLease { .. }
        | Request::RevokeLease { .. }
        | Request::Auth(_)
        | Request::SetQuota { .. } => true,
        Request::Compact(_)
        | Request::OpenSession { .. }
        | Request::CloseSession { .. }
        | Request::RaiseVersion { .. }
        | Request::SetLimits(_)
        | Request::SetAlarm { .. } => false,
    }
}

fn changes(entry: &Entry, request: Request, response: &Response) -> Vec<Change> {
    match (request, response) {
        (Request::Put(put), _) => vec![Change::Put(put)],
        (Request::DeleteRange(delete), _) => vec![Change::Delete(delete)],
        (Request::Txn(txn), Response::Txn(response)) => transaction_changes(txn, response),
        (_, Response::LeaseGranted { lease, ttl_s, .. }) => {
            vec![Change::GrantLease(*lease, *ttl_s)]
        }
        (Request::RevokeLease { lease }, _) => vec![Change::EndLease(lease)],
        (Request::TendLeases { ended, .. }, _) => ended.into_iter().map(Change::EndLease).collect(),
        (request, _) if may_write(&request) => vec![Change::Other(entry.clone())],
        _ => Vec::new(),
    }
}

fn transaction_changes(txn: TxnRequest, response: &TxnResponse) -> Vec<Change> {
    let branch = if response.succeeded { txn.success } else { txn.failure };
    let mut changes = Vec::new();
    for executed in branch.into_iter().zip(&response.responses) {
        match executed {
            (RequestOp::Put(put), _) => changes.push(Change::Put(put)),
            (RequestOp::DeleteRange(delete), _) => changes.push(Change::Delete(delete)),
            (RequestOp::Txn(nested), ResponseOp::Txn(response)) => {
                changes.extend(transaction_changes(nested, response));
            }
            _ => {}
        }
    }
    changes
}
