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
use futures::StreamExt as _;
use http_body::Body as HttpBody;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use kvraft_replica::Failure;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderMap, HeaderName, HeaderValue, Response, header},
};

use crate::{
    api::errors::{self, message_too_large},
    observe::metrics::MessageCounter,
    runtime::request_memory::{MemoryPermit, RequestMemory, Shortage},
};

// Static, so that the header names are not parsed on every call.
pub(crate) static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Size of the gRPC message prefix: the compression flag and the length.
pub(crate) const PREFIX_SIZE: usize = 5;

/// Memory overhead of each header, in addition to its text.
const HEADER_OVERHEAD_BYTES: usize = 100;

/// As an extension of an HTTP response, marks a single message whose request changed nothing.
#[derive(Clone, Copy)]
pub(crate) struct Repeatable;

/// Returns the first value of a header. A gRPC request has so few headers that comparing all names
/// costs less than hashing a name that is not standard.
pub(crate) fn find_header<'h>(
    headers: &'h HeaderMap,
    name: &HeaderName,
) -> Option<&'h HeaderValue> {
    headers.iter().find(|(other, _)| *other == name).map(|(_, value)| value)
}

/// Returns the message size declared in `prefix`.
pub(crate) fn declared_size(prefix: &[u8; PREFIX_SIZE]) -> usize {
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
    let size = PREFIX_SIZE.saturating_add(body.first_chunk().map_or(0, declared_size));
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
    let (prefix, content) = message.split_first_chunk::<PREFIX_SIZE>()?;
    let is_plain = prefix[0] == 0
        && declared_size(prefix) == content.len()
        && find_header(headers, &GRPC_ENCODING).is_none_or(|it| it == "identity" || it == "gzip");
    is_plain.then(|| message.slice(PREFIX_SIZE..))
}

/// Estimates the memory used by a request's headers.
pub(crate) fn headers_size(headers: &HeaderMap) -> usize {
    let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    sizes.sum::<usize>() + headers.len() * HEADER_OVERHEAD_BYTES
}

/// Reserves memory for the next `size_bytes` of an arriving request, or rejects the request.
pub(crate) fn reserve(
    memory: &RequestMemory,
    size_bytes: usize,
    permit: &mut MemoryPermit,
) -> Result<(), Status> {
    memory.reserve_part(size_bytes, permit).map_err(|shortage| match shortage {
        Shortage::Temporary => errors::failed(Failure::Busy),
        Shortage::Permanent => errors::exceeds_request_memory(),
    })
}

/// Reads a body to its end.
///
/// Set `is_admitted_soon` if the request goes straight to the driver, which reserves memory for it.
/// A body that arrives in one frame is then returned without a reservation or a copy.
pub(crate) async fn receive(
    memory: &RequestMemory,
    mut body: impl HttpBody<Data = Bytes, Error = Status> + Unpin,
    size_bytes_max: usize,
    is_admitted_soon: bool,
    permit: &mut MemoryPermit,
) -> Result<Bytes, Status> {
    let (mut first, mut joined) = (Bytes::new(), BytesMut::new());
    while !body.is_end_stream() {
        let Some(frame) = body.frame().await.transpose()? else { break };
        let Ok(part) = frame.into_data() else { continue };
        if first.len() + joined.len() + part.len() > size_bytes_max {
            return Err(message_too_large());
        }
        let is_borrowed = is_admitted_soon && first.is_empty() && joined.is_empty();
        if !(is_borrowed && body.is_end_stream()) {
            reserve(memory, part.len(), permit)?;
        }
        if is_borrowed {
            first = part;
        } else if !part.is_empty() {
            joined.extend_from_slice(&std::mem::take(&mut first));
            joined.extend_from_slice(&part);
        }
    }
    Ok(if joined.is_empty() { first } else { joined.freeze() })
}

/// Decompresses a message so that its real size is charged. Malformed messages are left for the
/// gRPC library to report.
pub(crate) fn decompress(
    memory: &RequestMemory,
    message: Bytes,
    headers: &HeaderMap,
    permit: &mut MemoryPermit,
) -> Result<Bytes, Status> {
    let is_gzip = find_header(headers, &GRPC_ENCODING).is_some_and(|encoding| encoding == "gzip");
    let Some((prefix, compressed)) = message.split_first_chunk::<PREFIX_SIZE>() else {
        return Ok(message);
    };
    if !is_gzip || prefix[0] != 1 || declared_size(prefix) != compressed.len() {
        return Ok(message);
    }
    let mut plain = vec![0; PREFIX_SIZE];
    let size_bytes_max = memory.message_size_bytes_max() as u64;
    let mut decoder = GzDecoder::new(compressed).take(size_bytes_max + 1);
    let Ok(size) = decoder.read_to_end(&mut plain) else { return Ok(message) };
    let size = u32::try_from(size).ok().filter(|size| u64::from(*size) <= size_bytes_max);
    plain[1..PREFIX_SIZE].copy_from_slice(&size.ok_or_else(message_too_large)?.to_be_bytes());
    reserve(memory, plain.len(), permit)?;
    Ok(plain.into())
}

