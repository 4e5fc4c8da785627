//! A queue of keys under one prefix, on which locks and elections are built.
//!
//! The layout matches etcd's client libraries, so their locks and this server's can share a queue:
//! each lease has the key `prefix/lease`, and the key that was created first wins.
//!
//! Invariant: a key is deleted only when its holder releases it, its lease ends, or the last
//! request that waits on it is cancelled or fails. That last case never deletes a key that was
//! already reported to a client as the winner.

mod known_entries;

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{LeaseId, Revision};
use kvraft_kv::{
    Answer, Compare, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, Query, RangeRequest,
    RangeResponse, Request, RequestOp, Response, ResponseOp, SortOrder, SortTarget, TxnRequest,
    TxnResponse, WatchRequest,
};
use tonic::{Code, Status};

pub(crate) use self::known_entries::KnownQueues;
use self::known_entries::Predecessor;
use super::{Service, errors, expect_reply};
use crate::api::auth::Caller;

/// The server operations that a queue needs. It is a trait so that tests can delay or drop
/// responses.
pub(super) trait Store: Clone + Send + Sync + 'static {
    fn commit(&self, txn: TxnRequest) -> impl Future<Output = Result<TxnResponse, Status>> + Send;

    /// Reads one key-value pair linearizably. Also returns the store's revision.
    fn read(
        &self,
        range: RangeRequest,
    ) -> impl Future<Output = Result<(Revision, Option<KeyValue>), Status>> + Send;

    /// Reads from this server's state, which includes every write that `commit` has returned.
    fn read_local(
        &self,
        range: RangeRequest,
    ) -> impl Future<Output = Result<RangeResponse, Status>> + Send;

    fn known_queues(&self) -> &KnownQueues;

    /// Waits until a key that existed at `revision` is deleted. May return early, so the caller
    /// must check again.
    fn wait_for_delete(
        &self,
        key: Bytes,
        revision: Revision,
    ) -> impl Future<Output = Result<(), Status>> + Send;

    /// Waits before a retry. Returns false if the caller should stop retrying.
    fn wait_before_retry(&self) -> impl Future<Output = bool> + Send;
}

/// Delay between attempts to leave the queue.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The number of entries that one scan of a queue returns.
const SCAN_COUNT_MAX: i64 = if cfg!(test) { 100 } else { 10_000 };

/// An entry in a queue: a key with a lease. All calls with the same name and lease share it.
///
/// Each call writes the key when it starts. Cleanup deletes the key only if the call is still its
/// last writer, so an earlier call cannot delete a later call's key.
pub(super) struct QueueEntry<S: Store> {
    store: S,
    prefix: Bytes,
    pub(super) key: Bytes,
    pub(super) lease: LeaseId,
    /// The key's create revision.
    pub(super) created: Revision,
    /// The revision at which this call wrote the key.
    written: Revision,
    /// Whether the key was first in the queue at revision `written`.
    is_first: bool,
    /// Whether dropping this value removes the key from the queue.
    is_temporary: bool,
}

/// Joins the queue and waits to be first. Returns the entry and the revision at which it was first,
/// or `None` if the lease ended and the key was deleted.
pub(super) async fn wait_for_turn<S: Store>(
    store: &S,
    name: &Bytes,
    lease: LeaseId,
    value: Bytes,
) -> Result<Option<(QueueEntry<S>, Revision)>, Status> {
    // Use a separate task, so that the entry is still dropped and cleaned up if the client
    // disconnects.
    let entering = enter(store.clone(), name.clone(), lease, value);
    let entered = tokio::spawn(Caller::current().run(entering)).await;
    let mut entry = entered.map_err(|_| errors::stopped(errors::Certainty::Unknown))??;
    entry.is_temporary = !entry.is_first;
    let won_at = if entry.is_first { Some(entry.written) } else { entry.wait().await? };
    entry.is_temporary = false;
    Ok(won_at.map(|won_at| (entry, won_at)))
}

