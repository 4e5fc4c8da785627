//! The service `etcdserverpb.Watch`.
//!
//! Served by hand instead of by generated code: events are encoded once for all who watch the same,
//! and go out as they are.

use std::{convert::Infallible, pin::Pin, task::Poll};

use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::StreamBody;
use kvraft_kv::{WatchRequest, WatchResponse};
use kvraft_proto::etcdserverpb::{
    self as pb, watch_create_request::FilterType, watch_request::RequestUnion,
};
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codec::CompressionEncoding,
    codegen::{
        BoxFuture, Service as HttpService,
        http::{self, HeaderMap, HeaderValue, header},
    },
    metadata::MetadataMap,
    server::NamedService,
};
use tonic_prost::ProstDecoder;

use super::{
    Service, errors, streams::unreadable, watch_frames::WatchFrames, watch_rights::WatchRights,
};
use crate::{
    metrics::WatchStreamCount,
    watch::{StreamEnd, WatchStream},
};

/// A client that does not read its responses is not listened to beyond this many.
const UNREAD_COUNT_MAX: usize = 10_000;

/// Greatest request that was compressed, once it is unpacked: the stream keeps a buffer as large.
const UNPACKED_SIZE_BYTES_MAX: usize = 64 << 10;

/// A message to a client, other watchers of its stream that are told the same, and the events in
/// it, encoded.
pub(super) type WatchMessage = (pb::WatchResponse, Vec<i64>, Bytes);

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
        Box::pin(async { Ok(watch(service, request).unwrap_or_else(Status::into_http)) })
    }
}

fn watch(service: Service, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
    service.check_member()?;
    let (head, body) = request.into_parts();
    let encoding = encoding(&head.headers)?;
    let size_bytes_max = Some(match encoding {
        None => service.0.driver.request_memory().message_size_bytes_max(),
        Some(_) => UNPACKED_SIZE_BYTES_MAX,
    });
    let decoder = ProstDecoder::default();
    let requests = Streaming::new_request(decoder, body, encoding, size_bytes_max);
    let mut ending = service.ending(&MetadataMap::from_headers(head.headers));
    let ending = Box::pin(async move { ending.reached().await });
    let watch = service.0.driver.watch();
    let count = service.0.edge.metrics.watch_stream();
    let rights = WatchRights::new(service.auth_status());
    let frames = WatchFrames::new(watch.large_events());
    let client =
        Client { service, requests: Some(requests), watch, rights, count, unchecked: None };
    // Boxed, since it is moved for every frame.
    let state = Box::new(FrameSource { client, ending, frames });
    let frames = stream::unfold(Some(state), |state| async {
        let mut state = state?;
        match state.next().await {
            Ok(bytes) => Some((Ok::<_, Status>(Frame::data(bytes)), Some(state))),
            Err(status) => Some((errors::trailers(&status).map(Frame::trailers), None)),
        }
    });
    let mut response = http::Response::new(Body::new(StreamBody::new(frames)));
    let content_type = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    Ok(response)
}

/// How a client's messages are compressed.
fn encoding(headers: &HeaderMap) -> Result<Option<CompressionEncoding>, Status> {
    match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(None),
        Some(b"gzip") => Ok(Some(CompressionEncoding::Gzip)),
        Some(other) => {
            let other = String::from_utf8_lossy(other);
            let refusal = format!("messages compressed with `{other}` cannot be read, only `gzip`");
            let mut refusal = Status::unimplemented(refusal);
            let accepted = "gzip,identity".parse().expect("it is plain text");
            refusal.metadata_mut().insert("grpc-accept-encoding", accepted);
            Err(refusal)
        }
    }
}

/// Makes the frames of a client's stream, until that has to end.
struct FrameSource {
    client: Client,
    /// Why the stream has to end; begun once, since it is waited for after every frame.
    ending: Pin<Box<dyn Future<Output = Status> + Send>>,
    frames: WatchFrames,
}

impl FrameSource {
    /// The next frame; an error is the end.
    async fn next(&mut self) -> Result<Bytes, Status> {
        let Self { client, ending, frames } = self;
        loop {
            if let Some(frame) = frames.take().map_err(ended)? {
                return Ok(frame);
            }
            let told = tokio::select! {
                told = client.next() => told?,
                status = &mut *ending => return Err(status),
            };
            frames.add(told)?;
            while frames.has_room()
                && let Some(told) = client.next_ready()
            {
                frames.add(told)?;
            }
        }
    }
}

