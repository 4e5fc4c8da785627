//! Writes keys in batches of compare-and-swap transactions.
//!
//! A batch that fails is split until the responsible key is alone, so one conflict, ended lease or
//! oversized value affects no other key. Splitting also adapts to a server's lower request limits.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use kvraft_base::{Escaped, limits::TXN_OPS_MAX};
use kvraft_client::{
    Client, Code, Error,
    proto::etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    },
};

use super::{Outcome, Visitor};

/// A third of etcd's default request limit. A larger value is sent alone.
const BATCH_SIZE_BYTES_MAX: usize = 512 << 10;

/// The number of times that a transaction with an unknown outcome is sent.
const ATTEMPT_COUNT_MAX: u32 = 3;

/// A conditional put or deletion.
pub(super) struct Write {
    pub(super) key: Bytes,
    /// The modification revision that the key must have, or 0 if it must not exist.
    pub(super) expected: i64,
    /// The value and the lease, or `None` to delete the key.
    pub(super) put: Option<(Bytes, i64)>,
}

impl Write {
    /// The outcome if the write succeeds.
    pub(super) fn outcome(&self) -> Outcome {
        match (&self.put, self.expected) {
            (None, _) => Outcome::Delete,
            (Some(_), 0) => Outcome::Restore,
            (Some(_), _) => Outcome::Overwrite,
        }
    }

    fn size_bytes(&self) -> usize {
        2 * self.key.len() + self.put.as_ref().map_or(0, |(value, _)| value.len())
    }

    fn compare(&self) -> Compare {
        Compare {
            key: self.key.clone(),
            target: CompareTarget::Mod.into(),
            result: CompareResult::Equal.into(),
            target_union: Some(TargetUnion::ModRevision(self.expected)),
            ..Compare::default()
        }
    }

    fn operation(&self) -> RequestOp {
        let key = self.key.clone();
        let request = match self.put.clone() {
            Some((value, lease)) => {
                Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
            }
            None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        };
        RequestOp { request: Some(request) }
    }
}

/// A buffer of writes for the next transaction.
pub(super) struct Writer<'a> {
    client: &'a Client,
    batch: Vec<Write>,
    size_bytes: usize,
}

impl<'a> Writer<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        Self { client, batch: Vec::new(), size_bytes: 0 }
    }

    pub(super) async fn push(&mut self, write: Write, visit: &mut Visitor<'_>) -> Result<()> {
        let is_full = self.batch.len() == TXN_OPS_MAX;
        if is_full || self.size_bytes + write.size_bytes() > BATCH_SIZE_BYTES_MAX {
            self.flush(visit).await?;
        }
        self.size_bytes += write.size_bytes();
        // Copy the bytes, because a slice would keep its whole page in memory.
        let Write { key, expected, put } = write;
        let put = put.map(|(value, lease)| (Bytes::copy_from_slice(&value), lease));
        self.batch.push(Write { key: Bytes::copy_from_slice(&key), expected, put });
        Ok(())
    }

    pub(super) async fn flush(&mut self, visit: &mut Visitor<'_>) -> Result<()> {
        let batch = std::mem::take(&mut self.batch);
        self.size_bytes = 0;
        let mut parts = vec![&batch[..]];
        while let Some(part) = parts.pop().filter(|part| !part.is_empty()) {
            let failure = commit(self.client, part)
                .await
                .with_context(|| format!("cannot write from key {}", Escaped(&part[0].key)))?;
            match (failure, part) {
                (None, _) => part.iter().try_for_each(|it| visit(&it.key, it.outcome()))?,
                (Some(Outcome::Conflict), [write]) => {
                    // An attempt with an unknown outcome may have made this very change.
                    let found = self.client.get(write.key.clone()).await?;
                    let is_done = found.map(|it| (it.value, it.lease)) == write.put;
                    visit(&write.key, if is_done { write.outcome() } else { Outcome::Conflict })?;
                }
                (Some(outcome), [write]) => visit(&write.key, outcome)?,
                (Some(_), _) => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
            }
        }
        Ok(())
    }
}

/// Sends `writes` as one transaction. Returns the reason if it failed because of some of them.
async fn commit(client: &Client, writes: &[Write]) -> Result<Option<Outcome>, Error> {
    let request = TxnRequest {
        compare: writes.iter().map(Write::compare).collect(),
        success: writes.iter().map(Write::operation).collect(),
        failure: Vec::new(),
    };
    let mut attempt = 1;
    loop {
        match client.txn(request.clone()).await {
            Ok(response) => return Ok((!response.succeeded).then_some(Outcome::Conflict)),
            // The comparisons make a second attempt safe.
            Err(Error::Unknown { .. }) if attempt < ATTEMPT_COUNT_MAX => attempt += 1,
            Err(Error::Refused { code: Code::NotFound, .. }) => {
                return Ok(Some(Outcome::LeaseEnded));
            }
            Err(Error::Refused { message, .. }) if exceeds_limit(&message) => {
                return Ok(Some(Outcome::TooLarge));
            }
            Err(error) => return Err(error),
        }
    }
}

/// Whether an error names a request limit. Their status codes also cover unrelated errors.
fn exceeds_limit(message: &str) -> bool {
    ["request is too large", "larger than max", "too many operations"]
        .iter()
        .any(|it| message.contains(it))
}
