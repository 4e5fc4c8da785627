//! The sender of the request that the current task serves.
//!
//! The caller is a task-local, not an argument, so that no service method can forget to pass it on.
//!
//! Invariant: work without an explicit caller is anonymous.

use std::{
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::stream;
use http_body::Body as _;
use http_body_util::StreamBody;
use tonic::{
    body::Body,
    codegen::http::{HeaderMap, HeaderName, Response, header},
};

tokio::task_local! {
    static CALLER: Caller;
}

// Static, so that the header name is not parsed on every call.
static TOKEN: HeaderName = HeaderName::from_static("token");

/// The unverified credentials of a request.
#[derive(Clone, Debug, Default)]
pub(crate) enum Caller {
    /// An anonymous client.
    #[default]
    Anonymous,
    /// This server.
    Server,
    /// A client with a token.
    Token(Bytes),
    /// A client whose certificate has this common name.
    Certificate(Arc<str>),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ClientIdentity {
    address: Arc<str>,
    /// Distinguishes connections, whose addresses are not unique on Unix sockets.
    connection: u64,
    /// Set when the TLS handshake has succeeded.
    is_secure: Arc<AtomicBool>,
    /// The common name in the certificate, once the handshake is done.
    certificate: Arc<OnceLock<Arc<str>>>,
}

impl ClientIdentity {
    pub(crate) fn at(address: impl std::fmt::Display) -> Self {
        static CONNECTION_NEXT: AtomicU64 = AtomicU64::new(1);
        let connection = CONNECTION_NEXT.fetch_add(1, Ordering::Relaxed);
        Self { address: address.to_string().into(), connection, ..Self::default() }
    }

    pub(crate) fn connection(&self) -> u64 {
        self.connection
    }

    pub(crate) fn set_secure(&self) {
        self.is_secure.store(true, Ordering::Relaxed);
    }

    /// Returns a copy whose certificate does not authenticate a user.
    pub(crate) fn without_certificate(&self) -> Self {
        Self { certificate: Arc::default(), ..self.clone() }
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.is_secure.load(Ordering::Relaxed)
    }

    pub(crate) fn address(&self) -> &Arc<str> {
        &self.address
    }

    pub(crate) fn set_common_name(&self, name: String) {
        // A connection has one handshake, so the name is set only once.
        drop(self.certificate.set(name.into()));
    }
}

impl Caller {
    /// As in etcd, a token takes precedence over a certificate.
    pub(crate) fn of(headers: &HeaderMap, client: &ClientIdentity) -> Self {
        if let Some(token) = token(headers) {
            return Self::Token(token);
        }
        client.certificate.get().cloned().map_or(Self::Anonymous, Self::Certificate)
    }

    pub(crate) fn current() -> Self {
        CALLER.try_with(Clone::clone).unwrap_or_default()
    }

    /// Runs `work` as this caller.
    pub(crate) async fn run<F: Future>(self, work: F) -> F::Output {
        match self {
            Self::Anonymous => work.await,
            caller => CALLER.scope(caller, work).await,
        }
    }

    /// Wraps the response so that its body is also polled as this caller.
    pub(crate) fn scope_body(self, response: Response<Body>) -> Response<Body> {
        if matches!(self, Self::Anonymous) || response.body().is_end_stream() {
            return response;
        }
        response.map(|mut body| {
            let frames = stream::poll_fn(move |context| {
                CALLER.sync_scope(self.clone(), || Pin::new(&mut body).poll_frame(context))
            });
            Body::new(StreamBody::new(frames))
        })
    }
}

/// Reads the token from the `token` header (etcd's clients) or `authorization` (its gateway).
fn token(headers: &HeaderMap) -> Option<Bytes> {
    let value = headers.get(&TOKEN).or_else(|| headers.get(header::AUTHORIZATION))?.as_bytes();
    Some(Bytes::copy_from_slice(value.strip_prefix(b"Bearer ").unwrap_or(value)))
}
