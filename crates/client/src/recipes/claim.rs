//! Claims on a name: of all keys under `NAME/`, the oldest one holds the name.
//!
//! Locks and elections share this code, because they differ only in the meaning of the key's value.
//! The key names and the rule match etcd's `concurrency` package, so its clients interoperate with
//! ours.
//!
//! Invariants:
//! - a claim ends with its lease, so a crashed holder blocks the name for at most the lease's TTL;
//! - claims on one name are mutually exclusive, even if they share a lease;
//! - a claim is never reported as won after its lease was lost or its key was deleted.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kvraft_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    range_request::{SortOrder, SortTarget},
    request_op::Request as Op,
    response_op::Response as Done,
};
use kvraft_session::Kind;
use tonic::Code;

use crate::{
    api::{
        kv::prefix_end,
        lease::{Keys, Lease},
    },
    connection::client::Client,
    error::Error,
};

/// The delay before retrying when no server is available.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The delay before a holder checks its key again after the servers have rejected the check.
const REJECTED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// An exclusive reservation of a key for one claim. All claims with the same name and lease use the
/// same key, so without this, releasing one would release the others.
#[derive(Debug)]
struct Reservation {
    keys: Keys,
    key: Bytes,
}

impl Reservation {
    /// Reserves `key`, waiting while another claim of the same lease has reserved it.
    async fn new(keys: Keys, key: Bytes) -> Self {
        let mut changes = keys.subscribe();
        while !keys.send_if_modified(|keys| keys.insert(key.clone())) {
            changes.changed().await.expect("this function holds the sender");
        }
        Self { keys, key }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.keys.send_if_modified(|keys| keys.remove(&self.key));
    }
}

/// A client's key in a lock or election, whether the client is the holder or still waiting.
/// Dropping it deletes its key in the background.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) lease: Lease,
    pub(crate) key: Bytes,
    /// The key's create revision.
    created: i64,
    /// The store revision at which this claim's key was found to be the oldest, and so to hold the
    /// name.
    pub(crate) revision: i64,
    /// `None` once the key is deleted.
    reserved: Option<Reservation>,
}

impl Claim {
    /// Creates a claim on `name` that ends with `lease`, and waits until the claim holds the name.
    pub(crate) async fn win(lease: &Lease, name: &[u8], value: Bytes) -> Result<Self, Error> {
        tokio::select! {
            biased;
            () = lease.lost() => Err(Error::LeaseLost { id: lease.id() }),
            claim = Self::wait(lease, name, value) => claim,
        }
    }

    async fn wait(lease: &Lease, name: &[u8], value: Bytes) -> Result<Self, Error> {
        let key_prefix = key_prefix(name);
        let key = Bytes::from([&key_prefix, format!("{:x}", lease.id()).as_bytes()].concat());
        let reserved = Reservation::new(Arc::clone(lease.keys()), key).await;
        // Create the key in a separate task. If the caller cancels meanwhile, the task still
        // finishes and drops the claim, which deletes the key.
        let creating = tokio::spawn(Self::create_key(lease.clone(), reserved, value));
        let Ok(created_claim) = creating.await else {
            // The task's runtime has shut down, which also ends the lease.
            return Err(Error::LeaseLost { id: lease.id() });
        };
        let mut claim = created_claim?;
        claim.wait_for_older(&key_prefix).await?;

        // This claim's own key may have been deleted during the wait.
        match claim.held_at().await? {
            Some(revision) if !lease.is_lost() => claim.revision = revision,
            _ => return Err(claim.lost()),
        }
        Ok(claim)
    }

    /// Creates the key if it does not exist.
    async fn create_key(lease: Lease, reserved: Reservation, value: Bytes) -> Result<Self, Error> {
        let key = reserved.key.clone();
        let put =
            PutRequest { key: key.clone(), value, lease: lease.id(), ..PutRequest::default() };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let request = TxnRequest {
            compare: vec![created_at(key.clone(), 0)],
            success: vec![RequestOp { request: Some(Op::RequestPut(put)) }],
            failure: vec![RequestOp { request: Some(Op::RequestRange(get)) }],
        };
        // The transaction is idempotent: a retry finds the key and only reads it. Retry until the
        // outcome is known, because an orphaned key would block the name.
        let response = loop {
            match lease.client().txn_as(Kind::Repeatable, request.clone()).await {
                Err(Error::Unavailable { .. }) if !lease.is_lost() => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(Error::Refused { code: Code::NotFound, .. }) => {
                    return Err(Error::LeaseLost { id: lease.id() });
                }
                response => break response?,
            }
        };
        let current_revision = response.header.as_ref().map_or(0, |header| header.revision);
        let created = created_before(&response).unwrap_or(current_revision);
        Ok(Self { lease, key, created, revision: 0, reserved: Some(reserved) })
    }