async fn enter<S: Store>(
    store: S,
    name: Bytes,
    lease: LeaseId,
    value: Bytes,
) -> Result<QueueEntry<S>, Status> {
    let prefix = Bytes::from([name.as_ref(), b"/"].concat());
    let key = Bytes::from([prefix.as_ref(), format!("{lease:x}").as_bytes()].concat());
    let put = PutRequest { key: key.clone(), value, lease, prev_kv: true, ..Default::default() };
    // A nested compare sees the state before the put. A new key is first only if it is alone, so a
    // count suffices, which visits no entry. An existing key needs the oldest entry.
    let count = RangeRequest { count_only: true, ..all_of(&prefix) };
    let [success, failure] = [count, first_of(&prefix)].map(|it| vec![RequestOp::Range(it)]);
    let compare = vec![compare(&key, CompareTarget::Create(Revision(0)))];
    let ops = vec![RequestOp::Put(put), RequestOp::Txn(TxnRequest { compare, success, failure })];
    let done = store.commit(TxnRequest { success: ops, ..TxnRequest::default() }).await?;
    let responses = <[_; 2]>::try_from(done.responses);
    expect_reply!(Ok([ResponseOp::Put(put), ResponseOp::Txn(nested)]) = responses);
    expect_reply!([ResponseOp::Range(found)] = &nested.responses[..]);
    let written = done.revision;
    let created = put.prev_kv.as_ref().map_or(written, |kv| kv.create_revision);
    let is_first = found.count == 1 || found.kvs.first().is_some_and(|first| first.key == key);
    // Do not clean up a key that already existed: it may belong to another call that is waiting or
    // has won.
    let is_temporary = put.prev_kv.is_none();
    Ok(QueueEntry { store, prefix, key, lease, created, written, is_first, is_temporary })
}

impl<S: Store> QueueEntry<S> {
    /// Waits until the entry is first in the queue. Returns a revision at which its key still
    /// existed, or `None` if the key was deleted.
    async fn wait(&self) -> Result<Option<Revision>, Status> {
        let Self { store, key, created, .. } = self;
        let known = store.known_queues().join(&self.prefix, (*created, key.clone()));
        loop {
            match known.predecessor() {
                Predecessor::None => break,
                Predecessor::Unknown => {
                    let oldest = first_of(&self.prefix);
                    let oldest = RangeRequest { limit: SCAN_COUNT_MAX, keys_only: true, ..oldest };
                    known.on_scanned(&store.read_local(oldest).await?);
                }
                Predecessor::Entry(entry) => {
                    let head = RangeRequest { keys_only: true, ..get(&entry.1) };
                    let found = store.read_local(head).await?;
                    match found.kvs.first().is_some_and(|kv| kv.create_revision == entry.0) {
                        true => store.wait_for_delete(entry.1, found.revision).await?,
                        false => known.on_deleted(&entry),
                    }
                }
            }
        }
        let (revision, found) = store.read(get(key)).await?;
        match found.filter(|found| found.create_revision == *created) {
            None => Ok(None),
            Some(found) if found.mod_revision == self.written => Ok(Some(revision)),
            // A later call with this lease is also waiting. Become the key's last writer, so that
            // the later call's cleanup cannot delete the key.
            Some(_) => rewrite(store, key, *created, self.lease, None).await,
        }
    }
}

impl<S: Store> Drop for QueueEntry<S> {
    fn drop(&mut self) {
        if !self.is_temporary {
            return;
        }
        let store = self.store.clone();
        let is_last_writer = compare(&self.key, CompareTarget::Mod(self.written));
        // Retry, because after an error the key may remain and block the queue until its lease
        // ends. If another call has taken over the key, that call cleans it up.
        let leaving = async move {
            while let Err(status) = delete_if(&store, is_last_writer.clone()).await
                && matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
                && store.wait_before_retry().await
            {}
        };
        tokio::spawn(Caller::Server.run(leaving));
    }
}

/// Deletes a key, regardless of its holder.
pub(super) async fn unlock(store: &impl Store, key: &Bytes) -> Result<Revision, Status> {
    match store.read(get(key)).await? {
        // Delete only this generation of the key: by the time the delete is applied, the client may
        // hold the lock again.
        (_, Some(held)) => leave(store, key, held.create_revision).await,
        (revision, None) => Ok(revision),
    }
}

/// Deletes an entry's key, unless it has been recreated.
pub(super) async fn leave(
    store: &impl Store,
    key: &Bytes,
    created: Revision,
) -> Result<Revision, Status> {
    delete_if(store, compare(key, CompareTarget::Create(created))).await
}

/// Deletes the compared key if the comparison holds.
async fn delete_if(store: &impl Store, holds: Compare) -> Result<Revision, Status> {
    let delete = DeleteRangeRequest { key: holds.key.clone(), ..DeleteRangeRequest::default() };
    let (compare, success) = (vec![holds], vec![RequestOp::DeleteRange(delete)]);
    let done = store.commit(TxnRequest { compare, success, ..TxnRequest::default() }).await?;
    Ok(done.revision)
}

