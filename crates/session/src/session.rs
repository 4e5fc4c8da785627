//! Tracks operations from their first attempt to their outcome.

use std::time::Duration;

use kvraft_base::{ClientId, Instant, OpId, Prng, SessionOp};
use thiserror::Error;

use crate::{
    failure::Failure,
    numbering::Numbering,
    retry::{RetryPolicy, RetryPolicyError},
    route::{EndpointId, Mode, Route},
};

/// A client's settings.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Config {
    /// How many servers the client knows. At least one.
    pub endpoint_count: usize,
    /// How the client chooses among the servers.
    pub mode: Mode,
    /// The retry policy.
    pub retry: RetryPolicy,
    /// How long an operation may take with all its attempts. Greater than zero.
    pub operation_timeout: Duration,
}

/// An invalid configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ConfigError {
    /// The list of servers is empty.
    #[error("no endpoint is given")]
    NoEndpoint,
    /// The pinned server is not in the list.
    #[error("pinned to endpoint {pinned}, but there are only {count}")]
    PinnedOutside {
        /// The pinned index, from 0.
        pinned: EndpointId,
        /// The number of servers.
        count: usize,
    },
    /// `operation_timeout` is zero, so no operation could succeed.
    #[error("the operation timeout must be greater than zero")]
    OperationTimeoutZero,
    /// The retry policy is invalid.
    #[error(transparent)]
    Retry(#[from] RetryPolicyError),
}

impl Config {
    fn validate(&self) -> Result<(), ConfigError> {
        if self.endpoint_count == 0 {
            return Err(ConfigError::NoEndpoint);
        }
        if let Mode::Pinned(pinned) = self.mode
            && self.endpoint_count <= pinned.0
        {
            return Err(ConfigError::PinnedOutside { pinned, count: self.endpoint_count });
        }
        if self.operation_timeout.is_zero() {
            return Err(ConfigError::OperationTimeoutZero);
        }
        Ok(self.retry.validate()?)
    }
}

/// The maximum number of times that the attempt timeout doubles.
const DOUBLINGS_MAX: u32 = 10;

/// Whether an operation is safe to execute twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Safe to retry: a read, or opening a session. A duplicate session is harmless, because it is
    /// never used and expires.
    Repeatable,
    /// A change to the store. It is safe to retry only with a sequence number from a session.
    Mutation,
    /// A change that servers do not deduplicate, even in a session. It has no sequence number, and
    /// is not retried after an unknown outcome.
    Once,
}

/// A pending request. The caller must end it with [`Session::succeed`], [`Session::abandon`], or a
/// [`Session::fail`] that returns [`Next::End`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use = "an operation's sequence number stays pending until the operation is ended"]
pub struct Operation {
    kind: Kind,
    number: Option<(ClientId, OpId)>,
    deadline: Instant,
    failure_count: u32,
    /// The start time of the current or next attempt.
    attempt_at: Instant,
    /// The number of attempts that timed out.
    timeout_count: u32,
    /// Set once an attempt may have taken effect; never reset.
    may_have_executed: bool,
}

impl Operation {
    /// The operation's session id and sequence number, if it is numbered.
    #[must_use]
    pub fn number(&self) -> Option<(ClientId, OpId)> {
        self.number
    }

    /// The deadline for all attempts.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether the operation is safe to retry.
    #[must_use]
    pub fn is_repeatable(&self) -> bool {
        self.kind == Kind::Repeatable || self.number.is_some()
    }
}

/// The parameters of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Attempt {
    /// The server to send the request to.
    pub endpoint: EndpointId,
    /// The time at which the attempt times out. If the request was sent, a timeout counts as
    /// [`Failure::Unknown`].
    pub deadline: Instant,
    /// The session id and sequence numbers to send, if the operation has a sequence number.
    pub session_op: Option<SessionOp>,
}

