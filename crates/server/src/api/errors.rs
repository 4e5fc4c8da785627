//! The errors returned to clients, with etcd's codes and messages.
//!
//! If the code is ambiguous, the [`METADATA_OUTCOME`] metadata states whether the request had no
//! effect ("failed") or may have had one ("unknown"). Clients that understand it can safely retry
//! the first kind. Others ignore it.
//!
//! An error that is specific to this member has a [`Reason`] as its source, on which the dispatcher
//! acts.

use std::{error::Error as _, panic::Location, sync::Arc};

use kvraft_backup::BackupError;
use kvraft_base::DiskError;
use kvraft_kv::RequestError;
use kvraft_proto::METADATA_OUTCOME;
use kvraft_raft::Refusal;
use kvraft_replica::{
    Failure, Stall,
    policy::{UnknownCause, redirect::Reason},
};
use tonic::{Code, Status, codegen::http::HeaderMap, metadata::MetadataValue};

pub(crate) const NO_LEADER: &str = "etcdserver: no leader";

/// Whether an unsuccessful request may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Certainty {
    /// It has not taken effect, and never will.
    Failed,
    /// It may have taken effect.
    Unknown,
}

/// The state machine rejected the request.
pub(crate) fn refused(refused: RequestError) -> Status {
    let code = match refused.code() {
        kvraft_kv::Code::InvalidArgument => Code::InvalidArgument,
        kvraft_kv::Code::NotFound => Code::NotFound,
        kvraft_kv::Code::PermissionDenied => Code::PermissionDenied,
        kvraft_kv::Code::ResourceExhausted => Code::ResourceExhausted,
        kvraft_kv::Code::FailedPrecondition => Code::FailedPrecondition,
        kvraft_kv::Code::OutOfRange => Code::OutOfRange,
        kvraft_kv::Code::Unimplemented => Code::Unimplemented,
        kvraft_kv::Code::Internal => Code::Internal,
        kvraft_kv::Code::DataLoss => Code::DataLoss,
    };
    let status = Status::new(code, refused.to_string());
    match code {
        // Mark the request as not applied. The client cannot infer that from the code, because in
        // etcd a put that fails with `ResourceExhausted` may have been applied.
        Code::ResourceExhausted => with_certainty(status, Certainty::Failed),
        _ => status,
    }
}

/// The request never reached the state machine.
pub(crate) fn failed(failure: Failure) -> Status {
    let status = match failure {
        Failure::NoLeader => Status::unavailable(NO_LEADER),
        Failure::LeaderChanged => Status::unavailable("etcdserver: leader changed"),
        Failure::Busy => Status::resource_exhausted("etcdserver: too many requests"),
        Failure::NoRoom => Status::resource_exhausted("etcdserver: mvcc: database space exceeded"),
        Failure::TooLarge => refused(RequestError::TooLarge),
        Failure::StateMissing => Status::unavailable(
            "kvraft: this member has lost its state and is waiting for a snapshot from a peer",
        ),
        Failure::Stalled | Failure::CutOff | Failure::Damaged => {
            Status::unavailable(format!("kvraft: {failure}; try another server"))
        }
    };
    let status = with_certainty(status, Certainty::Failed);
    match Reason::of(failure) {
        Some(reason) => with_reason(status, reason),
        None => status,
    }
}

/// The queue of responses that wait for memory is full. The request may have taken effect, so the
/// code is not that of a rejection.
pub(crate) fn response_queue_full() -> Status {
    let text =
        "kvraft: too many responses are waiting for clients to read them (limits.unread-size)";
    with_certainty(Status::unavailable(text), Certainty::Unknown)
}

/// The core replied with the wrong kind of result, which is a bug. The log names the call site.
#[track_caller]
pub(crate) fn unexpected_reply() -> Status {
    tracing::error!(location = %Location::caller(), "unexpected reply type; please report this bug");
    with_certainty(Status::internal("kvraft: unexpected reply type"), Certainty::Unknown)
}

