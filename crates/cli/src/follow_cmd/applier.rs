//! Changes on their way to the new cluster: many at a time, and made one after the other.
//!
//! Invariants:
//! - a change is made only after the one before it: its transaction asks for that, unless that is known;
//! - a change is made once, since the client has a session, and never after that was closed;
//! - each gets the revision that it has in etcd, or following ends.

use std::collections::VecDeque;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use kvraft_client::{
    Client, Error,
    proto::etcdserverpb::{RangeRequest, TxnRequest, TxnResponse},
};

use super::{changes::Change, leases::Leases, ranges::with_ranges};

/// On their way at once. More would not be faster, since they overtake each other in the servers.
const COUNT_MAX: usize = 32;
/// Bytes on their way at once; one more transaction may come on top.
const SIZE_BYTES_MAX: usize = 8 << 20;

/// What a transaction has brought.
pub(super) type Answer = Result<TxnResponse, Error>;

pub(super) struct Applier {
    new: Client,
    leases: Leases,
    /// The last revision that the new cluster has.
    applied: i64,
    /// On their way, in order.
    sent: VecDeque<Change>,
    /// The answer to each of them.
    answers: FuturesOrdered<BoxFuture<'static, Answer>>,
    /// Those that follow. Invariant: there are none if nothing is on its way.
    waiting: VecDeque<Change>,
    /// What all of them take.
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

    /// Whether nothing is on its way.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
    }

    /// The next answer; `None` if nothing is on its way. To be given to [`Self::take`].
    pub(super) async fn answer(&mut self) -> Option<Answer> {
        self.answers.next().await
    }

    /// Makes the change that follows those before.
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

    /// Sends what can be sent now.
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

    /// Takes the next answer.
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

    /// One has overtaken the one before it. So it was not made, and nothing after it.
    async fn send_again(&mut self) -> Result<()> {
        while let Some(answer) = self.answers.next().await {
            ensure!(!answer?.succeeded, "the new cluster has left out a change. {NEW_SNAPSHOT}");
        }
        self.sent.append(&mut self.waiting);
        self.waiting = std::mem::take(&mut self.sent);
        self.send().await
    }

    /// Waits until nothing is on its way.
    pub(super) async fn settle(&mut self) -> Result<()> {
        while let Some(answer) = self.answer().await {
            self.take(answer).await?;
        }
        Ok(())
    }

    /// The request for a change, which may be too large as it is. Nothing may be on its way.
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

    /// Makes the leases those of etcd. Nothing may be on its way, or this could end a lease too early.
    pub(super) async fn tend_leases(&mut self) -> Result<()> {
        self.leases.tend().await
    }
}

/// What to do when the new cluster is no copy any more.
pub(super) const NEW_SNAPSHOT: &str = "Import a new snapshot into empty directories, and run `kvraft \
                                       follow` before you start the servers.";
