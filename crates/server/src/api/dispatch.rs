//! The request pipeline, which every transport uses for every gRPC call.
//!
//! In order: call metrics, `hasleader`, `grpc-timeout`, request memory and size limits,
//! decompression, activity tracking, the audit log, the wait at the permission gate, and the
//! caller's identity and permission. New checks belong here. A call that this member cannot serve
//! is [held or redirected](redirect). The conditions that end a running stream are in
//! `services::streams`.
//!
//! Each call runs in a [`CallContext`], with which `services::scheduling` queues its reads and
//! writes fairly.
//!
//! The most frequent methods are decoded in [`kv`], and all others by tonic's generated code.
//!
//! With a pipeline per transport, limits, deadlines and metrics would drift apart. Every put passes
//! through this one, so its future must stay small.

mod activity;
mod kv;
mod redirect;
mod tracked;
mod txn_size;

use std::{
    convert::Infallible,
    pin::{Pin, pin},
    sync::Arc,
};

use bytes::Bytes;
use futures::stream;
use http_body::{Body as HttpBody, Frame};
use http_body_util::{Full, StreamBody};
use kvraft_proto::{GRPC_PREFIX_SIZE, METADATA_IDENTITY};
use kvraft_replica::policy::redirect::{Client, redirectable_after};
use tokio::time::Instant;
use tonic::{
    Code, Status,
    body::Body,
    codegen::{
        Service as _,
        http::{HeaderMap, HeaderValue, Request, Response, request::Parts},
    },
    service::Routes,
};

pub(super) use self::kv::KvMethod;
use self::{
    kv::KvRequest,
    redirect::HeldCall,
    tracked::{Tracked, quick_method},
};
use crate::{
    api::{
        audit,
        auth::{Caller, ClientIdentity},
        call_context::CallContext,
        errors::{self, Certainty},
        message::{self, BodyKind, ReservedBody},
        request_permit::RequestPermit,
        services::{
            CallKind, RangeParts, RefusedStream, Service, ServiceState, client_of,
            discard_first_request, needs_leader, required_permission, timeout_of,
            wait_for_first_request, wants_identity,
        },
    },
    observe::{metrics::Call, slow_requests::Stage},
    runtime::{client_memory::Account, request_memory::RequestMemory},
};

/// Checks the calls of one client connection, and passes them to the services.
#[derive(Clone)]
pub(super) struct Dispatcher {
    routes: Routes,
    /// Health checks call the service directly, so that they do not appear in call metrics.
    pub(super) service: Service,
    pub(super) client: ClientIdentity,
    pub(super) account: Arc<Account>,
}

/// The response to a call.
pub(super) enum Reply {
    /// A successful unary response, which a transport can send without polling a body.
    Message { head: Response<()>, encoded: Bytes },
    /// Any other response.
    Http(Response<Body>),
}

/// The content of a request.
enum Payload {
    /// A decoded request and its encoded size.
    Kv(KvRequest, usize),
    /// A message for tonic to decode.
    Encoded(Bytes),
    /// A stream of such messages. `None` once a service has taken the content.
    Stream(Option<Body>),
}

impl Payload {
    /// Decodes `message` if it is for a [`KvMethod`]. A malformed one is left for tonic to reject.
    fn decode(method: Option<KvMethod>, message: &Bytes, headers: &HeaderMap) -> Self {
        match method.and_then(|method| method.decode(message::plain_content(message, headers)?)) {
            Some(request) => Self::Kv(request, message.len()),
            None => Self::Encoded(message.clone()),
        }
    }
}

/// Like `Box::pin`, but allocates first, so that the compiler can omit a copy of the future. The
/// future of a call has kilobytes of state, of which most calls touch little.
pub(super) fn box_in_place<F>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    let place = Box::new_uninit();
    Box::into_pin(Box::write(place, create()))
}

impl Dispatcher {
    /// `routes` is tonic's router for all gRPC services. `service` implements most of them.
    pub(super) fn new(routes: Routes, service: Service) -> Self {
        let account = Arc::clone(&service.0.own_account);
        Self { routes: routes.prepare(), service, client: ClientIdentity::default(), account }
    }

    pub(super) fn for_client(self, client: ClientIdentity) -> Self {
        let pools = &self.request_memory().clients;
        let account = Account::open(pools, client.connection(), Arc::clone(client.address()));
        Self { client, account, ..self }
    }

    /// The permit for a new request.
    pub(super) fn new_permit(&self) -> RequestPermit {
        RequestPermit::new(Arc::clone(&self.account))
    }

    pub(super) fn state(&self) -> &ServiceState {
        &self.service.0
    }

    pub(super) fn request_memory(&self) -> &RequestMemory {
        self.state().driver.request_memory()
    }

