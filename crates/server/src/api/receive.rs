//! Receives requests that span several frames, within the request memory limit.
//!
//! The gRPC library would buffer data for as long as the client sends it, and decodes a message
//! while the client may still withhold the end of the request.
//!
//! Invariants:
//! - a single message is decoded only when the whole request has arrived, and is charged until the
//!   response ends;
//! - a stream is charged for its largest fragmented message, because the library's buffer does not
//!   shrink.

use std::io::Read as _;

use bytes::{Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures::StreamExt as _;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use kvraft_replica::Failure;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderMap, Response},
};

use crate::{
    api::errors::{self, message_too_large},
    runtime::request_memory::{Arrived, RequestMemory},
};

/// Size of the gRPC message prefix: the compression flag and the length.
pub(crate) const PREFIX_SIZE: usize = 5;

/// Memory overhead of each header, in addition to its text.
const HEADER_OVERHEAD_BYTES: usize = 100;

/// Returns the message size declared in `prefix`.
pub(crate) fn declared_size(prefix: &[u8; PREFIX_SIZE]) -> usize {
    let [_, size @ ..] = *prefix;
    u32::from_be_bytes(size) as usize
}

/// Estimates the memory used by a request's headers.
pub(crate) fn headers_size(headers: &HeaderMap) -> usize {
    let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
    sizes.sum::<usize>() + headers.len() * HEADER_OVERHEAD_BYTES
}

/// Reserves memory for more of a request, or rejects the request.
pub(crate) fn take_memory(
    memory: &RequestMemory,
    size_bytes: usize,
    arrived: &mut Arrived,
) -> Result<(), Status> {
    let has_room = memory.arrive(size_bytes, arrived);
    has_room.then_some(()).ok_or_else(|| errors::failed(Failure::Busy))
}

/// Reads a body to its end.
pub(crate) async fn receive(
    memory: &RequestMemory,
    mut body: Body,
    size_bytes_max: usize,
    arrived: &mut Arrived,
) -> Result<Bytes, Status> {
    let mut whole = BytesMut::new();
    while let Some(frame) = body.frame().await.transpose()? {
        let Ok(part) = frame.into_data() else { continue };
        if size_bytes_max < whole.len() + part.len() {
            return Err(message_too_large());
        }
        take_memory(memory, part.len(), arrived)?;
        whole.extend_from_slice(&part);
    }
    Ok(whole.freeze())
}

/// Decompresses a message so that its real size is charged. Malformed messages are left for the
/// gRPC library to report.
pub(crate) fn unpack(
    memory: &RequestMemory,
    message: Bytes,
    headers: &HeaderMap,
    arrived: &mut Arrived,
) -> Result<Bytes, Status> {
    let is_gzip = headers.get("grpc-encoding").is_some_and(|encoding| encoding == "gzip");
    let Some((prefix, packed)) = message.split_first_chunk::<PREFIX_SIZE>() else {
        return Ok(message);
    };
    if !is_gzip || prefix[0] != 1 || declared_size(prefix) != packed.len() {
        return Ok(message);
    }
    let mut plain = vec![0; PREFIX_SIZE];
    let size_bytes_max = memory.message_size_bytes_max() as u64;
    let mut unpacked = GzDecoder::new(packed).take(size_bytes_max + 1);
    let Ok(size) = unpacked.read_to_end(&mut plain) else { return Ok(message) };
    let size = u32::try_from(size).ok().filter(|size| u64::from(*size) <= size_bytes_max);
    plain[1..PREFIX_SIZE].copy_from_slice(&size.ok_or_else(message_too_large)?.to_be_bytes());
    take_memory(memory, plain.len(), arrived)?;
    Ok(plain.into())
}

/// Keeps the request's memory reserved until the response ends, because a stream may still use the
/// request.
pub(crate) fn keep(arrived: Arrived, response: Response<Body>) -> Response<Body> {
    if !arrived.is_large() {
        return response;
    }
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            let _kept = &arrived;
            frame
        }))
    })
}

/// Charges the messages of a streaming request to `memory`.
pub(crate) fn count_messages(body: Body, memory: RequestMemory) -> Body {
    let (arrived, prefix) = (Arrived::default(), [0; PREFIX_SIZE]);
    let mut messages = Messages { memory, arrived, size: 0, prefix, counted_size: 0 };
    let frames = BodyStream::new(body).map(move |frame| {
        let frame = frame?;
        frame.data_ref().map_or(Ok(()), |part| messages.count(part))?;
        Ok::<_, Status>(frame)
    });
    Body::new(StreamBody::new(frames))
}

