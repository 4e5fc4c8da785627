//! Reads a key range at one revision, a page at a time.

mod window;

use std::{collections::VecDeque, fmt::Debug};

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use kvraft_client::{
    Client, Code, Error,
    proto::{
        etcdserverpb::{RangeRequest, RangeResponse},
        mvccpb::KeyValue,
    },
};

use self::window::Window;

/// The target size of a page. etcd's API limits only the number of keys, so each limit is estimated
/// from the previous page.
pub const PAGE_SIZE_BYTES: usize = 4 << 20;

/// A larger response is dropped unread, and requested again with [`KEY_COUNT_MIN`] keys.
const RESPONSE_SIZE_BYTES_MAX: usize = 4 * PAGE_SIZE_BYTES;

const KEY_COUNT_MIN: i64 = 4;
const KEY_COUNT_MAX: i64 = 1_000;

/// The keys of one revision, kept outside the cluster. `key` and `range_end` work as in etcd.
pub trait SavedState: Debug + Sync {
    /// The revision of the state.
    fn revision(&self) -> i64;

    /// The number of keys in a range.
    fn count(&self, key: &[u8], range_end: &[u8]) -> Result<u64>;

    /// Returns the first records of a range, about 4 MiB at most, and whether more may follow.
    fn page(&self, key: &[u8], range_end: &[u8]) -> Result<(Vec<KeyValue>, bool)>;
}

#[derive(Clone, Copy)]
enum Origin<'a> {
    /// A cluster, and the advice to give if it compacts the revision during the read.
    Cluster(&'a Client, &'static str),
    Saved(&'a dyn SavedState),
}

/// A cursor over the keys of one state, in key order.
pub struct Pages<'a> {
    origin: Origin<'a>,
    /// The whole range.
    range: RangeRequest,
    window: Window,
    /// The key limit of the next page.
    limit: i64,
    has_more: bool,
    page: VecDeque<KeyValue>,
}

impl<'a> Pages<'a> {
    /// Reads `range`, which must name a revision. `remedy` is the advice in the error if that
    /// revision is compacted.
    #[must_use]
    pub fn of_cluster(client: &'a Client, range: RangeRequest, remedy: &'static str) -> Self {
        Self::new(Origin::Cluster(client, remedy), range)
    }

    pub(crate) fn of_saved(state: &'a dyn SavedState, range: RangeRequest) -> Self {
        Self::new(Origin::Saved(state), range)
    }

    fn new(origin: Origin<'a>, range: RangeRequest) -> Self {
        let window = Window::new(range.key.clone(), range.range_end.clone());
        Self { origin, range, window, limit: KEY_COUNT_MIN, has_more: true, page: VecDeque::new() }
    }

    /// Counts the keys of the whole range.
    pub(crate) async fn count(&self) -> Result<u64> {
        match self.origin {
            Origin::Cluster(client, remedy) => {
                let request = RangeRequest { count_only: true, ..self.range.clone() };
                let counted = client.range(request).await;
                Ok(counted.map_err(|error| self.explain(error, remedy))?.count.unsigned_abs())
            }
            Origin::Saved(state) => state.count(&self.range.key, &self.range.range_end),
        }
    }

    /// Returns the next record, or `None` at the end of the range.
    pub async fn next(&mut self) -> Result<Option<KeyValue>> {
        self.peek().await?;
        Ok(self.pop())
    }

    /// Returns the next key, or `None` at the end of the range.
    pub(crate) async fn peek(&mut self) -> Result<Option<&Bytes>> {
        while self.page.is_empty() && self.has_more {
            let RangeResponse { kvs, more, count, .. } = match self.origin {
                Origin::Cluster(client, remedy) => {
                    self.read_cluster(client).await.map_err(|error| self.explain(error, remedy))?
                }
                Origin::Saved(state) => {
                    // Reading a saved state never waits, so yield to let the caller cancel.
                    tokio::task::yield_now().await;
                    let (key, range_end) = self.window.bounds();
                    let (kvs, more) = state.page(&key, &range_end)?;
                    RangeResponse { kvs, more, ..RangeResponse::default() }
                }
            };
            // A single key has no successor in its range.
            if more && !self.range.range_end.is_empty() {
                let last = kvs.last().context("received an empty page before the range's end")?;
                self.window.advance(&last.key, count);
                self.limit = next_limit(&kvs);
            } else {
                self.has_more = self.window.widen();
            }
            self.page = kvs.into();
        }
        Ok(self.page.front().map(|record| &record.key))
    }

    /// Takes the record whose key [`Self::peek`] has returned.
    pub(crate) fn pop(&mut self) -> Option<KeyValue> {
        self.page.pop_front()
    }

    async fn read_cluster(&self, client: &Client) -> Result<RangeResponse, Error> {
        let (key, range_end) = self.window.bounds();
        let request = RangeRequest { key, range_end, limit: self.limit, ..self.range.clone() };
        // This fails if the values have become too large for one response, or for the timeout.
        if self.limit > KEY_COUNT_MIN
            && let Ok(page) = client.range_within(request.clone(), RESPONSE_SIZE_BYTES_MAX).await
        {
            return Ok(page);
        }
        client.range(RangeRequest { limit: KEY_COUNT_MIN, ..request }).await
    }

    /// Adds `remedy` to the error of a read at a compacted revision.
    fn explain(&self, error: Error, remedy: &str) -> anyhow::Error {
        match is_compacted(&error) {
            true => anyhow!("revision {} has been compacted: {remedy}", self.range.revision),
            false => error.into(),
        }
    }
}

/// Whether a read failed because its revision has been compacted.
pub(crate) fn is_compacted(error: &Error) -> bool {
    let Error::Refused { code: Code::OutOfRange, message } = error else { return false };
    message.contains("compacted")
}

/// Returns the key limit for the page after `page`, which is not empty.
fn next_limit(page: &[KeyValue]) -> i64 {
    let size_bytes: usize = page.iter().map(|it| it.key.len() + it.value.len()).sum();
    let fitting = page.len() * PAGE_SIZE_BYTES / size_bytes.max(1);
    let limit = i64::try_from(fitting.min(2 * page.len())).unwrap_or(KEY_COUNT_MAX);
    limit.clamp(KEY_COUNT_MIN, KEY_COUNT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_limit_grows_gradually_and_shrinks_at_once() {
        let after = |count, size_bytes: usize| {
            let record = KeyValue { value: vec![0; size_bytes].into(), ..KeyValue::default() };
            next_limit(&vec![record; count])
        };
        assert_eq!(after(4, 10), 8);
        assert_eq!(after(1_000, 10), KEY_COUNT_MAX);
        assert_eq!(after(1_000, 64 << 10), 64);
        assert_eq!(after(1_000, 2 << 20), KEY_COUNT_MIN);
    }
}