    /// Serves a call, and converts its result to an HTTP response.
    pub(super) async fn call(
        &self,
        request: Request<Body>,
        permit: RequestPermit,
    ) -> Response<Body> {
        match self.dispatch(request, permit).await {
            Ok(Reply::Message { mut head, encoded }) => {
                head.extensions_mut().insert(ReservedBody::Message);
                let frames = [Frame::data(encoded), Frame::trailers(message::ok_trailers())];
                let frames = stream::iter(frames.map(Ok::<_, Infallible>));
                head.map(|()| Body::new(StreamBody::new(frames)))
            }
            Ok(Reply::Http(response)) => response,
            Err(status) => status.into_http(),
        }
    }

    /// Serves a call.
    pub(super) async fn dispatch<B>(
        &self,
        mut request: Request<B>,
        permit: RequestPermit,
    ) -> Result<Reply, Status>
    where
        B: HttpBody<Data = Bytes, Error = Status> + Send + Unpin + 'static,
    {
        let path = request.uri().path();
        let headers = request.headers();
        let leader = self.service.check_leader(path, headers);
        let rejection_hold =
            leader.is_err().then(|| self.service.hold_rejection(&self.account, path, headers));
        let timeout = timeout_of(headers);
        let wants_identity = wants_identity(headers);
        let call = Call::begin(&self.state().edge.metrics, path, headers, timeout);
        let method = quick_method(path);
        let reads_keys = path.starts_with("/etcdserverpb.KV/");
        let mut context = CallContext::new(Arc::clone(&self.account));
        context.client = match client_of(headers) {
            // The Go client repeats no call that has one request and a stream of responses.
            Client::Go if call.has_one_request() && !call.is_unary() => Client::Other,
            client => client,
        };
        if context.client == Client::Go && call.is_unary() && !needs_leader(headers) {
            let is_cut_off = self.state().edge.status_cache.is_cut_off();
            let delay = redirectable_after(self.state().request_timeout, is_cut_off);
            context.redirectable_from = Some(Instant::now() + delay);
        }
        if leader.is_err() {
            // An earlier rejection could reach the Go client as `io.EOF`, which it does not retry.
            Box::pin(discard_first_request(&mut request)).await;
        }
        // Pin `serving` here and pass it by reference, to keep the future of `dispatch` small: a
        // `timeout` that owned it would hold a second copy.
        let serving = pin!(self.serve(request, call.has_one_request(), permit));
        let serving = pin!(context.scope(serving));
        let slow_requests = &self.state().edge.metrics.slow_requests;
        let mut tracked = Tracked { serving, method, slow_requests };
        let mut reply = match (leader, timeout) {
            (Err(status), _) => {
                if let Some(hold) = rejection_hold.flatten() {
                    Box::pin(tokio::time::sleep(hold)).await;
                }
                Err(status)
            }
            (Ok(()), None) => tracked.serving.as_mut().await,
            (Ok(()), Some(timeout)) => tokio::time::timeout(timeout, tracked.serving.as_mut())
                .await
                .unwrap_or_else(|_| Err(errors::timed_out(Certainty::Unknown))),
        };
        let code = reply.as_ref().map_or_else(Status::code, |_| Code::Ok);
        let context = tracked.end(code);
        if wants_identity {
            self.add_identity(&mut reply);
        }
        if let Ok(Reply::Http(mut response)) = reply {
            // A large response keeps reading keys while it is sent, so its body needs the call's
            // context for scheduling those reads.
            if reads_keys && let Some(context) = context {
                response = context.scope_body(response);
            }
            return Ok(Reply::Http(call.observe_response(response)));
        }
        call.finish(code);
        reply
    }

    /// Adds the cluster's identity to a response. An error gets it too, so that a client can check
    /// the cluster before it sends a password.
    fn add_identity(&self, reply: &mut Result<Reply, Status>) {
        let headers = match reply {
            Ok(Reply::Message { head, .. }) => head.headers_mut(),
            Ok(Reply::Http(response)) => response.headers_mut(),
            Err(status) => status.metadata_mut().as_mut(),
        };
        let line = kvraft_coord::encode(&self.state().edge.cluster_identity());
        let value = HeaderValue::from_str(line.trim_end()).expect("the identity is ASCII");
        headers.insert(METADATA_IDENTITY, value);
    }

