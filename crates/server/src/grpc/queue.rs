//! Keys under one prefix that wait for each other: what locks and elections are made of.
//!
//! As in etcd's clients, so that both can queue together: each holder of a lease has the key
//! `prefix/lease`, and it is the turn of the one that was created first.
//!
//! Invariant: a key is deleted only by who has it, by the end of its lease, or by the last call that
//! has waited with it, if nobody was told that it has won.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::Revision;
use kvraft_kv::{
    Answer, Compare, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, Query, RangeRequest,
    Request, RequestOp, Response, ResponseOp, SortOrder, SortTarget, TxnRequest, TxnResponse,
    WatchRequest,
};
use tonic::{Code, Status};

use super::{Service, errors};
use crate::auth::Caller;

/// What a queue asks of its server. Why a trait: tests have one that answers late, or not at all.
pub(super) trait Store: Clone + Send + Sync + 'static {
    fn commit(&self, txn: TxnRequest) -> impl Future<Output = Result<TxnResponse, Status>> + Send;

    /// One pair, linearizably, and the store's revision.
    fn read(
        &self,
        range: RangeRequest,
    ) -> impl Future<Output = Result<(Revision, Option<KeyValue>), Status>> + Send;

    /// Waits until a key that was there at a revision is deleted. May return before: look again.
    fn wait_for_delete(
        &self,
        key: Bytes,
        revision: Revision,
    ) -> impl Future<Output = Result<(), Status>> + Send;

    /// Waits a moment before something is asked again. False: nothing is to be asked any more.
    fn rest(&self) -> impl Future<Output = bool> + Send;
}

/// Between two attempts to give a place up.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A place in a queue: a key with a lease. All calls for one name with one lease share it.
///
/// Each call writes the key when it begins. So the last writer is the latest call, and what an
/// earlier one wants deleted is not deleted.
pub(super) struct QueueEntry<S: Store> {
    store: S,
    prefix: Bytes,
    pub(super) key: Bytes,
    pub(super) lease: i64,
    /// When the key was created.
    pub(super) created: Revision,
    /// When this call has written it.
    written: Revision,
    /// Nobody was before it then.
    is_first: bool,
    /// When this value is dropped, its place in the queue is given up.
    is_temporary: bool,
}

/// Takes a place, and waits until nobody is before it. Also returns at which revision that was.
/// `None`: the lease has ended in the meantime, and the key with it.
pub(super) async fn wait_for_turn<S: Store>(
    store: &S,
    name: &Bytes,
    lease: i64,
    value: Bytes,
) -> Result<Option<(QueueEntry<S>, Revision)>, Status> {
    // In a task of its own: if the client goes away meanwhile, what comes of it is dropped.
    let entering = enter(store.clone(), name.clone(), lease, value);
    let entered = tokio::spawn(Caller::current().run(entering)).await;
    let mut place = entered.map_err(|_| errors::stopped(errors::Certainty::Unknown))??;
    place.is_temporary = !place.is_first;
    let won_at = if place.is_first { Some(place.written) } else { place.wait().await? };
    place.is_temporary = false;
    Ok(won_at.map(|won_at| (place, won_at)))
}

async fn enter<S: Store>(
    store: S,
    name: Bytes,
    lease: i64,
    value: Bytes,
) -> Result<QueueEntry<S>, Status> {
    let prefix = Bytes::from([name.as_ref(), b"/"].concat());
    let key = Bytes::from([prefix.as_ref(), format!("{lease:x}").as_bytes()].concat());
    let put = PutRequest { key: key.clone(), value, lease, prev_kv: true, ..Default::default() };
    let success = vec![RequestOp::Put(put), RequestOp::Range(first_of(&prefix))];
    let done = store.commit(TxnRequest { success, ..TxnRequest::default() }).await?;
    let Ok([ResponseOp::Put(put), ResponseOp::Range(first)]) = <[_; 2]>::try_from(done.responses)
    else {
        unreachable!("a put and a range are answered by a put and a range");
    };
    let written = done.revision;
    let created = put.prev_kv.as_ref().map_or(written, |kv| kv.create_revision);
    let is_first = first.kvs.first().is_some_and(|first| first.key == key);
    // Another call may wait with a key that was there, or have won.
    let is_temporary = put.prev_kv.is_none();
    Ok(QueueEntry { store, prefix, key, lease, created, written, is_first, is_temporary })
}