    /// Waits until all keys under `key_prefix` that were created before this claim's key are
    /// deleted.
    async fn wait_for_older(&self, key_prefix: &Bytes) -> Result<(), Error> {
        let client = self.lease.client();
        // Watch only the key created just before this claim's key, so that each deletion wakes only
        // one waiting client.
        let older = RangeRequest {
            max_create_revision: self.created - 1,
            sort_order: SortOrder::Descend.into(),
            keys_only: true,
            ..oldest_claim(key_prefix)
        };
        loop {
            let mut response = read(client, older.clone()).await?;
            let Some(older) = response.kvs.pop() else { return Ok(()) };
            let after = revision(&response) + 1;
            client.watch(older.key).start_revision(after).without_puts().changed().await?;
        }
    }

    /// The store's current revision, or `None` if this claim's key has been deleted.
    async fn held_at(&self) -> Result<Option<i64>, Error> {
        let own = RangeRequest { key: self.key.clone(), ..RangeRequest::default() };
        let response = read(self.lease.client(), own).await?;
        let exists = response.kvs.first().is_some_and(|own| own.create_revision == self.created);
        Ok(exists.then(|| revision(&response)))
    }

    /// Waits until the lease is lost or the key is deleted. Either one admits the next holder.
    pub(crate) async fn wait_until_lost(&self) {
        let deleted = async {
            while self.wait_until_deleted().await.is_err() {
                tokio::time::sleep(REJECTED_RETRY_INTERVAL).await;
            }
        };
        tokio::select! {
            () = self.lease.lost() => {}
            () = deleted => {}
        }
    }

    async fn wait_until_deleted(&self) -> Result<(), Error> {
        while let Some(revision) = self.held_at().await? {
            let watch = self.lease.client().watch(self.key.clone());
            watch.start_revision(revision + 1).without_puts().changed().await?;
        }
        Ok(())
    }

    /// A comparison that succeeds while the key exists with this claim's create revision.
    pub(crate) fn holds(&self) -> Compare {
        created_at(self.key.clone(), self.created)
    }

    /// The error for a claim that is no longer held.
    pub(crate) fn lost(&self) -> Error {
        Error::LeaseLost { id: self.lease.id() }
    }

    pub(crate) async fn release(mut self) -> Result<(), Error> {
        delete(&self.lease, self.holds()).await?;
        self.reserved = None;
        Ok(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let Some(reserved) = self.reserved.take() else { return };
        let lease = self.lease.clone();
        let holds = self.holds();
        // Delete the key on the runtime that renews the lease. If that runtime has shut down,
        // renewals have stopped too, so the key expires with the lease.
        let runtime = lease.runtime().clone();
        drop(runtime.spawn(async move {
            while !lease.is_lost() {
                match delete(&lease, holds.clone()).await {
                    // If the delete is rejected, the key is removed when the lease ends.
                    Ok(()) | Err(Error::Refused { .. }) => break,
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
            drop(reserved);
        }));
    }
}

/// Deletes the key that the comparison `holds` refers to, if the comparison succeeds.
async fn delete(lease: &Lease, holds: Compare) -> Result<(), Error> {
    let delete = DeleteRangeRequest { key: holds.key.clone(), ..DeleteRangeRequest::default() };
    let request = TxnRequest {
        compare: vec![holds],
        success: vec![RequestOp { request: Some(Op::RequestDeleteRange(delete)) }],
        failure: Vec::new(),
    };
    lease.client().txn_as(Kind::Repeatable, request).await.map(drop)
}

/// The key prefix of all claims on `name`.
pub(crate) fn key_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// A request for the holder of a name: the oldest key with the prefix `key_prefix`.
pub(crate) fn oldest_claim(key_prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key_prefix.clone(),
        range_end: prefix_end(key_prefix),
        limit: 1,
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        ..RangeRequest::default()
    }
}

/// Reads a range, retrying indefinitely while no server is available.
pub(crate) async fn read(client: &Client, request: RangeRequest) -> Result<RangeResponse, Error> {
    loop {
        match client.range(request.clone()).await {
            Err(Error::Unavailable { .. }) => tokio::time::sleep(RETRY_INTERVAL).await,
            response => return response,
        }
    }
}

pub(crate) fn revision(response: &RangeResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// The key's create revision, if it already existed.
fn created_before(response: &TxnResponse) -> Option<i64> {
    match response.responses.first()?.response.as_ref()? {
        Done::ResponseRange(found) => Some(found.kvs.first()?.create_revision),
        _ => None,
    }
}

fn created_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}
