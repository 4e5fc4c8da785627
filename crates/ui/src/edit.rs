//! Creates, edits and deletes a key, but only if it is still as the user saw it.

use anyhow::{Result, bail};
use bytes::Bytes;
use kvraft_client::{
    Client,
    proto::{
        etcdserverpb::{
            Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
            compare::{CompareResult, CompareTarget, TargetUnion},
            request_op::Request,
        },
        mvccpb::KeyValue,
    },
};
use kvraft_keyspace::{
    SavedState,
    revert::{Note, Options, Outcome, Revert, Source},
};
use serde::{Deserialize, Serialize};

use crate::{
    data::{Base64, LeaseId},
    errors::TOO_LARGE,
};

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

/// The draft of a key that was deleted while the user was editing it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Draft {
    key: Base64,
    value: Base64,
    /// The modification revision and the lease of the last version that the user saw.
    revision: i64,
    lease: Option<LeaseId>,
    /// Whether the user has agreed to a permanent key if that lease has ended.
    may_be_permanent: bool,
}

/// A state whose only key is the draft.
impl SavedState for Draft {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn count(&self, _: &[u8], _: &[u8]) -> Result<u64> {
        Ok(1)
    }

    fn page(&self, _: &[u8], _: &[u8]) -> Result<(Vec<KeyValue>, bool)> {
        let key = self.key.0.clone();
        let value = self.value.0.clone();
        let lease = self.lease.map_or(0, |lease| lease.0);
        Ok((vec![KeyValue { key, value, lease, ..KeyValue::default() }], false))
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Recreation {
    Created,
    LeaseEnded,
    /// Another client has created the key.
    Exists,
}

/// Creates a deleted key again by reverting it to the draft, with the rules of `kvraft revert`.
pub(crate) async fn recreate(client: &Client, draft: Draft) -> Result<Recreation> {
    let mut options = Options::default();
    options.fallback_lease = draft.may_be_permanent.then_some(0);
    let bounds = (draft.key.0.clone(), Bytes::new());
    let revert = Revert::new(client, bounds, Source::Backup(&draft), options).await?;
    let mut recreation = Recreation::Exists;
    let mut visit = |_: &[u8], outcome, note: Option<&Note>| {
        recreation = match outcome {
            Outcome::Restore | Outcome::Unchanged => Recreation::Created,
            Outcome::LeaseEnded => Recreation::LeaseEnded,
            Outcome::TooLarge => bail!(TOO_LARGE),
            Outcome::Blocked | Outcome::Managed => {
                bail!("`kvraft revert` skips this object. {}", note.map_or("", |it| &it.text))
            }
            _ => Recreation::Exists,
        };
        Ok(())
    };
    revert.apply_with_notes(&mut visit).await?;
    Ok(recreation)
}