impl<S: Store> QueueEntry<S> {
    /// Waits until nobody is before it. Returns at which revision it was still there.
    async fn wait(&self) -> Result<Option<Revision>, Status> {
        let Self { store, key, created, .. } = self;
        loop {
            let range = RangeRequest {
                sort_order: SortOrder::Descend,
                max_create_revision: Revision(created.0 - 1),
                ..first_of(&self.prefix)
            };
            let (revision, Some(before)) = store.read(range).await? else { break };
            store.wait_for_delete(before.key, revision).await?;
        }
        let (revision, found) = store.read(get(key)).await?;
        match found.filter(|found| found.create_revision == *created) {
            None => Ok(None),
            Some(found) if found.mod_revision == self.written => Ok(Some(revision)),
            // A later call with this lease waits, too. It must not delete the key any more.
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
        // An error may hide that nothing was deleted, and the key would hold up all others as long as
        // its lease lives. Whoever has taken the place in the meantime may give it up.
        let leaving = async move {
            while let Err(status) = delete_if(&store, is_last_writer.clone()).await
                && matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
                && store.rest().await
            {}
        };
        tokio::spawn(Caller::Server.run(leaving));
    }
}

/// Deletes a key, whoever has it.
pub(super) async fn unlock(store: &impl Store, key: &Bytes) -> Result<Revision, Status> {
    match store.read(get(key)).await? {
        // Not a later one: when this is done, its client may have the lock again.
        (_, Some(held)) => leave(store, key, held.create_revision).await,
        (revision, None) => Ok(revision),
    }
}

/// Deletes the key of a place, unless it is another one's by now.
pub(super) async fn leave(
    store: &impl Store,
    key: &Bytes,
    created: Revision,
) -> Result<Revision, Status> {
    delete_if(store, compare(key, CompareTarget::Create(created))).await
}

/// Deletes the key of a comparison if that holds.
async fn delete_if(store: &impl Store, holds: Compare) -> Result<Revision, Status> {
    let delete = DeleteRangeRequest { key: holds.key.clone(), ..DeleteRangeRequest::default() };
    let (compare, success) = (vec![holds], vec![RequestOp::DeleteRange(delete)]);
    let done = store.commit(TxnRequest { compare, success, ..TxnRequest::default() }).await?;
    Ok(done.revision)
}

/// Writes the key of a place; without a value, or a lease, it keeps the one that it has. `None`: it
/// is lost.
pub(super) async fn rewrite(
    store: &impl Store,
    key: &Bytes,
    created: Revision,
    lease: i64,
    value: Option<Bytes>,
) -> Result<Option<Revision>, Status> {
    let compare = vec![compare(key, CompareTarget::Create(created))];
    let (key, ignore_value, ignore_lease) = (key.clone(), value.is_none(), lease == 0);
    let value = value.unwrap_or_default();
    let put = PutRequest { key, value, lease, ignore_value, ignore_lease, prev_kv: false };
    let success = vec![RequestOp::Put(put)];
    let done = store.commit(TxnRequest { compare, success, ..TxnRequest::default() }).await?;
    Ok(done.succeeded.then_some(done.revision))
}

impl Store for Service {
    async fn commit(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let done = self.propose(Request::Txn(txn), 0, None).await;
        match done.map_err(|status| as_by_client(&status))? {
            Response::Txn(mut done) => self.load_txn(&mut done).await.map(|()| done),
            other => unreachable!("a transaction is answered by one, not {other:?}"),
        }
    }

    async fn read(&self, range: RangeRequest) -> Result<(Revision, Option<KeyValue>), Status> {
        let answer = self.query(Query::Range(range), true).await;
        match answer.map_err(|status| as_by_client(&status))? {
            Answer::Range(mut range) => {
                self.load_range(&mut range).await?;
                Ok((range.revision, range.kvs.pop()))
            }
            other => unreachable!("a range is answered by a range, not {other:?}"),
        }
    }

    async fn wait_for_delete(&self, key: Bytes, revision: Revision) -> Result<(), Status> {
        let mut watch = self.0.driver.watch();
        let request = WatchRequest {
            key,
            start_revision: revision.0 + 1,
            no_put: true,
            ..Default::default()
        };
        watch.create(request, revision.0);
        let mut stopping = self.0.stopping.clone();
        loop {
            let response = tokio::select! {
                response = watch.next() => response.ok(),
                _ = stopping.wait_for(|stop| *stop) => None,
                status = self.stalled() => return Err(status),
            };
            let response = response.ok_or_else(|| errors::stopped(errors::Certainty::Unknown))?;
            if !response.events.is_empty() || response.canceled {
                return Ok(());
            }
        }
    }

    async fn rest(&self) -> bool {
        let mut stopping = self.0.stopping.clone();
        let stopped = tokio::time::timeout(RETRY_INTERVAL, stopping.wait_for(|stop| *stop)).await;
        stopped.is_err() && self.check_member().is_ok()
    }
}

impl Service {
    /// The lease that a request names, or a new one if it names none.
    pub(super) async fn given_or_new_lease(&self, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let granted = self.grant_lease(0, LEASE_TTL_S).await;
        granted.map(|(lease, ..)| lease).map_err(|status| as_by_client(&status))
    }
}

/// A session that brings no lease gets one of so many seconds, as in etcd.
const LEASE_TTL_S: i64 = 60;

/// Whose turn it is under a prefix.
pub(super) fn first_of(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..RangeRequest::default()
    }
}

/// A prefix ends with a slash, and so has a successor of the same length.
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

/// etcd implements this call through its own client, which drops the codes of refusals. So do we.
fn as_by_client(status: &Status) -> Status {
    match status.code() {
        Code::NotFound | Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
            Status::unknown(status.message())
        }
        _ => status.clone(),
    }
}

#[cfg(test)]
mod tests;
