//! The `etcdserverpb.Watch` service.
//!
//! It does not use the generated code, so that events can be encoded once for all watchers of the
//! same keys and sent unchanged.

use std::{convert::Infallible, pin::Pin, sync::Arc, task::Poll};

use bytes::Bytes;
use futures::{future::OptionFuture, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use kvraft_base::Instant;
use kvraft_kv::{EvictionCause, WatchRequest, WatchResponse};
use kvraft_proto::etcdserverpb::{
    self as pb, watch_create_request::FilterType, watch_request::RequestUnion,
};
use kvraft_replica::policy::redirect::{self, Reason};
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codec::CompressionEncoding,
    codegen::{
        BoxFuture, Service as HttpService,
        http::{self, HeaderMap, HeaderValue},
    },
    metadata::{MetadataMap, MetadataValue},
    server::NamedService,
};
use tonic_prost::ProstDecoder;

use super::{
    Service, client_of, errors, streams::unreadable, watch_frames::WatchFrames,
    watch_permissions::WatchPermissions, watch_redirect::WatchRedirect,
};
use crate::{
    api::message::{GRPC_ENCODING, ReservedBody, grpc_response},
    observe::metrics::WatchStreamCount,
    runtime::{
        client_memory::Account,
        watch::{StreamEnd, WatchStream},
    },
};

/// With this many unread responses, the client's requests are no longer read.
const UNREAD_COUNT_MAX: usize = 10_000;

/// Maximum decompressed size of a compressed request. The stream keeps a buffer of that size.
const DECOMPRESSED_SIZE_BYTES_MAX: usize = 64 << 10;

/// The fields of a message, and the response that has its events and any further recipients.
pub(super) type WatchMessage = (pb::WatchResponse, WatchResponse);

/// The service for tonic's router.
#[derive(Clone)]
pub(super) struct WatchServer(pub(super) Service);

impl NamedService for WatchServer {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl HttpService<http::Request<Body>> for WatchServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self(service) = self.clone();
        Box::pin(async { Ok(watch(service, request).await.unwrap_or_else(Status::into_http)) })
    }
}

