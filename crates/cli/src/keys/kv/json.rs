//! Replies as etcdctl's JSON, with keys and values in base64.

use kvraft_client::proto::{
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, TxnResponse, WatchResponse,
        response_op::Response,
    },
    mvccpb::Event,
};

use super::reply::{MemberStatus, Reply};
use crate::common::json::{Json, header, list, object, optional, plain, record};

/// Nested transactions deeper than this are not printed. The server's own nesting limit is lower.
const DEPTH_MAX: usize = 128;

pub(super) fn from_reply(reply: Reply) -> Json {
    match reply {
        Reply::Put(response) => put(&response),
        Reply::Range(response, _) => range(response),
        Reply::Delete(response) => delete(response),
        Reply::Txn(response) => txn(response, 0),
        Reply::Compact(response, _) => object([("header", header(response.header))]),
        Reply::Status(members) => list(&members, status),
        Reply::Watch(response) => watch(&response),
    }
}

fn put(response: &PutResponse) -> Json {
    object([
        ("header", header(response.header)),
        ("prev_kv", optional(response.prev_kv.as_ref(), record)),
    ])
}

fn range(response: RangeResponse) -> Json {
    object([
        ("header", header(response.header)),
        ("kvs", Json::Records(response.kvs)),
        ("more", plain(response.more)),
        ("count", plain(response.count)),
    ])
}

fn delete(response: DeleteRangeResponse) -> Json {
    object([
        ("header", header(response.header)),
        ("deleted", plain(response.deleted)),
        ("prev_kvs", Json::Records(response.prev_kvs)),
    ])
}

fn txn(response: TxnResponse, depth: usize) -> Json {
    let shown = if depth < DEPTH_MAX { response.responses } else { Vec::new() };
    let operation = |op: ResponseOp| {
        let response = optional(op.response, |response| op_response(response, depth));
        Json::Object(vec![("Response", response)])
    };
    object([
        ("header", header(response.header)),
        ("succeeded", plain(response.succeeded)),
        ("responses", Json::List(shown.into_iter().map(operation).collect())),
    ])
}

/// Formats one operation's response under both its etcdctl 3.7 name and its older name.
fn op_response(response: Response, depth: usize) -> Json {
    let (name, old_name, op_response) = match response {
        Response::ResponseRange(response) => ("response_range", "ResponseRange", range(response)),
        Response::ResponsePut(response) => ("response_put", "ResponsePut", put(&response)),
        Response::ResponseDeleteRange(response) => {
            ("response_delete_range", "ResponseDeleteRange", delete(response))
        }
        // Omit the older field name here: printing the response under both names would double the
        // output at each nesting level. No command sends nested transactions anyway.
        Response::ResponseTxn(response) => {
            return Json::Object(vec![("response_txn", txn(response, depth + 1))]);
        }
    };
    Json::Object(vec![(name, op_response.clone()), (old_name, op_response)])
}

fn watch(response: &WatchResponse) -> Json {
    let event = |event: &Event| {
        object([
            ("type", plain(event.r#type)),
            ("kv", optional(event.kv.as_ref(), record)),
            ("prev_kv", optional(event.prev_kv.as_ref(), record)),
        ])
    };
    Json::Object(vec![
        ("Header", header(response.header)),
        ("Events", list(&response.events, event)),
        ("CompactRevision", plain(response.compact_revision)),
        ("Canceled", plain(response.canceled)),
        ("Created", plain(response.created)),
    ])
}

fn status(member: &MemberStatus) -> Json {
    let status = &member.status;
    let fields = object([
        ("header", header(status.header)),
        ("version", plain(status.version.as_str())),
        ("dbSize", plain(status.db_size)),
        ("leader", plain(status.leader)),
        ("raftIndex", plain(status.raft_index)),
        ("raftTerm", plain(status.raft_term)),
        ("raftAppliedIndex", plain(status.raft_applied_index)),
        ("errors", plain(status.errors.as_slice())),
        ("dbSizeInUse", plain(status.db_size_in_use)),
        ("isLearner", plain(status.is_learner)),
        ("storageVersion", plain(status.storage_version.as_str())),
        ("dbSizeQuota", plain(status.db_size_quota)),
        ("kvraftClusterVersion", plain(status.kvraft_cluster_version)),
        ("kvraftVersion", plain(status.kvraft_version.as_str())),
    ]);
    let common = [("Endpoint", plain(member.endpoint.as_str())), ("Status", fields)];
    Json::Object([&common, &member.extra[..]].concat())
}
