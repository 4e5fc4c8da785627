//! Converts between protobuf messages and the state machine's types.
//!
//! Unknown enum values are rejected here, because the state machine's types cannot represent them.

use kvraft_base::{LeaseId, Revision};
use kvraft_kv as kv;
use kvraft_kv::RequestError;
use kvraft_proto::{
    etcdserverpb::{self as pb, compare::TargetUnion, request_op, response_op},
    mvccpb,
};

// Requests.

pub(crate) fn range_request(request: pb::RangeRequest) -> Result<kv::RangeRequest, RequestError> {
    Ok(kv::RangeRequest {
        key: request.key,
        range_end: request.range_end,
        limit: request.limit,
        revision: Revision(request.revision),
        sort_order: request.sort_order.try_into()?,
        sort_target: request.sort_target.try_into()?,
        serializable: request.serializable,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: Revision(request.min_mod_revision),
        max_mod_revision: Revision(request.max_mod_revision),
        min_create_revision: Revision(request.min_create_revision),
        max_create_revision: Revision(request.max_create_revision),
    })
}

pub(crate) fn put_request(request: pb::PutRequest) -> kv::PutRequest {
    kv::PutRequest {
        key: request.key,
        value: request.value,
        lease: LeaseId(request.lease),
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    }
}

pub(crate) fn delete_request(request: pb::DeleteRangeRequest) -> kv::DeleteRangeRequest {
    kv::DeleteRangeRequest {
        key: request.key,
        range_end: request.range_end,
        prev_kv: request.prev_kv,
    }
}

/// Nesting is bounded by the protobuf decoder, which rejects more than 100 levels.
pub(crate) fn txn_request(request: pb::TxnRequest) -> Result<kv::TxnRequest, RequestError> {
    Ok(kv::TxnRequest {
        compare: request.compare.into_iter().map(compare).collect::<Result<_, _>>()?,
        success: request.success.into_iter().map(request_op).collect::<Result<_, _>>()?,
        failure: request.failure.into_iter().map(request_op).collect::<Result<_, _>>()?,
    })
}

fn request_op(op: pb::RequestOp) -> Result<kv::RequestOp, RequestError> {
    match op.request {
        Some(request_op::Request::RequestRange(range)) => {
            range_request(range).map(kv::RequestOp::Range)
        }
        Some(request_op::Request::RequestPut(put)) => Ok(kv::RequestOp::Put(put_request(put))),
        Some(request_op::Request::RequestDeleteRange(delete)) => {
            Ok(kv::RequestOp::DeleteRange(delete_request(delete)))
        }
        Some(request_op::Request::RequestTxn(txn)) => txn_request(txn).map(kv::RequestOp::Txn),
        None => Err(RequestError::KeyNotFound),
    }
}

fn compare(compare: pb::Compare) -> Result<kv::Compare, RequestError> {
    Ok(kv::Compare {
        result: compare.result.try_into()?,
        target: compare_target(compare.target, compare.target_union)?,
        key: compare.key,
        range_end: compare.range_end,
    })
}

/// Converts a comparison's target. `number` is the protobuf enum value that selects the field. If
/// `union` holds no operand for that field, the operand is zero or empty.
fn compare_target(
    number: i32,
    union: Option<TargetUnion>,
) -> Result<kv::CompareTarget, RequestError> {
    use kv::CompareTarget as Target;
    use pb::compare::{CompareTarget as Kind, TargetUnion as Union};
    let target = Kind::try_from(number).map_err(|_| RequestError::InvalidCompare)?;
    Ok(match (target, union) {
        (Kind::Version, Some(Union::Version(version))) => Target::Version(version),
        (Kind::Version, _) => Target::Version(0),
        (Kind::Create, Some(Union::CreateRevision(revision))) => Target::Create(Revision(revision)),
        (Kind::Create, _) => Target::Create(Revision(0)),
        (Kind::Mod, Some(Union::ModRevision(revision))) => Target::Mod(Revision(revision)),
        (Kind::Mod, _) => Target::Mod(Revision(0)),
        (Kind::Value, Some(Union::Value(value))) => Target::Value(value),
        (Kind::Value, _) => Target::Value(bytes::Bytes::new()),
        (Kind::Lease, Some(Union::Lease(lease))) => Target::Lease(LeaseId(lease)),
        (Kind::Lease, _) => Target::Lease(LeaseId::NONE),
    })
}

// Responses. The caller supplies the outermost header. As in etcd, headers inside a transaction
// carry only the revision.

pub(super) fn inner_header(revision: Revision) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: revision.0, ..Default::default() })
}

pub(crate) fn key_value(kv: kv::KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision.0,
        mod_revision: kv.mod_revision.0,
        version: kv.version,
        value: kv.value,
        lease: kv.lease.0,
    }
}

pub(crate) fn range_response(
    response: kv::RangeResponse,
    header: Option<pb::ResponseHeader>,
) -> pb::RangeResponse {
    pb::RangeResponse {
        header,
        kvs: response.kvs.into_iter().map(key_value).collect(),
        more: response.more,
        count: response.count,
    }
}

pub(crate) fn put_response(
    response: kv::PutResponse,
    header: Option<pb::ResponseHeader>,
) -> pb::PutResponse {
    pb::PutResponse { header, prev_kv: response.prev_kv.map(key_value) }
}

pub(crate) fn delete_response(
    response: kv::DeleteRangeResponse,
    header: Option<pb::ResponseHeader>,
) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header,
        deleted: response.deleted,
        prev_kvs: response.prev_kvs.into_iter().map(key_value).collect(),
    }
}

pub(crate) fn txn_response(
    response: kv::TxnResponse,
    header: Option<pb::ResponseHeader>,
) -> pb::TxnResponse {
    pb::TxnResponse {
        header,
        succeeded: response.succeeded,
        responses: response.responses.into_iter().map(response_op).collect(),
    }
}

fn response_op(op: kv::ResponseOp) -> pb::ResponseOp {
    use response_op::Response;
    let header = inner_header(match &op {
        kv::ResponseOp::Range(it) => it.revision,
        kv::ResponseOp::Put(it) => it.revision,
        kv::ResponseOp::DeleteRange(it) => it.revision,
        kv::ResponseOp::Txn(it) => it.revision,
    });
    let response = match op {
        kv::ResponseOp::Range(it) => Response::ResponseRange(range_response(it, header)),
        kv::ResponseOp::Put(it) => Response::ResponsePut(put_response(it, header)),
        kv::ResponseOp::DeleteRange(it) => {
            Response::ResponseDeleteRange(delete_response(it, header))
        }
        kv::ResponseOp::Txn(it) => Response::ResponseTxn(txn_response(it, header)),
    };
    pb::ResponseOp { response: Some(response) }
}