/// The receive state of a streaming request.
struct Messages {
    memory: RequestMemory,
    arrived: Arrived,
    /// Bytes received of the current message, including its prefix.
    size: usize,
    prefix: [u8; PREFIX_SIZE],
    /// The largest size charged so far.
    counted_size: usize,
}

impl Messages {
    /// Finds the message boundaries in `part`, and charges for the incomplete last message.
    fn count(&mut self, mut part: &[u8]) -> Result<(), Status> {
        while !part.is_empty() {
            let in_prefix = self.size < PREFIX_SIZE;
            let end = if in_prefix { PREFIX_SIZE } else { self.whole_size() };
            let (taken, rest) = part.split_at(part.len().min(end - self.size));
            if in_prefix {
                self.prefix[self.size..][..taken.len()].copy_from_slice(taken);
            }
            (self.size, part) = (self.size + taken.len(), rest);
            if PREFIX_SIZE <= self.size && self.size == self.whole_size() {
                self.size = 0;
            }
        }
        if self.counted_size < self.size {
            take_memory(&self.memory, self.size - self.counted_size, &mut self.arrived)?;
            self.counted_size = self.size;
        }
        Ok(())
    }

    fn whole_size(&self) -> usize {
        PREFIX_SIZE + declared_size(&self.prefix)
    }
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

    /// Received data is charged until it is dropped. Small requests are still served.
    #[tokio::test]
    async fn requests_count_while_they_arrive() {
        let memory = RequestMemory::new(10_000);
        let receive = async |parts: &[&[u8]]| {
            let mut arrived = Arrived::default();
            let received = receive(&memory, body(parts), 20_000, &mut arrived).await;
            received.map(|whole| (whole.len(), arrived)).map_err(|refusal| refusal.code())
        };
        let (size, first) = receive(&[&[1; 3000], &[2; 3000]]).await.unwrap();
        assert_eq!(size, 6000);
        assert_eq!(receive(&[&[1; 5000]]).await.unwrap_err(), tonic::Code::ResourceExhausted);
        assert_eq!(receive(&[&[1; 2000], &[2; 2000]]).await.unwrap().0, 4000);
        drop(first);
        assert_eq!(receive(&[&[1; 5000]]).await.unwrap().0, 5000);
    }

    /// Only an incomplete message is charged, however the stream is fragmented.
    #[tokio::test]
    async fn of_a_stream_the_message_on_its_way_counts() {
        let small = message(100).repeat(1000);
        for piece in [1, 7, 105, 4096] {
            let pieces: Vec<_> = small.chunks(piece).collect();
            let messages = count_messages(body(&pieces), RequestMemory::new(1));
            assert_eq!(messages.collect().await.unwrap().to_bytes(), small, "{piece}");
        }
        let large = message(9000);
        let pieces: Vec<_> = large.chunks(1000).collect();
        for (room, is_read) in [(10_000, true), (8000, false)] {
            let messages = count_messages(body(&pieces), RequestMemory::new(room));
            assert_eq!(messages.collect().await.is_ok(), is_read, "{room}");
        }
    }

    #[test]
    fn packed_messages_are_unpacked_up_to_the_limit() {
        let headers = [("grpc-encoding".parse().unwrap(), "gzip".parse().unwrap())];
        let headers = headers.into_iter().collect();
        let memory = RequestMemory::new(100 << 20);
        let unpack = |message| unpack(&memory, message, &headers, &mut Arrived::default());
        let packed = |size: usize| {
            let content = vec![7; size];
            let mut packed = vec![1; PREFIX_SIZE];
            let size = GzEncoder::new(&content[..], Compression::fast()).read_to_end(&mut packed);
            let size = u32::try_from(size.unwrap()).unwrap();
            packed[1..PREFIX_SIZE].copy_from_slice(&size.to_be_bytes());
            Bytes::from(packed)
        };
        assert_eq!(unpack(packed(9000)).unwrap(), message(9000));
        assert!(unpack(packed(memory.message_size_bytes_max())).is_ok());
        assert!(unpack(packed(memory.message_size_bytes_max() + 1)).is_err());
        let cut = packed(9000).slice(..20);
        for other in [cut, message(3).into(), Bytes::new()] {
            assert_eq!(unpack(other.clone()).unwrap(), other);
        }
    }
}
