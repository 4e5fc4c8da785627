//! The plain HTTP endpoints of the client port: etcd's JSON gateway, health checks, `/version` and
//! `/metrics`.
//!
//! They are used by Patroni, APISIX, OpenStack, `curl`, probes and Prometheus.
//!
//! Invariants:
//! - a gateway call becomes an in-process gRPC call, so checks, limits and errors are the same;
//! - JSON conversion uses the descriptors of the `.proto` files, with no per-message code.
//!
//! Not supported: WebSockets, and stream requests sent after the first response.

mod call;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod health;
mod json;
mod line_breaks;
mod load_metrics;
mod metrics;
mod paths;
mod responses;
mod transcoder;

use std::sync::LazyLock;

use bytes::Bytes;
use http_body_util::Full;
use kvraft_backup::STORAGE_VERSION;
use kvraft_proto::DESCRIPTORS;
use kvraft_replica::policy::redirect::HOLD_MIN;
use prost_reflect::DescriptorPool;
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{
        HeaderValue, Method, Request, Response, StatusCode, header,
        uri::{Authority, PathAndQuery},
    },
};

use crate::api::{
    dispatch::Dispatcher,
    errors,
    services::{ETCD_CLUSTER_VERSION, ETCD_VERSION},
};

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) is_enabled: bool,
    /// The host names accepted without TLS. If empty, all are accepted.
    pub(crate) hosts: Vec<String>,
}

impl Settings {
    fn allows_host(&self, host: &str) -> bool {
        self.hosts.is_empty() || self.hosts.iter().any(|known| known == "*" || known == host)
    }
}

/// The descriptors of all messages and methods.
static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(DESCRIPTORS).expect("the generated descriptors are valid")
});

/// Serves a non-gRPC request.
pub(super) async fn serve(
    dispatcher: &Dispatcher,
    settings: &Settings,
    request: Request<Body>,
) -> Response<Body> {
    let host = host(&request);
    if !dispatcher.client.is_secure() && !settings.allows_host(host) {
        let text = format!("kvraft: {host:?} is not in host-whitelist: add it, or use TLS\n");
        return respond(StatusCode::MISDIRECTED_REQUEST, TEXT, text);
    }
    if request.method() == Method::OPTIONS {
        return probe(dispatcher, request).await;
    }
    if let Some(location) = without_second_slash(&request) {
        let mut response = respond(StatusCode::TEMPORARY_REDIRECT, TEXT, "");
        response.headers_mut().insert(header::LOCATION, location);
        return response;
    }
    let path = request.uri().path().to_owned();
    if path.starts_with("/v3") && !settings.is_enabled {
        return error_response(&Status::not_found("kvraft: enable-grpc-gateway is off"));
    }
    if let Some(method) = paths::find(&path) {
        return match *request.method() {
            Method::POST => serve_call(dispatcher, &method, request).await,
            _ => error_response(&Status::unimplemented("Method Not Allowed")),
        };
    }
    if path.starts_with("/v3/") {
        return error_response(&Status::not_found("Not Found"));
    }
    probe(dispatcher, request).await
}

/// Marks a response that HTTP/1 replaces by closing the connection. Clients such as Patroni repeat
/// an error on the same server, and change servers only after a broken connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct CloseConnection;

async fn serve_call(
    dispatcher: &Dispatcher,
    method: &paths::Method,
    request: Request<Body>,
) -> Response<Body> {
    let held_until = tokio::time::Instant::now() + HOLD_MIN;
    let result = call::call(dispatcher, method, request).await;
    // The client must learn if its write may have taken effect.
    let is_repeatable = result.as_ref().err().is_none_or(errors::has_failed);
    let mut response = result.unwrap_or_else(|status| error_response(&status));
    let is_unavailable = response.status() == StatusCode::SERVICE_UNAVAILABLE;
    if is_unavailable
        && is_repeatable
        && dispatcher.state().edge.status_cache.is_redirecting_for_stall()
    {
        tokio::time::sleep_until(held_until).await;
        response.extensions_mut().insert(CloseConnection);
    }
    response
}

