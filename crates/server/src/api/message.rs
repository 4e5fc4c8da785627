//! gRPC message framing, and receiving requests within the request memory limit.
//!
//! The gRPC library cannot enforce the limit: it buffers data for as long as the client sends, and
//! it decodes a message even if the client then withholds the end of the request.
//!
//! Invariants:
//! - the message of a unary request is decoded only when the whole request has arrived, and is
//!   charged against the limit until the response ends;
//! - a stream is charged for its largest fragmented message, because the library's buffer does not
//!   shrink.

use std::io::Read as _;

use bytes::{BufMut, Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures::stream;
use http_body::Body as HttpBody;
use http_body_util::{BodyExt as _, StreamBody};
use kvraft_proto::GRPC_PREFIX_SIZE;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderMap, HeaderName, HeaderValue, Response, header},
};

use crate::{
    api::{errors::message_too_large, request_permit::RequestPermit},
    observe::metrics::MessageCounter,
    runtime::request_memory::RequestMemory,
};

// Static, so that the header names are not parsed on every call.
pub(crate) static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Memory overhead of each header, in addition to its text.
const HEADER_OVERHEAD_BYTES: usize = 100;

/// As an extension of an HTTP response, marks a single message whose request changed nothing.
#[derive(Clone, Copy)]
pub(crate) struct Repeatable;

/// As an extension of an HTTP response, marks a body whose frames reserve their own memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReservedBody {
    Message,
    Stream,
}

/// The format of a request's body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// A gRPC message that goes straight to the driver, which reserves memory for it. If it arrives
    /// in one frame, it needs no reservation and no copy.
    Kv,
    /// Any other gRPC message.
    Grpc,
    /// JSON, with its `Content-Length`, if any.
    Json(Option<usize>),
}

/// Returns the first value of a header. A gRPC request has so few headers that comparing all names
/// costs less than hashing a name that is not standard.
pub(crate) fn find_header<'h>(
    headers: &'h HeaderMap,
    name: &HeaderName,
) -> Option<&'h HeaderValue> {
    headers.iter().find(|(other, _)| *other == name).map(|(_, value)| value)
}

/// Returns the message size declared in `prefix`.
pub(crate) fn declared_size(prefix: &[u8; GRPC_PREFIX_SIZE]) -> usize {
    let [_, size @ ..] = *prefix;
    u32::from_be_bytes(size) as usize
}

/// Writes the prefix of an uncompressed message.
pub(crate) fn put_prefix(size: usize, bytes: &mut impl BufMut) -> Result<(), Status> {
    let size = u32::try_from(size);
    let size = size.map_err(|_| Status::resource_exhausted("kvraft: the response is too large"))?;
    bytes.put_u8(0);
    bytes.put_u32(size);
    Ok(())
}

pub(crate) fn grpc_response<B>(mut metadata: HeaderMap, body: B) -> Response<B> {
    metadata.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut response = Response::new(body);
    *response.headers_mut() = metadata;
    response
}

pub(crate) fn ok_trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(&GRPC_STATUS, HeaderValue::from_static("0"));
    trailers
}

pub(crate) fn is_ok(trailers: &HeaderMap) -> bool {
    trailers.get(&GRPC_STATUS).is_some_and(|status| status == "0")
}

/// Returns the first message of `body`. Like tonic, ignores later ones unless one is incomplete.
pub(crate) fn first_message(mut body: Bytes) -> Result<Bytes, Status> {
    let size = GRPC_PREFIX_SIZE.saturating_add(body.first_chunk().map_or(0, declared_size));
    let mut rest = MessageCounter::default();
    rest.count(body.get(size..).unwrap_or_default());
    if rest.incomplete_size() > 0 {
        return Err(Status::internal("kvraft: the request ends with an incomplete message"));
    }
    body.truncate(size);
    Ok(body)
}

/// Returns the content of a complete, uncompressed message, unless its call declares an
/// unsupported encoding.
pub(crate) fn plain_content(message: &Bytes, headers: &HeaderMap) -> Option<Bytes> {
    let (prefix, content) = message.split_first_chunk::<GRPC_PREFIX_SIZE>()?;
    let is_plain = prefix[0] == 0
        && declared_size(prefix) == content.len()
        && find_header(headers, &GRPC_ENCODING).is_none_or(|it| it == "identity" || it == "gzip");
    is_plain.then(|| message.slice(GRPC_PREFIX_SIZE..))
}

/// Estimates the memory used by a request's headers.
pub(crate) fn headers_size(headers: &HeaderMap) -> usize {
    let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    sizes.sum::<usize>() + headers.len() * HEADER_OVERHEAD_BYTES
}

