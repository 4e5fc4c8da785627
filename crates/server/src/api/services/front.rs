//! Middleware for every request: caller identity, `hasleader`, `grpc-timeout`, gRPC library errors,
//! and metrics. Non-gRPC requests go to the gateway.
//!
//! etcd's clients rely on this for every method, and new services get it automatically. The
//! conditions that end a running stream are in `streams`.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use http_body_util::Full;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Service,
        http::{HeaderMap, HeaderName, Request, Response},
    },
    service::Routes,
};

use super::{
    DirectMethod, Service as Services,
    errors::{self, Certainty},
    large_response::LargeResponse,
    permission, streams,
};
use crate::{
    api::{
        auth::{Caller, ClientName},
        receive::{PREFIX_SIZE, count_messages, headers_size, keep, receive, take_memory, unpack},
        response_budget::Unread,
        transport::gateway,
    },
    observe::metrics::Call,
    runtime::{edge::ServerEdge, request_memory::Arrived},
};

// Static, so that the header names are not parsed on every call.
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");
static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Wraps all services.
#[derive(Clone)]
pub(crate) struct Front {
    routes: Routes,
    service: Services,
    edge: Arc<ServerEdge>,
    /// The connection's client identity.
    client: ClientName,
}

/// The margin added to a client's timeout on the server.
const CLIENT_TIMEOUT_MARGIN: Duration = Duration::from_millis(100);

type Answering = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl Front {
    /// `routes` dispatches to all services, most of which `service` implements.
    pub(crate) fn new(routes: Routes, service: Services) -> Self {
        let edge = Arc::clone(&service.0.edge);
        Self { routes: routes.prepare(), service, edge, client: ClientName::default() }
    }

    /// Returns this front with the identity of a connection's client.
    pub(crate) fn of_client(self, client: ClientName) -> Self {
        Self { client, ..self }
    }

    /// The connection's client identity.
    pub(crate) fn client(&self) -> &ClientName {
        &self.client
    }

    pub(crate) fn gateway(&self) -> &gateway::Settings {
        &self.service.0.gateway
    }

    /// The memory budget for unread responses.
    pub(crate) fn unread(&self) -> &Unread {
        &self.service.0.unread
    }

    /// Determines the caller of a request.
    pub(super) fn caller(&self, headers: &HeaderMap) -> Caller {
        Caller::of(headers, &self.client)
    }

    /// Checks the caller's permission, then calls the service.
    fn serve(&mut self, request: Request<Body>) -> Answering {
        let caller = self.caller(request.headers());
        let needed = permission::needed(request.uri().path());
        let needed = needed.filter(|_| self.service.auth_status().enabled);
        let answering = self.routes.call(request);
        if needed.is_none() && matches!(caller, Caller::Nobody) {
            return Box::pin(answering);
        }
        let service = self.service.clone();
        Box::pin(async move {
            let answering = async move {
                if let Some(action) = needed
                    && let Err(status) = service.permit(action).await
                {
                    return Ok(status.into_http());
                }
                answering.await
            };
            let response = caller.clone().run(answering).await?;
            Ok(caller.answered(response))
        })
    }

    /// Receives the request, waits until this server is ready for it, and calls the service.
    async fn answer_whole(
        mut self,
        request: Request<Body>,
        has_one_message: bool,
    ) -> Result<Response<Body>, Status> {
        let mut arrived = Arrived::default();
        let request = self.receive(request, has_one_message, &mut arrived).await?;
        if self.service.needs_state(request.uri().path()) {
            self.service.ready(0).await?;
        }
        let response = self.serve(request).await.unwrap_or_else(|never| match never {});
        Ok(keep(arrived, LargeResponse::substitute(response)))
    }

    async fn receive(
        &self,
        request: Request<Body>,
        has_one_message: bool,
        arrived: &mut Arrived,
    ) -> Result<Request<Body>, Status> {
        let memory = self.request_memory();
        let (head, body) = request.into_parts();
        take_memory(memory, headers_size(&head.headers), arrived)?;
        if !has_one_message {
            return Ok(Request::from_parts(head, count_messages(body, memory.clone())));
        }
        let size_bytes_max = PREFIX_SIZE + memory.message_size_bytes_max();
        let message = receive(memory, body, size_bytes_max, arrived).await?;
        let message = unpack(memory, message, &head.headers, arrived)?;
        if let Some(method) = DirectMethod::of(head.uri.path()) {
            let content = message.get(PREFIX_SIZE..).unwrap_or_default();
            take_memory(memory, method.decoded_size(content), arrived)?;
        }
        Ok(Request::from_parts(head, Body::new(Full::new(message))))
    }

    pub(super) fn service(&self) -> &Services {
        &self.service
    }

    /// Checks that this server can read its local state, even while it catches up.
    pub(crate) async fn read_own_state(&self) -> Result<(), Status> {
        self.service().read_state(false).await
    }

    pub(crate) fn edge(&self) -> &ServerEdge {
        &self.edge
    }

    /// The services for internal calls, which are not counted in the metrics.
    pub(crate) fn uncounted(&self) -> Routes {
        self.routes.clone()
    }

    /// Runs the checks common to all gRPC calls on every path. New checks belong here. Returns the
    /// call's timeout.
    pub(super) fn admit(
        &self,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Option<Duration>, Status> {
        // `hasleader` asks to fail without a leader. Streams that handle leader loss themselves
        // wait for the next leader instead, because clients give up permanently if such a stream is
        // rejected.
        let is_refused = needs_leader(headers) && !streams::ends_without_leader(path);
        if is_refused && !self.edge.board.is_led() {
            return Err(errors::failed(kvraft_replica::Failure::NoLeader));
        }
        Ok(time_max(headers))
    }
}

impl Service<Request<Body>> for Front {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answering;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, request: Request<Body>) -> Answering {
        if !gateway::is_grpc(&request) {
            // As in etcd, a certificate does not authenticate a gateway client.
            let front = self.clone().of_client(self.client.without_certificate());
            return Box::pin(async { Ok(gateway::answer(front, request).await) });
        }
        let call = Call::begin(&self.edge.metrics, request.uri().path(), request.headers());
        let time_max = match self.admit(request.uri().path(), request.headers()) {
            Ok(time_max) => time_max,
            Err(refusal) => {
                return Box::pin(async { Ok(call.answered(refusal.into_http())) });
            }
        };
        let has_one_message = call.has_one_request();
        let answering = self.clone().answer_whole(request, has_one_message);
        Box::pin(async move {
            let response = match in_time(time_max, answering).await.flatten() {
                Ok(response) => response,
                Err(refusal) => return Ok(call.answered(refusal.into_http())),
            };
            let refusal = response.extensions().get::<Status>().and_then(errors::of_library);
            Ok(call.answered(refusal.map_or(response, Status::into_http)))
        })
    }
}

