//! gRPC call metrics: calls started, client versions, status codes, and optional latencies.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use http_body_util::BodyExt as _;
use prost_reflect::MethodDescriptor;
use tonic::{
    Code,
    body::Body,
    codegen::http::{HeaderMap, Response},
};

use super::{
    Histogram, Metrics, client_versions::ClientVersions, messages::MessageCounter, text::Text,
};
use crate::api::gateway::POOL;

/// The Go names of the status codes, indexed by number.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// As in etcd: up to 10 seconds.
const TIME_BOUNDS_MS: [u64; 11] = [5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000];

const UNARY: &str = "unary";
const SERVER_STREAM: &str = "server_stream";

/// Services that are not in the `.proto` files.
const HEALTH: [(&str, &str); 2] = [("Check", UNARY), ("Watch", SERVER_STREAM)];

/// The call metrics of one server.
pub(crate) struct Calls {
    methods: Vec<Method>,
    versions: ClientVersions,
    /// The index of each method in `methods`.
    by_path: HashMap<String, usize>,
}

struct Method {
    service: String,
    name: String,
    kind: &'static str,
    started: AtomicU64,
    /// Messages on streams. Those of unary calls follow from `started` and `handled`.
    stream_received: AtomicU64,
    stream_sent: AtomicU64,
    /// Completed calls by status code.
    handled: [AtomicU64; CODES.len()],
    /// The latency histogram, if enabled.
    times: Option<Histogram>,
}

impl Method {
    fn new(service: &str, name: &str, kind: &'static str, has_times: bool) -> Self {
        Self {
            service: service.to_owned(),
            name: name.to_owned(),
            kind,
            started: AtomicU64::new(0),
            stream_received: AtomicU64::new(0),
            stream_sent: AtomicU64::new(0),
            handled: Default::default(),
            times: has_times.then(|| Histogram::new(TIME_BOUNDS_MS.map(Duration::from_millis))),
        }
    }
}

impl Calls {
    pub(super) fn new(has_times: bool) -> Self {
        let of_health = |(name, kind)| Method::new("grpc.health.v1.Health", name, kind, has_times);
        let mut methods: Vec<_> = HEALTH.map(of_health).into();
        for service in POOL.services() {
            let of = |method: MethodDescriptor| {
                Method::new(service.full_name(), method.name(), kind(&method), has_times)
            };
            methods.extend(service.methods().map(of));
        }
        let path = |method: &Method| format!("/{}/{}", method.service, method.name);
        let by_path = methods.iter().enumerate().map(|(place, method)| (path(method), place));
        Self { by_path: by_path.collect(), methods, versions: ClientVersions::new() }
    }

