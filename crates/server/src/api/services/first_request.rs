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
use http_body_util::{BodyStream, StreamBody};
use kvraft_replica::policy::redirect::{Client, KEEP_ALIVE_HOLD};
use tonic::{body::Body, codegen::http::request::Parts};

use super::{
    metadata::{client_of, is_lasting_keep_alive},
    streams::{KEEP_ALIVE_PATH, WATCH_PATH},
};

/// The client sends its first request at once, so this only has to outlast a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Waits for the first request, without consuming it. Other clients' streams return at once.
pub(crate) async fn wait_for_first_request(head: &Parts, requests: Body) -> Body {
    if client_of(&head.headers) != Client::Go {
        return requests;
    }
    let wait_max = match head.uri.path() {
        // `KeepAlive` sends nothing until a renewal is due, and must be redirected before that.
        KEEP_ALIVE_PATH if is_lasting_keep_alive(&head.headers) => KEEP_ALIVE_HOLD,
        KEEP_ALIVE_PATH | WATCH_PATH => WAIT_MAX,
        _ => return requests,
    };
    let mut frames = BodyStream::new(requests).peekable();
    // After the timeout, the stream is served without a request.
    _ = tokio::time::timeout(wait_max, Pin::new(&mut frames).peek()).await;
    Body::new(StreamBody::new(frames))
}
