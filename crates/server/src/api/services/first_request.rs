//! Keeps a new stream of etcd's Go client open until its first request has arrived.
//!
//! If a stream ends before gRPC for Go has sent that request, gRPC can report `io.EOF` instead of
//! the stream's status. etcd's client does not retry after that error.
//!
//! For `KeepAliveOnce`, this can happen on any stream. For a watch, it happens only on a stream
//! that gRPC has reopened after a `GOAWAY` or a [`RefusedStream`](super::RefusedStream). A server
//! cannot recognize such a stream, so it waits on all of them.

use std::{pin::Pin, time::Duration};

use futures::StreamExt as _;
use http_body::Body as HttpBody;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use kvraft_replica::policy::redirect::{Client, KEEP_ALIVE_HOLD};
use tonic::{
    body::Body,
    codegen::http::{HeaderMap, Request, request::Parts},
};

use super::{
    metadata::{client_of, is_lasting_keep_alive},
    streams::{KEEP_ALIVE_PATH, WATCH_PATH},
};

/// The longest wait for a request that the client sends at once. It allows for network and
/// scheduling delays.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The time at which the Go client sends a stream's first request.
#[derive(PartialEq, Eq)]
enum FirstRequestTiming {
    Immediate,
    /// `KeepAlive` sends nothing until a renewal is due. It reopens its stream after any error, so
    /// `io.EOF` is harmless.
    WhenDue,
}

impl FirstRequestTiming {
    /// Returns `None` unless the call is a watch or keep-alive stream of the Go client.
    fn of(path: &str, headers: &HeaderMap) -> Option<Self> {
        match path {
            _ if client_of(headers) != Client::Go => None,
            KEEP_ALIVE_PATH if is_lasting_keep_alive(headers) => Some(Self::WhenDue),
            KEEP_ALIVE_PATH | WATCH_PATH => Some(Self::Immediate),
            _ => None,
        }
    }
}

/// Waits for a stream's first request, without consuming it.
pub(crate) async fn wait_for_first_request(head: &Parts, requests: Body) -> Body {
    let wait_max = match FirstRequestTiming::of(head.uri.path(), &head.headers) {
        Some(FirstRequestTiming::Immediate) => WAIT_MAX,
        // A long wait would delay the stream's redirect.
        Some(FirstRequestTiming::WhenDue) => KEEP_ALIVE_HOLD,
        None => return requests,
    };
    let mut frames = BodyStream::new(requests).peekable();
    // After the timeout, the stream is served without a request.
    _ = tokio::time::timeout(wait_max, Pin::new(&mut frames).peek()).await;
    Body::new(StreamBody::new(frames))
}

/// Waits for the first request of a stream that will be rejected, and discards it. Returns at once
/// for `KeepAlive`, whose search for a leader depends on the timing of its rejections.
pub(crate) async fn discard_first_request(call: &mut Request<impl HttpBody + Unpin>) {
    if FirstRequestTiming::of(call.uri().path(), call.headers())
        == Some(FirstRequestTiming::Immediate)
    {
        drop(tokio::time::timeout(WAIT_MAX, call.body_mut().frame()).await);
    }
}