    /// Receives the request, and serves it. Repeats that if this server recovers during a hold.
    async fn serve<B>(
        &self,
        request: Request<B>,
        has_one_message: bool,
        mut permit: RequestPermit,
    ) -> Result<Reply, Status>
    where
        B: HttpBody<Data = Bytes, Error = Status> + Send + Unpin + 'static,
    {
        let (head, body) = request.into_parts();
        let memory = self.request_memory();
        permit.add(memory, message::headers_size(&head.headers), 0).await?;
        let (mut payload, message) = if has_one_message {
            let method = KvMethod::of(head.uri.path());
            let kind = if method.is_some() { BodyKind::Kv } else { BodyKind::Grpc };
            let size_max = GRPC_PREFIX_SIZE + memory.message_size_bytes_max();
            let bytes = message::receive(memory, body, size_max, kind, &mut permit).await?;
            let message = self.unpack(method, bytes, &head.headers, &mut permit).await?;
            let payload = Payload::decode(method, &message, &head.headers);
            if let Payload::Kv(request, size_bytes) = &payload {
                self.count_request(request, size_bytes - GRPC_PREFIX_SIZE);
            }
            (payload, Some(message))
        } else {
            // The stream takes the permit: waiting while holding a second one could deadlock.
            let permit = std::mem::replace(&mut permit, self.new_permit());
            let body = message::charge_stream(Body::new(body), memory.clone(), permit);
            let body = Box::pin(wait_for_first_request(&head, body)).await;
            if self.service.decide_stream_refusal(head.uri.path(), &head.headers) {
                let mut response = message::grpc_response(HeaderMap::new(), Body::empty());
                response.extensions_mut().insert(RefusedStream);
                return Ok(Reply::Http(response));
            }
            (Payload::Stream(Some(body)), None)
        };
        let mut held = HeldCall { head: &head, message: message.as_ref(), decided: None };
        loop {
            let error = match self.call_service(&head, &mut payload, &mut permit).await {
                Err(error) => error,
                reply => return reply,
            };
            Box::pin(self.hold(&mut held, error)).await?;
            if let Some(message) = &message {
                payload = Payload::decode(KvMethod::of(head.uri.path()), message, &head.headers);
            }
        }
    }

    /// Waits until this server is ready for the request, and then passes it to its service.
    async fn call_service(
        &self,
        head: &Parts,
        payload: &mut Payload,
        permit: &mut RequestPermit,
    ) -> Result<Reply, Status> {
        CallContext::enter(Stage::Admit);
        let size_bytes = if let Payload::Kv(_, size) = payload { *size } else { 0 };
        let kind = match payload {
            Payload::Kv(KvRequest::Range(range), _) => CallKind::of_range(range.serializable),
            _ => CallKind::of(head.uri.path()),
        };
        let audited = self.begin_audit(head, payload)?;
        let caller = Caller::of(&head.headers, &self.client);
        let calling = pin!(async {
            self.service.admit(kind, size_bytes).await?;
            // The rare steps are boxed, so that the futures of `KV` calls stay small.
            if let Some(action) = required_permission(head.uri.path()) {
                Box::pin(self.service.permit_call(head.uri.path(), action)).await?;
            }
            let body = match std::mem::replace(payload, Payload::Stream(None)) {
                Payload::Kv(request, _) => return self.call_kv(request, &head.headers).await,
                Payload::Encoded(message) => {
                    kv::reject_deep_txn(head, &message)?;
                    Body::new(Full::new(message))
                }
                Payload::Stream(body) => body.ok_or_else(errors::interrupted)?,
            };
            Box::pin(self.call_tonic(head.clone(), body, permit)).await
        });
        let Some(audited) = audited else { return caller.run(calling).await };
        // The result of an HTTP response may be known only once its body is polled.
        match audit::scope(Some(audited.clone()), caller.run(calling)).await {
            Ok(Reply::Http(response)) => Ok(Reply::Http(audited.observe(response))),
            reply => {
                audited.finish(reply.as_ref().err());
                reply
            }
        }
    }

    /// Decompresses a call's only message, and reserves the memory for decoding it.
    async fn unpack(
        &self,
        method: Option<KvMethod>,
        body: Bytes,
        headers: &HeaderMap,
        permit: &mut RequestPermit,
    ) -> Result<Bytes, Status> {
        let memory = self.request_memory();
        let received_bytes = body.len();
        let body = message::decompress(memory, message::first_message(body)?, headers)?;
        permit.add(memory, body.len().saturating_sub(received_bytes), 0).await?;
        if method == Some(KvMethod::Txn)
            && let Some(content) = message::plain_content(&body, headers)
        {
            permit.add(memory, txn_size::decoded_size(&content), 0).await?;
        }
        Ok(body)
    }

    /// Passes a call to tonic's router. The response's body keeps the caller and the permit.
    async fn call_tonic(
        &self,
        head: Parts,
        body: Body,
        permit: &mut RequestPermit,
    ) -> Result<Reply, Status> {
        let Ok(mut response) = self.routes.clone().call(Request::from_parts(head, body)).await;
        let status = response.extensions().get::<Status>();
        if let Some(status) = status.and_then(errors::from_tonic_error) {
            return Err(status);
        }
        if let Some(status) = status.filter(|status| errors::reason_of(status).is_some()) {
            return Err(status.clone());
        }
        if let Some(parts) = response.extensions_mut().remove::<RangeParts>() {
            response = parts.into_http(response);
        }
        let permit = std::mem::replace(permit, self.new_permit());
        Ok(Reply::Http(Caller::current().scope_body(message::hold_until_sent(permit, response))))
    }
}