/// Reads a body to its end. Its whole declared size is reserved at once.
pub(crate) async fn receive(
    memory: &RequestMemory,
    mut body: impl HttpBody<Data = Bytes, Error = Status> + Unpin,
    size_bytes_max: usize,
    kind: BodyKind,
    permit: &mut RequestPermit,
) -> Result<Bytes, Status> {
    // A `KV` message stays in `first`, uncopied, until a second part moves it to `joined`.
    let mut first = Bytes::new();
    let mut joined = BytesMut::new();
    let mut declared_bytes = if let BodyKind::Json(length) = kind { length } else { None };
    while !body.is_end_stream() {
        let incoming = &permit.account.incoming;
        // A client can count as stalled only while its request holds reserved memory.
        let frame = match permit.is_large() {
            true => incoming.wait_for(body.frame()).await,
            false => body.frame().await,
        };
        let Some(frame) = frame.transpose()? else { break };
        let Ok(part) = frame.into_data() else { continue };
        incoming.on_transferred(part.len());
        let size_bytes = first.len() + joined.len() + part.len();
        if size_bytes > size_bytes_max {
            return Err(message_too_large());
        }
        let is_first = size_bytes == part.len();
        let is_borrowed = is_first && kind == BodyKind::Kv;
        if is_borrowed && body.is_end_stream() {
            return Ok(part);
        }
        if is_first && !matches!(kind, BodyKind::Json(_)) {
            declared_bytes =
                part.first_chunk().map(|it| declared_size(it).saturating_add(GRPC_PREFIX_SIZE));
        }
        // Without a declared size, doubling keeps the number of waits small.
        let total_bytes =
            declared_bytes.unwrap_or(2 * size_bytes).clamp(size_bytes, size_bytes_max);
        permit.add(memory, part.len(), total_bytes - size_bytes).await?;
        if is_borrowed {
            first = part;
        } else if !part.is_empty() {
            if permit.is_large() && declared_bytes.is_some() {
                joined.reserve(total_bytes - joined.len());
            }
            joined.extend_from_slice(&std::mem::take(&mut first));
            joined.extend_from_slice(&part);
        }
    }
    Ok(if joined.is_empty() { first } else { joined.freeze() })
}

/// Decompresses a message so that its real size can be charged. Malformed messages are left for
/// the gRPC library to report.
pub(crate) fn decompress(
    memory: &RequestMemory,
    message: Bytes,
    headers: &HeaderMap,
) -> Result<Bytes, Status> {
    let is_gzip = find_header(headers, &GRPC_ENCODING).is_some_and(|encoding| encoding == "gzip");
    let Some((prefix, compressed)) = message.split_first_chunk::<GRPC_PREFIX_SIZE>() else {
        return Ok(message);
    };
    if !is_gzip || prefix[0] != 1 || declared_size(prefix) != compressed.len() {
        return Ok(message);
    }
    let mut plain = vec![0; GRPC_PREFIX_SIZE];
    let size_bytes_max = memory.message_size_bytes_max() as u64;
    // One byte beyond the limit is enough to detect an oversized message.
    let mut decoder = GzDecoder::new(compressed).take(size_bytes_max + 1);
    let Ok(size) = decoder.read_to_end(&mut plain) else { return Ok(message) };
    let size = u32::try_from(size).ok().filter(|size| u64::from(*size) <= size_bytes_max);
    let size = size.ok_or_else(message_too_large)?;
    plain[1..GRPC_PREFIX_SIZE].copy_from_slice(&size.to_be_bytes());
    Ok(plain.into())
}

/// Keeps the request's memory reserved until the response ends, because a stream may still use the
/// request.
pub(crate) fn hold_until_sent(permit: RequestPermit, response: Response<Body>) -> Response<Body> {
    if !permit.is_large() {
        return response;
    }
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _kept = &permit;
            frame
        }))
    })
}

/// A streaming request whose messages are charged to `permit`.
struct ChargedStream {
    body: Body,
    memory: RequestMemory,
    permit: RequestPermit,
    messages: MessageCounter,
    charged_bytes: usize,
}

