//! Executes one operation, with the retries, backoff and failover that the session chooses.

use std::{
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use kvraft_base::ClientId;
use kvraft_proto::{
    METADATA_ACKED, METADATA_CLIENT, METADATA_OP,
    kvraft::v1::{OpenRequest, session_client::SessionClient},
};
use kvraft_session::{Ending, EndpointId, Failure, Kind, Next, Operation, SessionOp};
use tonic::{
    Request, Response, Status,
    metadata::{MetadataMap, MetadataValue},
    transport::Channel,
};

use crate::{
    connection::{
        client::{Client, Inner},
        login::{AuthToken, Token},
        tracer::{TraceContext, Tracer},
        transport::classify,
    },
    error::Error,
};

/// The number of lost sessions after which a write fails.
const SESSION_LOST_COUNT_MAX: u32 = 3;

/// The minimum timeout of an attempt, even if the operation's deadline or the retry policy allows
/// less. This is long enough to detect a refused connection, which proves that the request was not
/// applied. An attempt that is cancelled earlier would have an unknown outcome instead.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(50);

/// Builds a closure that calls a service method: `rpc!(AuthClient::new, user_add)`.
macro_rules! rpc {
    ($client:expr, $method:ident) => {
        |channel, request| async move { $client(channel).$method(request).await }
    };
}
pub(crate) use rpc;

pub(crate) struct AttemptError {
    pub(crate) failure: Failure,
    pub(crate) endpoint: EndpointId,
    pub(crate) code: tonic::Code,
    pub(crate) cause: String,
}

impl AttemptError {
    /// Adds the previous attempt's cause to a timeout. The deadline often interrupts the last
    /// attempt, and would hide why the server's earlier attempts failed.
    fn after(mut self, previous: Option<Self>) -> Self {
        if let Some(previous) = previous
            && previous.endpoint == self.endpoint
            && previous.code != tonic::Code::DeadlineExceeded
            && self.code == tonic::Code::DeadlineExceeded
        {
            self.cause = format!("{}; the previous attempt failed: {}", self.cause, previous.cause);
        }
        self
    }
}

/// An unfinished operation, with its sequence number if it needs one. Dropping it abandons the
/// operation in the session, even if a request is in flight.
pub(crate) struct PendingOperation {
    inner: Arc<Inner>,
    kind: Kind,
    /// Whether the operation needs a session and a sequence number.
    is_numbered: bool,
    /// Whether requests are sent without an auth token.
    is_anonymous: bool,
    /// Whether the operation modifies state. Also true for idempotent writes.
    is_write: bool,
    /// Whether an earlier attempt has an unknown outcome.
    is_in_doubt: bool,
    /// The trace context, if the operation is traced.
    context: Option<TraceContext>,
    /// The session's state for this operation. `None` while the operation needs a sequence number
    /// but no session is open.
    operation: Option<Operation>,
}

impl Drop for PendingOperation {
    fn drop(&mut self) {
        if let Some(operation) = &self.operation {
            self.inner.session().abandon(operation);
        }
    }
}

impl Client {
    /// Begins an operation. With exactly-once enabled, a mutation or an operation with `numbered`
    /// set gets a sequence number. If no session is open yet, the number is assigned when the
    /// operation runs.
    pub(crate) fn begin(&self, kind: Kind, numbered: bool) -> PendingOperation {
        self.begin_traced(kind, numbered, None)
    }

    /// Like [`Self::begin`], but traces the operation if tracing is enabled. A traced operation is
    /// treated as if `numbered` were set.
    pub(crate) fn begin_traced(
        &self,
        kind: Kind,
        numbered: bool,
        context: Option<TraceContext>,
    ) -> PendingOperation {
        let context = if self.inner.tracer.is_some() { context } else { None };
        let numbered = numbered || context.is_some();
        let is_numbered = self.inner.session_ttl.is_some()
            && match kind {
                Kind::Mutation => true,
                Kind::Repeatable => numbered,
                Kind::Once => false,
            };
        let inner = Arc::clone(&self.inner);
        let mut pending = PendingOperation {
            inner,
            kind,
            is_numbered,
            is_anonymous: false,
            is_write: kind != Kind::Repeatable,
            is_in_doubt: false,
            context,
            operation: None,
        };
        pending.begin();
        pending
    }

    /// Executes `request`. With exactly-once enabled, a mutation gets a sequence number.
    pub(crate) async fn call<Q, R, F, Fut>(
        &self,
        kind: Kind,
        request: Q,
        rpc: F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.begin(kind, false).run(request, rpc).await
    }

    /// Opens a session if exactly-once is enabled and none is open. The request timeout counts from
    /// `began`, and includes the time spent waiting for another task that is opening a session.
    pub(crate) async fn open_session(&self, began: kvraft_base::Instant) -> Result<(), Error> {
        let Some(ttl) = self.inner.session_ttl else { return Ok(()) };
        let deadline = self.inner.real_time(began + self.inner.request_timeout);
        let opening = tokio::time::timeout_at(deadline.into(), self.inner.opening.lock());
        let mut was_opened = opening.await.map_err(|_elapsed| Error::Unavailable {
            endpoint: self.preferred().to_owned(),
            cause: "timed out opening a session".to_owned(),
        })?;
        if self.inner.session().client().is_some() {
            return Ok(());
        }
        if *was_opened && !self.inner.reopens_session {
            return Err(Error::SessionLost { count: 1 });
        }
        let request = OpenRequest { ttl_ms: i64::try_from(ttl.as_millis()).unwrap_or(i64::MAX) };
        let rpc = rpc!(SessionClient::new, open);
        let mut pending = self.begin(Kind::Repeatable, false);
        pending.restart(began);
        match pending.execute(&request, &rpc, |_| None).await {
            Some(Ok(opened)) => {
                self.inner.session().attach(ClientId(opened.client_id));
                *was_opened = true;
                Ok(())
            }
            Some(Err(Error::Refused { code: tonic::Code::Unimplemented, .. })) => {
                Err(Error::Refused {
                    code: tonic::Code::Unimplemented,
                    message: "exactly-once needs a kvraft server, this one has no sessions"
                        .to_owned(),
                })
            }
            Some(Err(error)) => Err(error),
            None => Err(Error::SessionLost { count: 1 }),
        }
    }
}

impl PendingOperation {
    /// Registers the operation with the session. Does nothing if the operation needs a sequence
    /// number and no session is open yet.
    fn begin(&mut self) {
        let now = self.inner.now();
        let mut session = self.inner.session();
        if !self.is_numbered {
            self.operation = Some(session.begin(now, self.kind));
        } else if session.client().is_some() {
            let operation = session.begin_numbered(now, self.kind);
            if let Some(tracer) = &self.inner.tracer
                && let Some(context) = &mut self.context
                && let Some(number) = operation.number()
            {
                tracer.on_begin(context, number);
            }
            self.operation = Some(operation);
        }
    }

    /// Restarts the operation's timeout from `began`.
    fn restart(&mut self, began: kvraft_base::Instant) {
        if let Some(operation) = &mut self.operation {
            self.inner.session().restart(began, operation);
        }
    }

    pub(crate) fn without_token(mut self) -> Self {
        self.is_anonymous = true;
        self
    }

    /// Marks an idempotent operation as a write. If an attempt has an unknown outcome and the retry
    /// is rejected, the error is then `Unknown`, because the first attempt may have been applied.
    pub(crate) fn mark_write(mut self) -> Self {
        self.is_write = true;
        self
    }

    pub(crate) async fn run<Q, R, F, Fut>(self, request: Q, rpc: F) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.run_reading(request, rpc, |_| None).await
    }

    /// Executes the operation. `read` extracts the value from the response, for the trace.
    pub(crate) async fn run_reading<Q, R, F, Fut>(
        mut self,
        request: Q,
        rpc: F,
        read: fn(&R) -> Option<&[u8]>,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        // Start the timeout now, so that time spent queued in a pipeline does not count.
        let began = self.inner.now();
        for _ in 0..SESSION_LOST_COUNT_MAX {
            if self.operation.is_none() {
                Client { inner: Arc::clone(&self.inner) }.open_session(began).await?;
                self.begin();
            }
            self.restart(began);
            // `operation` is still `None` if the session was closed right after it was opened. That
            // counts as a lost session.
            if self.operation.is_some()
                && let Some(outcome) = self.execute(&request, &rpc, read).await
            {
                return outcome;
            }
            if !self.is_numbered {
                // The missing session is the one that the request itself refers to, as in
                // `close_session`. Opening a new session would not help.
                return Err(Error::SessionLost { count: 1 });
            }
        }
        Err(Error::SessionLost { count: SESSION_LOST_COUNT_MAX })
    }

    /// Corrects the outcome of an idempotent write, using `is_in_doubt`. This is needed because the
    /// session treats such a write like a read, and so does not track whether an earlier attempt
    /// may have been applied.
    fn correct_ending(&self, ending: Ending) -> Ending {
        if self.kind != Kind::Repeatable || !self.is_write {
            return ending;
        }
        match ending {
            _ if self.is_in_doubt => Ending::Unknown,
            Ending::Unknown => Ending::NotDone,
            ending => ending,
        }
    }

    /// Makes attempts until one succeeds, or the retry policy ends the operation.
    /// Returns `None` if the session was lost and the operation was definitely not applied.
    async fn execute<Q, R, F, Fut>(
        &mut self,
        request: &Q,
        rpc: &F,
        read: fn(&R) -> Option<&[u8]>,
    ) -> Option<Result<R, Error>>
    where
        Q: Clone,
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let inner = Arc::clone(&self.inner);
        let tracer = inner.tracer.as_ref().zip(self.context.as_ref());
        let mut auth = AuthToken::new(&inner, self.is_anonymous);
        let mut previous = None;
        loop {
            let operation =
                self.operation.as_mut().expect("`operation` is set until the call ends");
            let sent = match auth.get(inner.real_time(operation.deadline())).await {
                Ok(token) => inner.attempt(operation, token, request.clone(), rpc, tracer).await,
                Err(failed) => Err(failed),
            };
            let failed = match sent {
                Ok(response) => {
                    let operation =
                        self.operation.take().expect("`operation` is set until the call ends");
                    if let (Some((tracer, context)), Some(number)) = (tracer, operation.number()) {
                        tracer.on_result(context, number, read(&response));
                    }
                    inner.session().succeed(operation);
                    return Some(Ok(response));
                }
                // The server checks the token before it executes the request, so a retry is safe.
                Err(failed) if auth.should_refresh(&failed.cause) => continue,
                Err(failed) => failed,
            };
            self.is_in_doubt |= failed.failure == Failure::Unknown;
            let next =
                inner.session().fail(inner.now(), operation, failed.endpoint, failed.failure);
            match next {
                Next::Retry { at } => {
                    previous = Some(failed);
                    tokio::time::sleep_until(inner.real_time(at).into()).await;
                }
                Next::End(ending) => {
                    self.operation = None;
                    let failed = failed.after(previous);
                    return inner.conclude(self.is_write, self.correct_ending(ending), failed);
                }
            }
        }
    }
}

