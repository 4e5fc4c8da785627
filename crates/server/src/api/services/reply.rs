//! Waits for the core's reply to a request, and extracts the variant that the request expects.

use kvraft_replica::{Failure, Outcome};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::{
    api::{
        call_context::CallContext,
        errors::{self, Certainty},
    },
    runtime::driver::{Overloaded, Pending},
};

/// Like `let PATTERN = reply;`. Any other variant is a bug, which fails the call with an internal
/// error instead of ending the process.
macro_rules! expect_reply {
    ($expected:pat = $reply:expr) => {
        let $expected = $reply else { return Err($crate::api::errors::unexpected_reply()) };
    };
}
pub(super) use expect_reply;

/// Waits for the outcome of a submitted request. An overloaded driver is reported as
/// [`Failure::Busy`]. `certainty` applies if no reply arrives.
pub(super) async fn outcome(
    pending: Result<Pending<'_>, Overloaded>,
    certainty: Certainty,
) -> Result<Outcome, Status> {
    let Ok(pending) = pending else { return Ok(Outcome::Failed(Failure::Busy)) };
    let reply = pending.reply().await.ok_or_else(|| errors::stopped(certainty))?;
    CallContext::on_reply(reply.index);
    Ok(reply.outcome)
}

/// Like [`outcome`], with a deadline.
pub(super) async fn outcome_by(
    deadline: Instant,
    pending: Result<Pending<'_>, Overloaded>,
    certainty: Certainty,
) -> Result<Outcome, Status> {
    let outcome = timeout_at(deadline, outcome(pending, certainty)).await;
    outcome.map_err(|_| errors::timed_out(certainty))?
}