/// Rewrites an entry's key. Without a value or lease, the existing one is kept. Returns `None` if
/// the entry no longer exists.
pub(super) async fn rewrite(
    store: &impl Store,
    key: &Bytes,
    created: Revision,
    lease: LeaseId,
    value: Option<Bytes>,
) -> Result<Option<Revision>, Status> {
    let compare = vec![compare(key, CompareTarget::Create(created))];
    let (key, ignore_value, ignore_lease) = (key.clone(), value.is_none(), lease == LeaseId::NONE);
    let value = value.unwrap_or_default();
    let put = PutRequest { key, value, lease, ignore_value, ignore_lease, prev_kv: false };
    let success = vec![RequestOp::Put(put)];
    let done = store.commit(TxnRequest { compare, success, ..TxnRequest::default() }).await?;
    Ok(done.succeeded.then_some(done.revision))
}

impl Store for Service {
    async fn commit(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let done = self.propose(Request::Txn(txn), 0, None).await;
        expect_reply!(Response::Txn(mut done) = done.map_err(|status| without_rejection_code(&status))?);
        self.load_txn(&mut done).await.map(|()| done)
    }

    async fn read(&self, range: RangeRequest) -> Result<(Revision, Option<KeyValue>), Status> {
        let mut range = self.read_range(range, true).await?;
        Ok((range.revision, range.kvs.pop()))
    }

    async fn read_local(&self, range: RangeRequest) -> Result<RangeResponse, Status> {
        self.read_range(range, false).await
    }

    fn known_queues(&self) -> &KnownQueues {
        &self.0.known_queues
    }

    async fn wait_for_delete(&self, key: Bytes, revision: Revision) -> Result<(), Status> {
        let start_revision = revision.0 + 1;
        let request = WatchRequest { key, start_revision, no_put: true, ..Default::default() };
        self.wait_for_event(request, revision).await
    }

    async fn wait_before_retry(&self) -> bool {
        let stopped = tokio::time::timeout(RETRY_INTERVAL, self.0.stopping.cancelled()).await;
        stopped.is_err() && self.check_member().is_ok()
    }
}

impl Service {
    async fn read_range(
        &self,
        range: RangeRequest,
        linearizable: bool,
    ) -> Result<RangeResponse, Status> {
        let answer = self.query(Query::Range(range), linearizable).await;
        let answer = answer.map_err(|status| without_rejection_code(&status))?;
        expect_reply!(Answer::Range(mut range) = answer);
        self.load_range(&mut range).await.map(|()| range)
    }

    /// Waits until a watch that is created at `revision` has an event or is cancelled.
    pub(super) async fn wait_for_event(
        &self,
        request: WatchRequest,
        revision: Revision,
    ) -> Result<(), Status> {
        let mut watch = self.0.driver.watch();
        watch.create(request, revision.0);
        loop {
            let response = tokio::select! {
                response = watch.next() => response.ok(),
                () = self.0.stopping.cancelled() => None,
                status = self.stalled() => return Err(status),
            };
            let response = response.ok_or_else(|| errors::stopped(errors::Certainty::Unknown))?;
            if !response.events.is_empty() || response.canceled {
                return Ok(());
            }
        }
    }

    /// Returns `lease`, or grants a new lease if it is 0.
    pub(super) async fn lease_or_new(&self, lease: LeaseId) -> Result<LeaseId, Status> {
        if lease != LeaseId::NONE {
            return Ok(lease);
        }
        let granted = self.grant_lease(LeaseId::NONE, LEASE_TTL_S).await;
        granted.map(|(lease, ..)| lease).map_err(|status| without_rejection_code(&status))
    }
}

/// The TTL of the lease for a session that supplies none, as in etcd.
const LEASE_TTL_S: i64 = 60;

/// A range request for the first entry under `prefix`.
pub(super) fn first_of(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        limit: 1,
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..all_of(prefix)
    }
}

fn all_of(prefix: &Bytes) -> RangeRequest {
    RangeRequest { key: prefix.clone(), range_end: prefix_end(prefix), ..RangeRequest::default() }
}

/// Returns the exclusive end of the prefix's range, by replacing its final `/` with the next byte.
pub(super) fn prefix_end(prefix: &Bytes) -> Bytes {
    let (_, start) = prefix.split_last().expect("a prefix ends with a slash");
    Bytes::from([start, b"0"].concat())
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

fn compare(key: &Bytes, target: CompareTarget) -> Compare {
    Compare { key: key.clone(), target, ..Compare::default() }
}

/// Replaces the code of a rejection with `Unknown`, as etcd's lock and election services do: they
/// call etcd through a client that drops the code.
fn without_rejection_code(status: &Status) -> Status {
    match status.code() {
        Code::NotFound | Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
            Status::unknown(status.message())
        }
        _ => status.clone(),
    }
}

#[cfg(test)]
mod tests;