/// Opens a watch stream. Polling the body of the response also handles the requests.
async fn watch(
    service: Service,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Status> {
    service.check_member()?;
    let (head, body) = request.into_parts();
    let encoding = encoding(&head.headers)?;
    let size_bytes_max = Some(match encoding {
        None => service.0.driver.request_memory().message_size_bytes_max(),
        Some(_) => DECOMPRESSED_SIZE_BYTES_MAX,
    });
    let decoder = ProstDecoder::default();
    let requests = Streaming::new_request(decoder, body, encoding, size_bytes_max);
    let redirect = WatchRedirect::new(&service, &head.headers).map(Box::new);
    if let Some(stream) = redirect.as_deref().map(WatchRedirect::stream)
        && let Some(error) = stream.redirect_new_watch().await
    {
        return Err(error);
    }
    let kind = client_of(&head.headers);
    let end_conditions = service.watch_conditions(&MetadataMap::from_headers(head.headers));
    let end_conditions = Box::pin(async move { end_conditions.reached().await });
    let watch = service.0.driver.watch();
    let count = service.0.edge.metrics.watch_stream();
    let permissions = WatchPermissions::default();
    let frames = WatchFrames::new(watch.large_events());
    let account = service.account();
    let client = Client {
        service,
        requests: Some(requests),
        watch,
        permissions,
        count,
        kind,
        redirect,
        has_watched: false,
        unchecked: None,
    };
    // Boxed, since it is moved for every frame.
    let state = Box::new(FrameSource { client, account, end_conditions, frames });
    let frames = stream::unfold(Some(state), |state| async {
        let mut state = state?;
        match state.next().await {
            Ok(bytes) => Some((Ok::<_, Status>(Frame::data(bytes)), Some(state))),
            Err(status) => Some((errors::trailers(&status).map(Frame::trailers), None)),
        }
    });
    let mut response = grpc_response(HeaderMap::new(), Body::new(StreamBody::new(frames)));
    // The hub limits the queued events.
    response.extensions_mut().insert(ReservedBody::Stream);
    Ok(response)
}

/// Parses the compression of the client's messages.
fn encoding(headers: &HeaderMap) -> Result<Option<CompressionEncoding>, Status> {
    match headers.get(&GRPC_ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(None),
        Some(b"gzip") => Ok(Some(CompressionEncoding::Gzip)),
        Some(other) => {
            let other = String::from_utf8_lossy(other);
            let status = format!("unsupported compression `{other}`; use `gzip`");
            let mut status = Status::unimplemented(status);
            let accepted = MetadataValue::from_static("gzip,identity");
            status.metadata_mut().insert("grpc-accept-encoding", accepted);
            Err(status)
        }
    }
}

/// Produces the frames of a client's stream until it ends.
struct FrameSource {
    client: Client,
    account: Arc<Account>,
    /// Resolves when the stream must end. Created once, because it is polled after every frame.
    end_conditions: Pin<Box<dyn Future<Output = Status> + Send>>,
    frames: WatchFrames,
}

impl FrameSource {
    /// Returns the next frame. An error ends the stream.
    async fn next(&mut self) -> Result<Bytes, Status> {
        let Self { client, account, end_conditions, frames } = self;
        loop {
            if let Some(frame) = frames.next(&client.service, account).await? {
                return Ok(frame);
            }
            let message = tokio::select! {
                message = client.next() => message?,
                status = &mut *end_conditions => return Err(status),
            };
            frames.add(message)?;
            // Batch the responses that are ready into the same frame.
            while frames.has_room()
                && let Some(message) = client.next_ready()
            {
                frames.add(message)?;
            }
        }
    }
}

/// The server's state for one client's `Watch` call.
struct Client {
    service: Service,
    /// `None` once the client has closed its side.
    requests: Option<Streaming<pb::WatchRequest>>,
    watch: WatchStream,
    permissions: WatchPermissions,
    count: WatchStreamCount,
    kind: redirect::Client,
    redirect: Option<Box<WatchRedirect>>,
    /// Whether a watcher has been requested on this stream, and admitted.
    has_watched: bool,
    /// A response that is held back for a permission check, because users or roles changed before
    /// it arrived.
    unchecked: Option<WatchResponse>,
}

impl Client {
    /// Returns a message that is ready without waiting. This is the fast path under load.
    fn next_ready(&mut self) -> Option<WatchMessage> {
        let response = self.watch.next_ready()?;
        if !self.permissions.is_up_to_date(&self.service) {
            self.unchecked = Some(response);
            return None;
        }
        self.message_of(response)
    }

    /// Handles requests until there is a message to send.
    async fn next(&mut self) -> Result<WatchMessage, Status> {
        loop {
            if let Some(response) = self.unchecked.take()
                && let Some(message) = self.checked_message(response).await?
            {
                return Ok(message);
            }
            let accepts_requests = self.watch.waiting_count() < UNREAD_COUNT_MAX;
            let redirected = self.redirect.as_mut().map(|redirect| redirect.reached());
            let requests = if accepts_requests { self.requests.as_mut() } else { None };
            let request = async {
                match requests {
                    Some(requests) => requests.message().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                response = self.watch.next() => {
                    let response = response.map_err(end_status)?;
                    if let Some(message) = self.checked_message(response).await? {
                        return Ok(message);
                    }
                }
                request = request => match request.map_err(unreadable)? {
                    Some(request) => self.handle(request).await.map_err(as_retryable)?,
                    None => self.requests = None,
                },
                Some(status) = OptionFuture::from(redirected) => return Err(status),
            }
        }
    }

    /// Converts a response after checking it against the client's current permissions.
    async fn checked_message(
        &mut self,
        response: WatchResponse,
    ) -> Result<Option<WatchMessage>, Status> {
        if !self.permissions.is_up_to_date(&self.service) {
            let lost = self.renew_permissions().await.map_err(as_retryable)?;
            lost.into_iter().for_each(|watch_id| self.watch.cancel(watch_id));
        }
        Ok(self.message_of(response))
    }

    /// Returns the watchers that have lost their permission.
    async fn renew_permissions(&mut self) -> Result<Vec<i64>, Status> {
        loop {
            let renewal = self.permissions.renew(&self.service);
            match unless_redirected(self.redirect.as_deref_mut(), renewal).await? {
                Ok(lost) => return Ok(lost),
                Err(error) => self.outlast(error).await?,
            }
        }
    }

    /// Waits until the step that has failed with `error` can be repeated, or returns the error that
    /// ends the stream. As in etcd, watchers outlast the time in which this server catches up,
    /// because resuming them could repeat or lose events.
    async fn outlast(&mut self, error: Status) -> Result<(), Status> {
        let Some(reason @ (Reason::NoLeader | Reason::Stalled)) = errors::reason_of(&error) else {
            return Err(error);
        };
        if self.kind == redirect::Client::Failover || !self.has_watched {
            return Err(error);
        }
        let recovery = self.service.wait_for_recovery(reason, Instant::NEVER);
        let has_recovered = unless_redirected(self.redirect.as_deref_mut(), recovery).await?;
        if has_recovered { Ok(()) } else { Err(error) }
    }

    async fn create(&mut self, mut request: WatchRequest) -> Result<(), Status> {
        loop {
            let admission = self.permissions.admit(&self.service, &mut request);
            match unless_redirected(self.redirect.as_deref_mut(), admission).await? {
                Ok(()) => break,
                Err(error) => self.outlast(error).await?,
            }
        }
        // A watch without a start revision starts at this server's current revision, which must not
        // be stale.
        while request.start_revision == 0
            && !self.service.gate().get().has_caught_up()
            && let Err(error) =
                unless_redirected(self.redirect.as_deref_mut(), self.service.barrier()).await?
        {
            self.outlast(error).await?;
        }
        let revision = self.service.published_status().revision;
        if let Some(redirect) = &mut self.redirect {
            redirect.on_request(&request);
        }
        self.watch.create(request, revision);
        self.has_watched = true;
        Ok(())
    }

    async fn handle(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        self.service.0.edge.metrics.calls.on_stream_request("/etcdserverpb.Watch/Watch");
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(watch_request(create)).await?,
            Some(RequestUnion::CancelRequest(cancel)) => self.watch.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.watch.ask_progress(self.service.published_status().revision);
            }
            None => {}
        }
        Ok(())
    }

    /// Converts a response to protobuf. Returns `None` if the client may not see it.
    fn message_of(&mut self, mut response: WatchResponse) -> Option<WatchMessage> {
        let cancel_reason = self.permissions.on_response(&mut response)?;
        if let Some(redirect) = &mut self.redirect {
            redirect.on_response(&response);
        }
        self.count.on_response(response.created, response.canceled);
        let message = pb::WatchResponse {
            header: self.service.header(kvraft_base::Revision(response.revision)),
            watch_id: response.watch_id,
            created: response.created,
            canceled: response.canceled,
            compact_revision: response.compact_revision,
            cancel_reason,
            fragment: response.fragment,
            events: Vec::new(),
        };
        Some((message, response))
    }
}