/// The final outcome of an operation that failed to get a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ending {
    /// Not executed: no attempt was appended to the Raft log before the operation timed out.
    NotDone,
    /// Rejected by the server. The operation was not executed and never will be.
    Refused,
    /// The operation may have taken effect, or still may. For a read, there was no response.
    Unknown,
    /// Not executed, because the session has ended. Open a new session and retry.
    SessionLost,
}

/// The next step after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Next {
    /// Make another attempt, not before this time.
    Retry {
        /// The earliest time for the retry.
        at: Instant,
    },
    /// The operation has ended.
    End(Ending),
}

/// A client's state: its preferred server and the sequence numbers of its operations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Session {
    retry: RetryPolicy,
    operation_timeout: Duration,
    route: Route,
    numbering: Option<Numbering>,
    prng: Prng,
}

impl Session {
    /// Creates a client without an open session. `seed` determines its jitter.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn new(config: Config, seed: u64) -> Result<Self, ConfigError> {
        config.validate()?;
        Ok(Self {
            route: Route::new(config.mode, config.endpoint_count),
            retry: config.retry,
            operation_timeout: config.operation_timeout,
            numbering: None,
            prng: Prng::new(seed).fork("retry"),
        })
    }

    /// Starts using the newly opened session `client`. Later mutations get sequence numbers from 1.
    pub fn attach(&mut self, client: ClientId) {
        self.numbering = Some(Numbering::new(client));
    }

    /// Stops using the current session. Later mutations get no sequence number.
    pub fn detach(&mut self) {
        self.numbering = None;
    }

    /// The open session, if there is one.
    #[must_use]
    pub fn client(&self) -> Option<ClientId> {
        self.numbering.as_ref().map(|numbering| numbering.client)
    }

    /// The last sequence number issued in the open session, or 0 if there is none yet.
    #[must_use]
    pub fn last_op(&self) -> Option<OpId> {
        self.numbering.as_ref().map(Numbering::last)
    }

    /// The number of pending operations that have a sequence number.
    #[cfg(test)]
    pub(crate) fn pending_count(&self) -> usize {
        self.numbering.as_ref().map_or(0, Numbering::pending_count)
    }

    /// The server that the next attempt will use.
    #[must_use]
    pub fn preferred(&self) -> EndpointId {
        self.route.current()
    }

    /// Prefers a server, such as the leader. A pinned client ignores this.
    pub fn prefer(&mut self, endpoint: EndpointId) {
        self.route.prefer(endpoint);
    }

    /// Switches to another server after a stream to `endpoint` has failed, unless the client has
    /// already switched.
    pub fn avoid(&mut self, endpoint: EndpointId) {
        self.route.leave(endpoint);
    }

    /// Begins an operation.
    pub fn begin(&mut self, now: Instant, kind: Kind) -> Operation {
        self.begin_with(now, kind, kind == Kind::Mutation)
    }

    /// Begins an operation with a sequence number, even if it is a read. It gets none if no session
    /// is open or its kind is [`Kind::Once`].
    pub fn begin_numbered(&mut self, now: Instant, kind: Kind) -> Operation {
        self.begin_with(now, kind, kind != Kind::Once)
    }

    fn begin_with(&mut self, now: Instant, kind: Kind, is_numbered: bool) -> Operation {
        let number = match &mut self.numbering {
            Some(numbering) if is_numbered => Some((numbering.client, numbering.issue())),
            _ => None,
        };
        let deadline = now + self.operation_timeout;
        Operation {
            kind,
            number,
            deadline,
            failure_count: 0,
            attempt_at: now,
            timeout_count: 0,
            may_have_executed: false,
        }
    }

    /// Restarts the timeout of an operation that was queued before its first attempt.
    pub fn restart(&self, now: Instant, operation: &mut Operation) {
        operation.deadline = now + self.operation_timeout;
        operation.attempt_at = now;
    }

    /// Returns the next attempt, or `None` if the operation's sequence number belongs to a session
    /// that is no longer in use. The caller then reports [`Failure::SessionLost`].
    #[must_use]
    pub fn attempt(&self, now: Instant, operation: &Operation) -> Option<Attempt> {
        assert!(
            !operation.may_have_executed || operation.is_repeatable(),
            "a mutation without a sequence number must not be retried after an unknown \
             outcome"
        );
        let session_op = match operation.number {
            None => None,
            Some((client, op)) => {
                let numbering = self.numbering.as_ref().filter(|n| n.client == client)?;
                Some(numbering.session_op(op))
            }
        };
        // Only a retryable operation gets a per-attempt timeout. Any other has just one attempt,
        // which may take until the operation's deadline.
        let deadline = if operation.is_repeatable() {
            // A timeout may be due to a large response or a slow link, so allow more time.
            let doublings = operation.timeout_count.min(DOUBLINGS_MAX);
            let time_max = self.retry.attempt_timeout.saturating_mul(1 << doublings);
            operation.deadline.min(now + time_max)
        } else {
            operation.deadline
        };
        Some(Attempt { endpoint: self.route.current(), deadline, session_op })
    }

    /// Ends an operation that has a result.
    pub fn succeed(&mut self, operation: Operation) {
        self.end(&operation);
    }

    /// Handles a failed attempt at `endpoint`. On [`Next::End`], the operation has ended.
    pub fn fail(
        &mut self,
        now: Instant,
        operation: &mut Operation,
        endpoint: EndpointId,
        failure: Failure,
    ) -> Next {
        operation.failure_count = operation.failure_count.saturating_add(1);
        let next = match failure {
            Failure::NotSent => self.retry(now, operation, endpoint),
            Failure::Unknown if operation.is_repeatable() => {
                let is_timeout = self.retry.attempt_timeout <= now.since(operation.attempt_at);
                operation.timeout_count += u32::from(is_timeout);
                operation.may_have_executed |= operation.kind != Kind::Repeatable;
                self.retry(now, operation, endpoint)
            }
            Failure::Unknown => {
                self.route.leave(endpoint);
                Next::End(Ending::Unknown)
            }
            // A rejection is final even if an earlier attempt had an unknown outcome. A mutation is
            // retried after such an attempt only if it has a sequence number, which lets the server
            // deduplicate the attempts.
            Failure::Refused => Next::End(Ending::Refused),
            Failure::Denied if !operation.may_have_executed => Next::End(Ending::Refused),
            Failure::Denied | Failure::ResultLost => Next::End(Ending::Unknown),
            Failure::SessionLost => Next::End(self.lose_session(operation)),
        };
        match next {
            Next::Retry { at } => operation.attempt_at = at,
            Next::End(_) => self.end(operation),
        }
        next
    }

    /// Ends an operation whose result the caller no longer needs.
    pub fn abandon(&mut self, operation: &Operation) {
        self.end(operation);
    }

    fn retry(&mut self, now: Instant, operation: &Operation, endpoint: EndpointId) -> Next {
        self.route.leave(endpoint);
        // Try the next server immediately, and pause only after all servers have failed in a row.
        let round_count = operation.failure_count / self.route.choice_count();
        let is_round_over = operation.failure_count.is_multiple_of(self.route.choice_count());
        let at = if is_round_over {
            now + self.retry.pause(round_count.saturating_sub(1), &mut self.prng)
        } else {
            now
        };
        if at < operation.deadline {
            return Next::Retry { at };
        }
        Next::End(if operation.may_have_executed || operation.kind == Kind::Repeatable {
            Ending::Unknown
        } else {
            Ending::NotDone
        })
    }

    fn lose_session(&mut self, operation: &Operation) -> Ending {
        if self.client() == operation.number.map(|(client, _)| client) {
            self.detach();
        }
        if operation.may_have_executed { Ending::Unknown } else { Ending::SessionLost }
    }

    fn end(&mut self, operation: &Operation) {
        if let (Some((client, op)), Some(numbering)) = (operation.number, &mut self.numbering)
            && numbering.client == client
        {
            numbering.end(op);
        }
    }
}