impl Inner {
    /// Makes one attempt on one server.
    async fn attempt<Q, R, F, Fut>(
        &self,
        operation: &Operation,
        token: Option<&Token>,
        message: Q,
        rpc: &F,
        tracer: Option<(&Tracer, &TraceContext)>,
    ) -> Result<R, AttemptError>
    where
        F: Fn(Channel, Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let attempt = self.session().attempt(self.now(), operation);
        let attempt = attempt.ok_or_else(|| self.session_lost_error())?;
        let server = self.server(attempt.endpoint);
        let mut request = Request::new(message);
        if let Some(token) = token {
            token.write(&mut request);
        }
        // Attach the endpoint to the request, so that a watch can avoid this server if its stream
        // fails later.
        request.extensions_mut().insert(attempt.endpoint);
        if !operation.is_repeatable() {
            // Ask a server without a leader to reject the request immediately. Otherwise it would
            // hold the request until it is too late to fail over.
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        if let Some(session_op) = attempt.session_op {
            write_session_op(request.metadata_mut(), session_op);
        }
        if let Some((tracer, context)) = tracer {
            tracer.on_sent(context, request.metadata_mut());
        }
        let deadline = self.real_time(attempt.deadline).max(Instant::now() + ATTEMPT_TIME_MIN);
        let failed = |failure, code, cause| AttemptError {
            failure,
            endpoint: attempt.endpoint,
            code,
            cause,
        };
        let response = tokio::time::timeout_at(deadline.into(), rpc(server.channel(), request));
        let response = tokio::select! {
            biased;
            response = response => response,
            () = self.leader_moved_from(attempt.endpoint), if operation.is_repeatable() => {
                let cause = "the coordinator has reported a new leader".to_owned();
                return Err(failed(Failure::Unknown, tonic::Code::Unavailable, cause));
            }
        };
        match response {
            Ok(Ok(response)) => {
                if let Some((tracer, _)) = tracer {
                    tracer.on_response(response.metadata());
                }
                Ok(response.into_inner())
            }
            Ok(Err(status)) => {
                Err(failed(classify(&status), status.code(), server.describe(&status)))
            }
            Err(_elapsed) => Err(failed(
                Failure::Unknown,
                tonic::Code::DeadlineExceeded,
                "timed out waiting for a response".to_owned(),
            )),
        }
    }

    fn session_lost_error(&self) -> AttemptError {
        AttemptError {
            failure: Failure::SessionLost,
            endpoint: self.session().preferred(),
            code: tonic::Code::FailedPrecondition,
            cause: "the session was lost".to_owned(),
        }
    }

    /// Converts the last failure into the caller's error, or `None` if the session was lost.
    fn conclude<R>(
        &self,
        is_write: bool,
        ending: Ending,
        failed: AttemptError,
    ) -> Option<Result<R, Error>> {
        let endpoint = self.server(failed.endpoint).name.clone();
        let cause = failed.cause;
        Some(Err(match ending {
            Ending::SessionLost => return None,
            Ending::Refused => Error::Refused { code: failed.code, message: cause },
            Ending::Unknown if is_write => Error::Unknown { endpoint, cause },
            // A read with an unknown outcome has no side effects.
            Ending::NotDone | Ending::Unknown => Error::Unavailable { endpoint, cause },
        }))
    }

    /// The current time on the session's clock.
    pub(crate) fn now(&self) -> kvraft_base::Instant {
        kvraft_base::Instant::ZERO + self.origin.elapsed()
    }

    /// Converts a time on the session's clock to real time.
    pub(crate) fn real_time(&self, at: kvraft_base::Instant) -> Instant {
        self.origin + at.since(kvraft_base::Instant::ZERO)
    }
}

fn write_session_op(metadata: &mut MetadataMap, session_op: SessionOp) {
    metadata.insert(METADATA_CLIENT, session_op.client.0.into());
    metadata.insert(METADATA_OP, session_op.op.0.into());
    metadata.insert(METADATA_ACKED, session_op.acked.0.into());
}