/// Wraps a request stream, so that `permit` grows to its largest incomplete message.
pub(crate) fn charge_stream(body: Body, memory: RequestMemory, permit: RequestPermit) -> Body {
    let messages = MessageCounter::default();
    let stream = Box::new(ChargedStream { body, memory, permit, messages, charged_bytes: 0 });
    let frames = stream::try_unfold(stream, |mut it| async move {
        let Some(frame) = it.body.frame().await.transpose()? else { return Ok(None) };
        if let Some(part) = frame.data_ref() {
            it.messages.count(part);
        }
        let growth_bytes = it.messages.incomplete_size().saturating_sub(it.charged_bytes);
        it.charged_bytes += growth_bytes;
        it.permit.add(&it.memory, growth_bytes, 0).await?;
        Ok::<_, Status>(Some((frame, it)))
    });
    Body::new(StreamBody::new(frames))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use flate2::{Compression, read::GzEncoder};
    use futures::FutureExt as _;
    use http_body::Frame;

    use super::*;
    use crate::runtime::client_memory::Account;

    fn permit_of(memory: &RequestMemory, connection: u64) -> RequestPermit {
        RequestPermit::new(Account::open(&memory.clients, connection, "a".into()))
    }

    fn charged(pieces: &[&[u8]], room_bytes: usize) -> Body {
        let memory = RequestMemory::new(room_bytes, 1);
        charge_stream(body(pieces), memory.clone(), permit_of(&memory, 1))
    }

    fn body(parts: &[&[u8]]) -> Body {
        let parts: Vec<_> = parts.iter().map(|part| Bytes::copy_from_slice(part)).collect();
        let frames = parts.into_iter().map(|part| Ok::<_, Infallible>(Frame::data(part)));
        Body::new(StreamBody::new(stream::iter(frames)))
    }

    fn message(size: u32) -> Vec<u8> {
        let content = vec![7; size as usize];
        [&[0], &size.to_be_bytes()[..], &content].concat()
    }

    #[tokio::test]
    async fn large_request_waits_for_memory_and_a_small_one_does_not() {
        let memory = RequestMemory::new(50_000, 1);
        let receive = async |size: u32| {
            let mut permit = permit_of(&memory, size.into());
            let body = body(&Vec::from_iter(message(size).chunks(3000)));
            let received = receive(&memory, body, 100_000, BodyKind::Grpc, &mut permit).await;
            received.map(|whole| (whole, permit)).map_err(|status| status.code())
        };
        let first = receive(30_000).await.unwrap();
        let mut second = Box::pin(receive(30_001));
        assert!(second.as_mut().now_or_never().is_none());
        assert_eq!(receive(4000).await.unwrap().0, message(4000));
        drop(first);
        assert_eq!(second.await.unwrap().0, message(30_001));
        assert_eq!(receive(60_000).await.unwrap_err(), tonic::Code::InvalidArgument);
    }

    /// Only an incomplete message is charged, however the stream is fragmented.
    #[tokio::test]
    async fn stream_is_charged_for_its_incomplete_message() {
        let small = message(100).repeat(1000);
        for piece in [1, 7, 105, 4096] {
            let pieces: Vec<_> = small.chunks(piece).collect();
            let messages = charged(&pieces, 1);
            assert_eq!(messages.collect().await.unwrap().to_bytes(), small, "{piece}");
        }
        let large = message(9000);
        let pieces: Vec<_> = large.chunks(1000).collect();
        for (room, is_read) in [(10_000, true), (8000, false)] {
            let messages = charged(&pieces, room);
            assert_eq!(messages.collect().await.is_ok(), is_read, "{room}");
        }
    }

    #[test]
    fn only_complete_messages_may_follow_the_first() {
        let first = |rest: &[u8]| first_message([&message(3)[..], rest].concat().into());
        assert_eq!(first(&[]).unwrap(), message(3));
        assert_eq!(first(&message(9)).unwrap(), message(3));
        for size in [1, GRPC_PREFIX_SIZE, GRPC_PREFIX_SIZE + 8] {
            assert_eq!(first(&message(9)[..size]).unwrap_err().code(), tonic::Code::Internal);
        }
    }

    #[test]
    fn messages_are_decompressed_up_to_the_limit() {
        let headers = [("grpc-encoding".parse().unwrap(), "gzip".parse().unwrap())];
        let headers = headers.into_iter().collect();
        let memory = RequestMemory::new(100 << 20, 1);
        let decompress = |message| decompress(&memory, message, &headers);
        let compressed = |size: usize| {
            let content = vec![7; size];
            let mut compressed = vec![1; GRPC_PREFIX_SIZE];
            let size =
                GzEncoder::new(&content[..], Compression::fast()).read_to_end(&mut compressed);
            let size = u32::try_from(size.unwrap()).unwrap();
            compressed[1..GRPC_PREFIX_SIZE].copy_from_slice(&size.to_be_bytes());
            Bytes::from(compressed)
        };
        assert_eq!(decompress(compressed(9000)).unwrap(), message(9000));
        assert!(decompress(compressed(memory.message_size_bytes_max())).is_ok());
        assert!(decompress(compressed(memory.message_size_bytes_max() + 1)).is_err());
        let cut = compressed(9000).slice(..20);
        for other in [cut, message(3).into(), Bytes::new()] {
            assert_eq!(decompress(other.clone()).unwrap(), other);
        }
    }
}