/// The leader was lost while it was processing the request.
pub(crate) fn lost() -> Status {
    let text = "etcdserver: request timed out, possibly due to previous leader failure";
    with_certainty(Status::unavailable(text), Certainty::Unknown)
}

/// The request timed out. The code is never `DeadlineExceeded` or `Cancelled`: if etcd's Go client
/// receives those before its own deadline, it retries even writes, which would apply them twice.
pub(crate) fn timed_out(certainty: Certainty) -> Status {
    with_certainty(Status::unavailable("etcdserver: request timed out"), certainty)
}

/// Replaces tonic's error for a message over the size limit, because etcd's clients interpret its
/// code, `OutOfRange`, as a compacted revision.
pub(crate) fn from_tonic_error(status: &Status) -> Option<Status> {
    let is_too_large = match status.code() {
        Code::OutOfRange => status.message().contains("message length too large"),
        Code::ResourceExhausted => status.message().contains("exceeded while decompressing"),
        _ => false,
    };
    is_too_large.then(message_too_large)
}

/// The message is too large to be decoded.
pub(crate) fn message_too_large() -> Status {
    Status::resource_exhausted("grpc: received message larger than max (see max-request-bytes)")
}

/// The request would not fit even into an idle server, so the code must not invite a retry.
pub(crate) fn exceeds_request_memory() -> Status {
    Status::invalid_argument(
        "kvraft: the request needs more memory than limits.waiting-size allows; send a smaller \
         request, or raise that limit",
    )
}

/// Strict mode has rejected the request. Another server may be able to log it.
pub(crate) fn audit_blocked() -> Status {
    let text = "kvraft: this server cannot write its audit log, and audit-log-strict rejects the \
                request; use another endpoint, or repair the log's destination";
    with_reason(with_certainty(Status::unavailable(text), Certainty::Failed), Reason::AuditBlocked)
}

/// This server is shutting down.
pub(crate) fn stopped(certainty: Certainty) -> Status {
    let status = with_certainty(Status::unavailable("etcdserver: server stopped"), certainty);
    match certainty {
        Certainty::Failed => with_reason(status, Reason::Stopping),
        Certainty::Unknown => status,
    }
}

/// The operation has not started, but a later attempt may succeed.
pub(crate) fn not_yet(refusal: Refusal) -> Status {
    with_certainty(Status::unavailable(format!("kvraft: {refusal}")), Certainty::Failed)
}

/// The disk lacks the free space for the second copy of the table that defragmentation writes.
pub(crate) fn no_room_to_defragment(error: &DiskError) -> Status {
    Status::resource_exhausted(format!(
        "kvraft: not enough disk space to defragment; the table is unchanged: {error}; free some \
         space and retry"
    ))
}

/// A backup was not written.
pub(crate) fn backup_failed(error: &BackupError) -> Status {
    let text = format!("kvraft: the backup was not written: {error}");
    match error.is_out_of_space() {
        true => Status::resource_exhausted(text),
        false => Status::internal(text),
    }
}

/// There is no leader, and the client has not set `hasleader`. The message avoids etcd's "no
/// leader" text, because that text makes etcd's clients cancel their watches permanently.
pub(crate) fn leader_unknown() -> Status {
    with_certainty(Status::unavailable("kvraft: no leader is currently known"), Certainty::Failed)
}

/// Marks an error of a request without any effect, which another member may not have returned.
pub(crate) fn with_reason(mut status: Status, reason: Reason) -> Status {
    status.set_source(Arc::new(reason));
    status
}

pub(crate) fn reason_of(status: &Status) -> Option<Reason> {
    status.source()?.downcast_ref().copied()
}

/// Whether the error states that the request has had no effect.
pub(crate) fn has_failed(status: &Status) -> bool {
    status.metadata().get(METADATA_OUTCOME).is_some_and(|outcome| outcome == "failed")
}

/// Ends a stream, or a call of which a part may have taken effect, on an unavailable server.
pub(crate) fn interrupted() -> Status {
    let text = "kvraft: this server became unavailable during the request; use another endpoint";
    with_certainty(Status::unavailable(text), Certainty::Unknown)
}

