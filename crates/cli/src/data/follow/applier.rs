//! Pipelines changes to the new cluster, which applies them in order.
//!
//! Invariants:
//! - a change is applied only after its predecessor: its transaction checks this, unless it is
//!   already known;
//! - the client's session ensures that a change is applied once, and never after the session is
//!   closed;
//! - each change gets the same revision as in etcd, or the command fails.

use std::collections::VecDeque;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use kvraft_client::{
    Client, Error,
    proto::etcdserverpb::{RangeRequest, TxnRequest, TxnResponse},
};

use super::{changes::Change, leases::Leases, ranges::with_ranges};

/// Maximum changes in flight. More would not be faster, because the servers would reorder them.
const COUNT_MAX: usize = 32;
/// Limit on bytes in flight. One transaction may exceed it.
const SIZE_BYTES_MAX: usize = 8 << 20;

/// The result of a transaction.
pub(super) type Answer = Result<TxnResponse, Error>;

pub(super) struct Applier {
    new: Client,
    leases: Leases,
    /// The last revision applied by the new cluster.
    applied: i64,
    /// Changes in flight, in order.
    sent: VecDeque<Change>,
    /// The pending response to each change in `sent`.
    answers: FuturesOrdered<BoxFuture<'static, Answer>>,
    /// Changes not yet sent. Invariant: empty if `sent` is empty.
    waiting: VecDeque<Change>,
    /// Total size of `sent` and `waiting`.
    size_bytes: usize,
}

impl Applier {
    pub(super) fn new(new: Client, leases: Leases, applied: i64) -> Self {
        let (sent, waiting) = (VecDeque::new(), VecDeque::new());
        Self { new, leases, applied, sent, answers: FuturesOrdered::new(), waiting, size_bytes: 0 }
    }

    pub(super) fn applied(&self) -> i64 {
        self.applied
    }

    pub(super) fn has_room(&self) -> bool {
        self.sent.len() + self.waiting.len() < COUNT_MAX && self.size_bytes < SIZE_BYTES_MAX
    }

    /// Whether no change is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
    }

    /// Waits for the next response, to be passed to [`Self::take`]. Returns `None` if idle.
    pub(super) async fn answer(&mut self) -> Option<Answer> {
        self.answers.next().await
    }

    /// Queues the change with the next revision.
    pub(super) async fn add(&mut self, change: Change) -> Result<()> {
        let last = self.waiting.back().or_else(|| self.sent.back());
        let next = last.map_or(self.applied, |last| last.revision) + 1;
        ensure!(
            change.revision == next,
            "etcd gave no changes of revision {next}, but those of {}",
            change.revision
        );
        self.leases.grant_for(&change).await?;
        self.size_bytes += change.size_bytes();
        self.waiting.push_back(change);
        self.send().await
    }

    /// Sends as many waiting changes as possible.
    async fn send(&mut self) -> Result<()> {
        while let Some(change) = self.waiting.front() {
            let request = match self.sent.iter().next_back() {
                None => self.fit(change).await?,
                Some(last) => {
                    let mark = last.mark(self.sent.iter().rev().skip(1));
                    let Some(request) = mark.and_then(|mark| change.transaction(Some(mark))) else {
                        break;
                    };
                    request
                }
            };
            let new = self.new.clone();
            self.answers.push_back(async move { new.txn(request).await }.boxed());
            self.sent.extend(self.waiting.pop_front());
        }
        Ok(())
    }

    /// Handles the next response.
    pub(super) async fn take(&mut self, answer: Answer) -> Result<()> {
        let change = self.sent.front().context("an answer belongs to a change")?;
        let refused = || {
            let (revision, size_bytes) = (change.revision, change.size_bytes());
            let advice = match size_bytes > kvraft_base::limits::REQUEST_SIZE_BYTES_MAX {
                true => format!(" of about {size_bytes} bytes; check its --max-request-bytes"),
                false => String::new(),
            };
            format!("the new cluster does not take revision {revision}{advice}")
        };
        let answer = answer.with_context(refused)?;
        if !answer.succeeded {
            return self.send_again().await;
        }
        let revision = answer.header.map_or(0, |header| header.revision);
        if revision != change.revision {
            bail!(
                "revision {} of etcd became {revision} in the new cluster: somebody else has written \
                 to it, or a lease has ended there. {NEW_SNAPSHOT}",
                change.revision
            );
        }
        self.applied = revision;
        self.size_bytes -= change.size_bytes();
        self.sent.pop_front();
        self.send().await
    }

    /// Resends all changes in flight. One overtook its predecessor, so neither it nor any later one
    /// was applied.
    async fn send_again(&mut self) -> Result<()> {
        while let Some(answer) = self.answers.next().await {
            ensure!(!answer?.succeeded, "the new cluster has left out a change. {NEW_SNAPSHOT}");
        }
        self.sent.append(&mut self.waiting);
        self.waiting = std::mem::take(&mut self.sent);
        self.send().await
    }

    /// Waits until no change is in flight.
    pub(super) async fn settle(&mut self) -> Result<()> {
        while let Some(answer) = self.answer().await {
            self.take(answer).await?;
        }
        Ok(())
    }

    /// Builds the request for a change, merging deletions into ranges if it is too large. No change
    /// may be in flight.
    async fn fit(&self, change: &Change) -> Result<TxnRequest> {
        if let Some(request) = change.transaction(None) {
            return Ok(request);
        }
        let operations =
            with_ranges(&change.operations, async |key, end| self.count(key, end).await);
        let operations = operations.await?;
        let smaller = Change { operations, revision: change.revision, checksum: change.checksum };
        // The new cluster's request limit may have been raised, so the cluster decides.
        Ok(smaller.request(None))
    }

    async fn count(&self, key: &Bytes, range_end: &Bytes) -> Result<usize> {
        let (key, range_end) = (key.clone(), range_end.clone());
        let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        Ok(usize::try_from(self.new.range(request).await?.count)?)
    }

    /// Synchronizes leases with etcd. No change may be in flight, or a lease could be revoked too
    /// early.
    pub(super) async fn tend_leases(&mut self) -> Result<()> {
        self.leases.tend().await
    }
}

/// Advice for when the new cluster has diverged from etcd.
pub(super) const NEW_SNAPSHOT: &str = "Import a new snapshot into empty directories, and run `kvraft \
                                       follow` before you start the servers.";
