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
//! Records that are still buffered when the process is killed are lost.

pub mod lines;
mod outbox;
mod sender;
pub mod wire;

pub use outbox::{BUFFER_SIZE_BYTES_MAX, Buffer, Outbox, skip_numbers};
pub use sender::Sender;

/// Formats a key or value for display. Long ones are truncated and marked as such.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    let cut = bytes.get(..TEXT_SIZE_BYTES_MAX);
    let mut text = String::from_utf8_lossy(cut.unwrap_or(bytes)).into_owned();
    if cut.is_some() {
        text.push_str(&format!("… ({} bytes)", bytes.len()));
    }
    text
}

/// Maximum bytes of a key or value in a record, since traces are meant for humans.
const TEXT_SIZE_BYTES_MAX: usize = 256;
