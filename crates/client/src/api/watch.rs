//! Watches, which stream key changes.
//!
//! etcd's raw stream ends when its server fails, and the caller must resume on another server at
//! the right revision. This module does that automatically.
//!
//! Invariants:
//! - events arrive in revision order, exactly once and without gaps, and the events of one revision
//!   arrive together, regardless of server and connection failures;
//! - an open watch ends only if its history was compacted or a server rejects it;
//! - only the last message read is buffered here. A slow reader's backlog stays on the server,
//!   apart from the flow-control window.
//!
//! Limitations: watches do not share a gRPC stream, and callers cannot request progress on demand.

mod past;

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    Stream, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use kvraft_proto::{
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_client::WatchClient, watch_create_request::FilterType, watch_request::RequestUnion,
    },
    mvccpb::Event,
};
use kvraft_session::{EndpointId, Failure, Kind};
use tokio::{sync::mpsc, time::Instant};
use tonic::{
    Code, Request, Response, Status, Streaming, metadata::MetadataValue, transport::Channel,
};

use crate::{
    api::kv::prefix_end,
    connection::{
        client::Client,
        transport::{classify, describe},
    },
    error::Error,
};

/// The watch id in a response to a progress request, which applies to all watches of the stream.
const WATCH_ID_OF_ALL: i64 = -1;

/// The minimum interval between opening streams, to protect a server that closes them immediately.
const OPEN_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The interval between progress requests. The responses advance an idle watch's resume revision,
/// so that compaction does not overtake it.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Settings of a watch; see [`Client::watch`].
#[derive(Clone, Debug)]
#[must_use = "the watch does not start until `open` is called"]
pub struct WatchBuilder {
    client: Client,
    request: WatchCreateRequest,
    wants_progress: bool,
    pub(crate) progress_interval: Duration,
}

/// An open watch: a stream of server responses, each with the events of one or more complete
/// revisions. With [`WatchBuilder::progress`], a response without events means that all events up
/// to its header's revision have been delivered.
pub struct Watch {
    responses: BoxStream<'static, Result<WatchResponse, Error>>,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Stream for Watch {
    type Item = Result<WatchResponse, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.responses.poll_next_unpin(context)
    }
}

impl Client {
    /// Watches `key`, or a range that starts there.
    ///
    /// If its server fails, the watch resumes on another one. It ends with an error only if a
    /// server rejects it, or if the next revision has been compacted. After [`Error::Compacted`],
    /// read the keys again and watch from there.
    ///
    /// To read keys and receive every later change, read them with [`Client::range`], and set
    /// [`WatchBuilder::start_revision`] to the revision in the response header plus one.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), kvraft_client::Error> {
    /// use futures::TryStreamExt as _;
    ///
    /// let mut watch = client.watch("config/").prefix().prev_kv().open().await?;
    /// // The watch sees every write from here on.
    /// while let Some(response) = watch.try_next().await? {
    ///     for event in response.events {
    ///         println!("{:?}: {:?}, before: {:?}", event.r#type(), event.kv, event.prev_kv);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, key: impl Into<Bytes>) -> WatchBuilder {
        let request = WatchCreateRequest {
            key: key.into(),
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let progress_interval = PROGRESS_INTERVAL;
        WatchBuilder { client: self.clone(), request, wants_progress: false, progress_interval }
    }
}

impl WatchBuilder {
    /// Watches all keys that have the key as a prefix.
    pub fn prefix(self) -> Self {
        let end = prefix_end(&self.request.key);
        self.range_end(end)
    }

    /// Watches all keys from the key up to but excluding `range_end`. `\0` means no upper bound.
    pub fn range_end(mut self, range_end: impl Into<Bytes>) -> Self {
        self.request.range_end = range_end.into();
        self
    }

    /// Sets the first revision to watch. The default, 0, starts at the next revision.
    pub fn start_revision(mut self, revision: i64) -> Self {
        self.request.start_revision = revision;
        self
    }

    /// Includes the key's previous value in each event, unless it has been compacted.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Enables periodic progress notifications, which have no events, while the watch is idle.
    pub fn progress(mut self) -> Self {
        self.wants_progress = true;
        self
    }

    /// Filters out put events.
    pub fn without_puts(mut self) -> Self {
        self.request.filters.push(FilterType::Noput.into());
        self
    }

