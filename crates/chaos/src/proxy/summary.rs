//! Reduces a request and its response to the [`Call`] that the detectors need. No IO.

use bytes::{Bytes, BytesMut};
use kvraft_proto::{
    etcdserverpb::{
        self as pb,
        compare::{CompareResult, CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request as Operation,
        response_op::Response as OperationResult,
    },
    v3electionpb, v3lockpb,
};

use super::wire::{Method, Rpc};
use crate::{
    findings::{
        keys::{KeyRange, quoted},
        log::{Call, Comparison, Extent, Put, Read, Reply},
    },
    plan::requests::Trigger,
};

/// Maximum number of operations that are listed in the description of a transaction.
const SHOWN_OPERATION_COUNT_MAX: usize = 3;

/// A decoded request that has a single response.
#[derive(Debug)]
pub(crate) enum Request {
    Kv(Operation),
    Grant,
    Revoke(i64),
    /// A request to the lock or election service, with the name and the lease.
    Acquire(Bytes, i64),
    Release(Bytes),
}

/// The relevant parts of a successful response.
#[derive(Debug, Default)]
pub(crate) struct Response {
    pub(crate) revision: i64,
    pub(crate) result: Option<OperationResult>,
    /// The id and TTL of a new lease.
    pub(crate) granted: Option<(i64, i64)>,
}

impl Request {
    pub(super) fn decode(rpc: &Rpc, body: &Bytes) -> Option<Self> {
        let codec = &rpc.requests;
        Some(match rpc.method {
            Method::Range | Method::RangeStream => {
                Self::Kv(Operation::RequestRange(codec.decode(body)?))
            }
            Method::Put => Self::Kv(Operation::RequestPut(codec.decode(body)?)),
            Method::Delete => Self::Kv(Operation::RequestDeleteRange(codec.decode(body)?)),
            Method::Txn => Self::Kv(Operation::RequestTxn(codec.decode(body)?)),
            Method::Grant => Self::Grant,
            Method::Revoke => Self::Revoke(codec.decode::<pb::LeaseRevokeRequest>(body)?.id),
            Method::Lock => {
                let lock: v3lockpb::LockRequest = codec.decode(body)?;
                Self::Acquire(lock.name, lock.lease)
            }
            Method::Campaign => {
                let campaign: v3electionpb::CampaignRequest = codec.decode(body)?;
                Self::Acquire(campaign.name, campaign.lease)
            }
            Method::Unlock => Self::Release(codec.decode::<v3lockpb::UnlockRequest>(body)?.key),
            Method::Resign => {
                Self::Release(codec.decode::<v3electionpb::ResignRequest>(body)?.leader?.key)
            }
            Method::Observe | Method::Watch | Method::KeepAlive => return None,
        })
    }

    pub(super) fn as_range(&self) -> Option<&pb::RangeRequest> {
        match self {
            Self::Kv(Operation::RequestRange(range)) => Some(range),
            _ => None,
        }
    }

    /// Returns the request classes that this request belongs to, for deciding which faults are due.
    pub(super) fn triggers(&self, call: &Call, is_lock_held: bool) -> Vec<Trigger> {
        let Self::Kv(operation) = self else {
            return Vec::from_iter(matches!(self, Self::Grant).then_some(Trigger::Grant));
        };
        let is = |trigger, applies: bool| applies.then_some(trigger);
        let range = self.as_range();
        let all = [
            Some(match operation {
                Operation::RequestRange(_) => Trigger::Get,
                Operation::RequestPut(_) => Trigger::Put,
                Operation::RequestDeleteRange(_) => Trigger::Delete,
                Operation::RequestTxn(_) => Trigger::Txn,
            }),
            is(Trigger::List, range.is_some_and(|it| !it.range_end.is_empty())),
            is(Trigger::SerializableGet, range.is_some_and(|it| it.serializable)),
            is(Trigger::Write, !call.puts.is_empty() || !call.deletes.is_empty()),
            is(Trigger::LockedWrite, is_lock_held),
        ];
        all.into_iter().flatten().collect()
    }

    /// Summarizes the request, and the response if there is one. The caller adds the times.
    pub(crate) fn summarize(&self, response: Option<&Response>) -> Call {
        let reply = response.map(|it| Reply { revision: it.revision, ..Reply::default() });
        let mut call = Call { reply, ..Call::default() };
        call.text = match self {
            Self::Kv(operation) => {
                add(&mut call, operation, response.and_then(|it| it.result.as_ref()), true);
                describe(operation)
            }
            Self::Grant => "grant a lease".to_owned(),
            Self::Revoke(lease) => {
                call.revoked_lease = Some(*lease);
                format!("revoke lease {lease:x}")
            }
            Self::Acquire(name, lease) => {
                let queue = [name, &b"/"[..]].concat();
                let key = [&queue, format!("{lease:x}").as_bytes()].concat();
                call.claim = Some((key.into(), *lease));
                // The server lists the contenders on the client's behalf.
                let range = KeyRange::new(&queue, &kvraft_client::prefix_end(&queue));
                call.reads.push(Read { range, extent: Extent::Selection, ..Read::default() });
                format!("lock {} with lease {lease:x}", quoted(name))
            }
            Self::Release(key) => {
                call.deletes.push(KeyRange::new(key, &[]));
                format!("unlock {}", quoted(key))
            }
        };
        call
    }
}

impl Response {
    pub(super) fn decode(rpc: &Rpc, body: &Bytes) -> Option<Self> {
        let codec = &rpc.responses;
        let new = |header: Option<pb::ResponseHeader>, result| {
            Some(Self { revision: header?.revision, result, ..Self::default() })
        };
        match rpc.method {
            Method::Range => {
                let range: pb::RangeResponse = codec.decode(body)?;
                new(range.header, Some(OperationResult::ResponseRange(range)))
            }
            Method::RangeStream => {
                let mut rest = BytesMut::from(&body[..]);
                let parts = std::iter::from_fn(|| codec.split(&mut rest));
                let mut parts = parts.filter_map(|it| codec.decode::<pb::RangeStreamResponse>(&it));
                new(parts.find_map(|it| it.range_response?.header), None)
            }
            Method::Put => new(codec.decode::<pb::PutResponse>(body)?.header, None),
            Method::Delete => {
                let deleted: pb::DeleteRangeResponse = codec.decode(body)?;
                new(deleted.header, Some(OperationResult::ResponseDeleteRange(deleted)))
            }
            Method::Txn => {
                let txn: pb::TxnResponse = codec.decode(body)?;
                new(txn.header, Some(OperationResult::ResponseTxn(txn)))
            }
            Method::Grant => {
                let lease: pb::LeaseGrantResponse = codec.decode(body)?;
                Some(Self { granted: Some((lease.id, lease.ttl)), ..new(lease.header, None)? })
            }
            Method::Revoke => new(codec.decode::<pb::LeaseRevokeResponse>(body)?.header, None),
            Method::Lock => new(codec.decode::<v3lockpb::LockResponse>(body)?.header, None),
            Method::Unlock => new(codec.decode::<v3lockpb::UnlockResponse>(body)?.header, None),
            Method::Campaign => {
                new(codec.decode::<v3electionpb::CampaignResponse>(body)?.header, None)
            }
            Method::Resign => new(codec.decode::<v3electionpb::ResignResponse>(body)?.header, None),
            Method::Observe | Method::Watch | Method::KeepAlive => None,
        }
    }
}

/// Adds an operation to `call`. The decoder limits the depth of nested transactions.
fn add(call: &mut Call, operation: &Operation, result: Option<&OperationResult>, has_run: bool) {
    let mut has_written = false;
    match operation {
        // Without a response, it is unknown which transaction branch ran, so record both branches'
        // reads.
        Operation::RequestRange(range) if has_run || call.reply.is_none() => {
            call.reads.push(read(range, result));
        }
        Operation::RequestPut(put) if has_run => {
            let key = Bytes::copy_from_slice(&put.key);
            let value = Bytes::copy_from_slice(&put.value);
            call.puts.push(Put { key, value, lease: put.lease });
            has_written = true;
        }
        Operation::RequestRange(_) | Operation::RequestPut(_) => {}
        Operation::RequestDeleteRange(delete) => {
            call.deletes.push(KeyRange::new(&delete.key, &delete.range_end));
            has_written =
                matches!(result, Some(OperationResult::ResponseDeleteRange(it)) if it.deleted > 0);
        }
        Operation::RequestTxn(txn) => {
            let (has_succeeded, results) = match result {
                Some(OperationResult::ResponseTxn(it)) => (it.succeeded, &it.responses[..]),
                _ => (true, &[][..]),
            };
            call.comparisons.extend(txn.compare.iter().map(comparison));
            for (branch, is_taken) in
                [(&txn.success, has_succeeded), (&txn.failure, !has_succeeded)]
            {
                for (index, step) in branch.iter().enumerate() {
                    let result = if is_taken { results.get(index) } else { None };
                    if let Some(step) = &step.request {
                        let result = result.and_then(|it| it.response.as_ref());
                        add(call, step, result, has_run && is_taken);
                    }
                }
            }
            call.claim = claim(txn).or_else(|| call.claim.take());
        }
    }
    if let Some(reply) = &mut call.reply {
        reply.has_written |= has_written;
    }
}

fn read(request: &pb::RangeRequest, result: Option<&OperationResult>) -> Read {
    let response = match result {
        Some(OperationResult::ResponseRange(response)) => Some(response),
        _ => None,
    };
    let last = response.and_then(|it| it.kvs.last());
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let is_ascending =
        request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend;
    let is_truncated = response.is_some_and(|it| it.more);
    let truncated_at = if is_truncated { last } else { None };
    let extent = match truncated_at {
        _ if request.count_only && !request.range_end.is_empty() => Extent::Until(Bytes::new()),
        _ if bounds != [0; 4] => Extent::Selection,
        Some(last) if is_ascending => Extent::Until(Bytes::copy_from_slice(&last.key)),
        Some(_) => Extent::Selection,
        None => Extent::All,
    };
    Read {
        range: KeyRange::new(&request.key, &request.range_end),
        revision: request.revision,
        extent,
        is_serializable: request.serializable,
        is_sorted_by_creation: request.sort_target() == SortTarget::Create,
        has_found: last.is_some(),
    }
}

fn comparison(compare: &pb::Compare) -> Comparison {
    let is_of_write = !matches!(compare.target(), CompareTarget::Create | CompareTarget::Lease);
    let is_exact = is_of_write && compare.result() == CompareResult::Equal;
    Comparison { range: KeyRange::new(&compare.key, &compare.range_end), is_exact }
}

/// Finds the put of a leased key that is guarded by a comparison that the key does not exist.
fn claim(txn: &pb::TxnRequest) -> Option<(Bytes, i64)> {
    txn.success.iter().find_map(|step| match step.request.as_ref()? {
        Operation::RequestPut(put)
            if put.lease != 0 && txn.compare.iter().any(|it| requires_absence(it, &put.key)) =>
        {
            Some((Bytes::copy_from_slice(&put.key), put.lease))
        }
        _ => None,
    })
}

fn requires_absence(compare: &pb::Compare, key: &[u8]) -> bool {
    use TargetUnion::{CreateRevision, ModRevision, Version};
    compare.key == key
        && compare.result() == CompareResult::Equal
        && matches!(
            compare.target_union,
            None | Some(CreateRevision(0) | ModRevision(0) | Version(0))
        )
}

fn describe(operation: &Operation) -> String {
    match operation {
        Operation::RequestRange(it) => {
            let mode = if it.serializable { " (serializable)" } else { "" };
            format!("get {}{mode}", KeyRange::new(&it.key, &it.range_end))
        }
        Operation::RequestPut(put) => {
            let text = format!("put {} = {}", quoted(&put.key), quoted(&put.value));
            if put.lease == 0 { text } else { format!("{text} with lease {:x}", put.lease) }
        }
        Operation::RequestDeleteRange(it) => {
            format!("delete {}", KeyRange::new(&it.key, &it.range_end))
        }
        Operation::RequestTxn(txn) => {
            let steps = txn.success.iter().filter_map(|it| it.request.as_ref());
            let steps: Vec<_> = steps.take(SHOWN_OPERATION_COUNT_MAX).map(describe).collect();
            let rest = if txn.success.len() > steps.len() { ", ..." } else { "" };
            let guard = if txn.compare.is_empty() { "" } else { "guarded " };
            format!("{guard}txn [{}{rest}]", steps.join(", "))
        }
    }
}