    /// Counts a message on a request stream of the method at `path`.
    pub(crate) fn on_stream_request(&self, path: &str) {
        if let Some(method) = self.by_path.get(path) {
            self.methods[*method].stream_received.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn write(&self, text: &mut Text) {
        const STARTED: &str = "grpc_server_started_total";
        const HANDLED: &str = "grpc_server_handled_total";
        text.head(STARTED, "counter", "Total number of RPCs started on the server.");
        for method in &self.methods {
            text.sample(STARTED, &method.labels(), method.started.load(Ordering::Relaxed));
        }
        let help =
            "Total number of RPCs completed on the server, regardless of success or failure.";
        text.head(HANDLED, "counter", help);
        for method in &self.methods {
            for (code, count) in CODES.iter().zip(&method.handled) {
                let labels = [[("grpc_code", *code)].as_slice(), &method.labels()].concat();
                text.sample(HANDLED, &labels, count.load(Ordering::Relaxed));
            }
        }
        self.write_messages(text);
        self.write_times(text);
        self.versions.write(text);
    }

    fn write_messages(&self, text: &mut Text) {
        const RECEIVED: &str = "grpc_server_msg_received_total";
        const SENT: &str = "grpc_server_msg_sent_total";
        text.head(RECEIVED, "counter", "gRPC messages received from clients.");
        for method in &self.methods {
            let has_one = matches!(method.kind, UNARY | SERVER_STREAM);
            let count = if has_one { &method.started } else { &method.stream_received };
            text.sample(RECEIVED, &method.labels(), count.load(Ordering::Relaxed));
        }
        text.head(SENT, "counter", "gRPC messages sent to clients.");
        for method in &self.methods {
            let succeeded = &method.handled[Code::Ok as usize];
            let count = if method.kind == UNARY { succeeded } else { &method.stream_sent };
            text.sample(SENT, &method.labels(), count.load(Ordering::Relaxed));
        }
    }

    fn write_times(&self, text: &mut Text) {
        const TIMES: &str = "grpc_server_handling_seconds";
        let all = self.methods.iter();
        let mut all = all.filter_map(|method| Some((method, method.times.as_ref()?))).peekable();
        if all.peek().is_some() {
            text.head(TIMES, "histogram", "How long RPCs took on the server, in seconds.");
        }
        for (method, times) in all {
            text.histogram(TIMES, &method.labels(), times);
        }
    }
}

impl Method {
    fn labels(&self) -> [(&str, &str); 3] {
        [("grpc_method", &self.name), ("grpc_service", &self.service), ("grpc_type", self.kind)]
    }
}

fn kind(method: &MethodDescriptor) -> &'static str {
    match (method.is_client_streaming(), method.is_server_streaming()) {
        (false, false) => UNARY,
        (false, true) => SERVER_STREAM,
        (true, false) => "client_stream",
        (true, true) => "bidi_stream",
    }
}

/// A call in progress. Dropping it before it ends counts as a cancellation.
pub(crate) struct Call {
    metrics: Arc<Metrics>,
    /// `None` if the method is unknown or the call has ended.
    method: Option<usize>,
    /// The start time, if latencies are enabled.
    began: Option<Instant>,
}

impl Call {
    pub(crate) fn begin(metrics: &Arc<Metrics>, path: &str, headers: &HeaderMap) -> Self {
        let calls = &metrics.calls;
        let method = calls.by_path.get(path).copied();
        let mut began = None;
        if let Some(method) = method.map(|method| &calls.methods[method]) {
            method.started.fetch_add(1, Ordering::Relaxed);
            calls.versions.count(headers, method.kind == UNARY);
            began = method.times.is_some().then(Instant::now);
        }
        Self { metrics: Arc::clone(metrics), method, began }
    }

    /// Whether the client sends a single message, and nothing after it.
    pub(crate) fn has_one_request(&self) -> bool {
        let kind = self.method.map(|method| self.metrics.calls.methods[method].kind);
        matches!(kind, Some(UNARY | SERVER_STREAM))
    }

    fn end(&mut self, code: Code) {
        if let Some(method) = self.method.take() {
            let method = &self.metrics.calls.methods[method];
            method.handled[code as usize].fetch_add(1, Ordering::Relaxed);
            if let (Some(times), Some(began)) = (&method.times, self.began) {
                times.count(began.elapsed());
            }
        }
    }

    pub(crate) fn ended(mut self, code: Code) {
        self.end(code);
    }

    /// Records the call's status now or, for a stream, when it ends.
    pub(crate) fn answered(mut self, response: Response<Body>) -> Response<Body> {
        let Some(method) = self.method else { return response };
        if let Some(code) = code_of(response.headers()) {
            self.end(code);
        } else if self.metrics.calls.methods[method].kind == UNARY {
            self.end(Code::Ok);
        } else {
            let mut counter = MessageCounter::default();
            // A stream's status is in its trailers.
            return response.map(|body| {
                Body::new(body.inspect_frame(move |frame| {
                    let count = frame.data_ref().map_or(0, |data| counter.count(data));
                    self.metrics.calls.methods[method]
                        .stream_sent
                        .fetch_add(count, Ordering::Relaxed);
                    if let Some(code) = frame.trailers_ref().and_then(code_of) {
                        self.end(code);
                    }
                }))
            });
        }
        response
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

fn code_of(headers: &HeaderMap) -> Option<Code> {
    headers.get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()))
}
