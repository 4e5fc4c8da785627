//! Creates, edits and deletes a key, but only if it is still as the user saw it.

use anyhow::Result;
use kvraft_client::{
    Client,
    proto::etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
};
use serde::{Deserialize, Serialize};

use crate::data::Base64;

#[derive(Deserialize)]
pub(crate) struct WriteRequest {
    key: Base64,
    /// The modification revision that the key must have, or 0 if it must not exist.
    expected: i64,
    action: Action,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Action {
    Put(Base64),
    Delete,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WriteResponse {
    is_written: bool,
}

pub(crate) async fn compare_and_swap(
    client: &Client,
    WriteRequest { key: Base64(key), expected, action }: WriteRequest,
) -> Result<WriteResponse> {
    let is_unchanged = Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::ModRevision(expected)),
        ..Compare::default()
    };
    let request = match action {
        // An edit keeps the key's lease. A plain put would detach it, and the key would never expire.
        Action::Put(Base64(value)) => Request::RequestPut(PutRequest {
            key,
            value,
            ignore_lease: expected != 0,
            ..PutRequest::default()
        }),
        Action::Delete => {
            Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
        }
    };
    let success = vec![RequestOp { request: Some(request) }];
    let txn = TxnRequest { compare: vec![is_unchanged], success, ..TxnRequest::default() };
    Ok(WriteResponse { is_written: client.txn(txn).await?.succeeded })
}
