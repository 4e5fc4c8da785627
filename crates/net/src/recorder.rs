//! Sends a node's trace records to the tracing server, and attaches trace tokens to coordinator
//! messages.
//!
//! Servers, coordinators and clients all record traces, and each decides what to record. This
//! module provides the vector clock, the buffer and the connection. It is outside the server's
//! crate, because clients do not depend on server code.
//!
//! Invariants:
//! - recording never waits for the tracing server. Records go into a bounded buffer, and any that
//!   do not fit are dropped and counted. A dropped record does not advance the clock, so a full
//!   buffer leaves no gap in the trace;
//! - a record stays buffered until the tracing server acknowledges it, and is resent after a
//!   reconnect, so a running node loses only the records that did not fit;
//! - no token is issued until the tracing server has reported this node's clock, because earlier
//!   records are renumbered at that point, and other nodes must not see the old numbers;
//! - a record's number is above every number of this name that the node has seen in a token. Such
//!   a number belongs to an earlier process, which a restarted tracing server does not know.
//!
//! Records that are still buffered when the process is killed are lost. A node sends each record at
//! once, except under sustained load, when a record waits up to 20 ms for its batch.

pub mod lines;
mod outbox;
mod sender;
pub mod wire;

pub use outbox::{BUFFER_SIZE_BYTES_MAX, Buffer, Outbox, skip_numbers};
pub use sender::Sender;

/// Formats a key or value for display. A byte that is not UTF-8 becomes `\xff`. Long ones are
/// truncated and marked as such.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    let mut end = bytes.len().min(TEXT_SIZE_BYTES_MAX);
    // Keep the last character whole. It has at most three continuation bytes.
    let is_continuation = |at: usize| bytes.get(at).is_some_and(|byte| byte & 0xc0 == 0x80);
    while end > TEXT_SIZE_BYTES_MAX - 3 && is_continuation(end) {
        end -= 1;
    }
    let mut text = String::new();
    for chunk in bytes[..end].utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    if end < bytes.len() {
        text.push_str(&format!("… ({} bytes)", bytes.len()));
    }
    text
}

/// Maximum bytes of a key or value in a record, since traces are meant for humans.
const TEXT_SIZE_BYTES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_keeps_characters_whole_and_invalid_bytes_distinct() {
        assert_eq!(text(b"a\xff\xfe"), r"a\xff\xfe");
        let longest = "a".repeat(TEXT_SIZE_BYTES_MAX);
        assert_eq!(text(longest.as_bytes()), longest);
        let start = &longest[1..];
        assert_eq!(text(format!("{start}🔑").as_bytes()), format!("{start}… (259 bytes)"));
    }
}
