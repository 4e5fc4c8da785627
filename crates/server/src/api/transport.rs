//! The transports of the client API: gRPC over HTTP/2, and the JSON gateway over any HTTP version.
//!
//! Transports only convert between the network and the [`Dispatcher`], which checks every call.

pub(super) mod accept;
pub(crate) mod connections;
pub(crate) mod gateway;
mod socket_meter;
pub(crate) mod web_guard;

use std::sync::Arc;

use kvraft_replica::policy::liveness::KeepAlive;
use tonic::{
    body::Body,
    codegen::http::{HeaderValue, Request, Response, Version, header},
};

use self::web_guard::WebGuard;
use crate::api::dispatch::Dispatcher;

/// The request handler of a client port.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) dispatcher: Dispatcher,
    pub(super) gateway: Arc<gateway::Settings>,
    pub(super) web_guard: Arc<WebGuard>,
    pub(super) keep_alive: Option<KeepAlive>,
}

impl Endpoint {
    /// Serves a gRPC call, or passes any other request to the gateway.
    async fn serve(mut self, request: Request<Body>) -> Response<Body> {
        let origin = match self.web_guard.admit(&request, self.dispatcher.client.is_secure()) {
            Ok(origin) => origin,
            Err(forbidden) if is_grpc(&request) => return forbidden.into_status().into_http(),
            Err(forbidden) => return forbidden.into_response(),
        };
        if is_grpc(&request) {
            return origin.share(self.dispatcher.call(request, self.dispatcher.new_permit()).await);
        }
        // As in etcd, a certificate does not authenticate a gateway client.
        self.dispatcher.client = self.dispatcher.client.without_certificate();
        origin.share(gateway::serve(&self.dispatcher, &self.gateway, request).await)
    }
}

/// Whether a request is gRPC, by etcd's rule.
fn is_grpc<B>(request: &Request<B>) -> bool {
    let content = request.headers().get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    request.version() == Version::HTTP_2
        && content.is_some_and(|content| content.starts_with(b"application/grpc"))
}
