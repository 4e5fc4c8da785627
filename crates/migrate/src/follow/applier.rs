//! Pipelines changes to the new cluster, which applies them in order.
//!
//! Invariants:
//! - a change is applied only after its predecessor: its transaction checks this with a comparison,
//!   unless the predecessor is already acknowledged;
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

use super::{NEW_SNAPSHOT, changes::Change, leases::Leases, ranges::merge_deletions};

/// Maximum changes in flight. A higher limit would not be faster, because changes would arrive out
/// of order and have to be resent.
const COUNT_MAX: usize = 32;
/// Limit on bytes in flight. One transaction may exceed it.
const SIZE_BYTES_MAX: usize = 8 << 20;

/// The result of a transaction.
pub(super) type Response = Result<TxnResponse, Error>;

pub(super) struct Applier {
    target: Client,
    /// The new cluster's leases. Synchronize them only while no change is in flight, or a lease
    /// that a change needs could be revoked.
    pub(super) leases: Leases,
    /// The last revision applied by the new cluster.
    applied: i64,
    /// Changes in flight, in order.
    sent: VecDeque<Change>,
    /// The pending response to each change in `sent`.
    responses: FuturesOrdered<BoxFuture<'static, Response>>,
    /// Changes not yet sent. Invariant: empty if `sent` is empty.
    waiting: VecDeque<Change>,
    /// Total size of `sent` and `waiting`.
    size_bytes: usize,
}

impl Applier {
    pub(super) fn new(target: Client, leases: Leases, applied: i64) -> Self {
        let sent = VecDeque::new();
        let waiting = VecDeque::new();
        Self {
            target,
            leases,
            applied,
            sent,
            responses: FuturesOrdered::new(),
            waiting,
            size_bytes: 0,
        }
    }

    pub(super) fn applied(&self) -> i64 {
        self.applied
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.sent.len() + self.waiting.len() < COUNT_MAX && self.size_bytes < SIZE_BYTES_MAX
    }

    /// Whether no change is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
    }

    /// Waits for the next response, to be passed to [`Self::on_response`]. Returns `None` if idle.
    pub(super) async fn next_response(&mut self) -> Option<Response> {
        self.responses.next().await
    }

    /// Queues the change with the next revision.
    pub(super) async fn add(&mut self, change: Change) -> Result<()> {
        let last = self.waiting.back().or_else(|| self.sent.back());
        let next = last.map_or(self.applied, |last| last.revision) + 1;
        ensure!(
            change.revision == next,
            "expected revision {next} from etcd, but received revision {}",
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
                None => self.build_request(change).await?,
                Some(last) => {
                    let guard = last.guard(self.sent.iter().rev().skip(1));
                    let Some(request) = guard.and_then(|guard| change.transaction(Some(guard)))
                    else {
                        break;
                    };
                    request
                }
            };
            let target = self.target.clone();
            self.responses.push_back(async move { target.txn(request).await }.boxed());
            self.sent.extend(self.waiting.pop_front());
        }
        Ok(())
    }

    pub(super) async fn on_response(&mut self, response: Response) -> Result<()> {
        let change = self.sent.front().context("received a response with no change in flight")?;
        let rejected = || {
            let revision = change.revision;
            let size_bytes = change.size_bytes();
            let advice = match size_bytes > kvraft_base::limits::REQUEST_SIZE_BYTES_MAX {
                true => format!(" of about {size_bytes} bytes; check its max-request-bytes"),
                false => String::new(),
            };
            format!("the new cluster rejected revision {revision}{advice}")
        };
        let response = response.with_context(rejected)?;
        if !response.succeeded {
            return self.resend().await;
        }
        let revision = response.header.map_or(0, |header| header.revision);
        if revision != change.revision {
            bail!(
                "etcd's revision {} became revision {revision} in the new cluster: another \
                 client has written to it, or a lease has expired there. {NEW_SNAPSHOT}",
                change.revision
            );
        }
        self.applied = revision;
        self.size_bytes -= change.size_bytes();
        self.sent.pop_front();
        self.send().await
    }

    /// Resends all changes in flight. Called when a change arrived before its predecessor and
    /// failed its comparison, so that neither it nor any later change was applied.
    async fn resend(&mut self) -> Result<()> {
        while let Some(response) = self.responses.next().await {
            ensure!(!response?.succeeded, "the new cluster has skipped a change. {NEW_SNAPSHOT}");
        }
        self.sent.append(&mut self.waiting);
        self.waiting = std::mem::take(&mut self.sent);
        self.send().await
    }

    /// Waits until no change is in flight.
    pub(super) async fn drain(&mut self) -> Result<()> {
        while let Some(response) = self.next_response().await {
            self.on_response(response).await?;
        }
        Ok(())
    }

    /// Builds the request for a change, merging deletions into ranges if it is too large. No change
    /// may be in flight.
    async fn build_request(&self, change: &Change) -> Result<TxnRequest> {
        if let Some(request) = change.transaction(None) {
            return Ok(request);
        }
        let operations =
            merge_deletions(&change.operations, async |key, end| self.count(key, end).await);
        let operations = operations.await?;
        let smaller = Change { operations, revision: change.revision, checksum: change.checksum };
        // Send the request even if it is still too large: the new cluster may have a higher limit.
        Ok(smaller.request(None))
    }

    async fn count(&self, key: &Bytes, range_end: &Bytes) -> Result<usize> {
        let key = key.clone();
        let range_end = range_end.clone();
        let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        Ok(usize::try_from(self.target.range(request).await?.count)?)
    }
}