/// This server has no leader, and cannot check permissions without one.
pub(crate) fn permissions_unknown(cause: UnknownCause) -> Status {
    let text = format!(
        "kvraft: this server has no leader, and its permissions are unknown because {cause}; \
         restore the quorum, or stop the server and run `kvraft export`"
    );
    with_reason(with_certainty(Status::unavailable(text), Certainty::Failed), Reason::NoState)
}

/// Ends a stream or waiting call on a stalled server. The code makes clients try another server.
pub(crate) fn stalled(cause: Stall) -> Status {
    let text = format!("kvraft: this server is stalled: {cause}; use another endpoint");
    with_certainty(Status::unavailable(text), Certainty::Unknown)
}

/// Rewords a transient login error, because etcd's Go client cancels its watches permanently if a
/// login fails with one of etcd's own messages.
pub(crate) fn login_unavailable(status: Status) -> Status {
    if !matches!(status.code(), Code::Unavailable | Code::ResourceExhausted) {
        return status;
    }
    let text = format!("kvraft: login is temporarily unavailable: {}", status.message());
    match reason_of(&status) {
        Some(reason) => with_reason(Status::unavailable(text), reason),
        None => Status::unavailable(text),
    }
}

/// An etcd API method that is not implemented.
pub(crate) fn not_implemented(what: &str) -> Status {
    Status::unimplemented(format!("kvraft: {what} is not implemented"))
}

/// The cluster's version is too low, since a member runs an older build.
pub(crate) fn not_capable() -> Status {
    with_certainty(Status::failed_precondition("etcdserver: not capable"), Certainty::Failed)
}

/// The request needs a cluster version that this server's hold rules out.
pub(crate) fn version_is_held(needed: u32) -> Status {
    let message = format!(
        "etcdserver: not capable: this request needs cluster version {needed}; raise or remove \
         hold-cluster-version on all members"
    );
    with_certainty(Status::failed_precondition(message), Certainty::Failed)
}

/// The token is unknown or expired.
pub(crate) fn invalid_token() -> Status {
    Status::unauthenticated("etcdserver: invalid auth token")
}

/// A login was attempted while authentication is disabled.
pub(crate) fn auth_not_enabled() -> Status {
    Status::failed_precondition("etcdserver: authentication is not enabled")
}

/// The user is unknown or the password is wrong. The error deliberately does not reveal which.
pub(crate) fn auth_failed() -> Status {
    let text = "etcdserver: authentication failed, invalid user ID or password";
    Status::invalid_argument(text)
}

/// The user can authenticate only by certificate.
pub(crate) fn no_password() -> Status {
    Status::unknown("auth: authentication failed, password was given for no password user")
}

/// This server has only the key that verifies tokens.
pub(crate) fn cannot_sign() -> Status {
    Status::unknown("auth: token signing attempted with verify-only key")
}

pub(crate) fn permission_denied() -> Status {
    refused(RequestError::PermissionDenied)
}

/// The stream was opened before authentication was enabled.
pub(crate) fn auth_enabled_since_open() -> Status {
    let text = "kvraft: authentication was enabled; reopen the stream";
    with_certainty(Status::unavailable(text), Certainty::Unknown)
}

/// The session metadata is malformed.
pub(crate) fn bad_metadata(key: &str) -> Status {
    Status::invalid_argument(format!("kvraft: metadata {key} is not a decimal number"))
}

/// Builds the trailers that end a started stream with `status`.
pub(crate) fn trailers(status: &Status) -> Result<HeaderMap, Status> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers)?;
    Ok(trailers)
}

pub(crate) fn with_certainty(mut status: Status, certainty: Certainty) -> Status {
    let value = match certainty {
        Certainty::Failed => MetadataValue::from_static("failed"),
        Certainty::Unknown => MetadataValue::from_static("unknown"),
    };
    status.metadata_mut().insert(METADATA_OUTCOME, value);
    status
}
