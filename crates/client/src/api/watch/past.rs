//! Reads a finite part of the history through a watch.
//!
//! A watch has no end revision. The history is complete once a later event arrives, or once the
//! server reports progress up to the last revision.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use futures::{Stream, TryStreamExt as _, stream};
use kvraft_proto::{
    etcdserverpb::{WatchCreateRequest, WatchResponse, watch_create_request::FilterType},
    mvccpb::KeyValue,
};
use kvraft_session::Kind;
use tokio::time::timeout;

use super::{OpenStream, cancel_error, changed_at, create, revision};
use crate::{
    connection::{client::Client, transport::describe},
    error::Error,
};

/// The idle time before each progress request.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(150);

/// The number of consecutive progress responses that end the history. etcd before 3.4.25 and 3.5.8
/// responds even while it is still reading the history, which it does every 100 ms.
const PROGRESS_COUNT: u32 = 3;

/// The time limit for each response. A server is silent while it skips the changes of other keys.
const SILENCE_MAX: Duration = Duration::from_secs(300);

impl Client {
    /// Streams the puts of these revisions in order, for the keys from `key` up to but excluding
    /// `range_end`. Unlike a watch, it ends, and never holds a whole revision in memory. The last
    /// revision must exist.
    ///
    /// etcd before 3.4.25 and 3.5.8 can report the end too early. If `known_put` is the revision of
    /// one of the puts, the stream does not end before it. Otherwise pass 0.
    ///
    /// # Errors
    /// The stream ends at the first [`Error`], also if its server fails.
    pub fn past_puts(
        &self,
        key: Bytes,
        range_end: Bytes,
        revisions: RangeInclusive<i64>,
        known_put: i64,
    ) -> impl Stream<Item = Result<KeyValue, Error>> + Send + '_ {
        self.past_changes((key, range_end), revisions, Some(FilterType::Nodelete), known_put)
    }

    /// As [`Self::past_puts`], but streams the deletions. Each has only its key and `mod_revision`.
    /// Unless `known_put` is 0, the puts cross the network too.
    ///
    /// # Errors
    /// The stream ends at the first [`Error`], also if its server fails.
    pub fn past_deletions(
        &self,
        key: Bytes,
        range_end: Bytes,
        revisions: RangeInclusive<i64>,
        known_put: i64,
    ) -> impl Stream<Item = Result<KeyValue, Error>> + Send + '_ {
        let filter = (known_put == 0).then_some(FilterType::Noput);
        let changes = self.past_changes((key, range_end), revisions, filter, known_put);

        // Only the pair of a deletion has version 0.
        changes.try_filter(|record| std::future::ready(record.version == 0))
    }

    fn past_changes(
        &self,
        (key, range_end): (Bytes, Bytes),
        revisions: RangeInclusive<i64>,
        filter: Option<FilterType>,
        known_put: i64,
    ) -> impl Stream<Item = Result<KeyValue, Error>> + Send + '_ {
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: *revisions.start(),
            filters: filter.into_iter().map(i32::from).collect(),
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let last = *revisions.end();
        let awaited = revisions.contains(&known_put).then_some(known_put);
        let open = async move {
            let (stream, created) = self.call(Kind::Repeatable, request, create).await?;
            if let Some(error) = cancel_error(&created) {
                return Err(error);
            }
            let cursor = Cursor { client: self, stream, last, awaited, progress_count: 0 };
            Ok::<_, Error>(stream::try_unfold(cursor, Cursor::next))
        };
        let batches = stream::once(open).try_flatten();
        batches.map_ok(|batch| stream::iter(batch.into_iter().map(Ok))).try_flatten()
    }
}

struct Cursor<'a> {
    client: &'a Client,
    stream: OpenStream,
    last: i64,
    /// The revision of a put that has not arrived yet.
    awaited: Option<i64>,
    /// The number of consecutive progress responses that have covered `last`.
    progress_count: u32,
}

impl Cursor<'_> {
    /// Returns the records of the next response, or `None` once the history is complete.
    async fn next(mut self) -> Result<Option<(Vec<KeyValue>, Self)>, Error> {
        if self.progress_count == PROGRESS_COUNT {
            return Ok(None);
        }
        let response = timeout(SILENCE_MAX, self.receive()).await;
        let response = response.unwrap_or_else(|_| Err("timed out".to_owned()));
        let response = response.map_err(|cause| self.unavailable(cause))?;
        if let Some(error) = cancel_error(&response) {
            return Err(error);
        }
        if response.canceled {
            return Err(self.unavailable("the server cancelled the watch".to_owned()));
        }
        let newest = response.events.last().map(changed_at);
        self.awaited.take_if(|awaited| newest >= Some(*awaited));
        let is_covered = self.awaited.is_none() && revision(&response) >= self.last;
        self.progress_count = match newest {
            // An event after the last revision ends the history at once.
            Some(newest) if newest > self.last => PROGRESS_COUNT,
            None if is_covered => self.progress_count + 1,
            _ => 0,
        };
        let records = response.events.into_iter().filter_map(|event| event.kv);
        Ok(Some((records.filter(|record| record.mod_revision <= self.last).collect(), self)))
    }

    async fn receive(&mut self) -> Result<WatchResponse, String> {
        loop {
            if let Ok(response) = timeout(PROGRESS_INTERVAL, self.stream.responses.message()).await
            {
                let response = response.map_err(|status| describe(&status))?;
                return response.ok_or_else(|| "the stream ended early".to_owned());
            }
            // Repeat the request, because etcd ignores it while the watcher is catching up. If the
            // channel is full, a request is already pending.
            let _ = self.stream.progress_requests.try_send(());
        }
    }

    fn unavailable(&self, cause: String) -> Error {
        let endpoint = self.client.endpoints().find(|(id, _)| *id == self.stream.endpoint);
        Error::Unavailable { endpoint: endpoint.map_or("", |(_, name)| name).to_owned(), cause }
    }
}