/// Returns the redirect target for a path that starts with `//`, as caused by an endpoint with a
/// trailing slash. As in etcd, the request is not served directly, because a proxy may allow only
/// certain paths.
fn without_second_slash(request: &Request<Body>) -> Option<HeaderValue> {
    let target = request.uri().path_and_query().map(PathAndQuery::as_str)?;
    if !target.starts_with("//") {
        return None;
    }
    let path = target.trim_start_matches('/');
    HeaderValue::try_from(format!("/{path}")).ok()
}

/// The request's host name, without the port.
fn host(request: &Request<Body>) -> &str {
    without_port(authority(request))
}

/// The request's host name, with the port if it has one.
pub(super) fn authority<B>(request: &Request<B>) -> &str {
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    request.uri().authority().map(Authority::as_str).or(header).unwrap_or_default()
}

/// Removes the port, and the brackets of an IPv6 address.
pub(super) fn without_port(host: &str) -> &str {
    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
    let host =
        host.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(host, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Serves the endpoints that expose no values and no whole keys: `/metrics`, `/version` and the
/// health checks.
pub(super) async fn probe(dispatcher: &Dispatcher, request: Request<Body>) -> Response<Body> {
    let path = request.uri().path();
    let is_read = [Method::GET, Method::HEAD].contains(request.method());
    let query = request.uri().query().unwrap_or_default();
    match path {
        // HAProxy's default health check. As in etcd, it only shows that the process is serving.
        _ if request.method() == Method::OPTIONS => Response::new(Body::empty()),
        "/version" | "/health" | "/livez" | "/readyz" if !is_read => not_allowed(),
        "/version" => respond(StatusCode::OK, JSON, version()),
        "/metrics" => {
            let scrape = load_metrics::collect(dispatcher).await;
            let render = || metrics::page(&dispatcher.state().edge, scrape);
            match crate::os::contain::contain("metrics", render) {
                Some(page) => respond(StatusCode::OK, METRICS, page),
                None => respond(StatusCode::INTERNAL_SERVER_ERROR, METRICS, String::new()),
            }
        }
        "/health" => health::health(dispatcher, query).await,
        _ => match health::checks(path) {
            Some(checks) => health::probe(dispatcher, &checks, query).await,
            None => not_found(path),
        },
    }
}

const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The body of `/version`. Clients parse each dot-separated part of a version as a number.
fn version() -> String {
    let server = ETCD_VERSION;
    let cluster = ETCD_CLUSTER_VERSION;
    let storage = STORAGE_VERSION;
    format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{storage}"}}"#)
}

pub(super) fn respond(
    status: StatusCode,
    content: &'static str,
    body: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content));
    response
}

/// Builds an error response for all etcd client versions: 3.4 reads `error`, and later versions
/// read `message`.
fn error_response(status: &Status) -> Response<Body> {
    let code = i32::from(status.code());
    let message = status.message();
    let body = serde_json::json!({ "error": message, "code": code, "message": message });
    respond(http_status(status.code()), JSON, body.to_string())
}

fn not_allowed() -> Response<Body> {
    let mut response = respond(StatusCode::METHOD_NOT_ALLOWED, TEXT, "Method Not Allowed\n");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}

fn not_found(path: &str) -> Response<Body> {
    let text = format!(
        "kvraft: {path} not found; this port serves etcd's v3 API over gRPC, and in JSON \
         under /v3/\n"
    );
    respond(StatusCode::NOT_FOUND, TEXT, text)
}

/// Maps a gRPC code to an HTTP status, as etcd's gateway does.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::BAD_REQUEST),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the host name is compared, without port or brackets.
    #[test]
    fn host_whitelist_ignores_the_port() {
        let settings = |hosts: &[&str]| Settings {
            is_enabled: true,
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        };
        let local = settings(&["localhost", "::1"]);
        for (uri, header, is_allowed) in [
            ("/health", "localhost:2379", true),
            ("/health", "localhost", true),
            ("/health", "[::1]:2379", true),
            ("/health", "[::1]", true),
            ("http://localhost:2379/health", "evil.example", true),
            ("/health", "evil.example:2379", false),
            ("/health", "localhost.evil.example", false),
            ("/health", "", false),
        ] {
            let request = Request::builder().uri(uri).header(header::HOST, header);
            let request = request.body(Body::empty()).unwrap();
            assert_eq!(local.allows_host(host(&request)), is_allowed, "{uri} {header}");
            assert!(
                settings(&[]).allows_host(host(&request))
                    && settings(&["*"]).allows_host(host(&request))
            );
        }
    }
}
