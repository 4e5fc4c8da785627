//! Ranges, puts, deletions and transactions.

use std::cmp::Ordering;

use kvraft_base::{LeaseId, Revision};
use kvraft_kv::{
    Command, Compare, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse,
    KeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse, Request, RequestError,
    RequestOp, Response, ResponseOp, SortOrder, SortTarget, TxnRequest, TxnResponse,
};

use super::{State, WriteResult, deletion_cost, keys::Keys};
use crate::wording::plain;

/// An operation whose branches are chosen.
enum Chosen<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(bool, Vec<Self>),
}

impl<'a> Chosen<'a> {
    /// Evaluates all comparisons, even those of nested transactions, before anything is written.
    fn of_txn(keys: &Keys, txn: &'a TxnRequest, revision: i64) -> Self {
        let succeeded = txn.compare.iter().all(|compare| holds(keys, compare, revision));
        let ops = if succeeded { &txn.success } else { &txn.failure }.iter().map(|op| match op {
            RequestOp::Range(range) => Self::Range(range),
            RequestOp::Put(put) => Self::Put(put),
            RequestOp::DeleteRange(delete) => Self::Delete(delete),
            RequestOp::Txn(inner) => Self::of_txn(keys, inner, revision),
        });
        Self::Txn(succeeded, ops.collect())
    }

    fn leaves(&self) -> Vec<&Self> {
        match self {
            Self::Txn(_, ops) => ops.iter().flat_map(Self::leaves).collect(),
            leaf => vec![leaf],
        }
    }
}

fn holds(keys: &Keys, compare: &Compare, revision: i64) -> bool {
    let missing = KeyValue::default();
    let mut pairs = keys.range(&compare.key, &compare.range_end, revision);
    if pairs.is_empty() {
        if matches!(compare.target, CompareTarget::Value(_)) {
            return false;
        }
        pairs.push(&missing);
    }
    pairs.into_iter().all(|pair| {
        let order = match &compare.target {
            CompareTarget::Version(version) => pair.version.cmp(version),
            CompareTarget::Create(revision) => pair.create_revision.cmp(revision),
            CompareTarget::Mod(revision) => pair.mod_revision.cmp(revision),
            CompareTarget::Value(value) => pair.value.cmp(value),
            CompareTarget::Lease(lease) => pair.lease.cmp(lease),
        };
        match compare.result {
            CompareResult::Equal => order.is_eq(),
            CompareResult::NotEqual => order.is_ne(),
            CompareResult::Less => order.is_lt(),
            CompareResult::Greater => order.is_gt(),
        }
    })
}

pub(super) fn check_revision(state: &State, wanted: Revision) -> Result<(), RequestError> {
    match wanted.0 {
        0 => Ok(()),
        wanted if wanted > state.revision => Err(RequestError::FutureRevision),
        wanted if wanted < state.compacted => Err(RequestError::Compacted),
        _ => Ok(()),
    }
}

/// Answers a range of a store that is at `revision`.
pub(super) fn range(keys: &Keys, request: &RangeRequest, revision: i64) -> RangeResponse {
    let at = if request.revision.0 > 0 { request.revision.0 } else { revision };
    let mut pairs = keys.range(&request.key, &request.range_end, at);
    let revision = Revision(revision);
    let count = (pairs.len() as u64).cast_signed();
    if request.count_only {
        return RangeResponse { revision, count, ..RangeResponse::default() };
    }
    let modified = [request.min_mod_revision, request.max_mod_revision];
    let created = [request.min_create_revision, request.max_create_revision];
    let is_between = |it, [min, max]: [Revision; 2]| min <= it && (max == Revision(0) || it <= max);
    pairs.retain(|it| {
        is_between(it.mod_revision, modified) && is_between(it.create_revision, created)
    });
    let limit = usize::try_from(request.limit).ok().filter(|it| *it > 0).unwrap_or(usize::MAX);
    let more = pairs.len() > limit;
    // Without an order or a filter, etcd reads one pair beyond the limit, and sorts only those.
    if request.sort_order == SortOrder::None && [modified, created] == [[Revision(0); 2]; 2] {
        pairs.truncate(limit.saturating_add(1));
    }
    pairs.sort_by(|one, other| match request.sort_order {
        SortOrder::Descend => order(request.sort_target, other, one),
        SortOrder::None | SortOrder::Ascend => order(request.sort_target, one, other),
    });
    let mut kvs: Vec<KeyValue> = pairs.into_iter().take(limit).cloned().collect();
    if request.keys_only {
        kvs.iter_mut().for_each(|pair| pair.value.clear());
    }
    RangeResponse { revision, kvs, deferred: None, more, count }
}

fn order(target: SortTarget, one: &KeyValue, other: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => one.key.cmp(&other.key),
        SortTarget::Version => one.version.cmp(&other.version),
        SortTarget::Create => one.create_revision.cmp(&other.create_revision),
        SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
        SortTarget::Value => one.value.cmp(&other.value),
    }
}

/// Answers a transaction that only reads.
pub(super) fn read(
    keys: &Keys,
    state: &State,
    txn: &TxnRequest,
) -> Result<TxnResponse, RequestError> {
    let chosen = Chosen::of_txn(keys, txn, state.revision);
    let mut responses = Vec::new();
    for leaf in chosen.leaves() {
        let Chosen::Range(request) = leaf else { unreachable!("a query only reads") };
        check_revision(state, request.revision)?;
        responses.push(ResponseOp::Range(range(keys, request, state.revision)));
    }
    let succeeded = matches!(chosen, Chosen::Txn(true, _));
    Ok(TxnResponse { revision: Revision(state.revision), succeeded, responses })
}

