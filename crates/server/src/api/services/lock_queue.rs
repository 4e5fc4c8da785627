//! Carries out the steps of a [`QueueCall`], for the lock and election services.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use kvraft_base::{LeaseId, Revision};
use kvraft_kv::{
    Answer, Query, RangeRequest, RangeResponse, Request, Response, ResponseOp, TxnRequest,
    TxnResponse, WatchRequest,
};
use kvraft_replica::policy::{
    PermissionGate,
    lock_queue::{KnownQueues, QueueCall, QueueStep},
};
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::{Service, errors, expect_reply};
use crate::{
    api::{
        audit::{self, AuditedCall},
        auth::Caller,
        call_context::CallContext,
    },
    observe::audit::Operation,
    runtime::watch::WatchStream,
};

/// The server operations that a queue needs. It is a trait so that tests can delay or drop
/// responses.
pub(super) trait Store: Clone + Send + Sync + 'static {
    fn commit(&self, txn: TxnRequest) -> impl Future<Output = Result<TxnResponse, Status>> + Send;

    /// Reads a range. Even a local read includes every write that `commit` has returned.
    fn read(
        &self,
        range: RangeRequest,
        linearizable: bool,
    ) -> impl Future<Output = Result<RangeResponse, Status>> + Send;

    fn known_queues(&self) -> &Mutex<KnownQueues>;

    /// Waits until a new watcher has an event or is cancelled.
    fn wait_for_event(
        &self,
        request: WatchRequest,
    ) -> impl Future<Output = Result<(), Status>> + Send;

    /// Waits before a retry. Returns false if the caller should stop retrying.
    fn wait_before_retry(&self) -> impl Future<Output = bool> + Send;
}

/// Delay between attempts to leave the queue.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The number of entries that one scan of a queue returns.
const SCAN_COUNT_MAX: i64 = if cfg!(test) { 100 } else { 10_000 };

/// The queues that the calls on one server share.
#[derive(Clone)]
pub(crate) struct SharedQueues(Arc<Mutex<KnownQueues>>);

impl Default for SharedQueues {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(KnownQueues::new(SCAN_COUNT_MAX))))
    }
}

/// A call in progress. Dropping it cancels the call.
pub(super) struct RunningCall<S: Store> {
    store: S,
    pub(super) call: QueueCall,
}

/// Runs a call that needs no cleanup. Returns the result in its [`QueueStep::Done`].
pub(super) async fn run(store: &impl Store, call: QueueCall) -> Result<Option<Revision>, Status> {
    RunningCall { store: store.clone(), call }.complete().await
}

/// Runs the first step of [`QueueCall::acquire`]. It uses a separate task, so that the key is still
/// cleaned up if the client disconnects.
pub(super) async fn enter<S: Store>(store: &S, call: QueueCall) -> Result<RunningCall<S>, Status> {
    let mut running = RunningCall { store: store.clone(), call };
    let entering = async move { running.step().await.map(|_| running) };
    let entering = audit::scope(AuditedCall::current(), entering);
    let entering = Caller::current().run(entering);
    let task = match CallContext::with(|call| call.clone()) {
        Some(context) => tokio::spawn(context.scope(entering)),
        None => tokio::spawn(entering),
    };
    let running = task.await.map_err(|_| errors::stopped(errors::Certainty::Unknown))??;
    // The task has changed only its copy of the context.
    CallContext::with(|call| call.may_have_effect = true);
    Ok(running)
}

impl<S: Store> RunningCall<S> {
    /// Runs the remaining steps. Returns the result in [`QueueStep::Done`].
    pub(super) async fn complete(&mut self) -> Result<Option<Revision>, Status> {
        loop {
            if let ControlFlow::Break(result) = self.step().await? {
                return Ok(result);
            }
        }
    }