/// Runs a `step` that can wait for the cluster. Returns the redirect's error if that is due first.
async fn unless_redirected<T>(
    redirect: Option<&mut WatchRedirect>,
    step: impl Future<Output = T>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        output = step => Ok(output),
        Some(status) = OptionFuture::from(redirect.map(WatchRedirect::reached)) => Err(status),
    }
}

pub(super) fn end_status(end: StreamEnd) -> Status {
    match end {
        StreamEnd::ServerStopped => errors::stopped(errors::Certainty::Failed),
        StreamEnd::Evicted(EvictionCause::Stalled) => Status::unavailable(
            "kvraft: watch stream closed because the client stopped reading; resume the watch",
        ),
        StreamEnd::Evicted(EvictionCause::Damaged) => Status::unavailable(
            "kvraft: watch stream closed because a record is damaged on this server; resume the \
             watch on another server",
        ),
    }
}

/// Converts a transient error so that clients reopen the stream. etcd's clients give up after "no
/// leader", and after "too many requests" unless its code is `Unavailable`.
fn as_retryable(status: Status) -> Status {
    match status.code() {
        Code::ResourceExhausted => Status::unavailable(status.message()),
        _ if errors::reason_of(&status) == Some(Reason::NoLeader) => errors::leader_unknown(),
        _ => status,
    }
}

fn watch_request(request: pb::WatchCreateRequest) -> WatchRequest {
    let filters = |filter| request.filters.contains(&i32::from(filter));
    WatchRequest {
        no_put: filters(FilterType::Noput),
        no_delete: filters(FilterType::Nodelete),
        // Copied, because a slice would keep the whole receive buffer in memory.
        key: Bytes::copy_from_slice(&request.key),
        range_end: Bytes::copy_from_slice(&request.range_end),
        start_revision: request.start_revision,
        watch_id: request.watch_id,
        prev_kv: request.prev_kv,
        progress_notify: request.progress_notify,
        fragment: request.fragment,
    }
}

#[cfg(test)]
mod tests {
    use kvraft_replica::Failure;

    use super::*;

    /// etcd's Go client cancels all watches of a stream after "no leader", and after non-retryable
    /// codes.
    #[test]
    fn transient_errors_make_clients_reopen_the_stream() {
        for failure in [Failure::NoLeader, Failure::LeaderChanged, Failure::Busy, Failure::NoRoom] {
            let status = as_retryable(errors::failed(failure));
            assert_eq!(status.code(), Code::Unavailable);
            assert_ne!(status.message(), "etcdserver: no leader");
        }
        for cause in [EvictionCause::Stalled, EvictionCause::Damaged] {
            assert_eq!(end_status(StreamEnd::Evicted(cause)).code(), Code::Unavailable);
        }
    }
}
