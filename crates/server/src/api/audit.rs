//! Observes each call for the audit log.
//!
//! The dispatcher creates an [`AuditedCall`] from the decoded request, and serves the call in its
//! scope. The services [`note`] the facts that only they learn, such as the verified user.
//!
//! Only the receiving server knows a client's address, reads and denials, so a complete record
//! needs the logs of all members. A call does not wait for its line to be synced, so a crash loses
//! the last lines, and the next start reports the gap.
//!
//! Invariants:
//! - an audited call gets one line, before its first message or its error is sent. If it is
//!   cancelled or times out earlier, its outcome is unknown;
//! - any call that ends with a denial gets a line for that, except a [probe](requests::is_probe)
//!   without credentials.

pub(super) mod requests;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Poll, ready},
};

use bytes::Bytes;
use futures::{future::Either, stream};
use http_body::Body as _;
use http_body_util::StreamBody;
use kvraft_kv::{RequestError, WatchRequest};
use kvraft_proto::{METADATA_OUTCOME, etcdserverpb as pb};
use parking_lot::Mutex;
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{HeaderMap, Response},
};

use self::requests::Class;
use crate::{
    api::errors,
    observe::{
        activity::Changed,
        audit::{Admission, AuditLog, KeyAccess, KeyLease, Operation, Outcome, Record, Revealed},
    },
};

tokio::task_local! {
    static CURRENT: AuditedCall;
}

#[derive(Clone)]
pub(super) struct AuditedCall(Arc<Mutex<State>>);

struct State {
    log: Arc<AuditLog>,
    record: Record,
    /// Set while the call still needs a line, whatever its outcome.
    pending: Option<Admission>,
}

impl AuditedCall {
    /// Fails if strict mode rejects the request.
    pub(super) fn begin(log: &Arc<AuditLog>, record: Record) -> Result<Self, Status> {
        let is_audited_read = record.keys.iter().any(|access| log.is_audited_read(access));
        let pending = match Class::of(&record) {
            // A request that reveals audited keys is never essential, even if it frees space.
            _ if is_audited_read => Some(log.admit(false)),
            Class::Unaudited => None,
            class => Some(log.admit(class == Class::Essential)),
        };
        if pending == Some(Admission::Rejected) {
            return Err(errors::audit_blocked());
        }
        Ok(Self(Arc::new(Mutex::new(State { log: Arc::clone(log), record, pending }))))
    }

    pub(super) fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok()
    }

    /// Begins the audit of one watcher of the current stream.
    pub(super) fn begin_watcher(request: &WatchRequest) -> Result<Option<Self>, Status> {
        let Some(stream) = Self::current() else { return Ok(None) };
        let stream = stream.0.lock();
        let client = stream.record.client.clone();
        let mut record = Record { action: "Watch/Watch".into(), client, ..Record::default() };
        let read = Operation::Read(Revealed::Values);
        let access = KeyAccess::new(read, &request.key, &request.range_end);
        record.add(KeyAccess { revision: request.start_revision, ..access });
        Self::begin(&stream.log, record).map(Some)
    }

    /// Records the call's result; `None` is a success.
    pub(super) fn finish(&self, error: Option<&Status>) {
        let mut state = self.0.lock();
        let State { log, record, pending } = &mut *state;
        let outcome = error.map_or(Outcome::Success, |status| outcome_of(status, record));
        let is_probe = requests::is_probe(record) && error.is_some_and(lacks_user);
        if pending.is_some() || (outcome == Outcome::Denied && !is_probe) {
            record.error = error.map(|status| status.message().to_owned());
            log.append(record, outcome, pending.take());
        }
        // A transaction's keys would keep its request in memory while a large response is sent.
        if record.keys.len() > 1 {
            record.keys = Vec::new();
        }
    }

    /// Takes the result from a response. Streams check permissions while their body is polled.
    pub(super) fn observe(self, response: Response<Body>) -> Response<Body> {
        let error_in = |headers: &HeaderMap| {
            Status::from_header_map(headers).filter(|it| it.code() != Code::Ok)
        };
        if let Some(status) = error_in(response.headers()) {
            self.finish(Some(&status));
            return response;
        }
        response.map(|mut body| {
            let frames = stream::poll_fn(move |context| {
                let poll = || Pin::new(&mut body).poll_frame(context);
                let frame = ready!(CURRENT.sync_scope(self.clone(), poll));
                match &frame {
                    Some(Ok(frame)) => {
                        self.finish(frame.trailers_ref().and_then(error_in).as_ref())
                    }
                    Some(Err(status)) => self.finish(Some(status)),
                    None => {}
                }
                Poll::Ready(frame)
            });
            Body::new(StreamBody::new(frames))
        })
    }
}

