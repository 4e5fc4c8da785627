//! The sender of the request that the current task serves.
//!
//! The caller is a task-local, not an argument, so that no service method can forget to pass it on.
//!
//! Invariant: work without an explicit caller is anonymous.

use std::{
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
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

use crate::observe::audit::ClientFields;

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
    facts: Arc<ConnectionFacts>,
    /// Set for the gateway, whose clients a certificate does not authenticate.
    ignores_certificate: bool,
}

/// The facts that become known after a connection is accepted.
#[derive(Debug, Default)]
struct ConnectionFacts {
    /// Set when the TLS handshake has succeeded.
    handshake: OnceLock<Handshake>,
    audit_fields: OnceLock<ClientFields>,
}

#[derive(Debug)]
struct Handshake {
    /// The common name in the client's verified certificate.
    common_name: Option<Arc<str>>,
    /// Whether that name is a user's.
    names_user: bool,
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

    pub(crate) fn on_handshake(&self, common_name: Option<String>, names_user: bool) {
        let common_name = common_name.map(Arc::from);
        // A connection has one handshake.
        drop(self.facts.handshake.set(Handshake { common_name, names_user }));
    }

    /// Returns a copy whose certificate does not authenticate a user.
    pub(crate) fn without_certificate(&self) -> Self {
        Self { ignores_certificate: true, ..self.clone() }
    }

    pub(crate) fn is_secure(&self) -> bool {
        self.facts.handshake.get().is_some()
    }

    pub(crate) fn address(&self) -> &Arc<str> {
        &self.address
    }

    /// Call this only for a request, which follows the handshake.
    pub(crate) fn audit_fields(&self) -> ClientFields {
        let encode = || {
            let handshake = self.facts.handshake.get();
            ClientFields::new(&self.address, handshake.and_then(|it| it.common_name.as_deref()))
        };
        self.facts.audit_fields.get_or_init(encode).clone()
    }

    fn certificate_user(&self) -> Option<Arc<str>> {
        let handshake = self.facts.handshake.get()?;
        let is_user = handshake.names_user && !self.ignores_certificate;
        if is_user { handshake.common_name.clone() } else { None }
    }
}

impl Caller {
    /// As in etcd, a token takes precedence over a certificate.
    pub(crate) fn of(headers: &HeaderMap, client: &ClientIdentity) -> Self {
        if let Some(token) = token(headers) {
            return Self::Token(token);
        }
        client.certificate_user().map_or(Self::Anonymous, Self::Certificate)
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
pub(crate) fn token(headers: &HeaderMap) -> Option<Bytes> {
    let value = headers.get(&TOKEN).or_else(|| headers.get(header::AUTHORIZATION))?.as_bytes();
    Some(Bytes::copy_from_slice(value.strip_prefix(b"Bearer ").unwrap_or(value)))
}