/// Executes a put, a deletion or a transaction. A rejected one changes nothing.
pub(super) fn write(keys: &mut Keys, state: &State, command: &Command) -> WriteResult {
    let chosen = match &command.request {
        Request::Put(put) => Chosen::Put(put),
        Request::DeleteRange(delete) => Chosen::Delete(delete),
        Request::Txn(txn) => Chosen::of_txn(keys, txn, state.revision),
        other => unreachable!("{} writes no key", plain(&other)),
    };
    let leaves = chosen.leaves();
    if let Some(size_bytes_max) = command.deletion_bytes_max {
        check_deletions(keys, state, &leaves, size_bytes_max)?;
    }
    let checks_key_first = state.version < 6 && matches!(chosen, Chosen::Txn(..));
    for leaf in &leaves {
        match leaf {
            Chosen::Range(request) => check_revision(state, request.revision)?,
            Chosen::Put(put) => check_put(keys, state, put, checks_key_first)?,
            Chosen::Delete(_) | Chosen::Txn(..) => {}
        }
    }
    check_quotas(keys, state, &leaves)?;
    Ok(match execute(keys, &chosen, state.revision + 1) {
        ResponseOp::Put(put) => Response::Put(put),
        ResponseOp::DeleteRange(delete) => Response::DeleteRange(delete),
        ResponseOp::Txn(txn) => {
            Response::Txn(TxnResponse { revision: Revision(keys.revision()), ..txn })
        }
        ResponseOp::Range(_) => unreachable!("a range is not a command"),
    })
}

fn check_put(
    keys: &Keys,
    state: &State,
    put: &PutRequest,
    checks_key_first: bool,
) -> Result<(), RequestError> {
    let lacks_key =
        (put.ignore_value || put.ignore_lease) && keys.get(&put.key, state.revision).is_none();
    let lacks_lease = put.lease != LeaseId::NONE && !state.leases.contains_key(&put.lease);
    match (lacks_key, lacks_lease) {
        (false, false) => Ok(()),
        (true, true) if checks_key_first => Err(RequestError::KeyNotFound),
        (_, true) => Err(RequestError::LeaseNotFound),
        (true, false) => Err(RequestError::KeyNotFound),
    }
}

fn check_deletions(
    keys: &Keys,
    state: &State,
    leaves: &[&Chosen<'_>],
    size_bytes_max: u64,
) -> Result<(), RequestError> {
    let deleted = leaves.iter().flat_map(|leaf| match leaf {
        Chosen::Delete(delete) => keys.range(&delete.key, &delete.range_end, state.revision),
        _ => Vec::new(),
    });
    let fits = deletion_cost(deleted.map(|pair| &pair.key)) <= size_bytes_max;
    fits.then_some(()).ok_or(RequestError::NoSpaceToDelete)
}

/// A quota rejects puts that together grow its prefix beyond the limit. Deletions in the same
/// request do not count, and neither do puts that keep the value.
fn check_quotas(keys: &Keys, state: &State, leaves: &[&Chosen<'_>]) -> Result<(), RequestError> {
    let size_of = |pair: &KeyValue| pair.encode().len() as u64;
    for (prefix, &size_bytes_max) in state.quotas.iter() {
        let mut added = 0;
        let mut replaced = 0;
        for leaf in leaves {
            if let Chosen::Put(put) = leaf
                && put.key.starts_with(prefix)
                && !put.ignore_value
            {
                added += size_of(&keys.pair_of(put, state.revision + 1));
                replaced += keys.get(&put.key, state.revision).map_or(0, size_of);
            }
        }
        if added > replaced
            && keys.usage(prefix, state.revision).1 + added - replaced > size_bytes_max
        {
            return Err(RequestError::QuotaExceeded { prefix: prefix.clone(), size_bytes_max });
        }
    }
    Ok(())
}

fn execute(keys: &mut Keys, chosen: &Chosen<'_>, next: i64) -> ResponseOp {
    match chosen {
        Chosen::Range(request) => ResponseOp::Range(range(keys, request, keys.revision())),
        Chosen::Put(put) => {
            let prev_kv = if put.prev_kv { keys.get(&put.key, next).cloned() } else { None };
            keys.put(put, next);
            ResponseOp::Put(PutResponse { revision: Revision(next), prev_kv, deferred: None })
        }
        Chosen::Delete(delete) => {
            let pairs = keys.range(&delete.key, &delete.range_end, next);
            let pairs: Vec<KeyValue> = pairs.into_iter().cloned().collect();
            pairs.iter().for_each(|pair| keys.delete(&pair.key, next));
            ResponseOp::DeleteRange(DeleteRangeResponse {
                revision: Revision(keys.revision()),
                deleted: (pairs.len() as u64).cast_signed(),
                prev_kvs: if delete.prev_kv { pairs } else { Vec::new() },
                deferred: None,
            })
        }
        Chosen::Txn(succeeded, ops) => {
            let responses = ops.iter().map(|op| execute(keys, op, next)).collect();
            ResponseOp::Txn(TxnResponse { revision: Revision(0), succeeded: *succeeded, responses })
        }
    }
}
