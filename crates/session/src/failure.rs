//! Classifies failed attempts.
//!
//! Invariant: an attempt counts as not executed only if its error is one that servers never return
//! after appending the request to the log. Any unrecognised error is [`Failure::Unknown`].

/// The outcome of a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Failure {
    /// Not executed, and a retry may succeed: the request was never sent (connection refused), or
    /// the server rejected it before appending it to the log (no leader, too busy).
    NotSent,
    /// The outcome is unknown: the connection broke, the request timed out, or the leader changed.
    Unknown,
    /// The server rejected this operation, and would reject a retry.
    Refused,
    /// The client is not authenticated or lacks the permission. An earlier attempt of the same
    /// operation may still have been executed.
    Denied,
    /// The server does not know the session: expired, closed, or never opened.
    SessionLost,
    /// The server has executed the operation, but no longer has its result. A retry is useless.
    ResultLost,
}

/// Transient errors that a server returns before it appends the request to the log. They have the
/// gRPC code Unavailable, ResourceExhausted, FailedPrecondition or Unknown.
const NOT_SENT: [&str; 6] = [
    "etcdserver: no leader",
    "etcdserver: not leader",
    "etcdserver: too many requests",
    "etcdserver: unhealthy cluster",
    "etcdserver: rpc not supported for learner",
    "raft proposal dropped",
];

/// Authentication and permission errors.
const DENIED: [&str; 5] = [
    "etcdserver: permission denied",
    "etcdserver: user name is empty",
    "etcdserver: invalid auth token",
    "etcdserver: revision of auth store is old",
    "etcdserver: authentication failed, invalid user ID or password",
];

impl Failure {
    /// Classifies a server's error by its numeric gRPC code and its text.
    ///
    /// Do not use this for errors from the client's own transport. Those are [`Failure::Unknown`],
    /// unless no connection was made.
    #[must_use]
    pub fn of_answer(code: u32, message: &str) -> Self {
        if NOT_SENT.contains(&message) {
            return Self::NotSent;
        }
        if DENIED.contains(&message) {
            return Self::Denied;
        }
        if let Some(text) = message.strip_prefix("kvraft: ") {
            if text.starts_with("session unknown or expired") {
                return Self::SessionLost;
            }
            if text.ends_with("was already acknowledged") || text.contains(" was done, ") {
                return Self::ResultLost;
            }
            if text.contains("too many unacknowledged results") || text == "too many sessions" {
                return Self::NotSent;
            }
        }
        match code {
            // InvalidArgument, NotFound, AlreadyExists, PermissionDenied, FailedPrecondition,
            // OutOfRange, Unimplemented, Unauthenticated: the request was understood and refused.
            3 | 5 | 6 | 7 | 9 | 11 | 12 | 16 => Self::Refused,
            // The message is too large for any server, so a retry would fail too.
            8 if message.starts_with("grpc: received message larger than max") => Self::Refused,
            // The CORRUPT alarm is raised.
            15 if message == "etcdserver: corrupt cluster" => Self::Refused,
            // Any other error has an unknown outcome. This includes "database space exceeded",
            // which etcd returns both for a rejected put and for the executed put that exceeded the
            // quota.
            _ => Self::Unknown,
        }
    }

    /// Like [`Failure::of_answer`], for an error that a kvraft server has marked as not applied.
    #[must_use]
    pub fn of_unapplied(code: u32, message: &str) -> Self {
        match Self::of_answer(code, message) {
            // ResourceExhausted: the server is out of space, so an immediate retry would fail too.
            // An earlier attempt may still have been applied, because the server can return this
            // error before it checks for duplicates. `Denied` expresses both.
            Self::Unknown if code == 8 => Self::Denied,
            Self::Unknown => Self::NotSent,
            failure => failure,
        }
    }
}
