//! Waits for the core's reply to a request, and extracts the variant that the request expects.

use kvraft_replica::{Failure, Outcome, Reply};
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
    let Ok(mut pending) = pending else { return Ok(Outcome::Failed(Failure::Busy)) };
    let reply = wait_for_reply(&mut pending).await.ok_or_else(|| errors::stopped(certainty))?;
    CallContext::on_reply(reply.index);
    Ok(reply.outcome)
}

async fn wait_for_reply(pending: &mut Pending<'_>) -> Option<Reply> {
    // Most requests end before they become redirectable, and so cost the core no further input.
    if let Some(from) = CallContext::redirectable_from() {
        if let Ok(reply) = timeout_at(from, pending.reply()).await {
            return reply;
        }
        pending.mark_redirectable();
    }
    pending.reply().await
}

/// Like [`outcome`], with a deadline. Also records whether the request may have had an effect.
pub(super) async fn outcome_by(
    deadline: Instant,
    pending: Result<Pending<'_>, Overloaded>,
    certainty: Certainty,
) -> Result<Outcome, Status> {
    let outcome = timeout_at(deadline, outcome(pending, certainty)).await;
    let is_rejected = matches!(
        outcome,
        Ok(Ok(Outcome::Failed(_) | Outcome::Done(Err(_)) | Outcome::Changed(Err(_))))
    );
    if certainty == Certainty::Unknown && !is_rejected {
        CallContext::with(|call| call.may_have_effect = true);
    }
    outcome.map_err(|_| errors::timed_out(certainty))?
}