    /// Filters out delete events.
    pub fn without_deletes(mut self) -> Self {
        self.request.filters.push(FilterType::Nodelete.into());
        self
    }

    /// Opens the watch. It sees every write that is issued after this call returns.
    ///
    /// # Errors
    /// See [`Error`]. If the start revision is compacted, that error is the first item of the
    /// stream.
    pub async fn open(self) -> Result<Watch, Error> {
        let mut cursor = WatchCursor {
            client: self.client,
            request: self.request,
            wants_progress: self.wants_progress,
            progress_interval: self.progress_interval,
            seen: 0,
            last_progress: 0,
            opened_at: Instant::now(),
            live: None,
        };
        cursor.open().await?;
        let responses = stream::try_unfold(cursor, async |mut cursor| {
            let response = cursor.next().await?;
            Ok(Some((response, cursor)))
        });
        Ok(Watch { responses: responses.boxed() })
    }

    /// Waits for a change. Also returns if a change may have been missed, so the caller must read
    /// again.
    pub(crate) async fn changed(self) -> Result<(), Error> {
        let changed = async { self.open().await?.try_next().await };
        match changed.await {
            Ok(_) | Err(Error::Compacted { .. } | Error::Unavailable { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

struct OpenStream {
    endpoint: EndpointId,
    responses: Streaming<WatchResponse>,
    /// Each message on this channel sends a progress request to the server. Dropping this sender
    /// ends the request stream and thus the watch; dropping only `responses` does not.
    progress_requests: mpsc::Sender<()>,
}

/// A watch's position in the history, and its current stream.
struct WatchCursor {
    client: Client,
    /// The request for the next stream, which starts at the first unseen revision.
    request: WatchCreateRequest,
    wants_progress: bool,
    progress_interval: Duration,
    /// The last revision that the caller has seen, or 0.
    seen: i64,
    /// The revision in this stream's last progress response, or 0.
    last_progress: i64,
    opened_at: Instant,
    live: Option<OpenStream>,
}

impl WatchCursor {
    /// Returns the next response that is new to the caller.
    async fn next(&mut self) -> Result<WatchResponse, Error> {
        loop {
            let Some(live) = &mut self.live else {
                self.resume().await?;
                continue;
            };
            // Request progress only when the stream is idle. Some etcd versions send the progress
            // response before older events that are still queued for a slow reader.
            let response = tokio::time::timeout(self.progress_interval, live.responses.message());
            let Ok(response) = response.await else {
                // If the channel is full, a request is already pending.
                let _ = live.progress_requests.try_send(());
                continue;
            };
            match response {
                Ok(Some(response)) => {
                    if let Some(response) = self.keep_unseen(response)? {
                        return Ok(response);
                    }
                }
                Err(status) if self.is_refused(&status) => {
                    return Err(Error::Refused { code: status.code(), message: describe(&status) });
                }
                Ok(None) | Err(_) => self.fail_over(),
            }
        }
    }

    /// Whether the error is permanent, so that a new stream would fail too. A token error is not,
    /// because the client can log in again.
    fn is_refused(&self, status: &Status) -> bool {
        let is_refused = matches!(classify(status), Failure::Refused | Failure::Denied);
        is_refused && !self.client.logs_in_after(status.message())
    }

    /// Resumes on any server, retrying until one is available.
    async fn resume(&mut self) -> Result<(), Error> {
        loop {
            tokio::time::sleep_until(self.opened_at + OPEN_INTERVAL_MIN).await;
            match self.open().await {
                Err(Error::Unavailable { .. }) => {}
                outcome => return outcome,
            }
        }
    }

    async fn open(&mut self) -> Result<(), Error> {
        self.opened_at = Instant::now();
        let call = || self.client.call(Kind::Repeatable, self.request.clone(), create);
        let (live, created) = match call().await {
            // Some etcd versions also return this error for a token that they no longer know.
            Err(Error::Refused { code: Code::PermissionDenied, .. })
                if self.client.log_in_again().await? =>
            {
                call().await?
            }
            outcome => outcome?,
        };
        self.last_progress = 0;
        if let Some(cancel_error) = cancel_error(&created) {
            return Err(cancel_error);
        }

        // Fix the start, so that a resumed watch does not skip the changes in between.
        if self.request.start_revision == 0 {
            self.request.start_revision = revision(&created) + 1;
        }
        // Count all revisions before the start revision as seen, so that an older progress response
        // cannot move the resume revision before it.
        self.seen = self.seen.max(self.request.start_revision.saturating_sub(1));
        self.live = Some(live);
        Ok(())
    }

    /// Drops the ended stream, so that the next one uses another server.
    fn fail_over(&mut self) {
        if let Some(live) = self.live.take() {
            self.client.inner.session().avoid(live.endpoint);
        }
    }

    /// Returns `response` without the events that the caller has already received, or `None` if
    /// nothing in it is new.
    fn keep_unseen(&mut self, mut response: WatchResponse) -> Result<Option<WatchResponse>, Error> {
        if let Some(cancel_error) = cancel_error(&response) {
            return Err(cancel_error);
        }
        if response.canceled {
            // The server cancelled the watch without giving a reason, so resume on another server.
            self.fail_over();
            return Ok(None);
        }
        let is_progress = response.events.is_empty();
        if is_progress && response.watch_id == WATCH_ID_OF_ALL {
            // etcd before 3.4.25 and 3.5.8 can send a progress response before the events that it
            // covers. So trust only the previous progress response, whose events have arrived by
            // now.
            let last_progress = std::mem::replace(&mut self.last_progress, revision(&response));
            self.mark_seen(last_progress);
            return Ok(None);
        }
        // A server that lags behind the previous one may send older events.
        let seen = self.seen;
        response.events.retain(|event| seen < changed_at(event));
        let newest = match response.events.last() {
            Some(event) => changed_at(event),
            // Use the header's revision only for a progress response. In a response with events,
            // the header can be ahead of events that have not been sent yet.
            None if is_progress => revision(&response),
            None => return Ok(None),
        };
        let is_new = self.mark_seen(newest) && (!is_progress || self.wants_progress);
        Ok(is_new.then_some(response))
    }

    /// Marks all revisions up to `revision` as seen. Returns `false` if the watch is already past
    /// it.
    fn mark_seen(&mut self, revision: i64) -> bool {
        if revision < self.seen {
            return false;
        }
        self.seen = revision;
        self.request.start_revision = revision + 1;
        true
    }
}

/// Opens a stream with one watch and waits until the server has created it.
async fn create(
    channel: Channel,
    request: Request<WatchCreateRequest>,
) -> Result<Response<(OpenStream, WatchResponse)>, Status> {
    let (mut metadata, extensions, create) = request.into_parts();
    // Makes a server without a leader end the stream instead of stalling it.
    metadata.insert("hasleader", MetadataValue::from_static("true"));
    let endpoint = extensions.get().copied().expect("every attempt sets its endpoint");
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let (progress_requests, ticks) = mpsc::channel(1);
    let ticks = stream::unfold(ticks, |mut ticks| async move {
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        ticks.recv().await.map(|()| (WatchRequest { request_union: Some(progress) }, ticks))
    });
    let requests = stream::iter([create]).chain(ticks);
    let request = Request::from_parts(metadata, extensions, requests);
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(request).await?.into_inner();
    let created = responses.message().await?;
    let created = created.ok_or_else(|| Status::unavailable("stream ended without a response"))?;
    if let Some((code, message)) = parse_auth_error(&created.cancel_reason) {
        return Err(Status::new(code, message));
    }
    Ok(Response::new((OpenStream { endpoint, responses, progress_requests }, created)))
}

/// The error with which the server cancelled the watch, if any.
fn cancel_error(response: &WatchResponse) -> Option<Error> {
    match (response.compact_revision, response.cancel_reason.as_str()) {
        (0, "") => None,
        (0, reason) => {
            let (code, message) = parse_auth_error(reason).unwrap_or((Code::Cancelled, reason));
            Some(Error::Refused { code, message: message.to_owned() })
        }
        (revision, _) => Some(Error::Compacted { revision }),
    }
}

/// Parses the gRPC error in the cancel reason of an unauthorized watch.
fn parse_auth_error(reason: &str) -> Option<(Code, &str)> {
    let (code, message) = reason.strip_prefix("rpc error: code = ")?.split_once(" desc = ")?;
    let code = match code {
        "InvalidArgument" => Code::InvalidArgument,
        "PermissionDenied" => Code::PermissionDenied,
        "Unauthenticated" => Code::Unauthenticated,
        _ => return None,
    };
    Some((code, message))
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

fn changed_at(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |record| record.mod_revision)
}

#[cfg(test)]
mod tests;
