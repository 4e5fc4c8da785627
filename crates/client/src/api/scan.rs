//! Ranges of any size, read a page at a time.

use bytes::Bytes;
use futures::{Stream, stream};
use kvraft_proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};
use kvraft_session::Kind;
use tonic::{Code, Request, Response, Status, transport::Channel};

use crate::{
    connection::client::{Client, kv},
    error::Error,
};

/// The record limit of the first page, and of the page after a failure. Small enough even for
/// values of the maximum size.
const RECORD_COUNT_MIN: i64 = 64;

/// The record limit of a streamed page. Large, because every page makes the server count all
/// remaining keys.
const STREAM_RECORD_COUNT_MAX: i64 = 10_000;

/// The record limit of a page that is not streamed. Lower, because the server sends the whole page
/// in one response, however large the records are.
const UNARY_RECORD_COUNT_MAX: i64 = 1_000;

/// The size limit of a single response. If it is exceeded, the scan requests fewer records.
const UNARY_SIZE_BYTES_MAX: usize = 64 << 20;

/// The initial target size of a page.
const PAGE_SIZE_BYTES: usize = 4 << 20;

impl Client {
    /// Streams the keys from `key` up to but excluding `range_end`, in order, all at the revision
    /// of the first page. Pages are fetched on demand, so the range may be larger than memory.
    /// `range_end` works as in etcd; see [`prefix_end`](crate::prefix_end). An empty `key` starts
    /// at the first key.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), kvraft_client::Error> {
    /// use futures::TryStreamExt as _;
    ///
    /// let mut users = std::pin::pin!(client.scan("user/", kvraft_client::prefix_end(b"user/")));
    /// while let Some(record) = users.try_next().await? {
    ///     println!("{:?}", record.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The stream ends at the first [`Error`], for example if its revision is compacted during the
    /// scan.
    pub fn scan(
        &self,
        key: impl Into<Bytes>,
        range_end: impl Into<Bytes>,
    ) -> impl Stream<Item = Result<KeyValue, Error>> + Send + 'static {
        let mut key = key.into();
        let range_end = range_end.into();
        if key.is_empty() && !range_end.is_empty() {
            // Servers reject an empty key, so use the smallest valid one.
            key = Bytes::from_static(b"\0");
        }
        let request =
            RangeRequest { key, range_end, limit: RECORD_COUNT_MIN, ..RangeRequest::default() };
        let client = self.clone();
        let cursor = Cursor { client, request, page_size_bytes: PAGE_SIZE_BYTES, can_stream: true };
        let pages = stream::try_unfold(Some(cursor), |cursor| async {
            let Some(cursor) = cursor else { return Ok(None) };
            let (page, cursor) = cursor.read().await?;
            Ok(Some((stream::iter(page.into_iter().map(Ok)), cursor)))
        });
        futures::TryStreamExt::try_flatten(pages)
    }

    /// As [`Client::range`], but fails instead of receiving a response above `size_bytes_max`.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn range_within(
        &self,
        request: RangeRequest,
        size_bytes_max: usize,
    ) -> Result<RangeResponse, Error> {
        let rpc = |channel, request| async move {
            kv(channel).max_decoding_message_size(size_bytes_max).range(request).await
        };
        self.call(Kind::Repeatable, request, rpc).await
    }
}

/// The unread remainder of a range.
struct Cursor {
    client: Client,
    request: RangeRequest,
    page_size_bytes: usize,
    /// Whether the servers are assumed to support streamed ranges.
    can_stream: bool,
}

impl Cursor {
    /// Returns the next page, and a cursor for the remaining pages if there are any.
    async fn read(mut self) -> Result<(Vec<KeyValue>, Option<Self>), Error> {
        let page = self.read_page().await?;
        let last = match page.kvs.last() {
            Some(last) if page.more => last,
            _ => return Ok((page.kvs, None)),
        };
        // The smallest key after the last one.
        self.request.key = [last.key.as_ref(), b"\0"].concat().into();
        if self.request.revision == 0 {
            // Pin the scan to the first page's revision. The headers of later pages report the
            // store's current revision, not the requested one.
            self.request.revision = page.header.map_or(0, |header| header.revision);
        }

        // Size the next page on the assumption that its records are as large as these.
        let fitting = page.kvs.len() * self.page_size_bytes / records_size(&page.kvs);
        let fitting = i64::try_from(fitting).unwrap_or(i64::MAX);
        self.request.limit = fitting.clamp(RECORD_COUNT_MIN, self.record_count_max());
        Ok((page.kvs, Some(self)))
    }

    fn record_count_max(&self) -> i64 {
        if self.can_stream { STREAM_RECORD_COUNT_MAX } else { UNARY_RECORD_COUNT_MAX }
    }

    /// Reads the next page, and falls back to the smallest page size if a larger one fails.
    async fn read_page(&mut self) -> Result<RangeResponse, Error> {
        while self.request.limit > RECORD_COUNT_MIN {
            match self.read_large_page().await {
                // etcd before 3.7 has no streamed ranges.
                Err(Error::Refused { code: Code::Unimplemented, .. }) if self.can_stream => {
                    self.can_stream = false;
                    self.request.limit = self.request.limit.min(self.record_count_max());
                }
                // The connection may be too slow for this page size, or the records may have become
                // larger.
                Err(_) => {
                    self.page_size_bytes /= 4;
                    self.request.limit = RECORD_COUNT_MIN;
                }
                page => return page,
            }
        }
        self.client.range(self.request.clone()).await
    }

    async fn read_large_page(&self) -> Result<RangeResponse, Error> {
        let request = self.request.clone();
        if !self.can_stream {
            return self.client.range_within(request, UNARY_SIZE_BYTES_MAX).await;
        }
        let size_bytes_max = 2 * self.page_size_bytes;
        let rpc = |channel, request| read_streamed(channel, request, size_bytes_max);
        self.client.call(Kind::Repeatable, request, rpc).await
    }
}

/// Reads a streamed page. Stops early if the records are larger than expected, so that the page
/// stays near its target size.
async fn read_streamed(
    channel: Channel,
    request: Request<RangeRequest>,
    size_bytes_max: usize,
) -> Result<Response<RangeResponse>, Status> {
    let mut parts = kv(channel).range_stream(request).await?.into_inner();
    let mut page = RangeResponse { more: true, ..RangeResponse::default() };
    let mut size = 0;
    loop {
        let part = parts.message().await?.and_then(|part| part.range_response);
        let part = part.ok_or_else(|| Status::unavailable("the stream ended early"))?;
        size += records_size(&part.kvs);
        page.kvs.extend(part.kvs);
        // Only the last part has a header.
        if part.header.is_some() {
            page.more = part.more;
            break;
        }
        if size >= size_bytes_max {
            break;
        }
    }
    Ok(Response::new(page))
}

/// The size of the records, including an estimated overhead for each.
fn records_size(records: &[KeyValue]) -> usize {
    records.iter().map(|record| record.key.len() + record.value.len() + 32).sum()
}