/// Keeps the request's memory reserved until the response ends, because a stream may still use the
/// request.
pub(crate) fn hold_until_sent(permit: MemoryPermit, response: Response<Body>) -> Response<Body> {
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

/// Charges the messages of a streaming request to `memory`.
pub(crate) fn charge_stream(body: Body, memory: RequestMemory) -> Body {
    let (mut messages, mut permit) = (MessageCounter::default(), MemoryPermit::default());
    let mut charged_size = 0;
    let frames = BodyStream::new(body).map(move |frame| {
        let frame = frame?;
        if let Some(part) = frame.data_ref() {
            messages.count(part);
        }
        if messages.incomplete_size() > charged_size {
            reserve(&memory, messages.incomplete_size() - charged_size, &mut permit)?;
            charged_size = messages.incomplete_size();
        }
        Ok::<_, Status>(frame)
    });
    Body::new(StreamBody::new(frames))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use flate2::{Compression, read::GzEncoder};
    use futures::stream;
    use http_body::Frame;

    use super::*;

    fn body(parts: &[&[u8]]) -> Body {
        let parts: Vec<_> = parts.iter().map(|part| Bytes::copy_from_slice(part)).collect();
        let frames = parts.into_iter().map(|part| Ok::<_, Infallible>(Frame::data(part)));
        Body::new(StreamBody::new(stream::iter(frames)))
    }

    fn message(size: u32) -> Vec<u8> {
        let content = vec![7; size as usize];
        [&[0], &size.to_be_bytes()[..], &content].concat()
    }

    /// Received data counts against the request memory limit until it is dropped. Small requests
    /// are served even at the limit.
    #[tokio::test]
    async fn partial_requests_are_charged() {
        let memory = RequestMemory::new(10_000);
        let receive = async |parts: &[&[u8]]| {
            let mut permit = MemoryPermit::default();
            let received = receive(&memory, body(parts), 20_000, false, &mut permit).await;
            received.map(|whole| (whole.len(), permit)).map_err(|status| status.code())
        };
        let (size, first) = receive(&[&[1; 3000], &[2; 3000]]).await.unwrap();
        assert_eq!(size, 6000);
        assert_eq!(receive(&[&[1; 5000]]).await.unwrap_err(), tonic::Code::ResourceExhausted);
        assert_eq!(receive(&[&[1; 2000], &[2; 2000]]).await.unwrap().0, 4000);
        assert_eq!(receive(&[&[1; 11_000]]).await.unwrap_err(), tonic::Code::InvalidArgument);
        drop(first);
        assert_eq!(receive(&[&[1; 5000]]).await.unwrap().0, 5000);
        let never_fits = receive(&[&[1; 6000], &[2; 6000]]).await;
        assert_eq!(never_fits.unwrap_err(), tonic::Code::InvalidArgument);
    }

    /// Only an incomplete message is charged, however the stream is fragmented.
    #[tokio::test]
    async fn stream_is_charged_for_its_incomplete_message() {
        let small = message(100).repeat(1000);
        for piece in [1, 7, 105, 4096] {
            let pieces: Vec<_> = small.chunks(piece).collect();
            let messages = charge_stream(body(&pieces), RequestMemory::new(1));
            assert_eq!(messages.collect().await.unwrap().to_bytes(), small, "{piece}");
        }
        let large = message(9000);
        let pieces: Vec<_> = large.chunks(1000).collect();
        for (room, is_read) in [(10_000, true), (8000, false)] {
            let messages = charge_stream(body(&pieces), RequestMemory::new(room));
            assert_eq!(messages.collect().await.is_ok(), is_read, "{room}");
        }
    }

    #[test]
    fn only_complete_messages_may_follow_the_first() {
        let first = |rest: &[u8]| first_message([&message(3)[..], rest].concat().into());
        assert_eq!(first(&[]).unwrap(), message(3));
        assert_eq!(first(&message(9)).unwrap(), message(3));
        for size in [1, PREFIX_SIZE, PREFIX_SIZE + 8] {
            assert_eq!(first(&message(9)[..size]).unwrap_err().code(), tonic::Code::Internal);
        }
    }

    #[test]
    fn messages_are_decompressed_up_to_the_limit() {
        let headers = [("grpc-encoding".parse().unwrap(), "gzip".parse().unwrap())];
        let headers = headers.into_iter().collect();
        let memory = RequestMemory::new(100 << 20);
        let decompress =
            |message| decompress(&memory, message, &headers, &mut MemoryPermit::default());
        let compressed = |size: usize| {
            let content = vec![7; size];
            let mut compressed = vec![1; PREFIX_SIZE];
            let size =
                GzEncoder::new(&content[..], Compression::fast()).read_to_end(&mut compressed);
            let size = u32::try_from(size.unwrap()).unwrap();
            compressed[1..PREFIX_SIZE].copy_from_slice(&size.to_be_bytes());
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
