//! Keeps a new stream of etcd's Go client open until its first request has arrived, for at most the
//! time that [`NewStream`] allows.
//!
//! [`NewStream`]: kvraft_replica::policy::redirect::NewStream

use std::pin::Pin;

use futures::StreamExt as _;
use http_body::Body as HttpBody;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use tonic::{
    body::Body,
    codegen::http::{Request, request::Parts},
};

use super::metadata::new_go_stream;

/// Waits for a stream's first request, without consuming it.
pub(crate) async fn wait_for_first_request(head: &Parts, requests: Body) -> Body {
    let Some(stream) = new_go_stream(head.uri.path(), &head.headers) else { return requests };
    let mut frames = BodyStream::new(requests).peekable();
    // After the timeout, the stream is served without a request.
    _ = tokio::time::timeout(stream.first_request_wait_max(), Pin::new(&mut frames).peek()).await;
    Body::new(StreamBody::new(frames))
}

/// Waits for the first request of a stream that will be rejected, and discards it.
pub(crate) async fn discard_first_request(call: &mut Request<impl HttpBody + Unpin>) {
    if let Some(stream) = new_go_stream(call.uri().path(), call.headers())
        && let Some(wait_max) = stream.rejection_wait_max()
    {
        drop(tokio::time::timeout(wait_max, call.body_mut().frame()).await);
    }
}