/// Whether the client requires this server to have a leader.
pub(super) fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get(&HAS_LEADER).is_some_and(|value| value == "true")
}

/// Fails the call if it exceeds `time_max`.
pub(super) async fn in_time<T>(
    time_max: Option<Duration>,
    answering: impl Future<Output = T>,
) -> Result<T, Status> {
    match time_max {
        None => Ok(answering.await),
        Some(time_max) => {
            let answered = tokio::time::timeout(time_max, answering).await;
            answered.map_err(|_| errors::timed_out(Certainty::Unknown))
        }
    }
}

/// Returns the client's timeout plus a margin, as etcd's response also comes slightly later.
/// Clients distinguish their own timeout from a server error, after which some retry a request that
/// may have taken effect.
pub(super) fn time_max(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(&GRPC_TIMEOUT)?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    // The protocol allows at most 8 digits.
    let count: u32 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * count + CLIENT_TIMEOUT_MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_limits_are_read() {
        for (text, expected) in [
            ("5S", Some(5000)),
            ("100m", Some(100)),
            ("2000u", Some(2)),
            ("1n", Some(0)),
            ("99999999H", Some(99_999_999 * 3_600_000)),
            ("", None),
            ("S", None),
            ("5", None),
            ("123456789S", None),
            ("5\u{e9}", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            let expected = expected.map(|time: u128| time + CLIENT_TIMEOUT_MARGIN.as_millis());
            assert_eq!(time_max(&headers).map(|time| time.as_millis()), expected, "{text:?}");
        }
    }
}
