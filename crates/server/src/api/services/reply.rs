//! Waits for the core's reply to a request, and extracts the variant that the request expects.

use kvraft_replica::{Failure, Outcome, Reply};
use tokio::time::{Instant, error::Elapsed, timeout_at};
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

/// Waits until `deadline` for the outcome of a submitted request. An overloaded driver is reported
/// as [`Failure::Busy`]. `certainty` applies if the server stops before it replies.
pub(super) async fn outcome_or_elapsed(
    deadline: Instant,
    pending: Result<Pending<'_>, Overloaded>,
    certainty: Certainty,
) -> Result<Result<Outcome, Status>, Elapsed> {
    let Ok(mut pending) = pending else { return Ok(Ok(Outcome::Failed(Failure::Busy))) };
    let Some(reply) = wait_for_reply(deadline, &mut pending).await? else {
        return Ok(Err(errors::stopped(certainty)));
    };
    CallContext::on_reply(reply.index);
    Ok(Ok(reply.outcome))
}

async fn wait_for_reply(
    deadline: Instant,
    pending: &mut Pending<'_>,
) -> Result<Option<Reply>, Elapsed> {
    // Most requests end before they become redirectable. They need only one timer, and cost the
    // core no further input.
    if let Some(from) = CallContext::redirectable_from().filter(|from| *from < deadline) {
        if let Ok(reply) = timeout_at(from, pending.reply()).await {
            return Ok(reply);
        }
        pending.mark_redirectable();
    }
    timeout_at(deadline, pending.reply()).await
}

/// Like [`outcome_or_elapsed`], but converts a timeout to a `Status`. Also records whether the
/// request may have had an effect.
pub(super) async fn outcome_by(
    deadline: Instant,
    pending: Result<Pending<'_>, Overloaded>,
    certainty: Certainty,
) -> Result<Outcome, Status> {
    let outcome = outcome_or_elapsed(deadline, pending, certainty).await;
    let is_rejected = matches!(
        outcome,
        Ok(Ok(Outcome::Failed(_) | Outcome::Done(Err(_)) | Outcome::Changed(Err(_))))
    );
    if certainty == Certainty::Unknown && !is_rejected {
        CallContext::with(|call| call.may_have_effect = true);
    }
    outcome.map_err(|_| errors::timed_out(certainty))?
}