    async fn step(&mut self) -> Result<ControlFlow<Option<Revision>>, Status> {
        let Self { store, call } = self;
        let step = call.next_step(&mut store.known_queues().lock());
        let handled = match step {
            QueueStep::Commit(txn) => call.on_committed(&store.commit(txn).await?),
            QueueStep::Read { range, linearizable } => {
                let found = store.read(range, linearizable).await?;
                call.on_read(&found, &mut store.known_queues().lock())
            }
            QueueStep::Wait(request) => {
                store.wait_for_event(request).await?;
                Ok(())
            }
            QueueStep::Done(result) => return Ok(ControlFlow::Break(result)),
        };
        handled.map(ControlFlow::Continue).map_err(|_| errors::unexpected_reply())
    }
}

impl<S: Store> Drop for RunningCall<S> {
    fn drop(&mut self) {
        let Some(cleanup) = self.call.finish(&mut self.store.known_queues().lock()) else { return };
        // Remove the call's key in the background, because it would block the queue until its lease
        // ends.
        let store = self.store.clone();
        let leaving = async move {
            while let Err(status) = store.commit(cleanup.clone()).await
                && matches!(status.code(), Code::Unavailable | Code::ResourceExhausted)
                && store.wait_before_retry().await
            {}
        };
        tokio::spawn(Caller::Server.run(leaving));
    }
}

impl Store for Service {
    async fn commit(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let done = self.propose(Request::Txn(txn), 0, None).await;
        let done = done.map_err(|status| without_rejection_code(&status))?;
        expect_reply!(Response::Txn(mut done) = done);
        audit_change(&done);
        self.load_txn(&mut done).await?;
        Ok(done)
    }

    fn known_queues(&self) -> &Mutex<KnownQueues> {
        &self.0.known_queues.0
    }

    async fn wait_before_retry(&self) -> bool {
        let had_leader = self.gate().get().has_leader();
        tokio::select! {
            () = self.0.stopping.cancelled() => return false,
            () = tokio::time::sleep(RETRY_INTERVAL) => {}
            _ = self.gate().wait_for(PermissionGate::has_leader), if !had_leader => {}
        }
        self.check_member().is_ok()
    }

    async fn read(&self, range: RangeRequest, linearizable: bool) -> Result<RangeResponse, Status> {
        let answer = self.query(Query::Range(range), linearizable).await;
        let answer = answer.map_err(|status| without_rejection_code(&status))?;
        expect_reply!(Answer::Range(mut range) = answer);
        self.load_range(&mut range).await?;
        Ok(range)
    }

    async fn wait_for_event(&self, request: WatchRequest) -> Result<(), Status> {
        let mut watch = self.watch_after_read(request);
        loop {
            let response = tokio::select! {
                response = watch.next() => response.ok(),
                () = self.0.stopping.cancelled() => None,
                status = self.stalled() => return Err(status),
            };
            let response = response.ok_or_else(|| errors::stopped(errors::Certainty::Unknown))?;
            if response.events_size_bytes() > 0 || response.canceled {
                return Ok(());
            }
        }
    }
}

impl Service {
    /// Creates a watcher that starts directly after the revision of a read on this server.
    pub(super) fn watch_after_read(&self, request: WatchRequest) -> WatchStream {
        let watch = self.0.driver.watch();
        let revision = request.start_revision - 1;
        watch.create(request, revision);
        watch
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

/// Marks the key of `Unlock`, `Resign` or `Proclaim` as changed, if the transaction has changed it.
fn audit_change(done: &TxnResponse) {
    let operation = match done.responses.first() {
        Some(ResponseOp::Put(_)) => Operation::Put,
        Some(ResponseOp::DeleteRange(delete)) if delete.deleted > 0 => Operation::Delete,
        _ => return,
    };
    audit::note(|record| {
        for access in &mut record.keys {
            access.is_changed |= access.operation == operation;
        }
    });
}

/// The TTL of the lease for a session that supplies none, as in etcd.
const LEASE_TTL_S: i64 = 60;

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