/// A stream of requests and responses.
struct Client {
    service: Service,
    /// `None` once the client has said all.
    requests: Option<Streaming<pb::WatchRequest>>,
    watch: WatchStream,
    rights: WatchRights,
    count: WatchStreamCount,
    /// A response that came after users or roles have changed.
    unchecked: Option<WatchResponse>,
}

impl Client {
    /// What can be told at once: the quick way when there is a lot.
    fn next_ready(&mut self) -> Option<WatchMessage> {
        let response = self.watch.next_ready()?;
        if !self.rights.is_up_to_date(&self.service) {
            self.unchecked = Some(response);
            return None;
        }
        self.message_of(response)
    }

    /// Takes requests until there is something to tell.
    async fn next(&mut self) -> Result<WatchMessage, Status> {
        loop {
            if let Some(response) = self.unchecked.take()
                && let Some(told) = self.checked_message(response).await?
            {
                return Ok(told);
            }
            let is_read = self.watch.waiting_count() < UNREAD_COUNT_MAX;
            let requests = self.requests.as_mut().filter(|_| is_read);
            let request = async {
                match requests {
                    Some(requests) => requests.message().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                response = self.watch.next() => {
                    let response = response.map_err(ended)?;
                    if let Some(told) = self.checked_message(response).await? {
                        return Ok(told);
                    }
                }
                request = request => match request.map_err(unreadable)? {
                    Some(request) => self.take(request).await.map_err(passing)?,
                    None => self.requests = None,
                },
            }
        }
    }

    /// What is to be told, by what the client may watch now.
    async fn checked_message(
        &mut self,
        response: WatchResponse,
    ) -> Result<Option<WatchMessage>, Status> {
        if !self.rights.is_up_to_date(&self.service) {
            let lost = self.rights.renew(&self.service).await.map_err(passing)?;
            lost.into_iter().for_each(|watch_id| self.watch.cancel(watch_id));
        }
        Ok(self.message_of(response))
    }

    /// Does what is asked.
    async fn take(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        self.service.0.edge.metrics.calls.on_stream_request("/etcdserverpb.Watch/Watch");
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let mut request = watch_request(create);
                // By old rights, a watcher could be refused for good. And clients take the revision
                // here for the one that they have seen.
                self.service.ready(0).await?;
                self.rights.admit(&self.service, &mut request).await?;
                if request.start_revision == 0 {
                    // "From now on" is not what this server has last heard of.
                    self.service.caught_up().await?;
                }
                self.watch.create(request, self.service.published().revision);
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.watch.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.watch.ask_progress(self.service.published().revision);
            }
            None => {}
        }
        Ok(())
    }

    /// What the client is told of a response, if it may see it.
    fn message_of(&mut self, mut response: WatchResponse) -> Option<WatchMessage> {
        let cancel_reason = self.rights.on_response(&mut response)?;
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
        Some((message, response.also, response.events))
    }
}

fn ended(end: StreamEnd) -> Status {
    match end {
        StreamEnd::ServerStopped => errors::stopped(errors::Certainty::Failed),
        StreamEnd::Evicted => Status::unavailable(
            "kvraft: watch stream closed because the client stopped reading; resume the watch",
        ),
    }
}

/// The end of a stream for a reason that may pass. etcd's clients give up after "no leader", and
/// after "too many requests" unless it has this code.
fn passing(status: Status) -> Status {
    match status.code() {
        Code::ResourceExhausted => Status::unavailable(status.message()),
        Code::Unavailable if status.message() == errors::NO_LEADER => errors::no_leader_now(),
        _ => status,
    }
}

fn watch_request(request: pb::WatchCreateRequest) -> WatchRequest {
    let filters = |filter| request.filters.contains(&i32::from(filter));
    WatchRequest {
        no_put: filters(FilterType::Noput),
        no_delete: filters(FilterType::Nodelete),
        // Else each would keep all that has come with it.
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

    /// For etcd's Go client, all watches of a stream are over after "no leader" and after any code
    /// but these.
    #[test]
    fn a_stream_ends_so_that_its_client_opens_it_again() {
        for failure in [Failure::NoLeader, Failure::LeaderChanged, Failure::Busy, Failure::NoRoom] {
            let status = passing(errors::failed(failure));
            assert_eq!(status.code(), Code::Unavailable);
            assert_ne!(status.message(), "etcdserver: no leader");
        }
    }
}
