//! Pipelined operations, whose results arrive on a channel.
//!
//! A pipeline lets a busy program send more requests while earlier ones are in flight, with
//! backpressure.
//!
//! Invariants:
//! - operations are numbered consecutively from 1, and keep their number across retries;
//! - `in-flight operations + unread results <= capacity`; starting another operation waits;
//! - every started operation yields exactly one result, unless the pipeline is dropped;
//! - operations on the same key take effect in the order in which they were started. A range
//!   operation is ordered with respect to all other operations.
//!
//! Limitation: operations on different keys are unordered. To order them, wait for the first
//! result.

mod order;

use std::{
    num::NonZeroUsize,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::Stream;
use kvraft_base::OpId;
use kvraft_proto::{
    etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, TxnRequest,
        TxnResponse,
    },
    mvccpb::KeyValue,
};
use kvraft_session::Kind;
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::JoinSet};

use self::order::{Sequencer, keys_of};
use crate::{
    api::kv::is_read_only,
    connection::{
        call::rpc,
        client::{Client, kv},
    },
    error::Error,
};

/// Starts operations of one client; see [`Client::pipeline`]. Dropping it cancels in-flight
/// operations, whereas [`Pipeline::stop`] waits for them.
#[derive(Debug)]
pub struct Pipeline {
    client: Client,
    results: mpsc::Sender<Completed>,
    running: Mutex<Running>,
}

#[derive(Debug)]
struct Running {
    last: OpId,
    sequencer: Sequencer,
    tasks: JoinSet<()>,
}

/// The results of a [`Pipeline`], in completion order. Implements [`Stream`], and ends when the
/// pipeline has stopped.
#[derive(Debug)]
pub struct Results(mpsc::Receiver<Completed>);

