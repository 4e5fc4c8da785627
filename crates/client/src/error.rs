//! Errors of client operations.

use thiserror::Error;
use tonic::Code;

/// The reason why an operation failed.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum Error {
    /// The server rejected the request. It was not applied and never will be.
    #[error("{message}")]
    Refused {
        /// The gRPC status code.
        code: Code,
        /// The server's error message, for example `etcdserver: key is not provided`.
        message: String,
    },
    /// No server was reachable or able to serve the request in time. A write was definitely not
    /// applied.
    #[error("no server could serve the request: {endpoint}: {cause}")]
    Unavailable {
        /// The last server tried.
        endpoint: String,
        /// The error from that server.
        cause: String,
    },
    /// The write may or may not have been applied, and may still be applied later. Read the key to
    /// find out, and retry only idempotent writes.
    /// [`Builder::exactly_once`](crate::Builder::exactly_once) makes this error rare.
    #[error("outcome unknown, the change may have been made: {endpoint}: {cause}")]
    Unknown {
        /// The last server tried.
        endpoint: String,
        /// The error from that server.
        cause: String,
    },
    /// The session no longer exists, or sessions are lost as soon as they are opened. The write was
    /// definitely not applied.
    #[error("the session was lost{}", in_a_row(*count))]
    SessionLost {
        /// The number of consecutive lost sessions.
        count: u32,
    },
    /// The watch's next revision has been compacted. Read the keys again, and watch from the
    /// revision after that read.
    #[error("the history before revision {revision} was compacted")]
    Compacted {
        /// The first revision that can still be watched.
        revision: i64,
    },
    /// A lease was lost before its holder closed it: it expired, another client revoked it, or its
    /// key was deleted.
    #[error("lease {id:016x} was lost: it expired, was revoked, or its key was deleted")]
    LeaseLost {
        /// The lease id.
        id: i64,
    },
    /// The configured servers belong to different clusters. Nothing was applied.
    #[error("{one} and {other} belong to different clusters")]
    Mixed {
        /// One of the servers.
        one: String,
        /// A server of a different cluster.
        other: String,
    },
    /// Other clients changed the key during every attempt of an [`Update`](crate::Update). The
    /// update was not applied.
    #[error("key '{}' changed during every attempt; allow more retries", key.escape_ascii())]
    #[non_exhaustive]
    Conflict {
        /// The key to update.
        key: Vec<u8>,
    },
    /// An [`Update`](crate::Update) could not parse the stored value. The update was not applied.
    #[error("cannot parse the value of key '{}': {cause}", key.escape_ascii())]
    #[non_exhaustive]
    InvalidValue {
        /// The key to update.
        key: Vec<u8>,
        /// The parser's error.
        cause: String,
    },
}

impl Error {
    /// Whether the write was definitely not applied.
    #[must_use]
    pub fn is_certain(&self) -> bool {
        !matches!(self, Self::Unknown { .. })
    }
}

fn in_a_row(count: u32) -> String {
    if count == 1 { String::new() } else { format!(" {count} times in a row") }
}
