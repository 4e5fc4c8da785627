//! One call: JSON in, gRPC within this process, JSON out.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use tonic::{
    Status, Streaming,
    body::Body,
    client::Grpc,
    codegen::http::{
        HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header,
        uri::PathAndQuery,
    },
    metadata::MetadataMap,
};

use super::{
    JSON, http_status,
    json::{JsonCodec, parse, parsed_size},
    paths::Method,
    refusal, respond,
};
use crate::{
    arriving::{keep, receive, take_memory},
    grpc::{Front, errors},
    request_memory::Arrived,
};

pub(super) async fn call(front: Front, method: &Method, request: Request<Body>) -> Response<Body> {
    match answer(front, &method.path, &method.descriptor, request).await {
        Ok(response) => response,
        Err(status) => refusal(&status),
    }
}

async fn answer(
    front: Front,
    path: &PathAndQuery,
    method: &MethodDescriptor,
    request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let (memory, unread) = (front.request_memory().clone(), front.unread().clone());
    let mut arrived = Arrived::default();
    // Base64 and field names make a body larger than its message, which is checked separately.
    let body = receive(&memory, body, 2 * memory.message_size_bytes_max(), &mut arrived).await?;
    take_memory(&memory, parsed_size(&body), &mut arrived)?;
    let mut messages = parse(&body, &method.input())?;
    drop(body);
    if !method.is_client_streaming() {
        // An empty body is an empty message.
        messages.truncate(1);
        messages.resize_with(1, || DynamicMessage::new(method.input()));
    }
    let (metadata, extensions) = (metadata(&head.headers), Default::default());
    let request = tonic::Request::from_parts(metadata, extensions, stream::iter(messages));
    // What this server says itself may be of any size.
    let mut client = Grpc::new(front).max_decoding_message_size(usize::MAX);
    let codec = JsonCodec { answer: method.output() };
    client.ready().await.unwrap_or_else(|never| match never {});
    if method.is_server_streaming() {
        let answers = client.streaming(request, path.clone(), codec).await;
        let response = respond_with(answers.map(tonic::Response::into_inner)).await;
        return Ok(keep(arrived, response));
    }
    let answer = client.client_streaming(request, path.clone(), codec).await?.into_inner();
    let answer = unread.keep(answer.into()).ok_or_else(errors::too_many_unread)?;
    Ok(respond(StatusCode::OK, JSON, answer))
}

/// One line, and one chunk, for each message. As in etcd, the first one decides the status, and
/// nothing is said before.
async fn respond_with(answers: Result<Streaming<Vec<u8>>, Status>) -> Response<Body> {
    let (status, first, rest) = match answers {
        Err(status) => (http_status(status.code()), Some(Err(status)), None),
        Ok(mut answers) => match answers.next().await {
            Some(Err(status)) => (http_status(status.code()), Some(Err(status)), None),
            first => (StatusCode::OK, first, Some(answers)),
        },
    };
    let answers = stream::iter(first).chain(stream::iter(rest).flatten());
    let chunks = answers.map(|answer| Ok::<_, Infallible>(Frame::data(chunk(answer))));
    let mut response = Response::new(Body::new(StreamBody::new(chunks)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(JSON));
    // nginx would keep a watch's events until it has a few kilobytes.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

fn chunk(answer: Result<Vec<u8>, Status>) -> Bytes {
    match answer {
        Ok(message) => [b"{\"result\":", message.as_slice(), b"}\n"].concat().into(),
        Err(status) => {
            let (code, http) = (i32::from(status.code()), http_status(status.code()));
            // Gateways before etcd 3.6 say the same with more names.
            let error = serde_json::json!({
                "code": code,
                "grpc_code": code,
                "http_code": http.as_u16(),
                "http_status": http.canonical_reason().unwrap_or_default(),
                "message": status.message(),
            });
            format!("{{\"error\":{error}}}\n").into()
        }
    }
}

/// What HTTP's headers say that belongs into the metadata: as with etcd's gateway, whatever begins
/// with `Grpc-Metadata-`, and a few by themselves.
fn metadata(headers: &HeaderMap) -> MetadataMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str();
        let own = matches!(name, "authorization" | "grpc-timeout").then_some(name);
        let name = name.strip_prefix("grpc-metadata-").or(own);
        if let Some(Ok(name)) = name.map(str::parse::<HeaderName>) {
            metadata.append(name, value.clone());
        }
    }
    MetadataMap::from_headers(metadata)
}