/// A completed operation.
#[derive(Clone, Debug)]
pub struct Completed {
    /// The id that the [`Pipeline`] returned when the operation started.
    pub op: OpId,
    /// The operation's result.
    pub result: Result<Outcome, Error>,
}

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Outcome {
    /// The response to a put.
    Put(PutResponse),
    /// The record of the key; `None` if there is no such key.
    Get(Option<KeyValue>),
    /// The response to a delete.
    Delete(DeleteRangeResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
}

/// The result receiver was dropped, so no more operations can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the pipeline's result receiver was dropped")]
pub struct Closed;

impl Client {
    /// Creates a pipeline, which starts up to `capacity` operations without waiting for their
    /// results. Operations on the same key run sequentially, in the order in which they were
    /// started. An operation on a range waits for all earlier ones. With exactly-once enabled, this
    /// call opens the session.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::num::NonZeroUsize;
    ///
    /// use kvraft_client::Outcome;
    ///
    /// let (pipeline, mut results) = client.pipeline(NonZeroUsize::new(8).unwrap()).await?;
    /// let put = pipeline.put("color", "blue").await?;
    /// let get = pipeline.get("no such key").await?;
    /// for _ in [put, get] {
    ///     let completed = results.recv().await.expect("two were started");
    ///     match completed.result? {
    ///         Outcome::Put(_) => assert_eq!(completed.op, put),
    ///         Outcome::Get(found) => assert_eq!(found, None),
    ///         other => unreachable!("not started: {other:?}"),
    ///     }
    /// }
    /// pipeline.stop().await;
    /// assert!(results.recv().await.is_none());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails if the session cannot be opened; see [`Error`].
    pub async fn pipeline(&self, capacity: NonZeroUsize) -> Result<(Pipeline, Results), Error> {
        self.open_session(self.inner.now()).await?;
        let capacity = capacity.get().min(tokio::sync::Semaphore::MAX_PERMITS);
        let (results, receiver) = mpsc::channel(capacity);
        let running =
            Running { last: OpId::ZERO, sequencer: Sequencer::default(), tasks: JoinSet::new() };
        let running = Mutex::new(running);
        Ok((Pipeline { client: self.clone(), results, running }, Results(receiver)))
    }
}

impl Pipeline {
    /// Waits for capacity, then starts a put.
    ///
    /// # Errors
    /// Like all pipeline operations, fails if the result receiver was dropped.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<OpId, Closed> {
        let key = key.into();
        let value = value.into();
        self.put_with(PutRequest { key, value, ..PutRequest::default() }).await
    }

    /// Waits for capacity, then starts a put with all options.
    ///
    /// # Errors
    /// [`Closed`].
    pub async fn put_with(&self, request: PutRequest) -> Result<OpId, Closed> {
        let key = request.key.clone();
        self.start(Some(vec![key]), |client| {
            let pending = client.begin_put(&request, true);
            async move { client.finish_put(pending, request).await.map(Outcome::Put) }
        })
        .await
    }

    /// Waits for capacity, then starts a linearizable read of one key.
    ///
    /// # Errors
    /// [`Closed`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<OpId, Closed> {
        let key = key.into();
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        self.start(Some(vec![key]), |client| {
            let pending = client.begin_range(&request, true);
            async move {
                let mut response = client.finish_range(pending, request).await?;
                Ok(Outcome::Get(response.kvs.pop()))
            }
        })
        .await
    }

    /// Waits for capacity, then starts to delete a range of keys.
    ///
    /// # Errors
    /// [`Closed`].
    pub async fn delete_range(&self, request: DeleteRangeRequest) -> Result<OpId, Closed> {
        let key = request.range_end.is_empty().then(|| vec![request.key.clone()]);
        self.start(key, |client| {
            let pending = client.begin(Kind::Mutation, true);
            async move { pending.run(request, rpc!(kv, delete_range)).await.map(Outcome::Delete) }
        })
        .await
    }

    /// Waits for capacity, then starts a transaction.
    ///
    /// # Errors
    /// [`Closed`].
    pub async fn txn(&self, request: TxnRequest) -> Result<OpId, Closed> {
        self.start(keys_of(&request), |client| {
            let kind = if is_read_only(&request) { Kind::Repeatable } else { Kind::Mutation };
            let pending = client.begin(kind, true);
            async move { pending.run(request, rpc!(kv, txn)).await.map(Outcome::Txn) }
        })
        .await
    }

    /// Waits for all in-flight operations. Unread results remain available afterwards.
    pub async fn stop(self) {
        let running = self.running.into_inner();
        drop(self.results);
        running.tasks.join_all().await;
    }

    /// Starts an operation. `begin` numbers it immediately, and returns a future that runs after
    /// all earlier conflicting operations. `keys` is `None` for a range.
    async fn start<F>(
        &self,
        keys: Option<Vec<Bytes>>,
        begin: impl FnOnce(Client) -> F,
    ) -> Result<OpId, Closed>
    where
        F: Future<Output = Result<Outcome, Error>> + Send + 'static,
    {
        // Reserving the result's slot in the channel is what limits the operations in flight.
        let permit = self.results.clone().reserve_owned().await.map_err(|_| Closed)?;
        let mut running = self.running.lock();

        // Free the finished tasks, which the set would otherwise keep.
        while running.tasks.try_join_next().is_some() {}
        running.last = running.last.next();
        let op = running.last;
        // Call `begin` before spawning the task, so that the session assigns sequence numbers in
        // the same order as the pipeline assigns operation ids.
        let execution = begin(self.client.clone());
        let mut turn = running.sequencer.enqueue(keys.as_deref());
        running.tasks.spawn(async move {
            turn.wait().await;
            let result = execution.await;
            permit.send(Completed { op, result });
            // Unblock the next operation only after sending this result.
            drop(turn);
        });
        Ok(op)
    }
}

impl Results {
    /// Returns the next result, or `None` once the pipeline has stopped and all results were read.
    pub async fn recv(&mut self) -> Option<Completed> {
        self.0.recv().await
    }
}

impl Stream for Results {
    type Item = Completed;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Completed>> {
        self.0.poll_recv(context)
    }
}

#[cfg(test)]
mod tests;
