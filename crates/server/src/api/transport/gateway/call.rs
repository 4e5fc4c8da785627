//! Converts a JSON request to a gRPC call, and its response back to JSON.

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use prost::Message as _;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use tonic::{
    Status,
    body::Body,
    codegen::http::{
        self, HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header,
    },
};

use super::{
    JSON, http_status,
    json::{parse, parsed_size},
    paths::Method,
    respond,
    responses::JsonResponses,
};
use crate::{
    api::{
        dispatch::Dispatcher,
        message::{BodyKind, ReservedBody, put_prefix, receive},
    },
    os::blocking::convert,
    runtime::client_memory::Conversion,
};

/// Serves one JSON request through the dispatcher.
pub(super) async fn call(
    dispatcher: &Dispatcher,
    Method { path, descriptor: method }: &Method,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let memory = dispatcher.request_memory();
    let mut permit = dispatcher.new_permit();
    let length = head.headers.get(header::CONTENT_LENGTH);
    let kind = BodyKind::Json(length.and_then(|it| it.to_str().ok()?.parse().ok()));
    // Allow twice the message limit, because base64 and field names make JSON larger than protobuf.
    // The size of the protobuf message is checked separately.
    let size_max = 2 * memory.message_size_bytes_max();
    let body = receive(memory, body, size_max, kind, &mut permit).await?;
    permit.add(memory, parsed_size(&body), 0).await?;
    let messages = convert(body.len(), || encode_messages(&body, method))?;
    drop(body);
    permit.on_converted(messages.len());
    let mut request = Request::new(Body::new(Full::new(messages)));
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = path.clone().into();
    *request.headers_mut() = metadata(&head.headers);
    let response = Conversion::Unreserved.scope(dispatcher.call(request, permit)).await;
    let responses = JsonResponses::new(response, method.clone(), dispatcher.account.clone());
    if method.is_server_streaming() {
        return Ok(respond_to_stream(responses).await);
    }
    let mut responses = responses?;
    let first = responses.next_chunk().await?;
    let first = first.ok_or_else(|| Status::internal("kvraft: the call returned no response"))?;
    let mut response = match responses.is_within_message() {
        true => chunked(first, Some(responses)),
        false => respond(StatusCode::OK, JSON, first),
    };
    response.extensions_mut().insert(ReservedBody::Message);
    Ok(response)
}

/// Converts a JSON body to the body of a gRPC request.
fn encode_messages(json: &[u8], method: &MethodDescriptor) -> Result<Bytes, Status> {
    let mut messages = parse(json, &method.input())?;
    if !method.is_client_streaming() {
        // An empty body is an empty message.
        messages.truncate(1);
        messages.resize_with(1, || DynamicMessage::new(method.input()));
    }
    let mut body = Vec::new();
    for message in messages {
        put_prefix(message.encoded_len(), &mut body)?;
        message.encode(&mut body).expect("a vector grows as needed");
    }
    Ok(body.into())
}

/// Sends one line per message. As in etcd, the first message determines the HTTP status, so the
/// headers wait for it.
async fn respond_to_stream(responses: Result<JsonResponses, Status>) -> Response<Body> {
    let begun = async {
        let mut responses = responses?;
        Ok::<_, Status>((responses.next_chunk().await?, responses))
    };
    let mut response = match begun.await {
        Ok((Some(first), rest)) => chunked(first, Some(rest)),
        Ok((None, _)) => chunked(Bytes::new(), None),
        Err(status) => {
            let mut response = chunked(error_line(&status), None);
            *response.status_mut() = http_status(status.code());
            response
        }
    };
    response.extensions_mut().insert(ReservedBody::Stream);
    // nginx would buffer a watch's events until it has a few kilobytes.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// A response of unknown length. An error between two messages becomes the last line. An error
/// within a message aborts the response, so that the client cannot take it for complete.
fn chunked(first: Bytes, rest: Option<JsonResponses>) -> Response<Body> {
    let rest = stream::unfold(rest, |responses| async {
        let mut responses = responses?;
        let is_within_message = responses.is_within_message();
        match responses.next_chunk().await {
            Ok(chunk) => Some((Ok(chunk?), Some(responses))),
            Err(status) if is_within_message => Some((Err(status), None)),
            Err(status) => Some((Ok(error_line(&status)), None)),
        }
    });
    let frames = stream::iter([Ok(first)]).chain(rest).map(|chunk| chunk.map(Frame::data));
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
    response
}

fn error_line(status: &Status) -> Bytes {
    let code = i32::from(status.code());
    let http = http_status(status.code());
    // The extra fields are for clients of etcd's gateway before 3.6.
    let error = serde_json::json!({
        "code": code,
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason().unwrap_or_default(),
        "message": status.message(),
    });
    format!("{{\"error\":{error}}}\n").into()
}

/// Converts HTTP headers to gRPC metadata. As in etcd, these are the headers with the prefix
/// `Grpc-Metadata-`, `Authorization`, `Grpc-Timeout` and `User-Agent`.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str();
        let own = matches!(name, "authorization" | "grpc-timeout" | "user-agent").then_some(name);
        let name = name.strip_prefix("grpc-metadata-").or(own);
        if let Some(Ok(name)) = name.map(str::parse::<HeaderName>) {
            metadata.append(name, value.clone());
        }
    }
    metadata.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    metadata
}
