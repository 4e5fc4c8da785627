//! The tracing server's wire protocol: frames over TCP.
//!
//! A frame consists of a `u32` payload size, a `u32` payload checksum, and the payload. Integers
//! are little-endian. The checksum is seeded with the frame's sequence number, which starts at 0 in
//! each direction. A payload is a type byte followed by text.
//!
//! Received data is bounded in size, and is used only after its checksum is verified.

use std::io;

use kvraft_base::checksum_seeded;
use kvraft_trace::clock::VectorClock;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Maximum payload size in bytes.
pub const PAYLOAD_SIZE_BYTES_MAX: usize = 4 << 20;

/// The memory that is reserved for a payload before it arrives: enough for a usual batch.
const RESERVED_SIZE_BYTES_MAX: usize = 256 << 10;

/// The rejection reason for a node whose name a newer process has taken over. Nodes of all
/// versions compare it, so the text is part of the protocol.
pub const REPLACED: &str = "another process has come under this name";

/// A message of the tracing protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// A node's handshake, with its name.
    Hello(String),
    /// A batch of records, one per line, in the format of `trace_output.log`.
    Records(String),
    /// The node is stopping and has sent all its records.
    Bye,
    /// The handshake response: the vector clock from which the node resumes, which covers all its
    /// records on the tracing server.
    Welcome(VectorClock),
    /// The tracing server acknowledges all records up to this number.
    Taken(u64),
    /// The tracing server rejects the node, for the given reason.
    Refused(String),
}

impl Frame {
    fn encode(&self) -> Vec<u8> {
        let (kind, text) = match self {
            Self::Hello(identity) => (1, format!("1 {identity}")),
            Self::Records(lines) => (2, lines.clone()),
            Self::Bye => (3, String::new()),
            Self::Welcome(clock) => (4, clock.to_string()),
            Self::Taken(own) => (5, own.to_string()),
            Self::Refused(why) => (6, why.clone()),
        };
        [&[kind], text.as_bytes()].concat()
    }

    fn decode(payload: Vec<u8>) -> io::Result<Self> {
        let text =
            String::from_utf8(payload).map_err(|_| invalid_data("frame is not valid UTF-8"))?;
        let mut letters = text.chars();
        let kind = letters.next().map_or(0, u32::from);
        let text = letters.as_str();
        Ok(match kind {
            1 => match text.split_once(' ') {
                Some(("1", identity)) => Self::Hello(identity.to_owned()),
                _ => return Err(invalid_data("unsupported tracing protocol version")),
            },
            2 => Self::Records(text.to_owned()),
            3 => Self::Bye,
            4 => Self::Welcome(
                serde_json::from_str(text).map_err(|_| invalid_data("invalid clock"))?,
            ),
            5 => Self::Taken(text.parse().map_err(|_| invalid_data("invalid record number"))?),
            6 => Self::Refused(text.to_owned()),
            _ => return Err(invalid_data("unknown frame type")),
        })
    }
}

/// Builds the error for a protocol violation.
pub fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Writes frames.
#[derive(Debug)]
pub struct Writer<W> {
    to: W,
    count: u64,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Creates a writer for a new connection.
    pub fn new(to: W) -> Self {
        Self { to, count: 0 }
    }

    /// Writes a frame, which must fit within the payload limit.
    ///
    /// # Errors
    /// IO errors of the connection.
    pub async fn write(&mut self, frame: &Frame) -> io::Result<()> {
        let payload = frame.encode();
        assert!(
            payload.len() <= PAYLOAD_SIZE_BYTES_MAX,
            "a batch must fit within the payload limit"
        );
        let size = u32::try_from(payload.len()).expect("a payload is at most 4 MiB");
        let checksum = checksum_seeded(self.count, &payload);
        self.count += 1;
        // Each write would be a packet of its own, and wake the receiver.
        let bytes = [&size.to_le_bytes()[..], &checksum.to_le_bytes(), &payload].concat();
        self.to.write_all(&bytes).await?;
        self.to.flush().await
    }
}

/// Reads frames. Not cancel safe: a reader that was interrupted mid-frame must not be reused.
#[derive(Debug)]
pub struct Reader<R> {
    from: R,
    count: u64,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Creates a reader for a new connection.
    pub fn new(from: R) -> Self {
        Self { from, count: 0 }
    }

    /// Reads the next frame, or returns `None` at a clean end of stream.
    ///
    /// # Errors
    /// IO errors of the connection, and `InvalidData` for a malformed frame.
    pub async fn read(&mut self) -> io::Result<Option<Frame>> {
        let mut head = [0; 8];
        if let Err(error) = self.from.read_exact(&mut head).await {
            return match error.kind() {
                io::ErrorKind::UnexpectedEof => Ok(None),
                _ => Err(error),
            };
        }
        let [a, b, c, d, e, f, g, h] = head;
        let size = usize::try_from(u32::from_le_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        let checksum = u32::from_le_bytes([e, f, g, h]);
        if size == 0 || size > PAYLOAD_SIZE_BYTES_MAX {
            return Err(invalid_data("invalid frame size"));
        }
        // Grow the buffer as data arrives, so that a false size cannot force a large allocation.
        let mut payload = Vec::with_capacity(size.min(RESERVED_SIZE_BYTES_MAX));
        let limit = u64::try_from(size).unwrap_or(u64::MAX);
        (&mut self.from).take(limit).read_to_end(&mut payload).await?;
        if payload.len() < size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if checksum_seeded(self.count, &payload) != checksum {
            return Err(invalid_data("frame checksum mismatch"));
        }
        self.count += 1;
        Frame::decode(payload).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use kvraft_fuzzing::read_mutated;

    use super::*;

    /// A payload with a valid checksum may still be malformed.
    #[test]
    fn mutated_frames_are_rejected_or_round_trip() {
        let clock = VectorClock::from_iter([("server1".into(), 17), ("client1".into(), 3)]);
        let frames = [
            Frame::Hello("server1".into()),
            Frame::Records("{}\n".into()),
            Frame::Welcome(clock),
            Frame::Taken(17),
        ];
        read_mutated(&frames.each_ref().map(Frame::encode), 5000, |bytes| {
            if let Ok(frame) = Frame::decode(bytes.to_vec()) {
                assert_eq!(Frame::decode(frame.encode()).unwrap(), frame);
            }
        });
    }
}