impl State {
    fn require_line(&mut self) -> Result<(), Status> {
        match self.pending.unwrap_or_else(|| self.log.admit(false)) {
            Admission::Rejected => return Err(errors::audit_blocked()),
            admission => self.pending = Some(admission),
        }
        Ok(())
    }
}

impl Drop for State {
    fn drop(&mut self) {
        if self.pending.is_some() {
            self.record.error = Some("cancelled or timed out".to_owned());
            self.log.append(&mut self.record, Outcome::Unknown, self.pending);
        }
    }
}

/// Runs `work` with `call` as the current call.
pub(super) fn scope<F: Future>(
    call: Option<AuditedCall>,
    work: F,
) -> impl Future<Output = F::Output> {
    match call {
        Some(call) => Either::Left(CURRENT.scope(call, work)),
        None => Either::Right(work),
    }
}

/// Updates the record of the current call. Does nothing while the log is off.
pub(super) fn note(update: impl FnOnce(&mut Record)) {
    CURRENT.try_with(|call| update(&mut call.0.lock().record)).ok();
}

/// Audits the current call, because its response reveals data. Fails if strict mode rejects it.
pub(super) fn require_line() -> Result<(), Status> {
    CURRENT.try_with(|call| call.0.lock().require_line()).unwrap_or(Ok(()))
}

/// Logs the response's keys that are under an audited prefix. Fails if strict mode rejects the call.
pub(super) fn note_listed_keys(keys: &[Bytes]) -> Result<(), Status> {
    let Some(call) = AuditedCall::current() else { return Ok(()) };
    let state = &mut *call.0.lock();
    let listed = |key| KeyAccess::new(Operation::Read(Revealed::Keys), key, &Bytes::new());
    let audited = keys.iter().map(listed).filter(|access| state.log.is_audited_read(access));
    state.record.keys.extend(audited);
    if state.record.keys.is_empty() { Ok(()) } else { state.require_line() }
}

/// Whether the current transaction's line would mislead without [`note_branches`]: it has an
/// audited read, or both branches could put a key with different leases.
pub(super) fn needs_branches() -> bool {
    let check = |call: &AuditedCall| {
        let State { log, record, .. } = &*call.0.lock();
        record.keys.iter().any(|it| it.lease != KeyLease::None || log.is_audited_read(it))
    };
    CURRENT.try_with(check).unwrap_or(false)
}

/// Marks the operations in the branches that a transaction has not run.
pub(super) fn note_branches(txn: &pb::TxnRequest, response: &pb::TxnResponse) {
    note(|record| {
        record.keys.clear();
        requests::describe_txn(txn, Some(response), record);
    });
}

/// Marks the operations that made `changes`. Both are in the order of the request.
pub(super) fn note_changes(changes: &[Changed]) {
    note(|record| {
        let mut keys = record.keys.iter_mut().filter(|it| !it.is_skipped);
        for Changed { key, range_end, is_delete, .. } in changes {
            let operation = if *is_delete { Operation::Delete } else { Operation::Put };
            let found = keys.find(|it| {
                it.operation == operation && it.key == *key && it.range_end == *range_end
            });
            if let Some(access) = found {
                access.is_changed = true;
            }
        }
    });
}

fn lacks_user(status: &Status) -> bool {
    status.message() == errors::refused(RequestError::UserEmpty).message()
}

fn outcome_of(status: &Status, record: &Record) -> Outcome {
    // Compare messages, because the lock and election services replace the code.
    let is = |other: Status| other.message() == status.message();
    // A verified user gets this error for an empty name in an argument, which is no denial.
    let lacks_login = lacks_user(status) && record.user.is_none();
    let is_denied = is(errors::permission_denied())
        || is(errors::invalid_token())
        || is(errors::auth_failed())
        || is(errors::no_password())
        || is(errors::refused(RequestError::AuthRevisionOld))
        || lacks_login;
    if is_denied {
        Outcome::Denied
    } else if status.metadata().get(METADATA_OUTCOME).is_some_and(|it| it == "unknown") {
        Outcome::Unknown
    } else {
        Outcome::Failure
    }
}
