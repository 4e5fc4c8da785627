//! Holds, redirects or fails a call whose error has a [`Reason`].

use bytes::Bytes;
use kvraft_replica::policy::redirect::{Attempt, Decision, HOLD_MIN, Reason};
use tonic::{Status, codegen::http::request::Parts};

use super::{Dispatcher, KvMethod};
use crate::api::{
    call_context::CallContext,
    errors::{self, Certainty},
    services::needs_leader,
};

/// The only message after which etcd's Go client repeats a write, on its next endpoint.
const REDIRECT: &str = "there is no connection available";

/// A call that this server has failed to serve.
pub(super) struct HeldCall<'a> {
    pub(super) head: &'a Parts,
    /// `None` for a stream of requests.
    pub(super) message: Option<&'a Bytes>,
    /// Kept while the reason stays the same, so that a brief recovery does not extend the hold.
    pub(super) decided: Option<(Reason, Decision)>,
}

impl Dispatcher {
    /// Returns `Ok` if the call should be served again, and otherwise its final error.
    pub(super) async fn hold(&self, call: &mut HeldCall<'_>, error: Status) -> Result<(), Status> {
        let Some(reason) = errors::reason_of(&error) else { return Err(error) };
        let reason = reason.during(self.state().edge.status_cache.stall());
        let facts = CallContext::with(|it| (it.client, it.arrived.elapsed(), it.may_have_effect));
        let Some((client, age, false)) = facts else {
            let is_stall = matches!(reason, Reason::Stalled | Reason::DiskFull);
            return Err(if is_stall { errors::interrupted() } else { error });
        };
        let decision = match call.decided {
            // The peers' audit logs may have become blocked since.
            Some((before, decision)) if before == reason && reason != Reason::AuditBlocked => {
                decision
            }
            _ => {
                let Parts { uri, headers, .. } = call.head;
                let message = call.message.map(|message| &message[..]);
                let call = self.service.call_id((uri.path(), headers), message, age);
                let needs_leader = needs_leader(headers);
                let attempt = Attempt { call, client, needs_leader, age, reason };
                self.service.decide_redirect((uri.path(), headers), attempt).await
            }
        };
        call.decided = Some((reason, decision));
        // A permit does not charge a small request. A held stream needs no more than an open one.
        let reservation = call.message.map(|message| self.request_memory().hold(message.len()));
        let is_queue_full = matches!(reservation, Some(None));
        let mut until = decision.at();
        if is_queue_full {
            until = until.min(self.state().driver.now() + HOLD_MIN);
        }
        if self.service.wait_for_recovery(reason, until).await {
            return Ok(());
        }
        // The client repeats a read after any such error, and this one names the repair.
        let needs_advice = reason == Reason::NoState
            && KvMethod::of(call.head.uri.path()) == Some(KvMethod::Range);
        match decision {
            Decision::Redirect(_) if !needs_advice => {
                Err(errors::with_certainty(Status::unavailable(REDIRECT), Certainty::Failed))
            }
            Decision::Redirect(_) | Decision::Fail(_) => Err(error),
        }
    }
}
