//! Enforces the permissions of one watch stream, including changes while it is open.
//!
//! Every event is checked here before it is sent. The core publishes a change to users or roles
//! before any later event, so no event bypasses the check. While permissions are unknown, events
//! wait.
//!
//! Limitation: streams opened while authentication was disabled end when it is enabled, and clients
//! reopen them.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use kvraft_kv::{Action, Answer, AuthStatus, Query, Requester, WatchRequest, WatchResponse};
use tonic::{Code, Status};

use super::{Service, errors, expect_reply};
use crate::{
    api::audit::{self, AuditedCall},
    runtime::request_memory::Urgency,
};

/// First key and exclusive end.
type Span = (Bytes, Bytes);

/// A requested watcher: its key range, or the reason for its rejection.
type RequestedWatcher = Result<Span, String>;

/// An invalid start revision. A denied request gets it, so that creating its watcher fails.
const INVALID_REVISION: i64 = -1;

#[derive(Default)]
pub(super) struct WatchPermissions {
    /// The auth status against which the watchers were checked. `None` before the first watcher.
    status: Option<AuthStatus>,
    /// The client's identity and the auth revision at which it was verified.
    client: Requester,
    /// Watchers that are requested but not yet created, in order.
    creating: VecDeque<RequestedWatcher>,
    watched: HashMap<i64, Span>,
    /// Watchers that lost permission and whose cancellation is not sent yet. They receive no more
    /// events.
    denied: HashSet<i64>,
}

impl WatchPermissions {
    /// Checks the permission for a new watcher. Returns an error only if the check cannot be
    /// performed now. A rejection is queued behind all earlier responses, because clients rely on
    /// that order.
    pub(super) async fn admit(
        &mut self,
        service: &Service,
        request: &mut WatchRequest,
    ) -> Result<(), Status> {
        let status = service.known_auth_status().await?;
        let audited = AuditedCall::begin_watcher(request)?;
        let finish_audit = |error: Option<&Status>| audited.iter().for_each(|it| it.finish(error));
        self.status.get_or_insert(status);
        if !status.enabled {
            // Record that authentication is disabled, so that enabling it ends the stream and the
            // client recreates its watchers.
            self.status = Some(status);
            finish_audit(None);
            return Ok(());
        }
        // An empty key stands for the smallest valid key.
        let key =
            if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key.clone() };
        let span = (key, request.range_end.clone());
        if request.start_revision < 0 {
            // Skip the permission check, because a negative start revision is rejected later for
            // any user.
            self.creating.push_back(Ok(span));
            finish_audit(Some(&Status::out_of_range("negative start revision")));
            return Ok(());
        }
        let authorized = audit::scope(audited.clone(), self.authorize(service, span)).await;
        finish_audit(authorized.as_ref().err());
        let requested = match authorized {
            Ok(span) => Ok(span),
            Err(status) => Err(cancel_reason(&status).ok_or(status)?),
        };
        if requested.is_err() {
            request.start_revision = INVALID_REVISION;
        }
        self.creating.push_back(requested);
        Ok(())
    }

    async fn authorize(&mut self, service: &Service, span: Span) -> Result<Span, Status> {
        // Every new watcher needs a token that is valid now.
        let client = service.identity(Urgency::Urgent).await?;
        let mut by = client.clone();
        if !self.client.user.is_empty() {
            // The client cannot replace a stream's token, so later changes to users and roles must
            // not invalidate it. The user's current permissions apply.
            by.auth_revision = u64::MAX;
        }
        if service.watchable(by, vec![span.clone()]).await? != [true] {
            return Err(errors::permission_denied());
        }
        self.client = client;
        Ok(span)
    }

    /// Whether the auth status is known, and unchanged since the last check.
    pub(super) fn is_up_to_date(&self, service: &Service) -> bool {
        self.status.is_some() && self.status == service.gate().auth_status()
    }

    /// Rechecks all watchers, and returns those to cancel.
    pub(super) async fn renew(&mut self, service: &Service) -> Result<Vec<i64>, Status> {
        let status = service.known_auth_status().await?;
        if !status.enabled {
            self.status = Some(status);
            self.watched.clear();
            return Ok(Vec::new());
        }
        if self.status.is_some_and(|before| !before.enabled) {
            return Err(errors::auth_enabled_since_open());
        }
        if self.creating.is_empty() {
            // Record the new auth status only if no watcher is being created. Otherwise the old
            // status stays, which triggers another check that includes those watchers.
            self.status = Some(status);
        }
        let (ids, spans): (Vec<_>, Vec<_>) =
            self.watched.iter().map(|(id, span)| (*id, span.clone())).unzip();
        if ids.is_empty() {
            return Ok(ids);
        }
        // The client is already authenticated, so only the user's current permissions matter.
        let by = Requester { user: self.client.user.clone(), auth_revision: u64::MAX };
        let watchable = match service.watchable(by, spans).await {
            Ok(watchable) => watchable,
            // The user was deleted.
            Err(status) if status.code() == Code::PermissionDenied => vec![false; ids.len()],
            Err(status) => return Err(status),
        };
        let lost = ids.into_iter().zip(watchable).filter(|(_, is_allowed)| !is_allowed);
        let lost: Vec<_> = lost.map(|(id, _)| id).collect();
        self.denied.extend(&lost);
        Ok(lost)
    }

    /// Updates the watcher's state from a response, and removes denied watchers from its
    /// recipients.
    ///
    /// Returns the cancel reason to send, which is "permission denied" for a watcher that lost its
    /// permission. Returns `None` if the client must not see the response.
    pub(super) fn on_response(&mut self, response: &mut WatchResponse) -> Option<String> {
        let id = response.watch_id;
        if response.created {
            match self.creating.pop_front() {
                Some(Err(reason)) => return Some(reason),
                Some(Ok(span)) if !response.canceled => drop(self.watched.insert(id, span)),
                Some(Ok(_)) | None => {}
            }
        }
        if response.canceled {
            self.watched.remove(&id);
            return match self.denied.remove(&id) {
                true => cancel_reason(&errors::permission_denied()),
                false => Some(response.cancel_reason.to_owned()),
            };
        }
        response.also.retain(|id| !self.denied.contains(id));
        // Another recipient takes the place of a denied watcher, if one remains.
        if self.denied.contains(&id) {
            response.watch_id = response.also.pop()?;
        }
        Some(String::new())
    }
}

impl Service {
    /// Whether the user may read each of the ranges.
    pub(super) async fn watchable(
        &self,
        by: Requester,
        spans: Vec<Span>,
    ) -> Result<Vec<bool>, Status> {
        let ask = |by| {
            let query = Box::new(Query::CheckAccess(Action::Watch(spans.clone())));
            self.query_once(Box::new(Query::OnBehalfOf { by, query }), false)
        };
        let answer = self.retry_as(by, Urgency::Urgent, ask).await?;
        expect_reply!(Answer::Allowed { watchable, .. } = answer);
        Ok(watchable)
    }
}

/// Formats a watcher's rejection as etcd does. Returns `None` for a transient error. The stream
/// then ends and the client reopens it, whereas a rejected watcher is never retried.
pub(super) fn cancel_reason(status: &Status) -> Option<String> {
    let code = match status.code() {
        Code::InvalidArgument => "InvalidArgument",
        Code::PermissionDenied => "PermissionDenied",
        Code::Unauthenticated => "Unauthenticated",
        _ => return None,
    };
    Some(format!("rpc error: code = {code} desc = {}", status.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Watchers that share a response may have different permissions.
    #[test]
    fn denied_watchers_receive_no_events() {
        let mut permissions = WatchPermissions::default();
        permissions.denied.extend([1, 3]);
        let mut recipients = |watch_id, also| {
            let mut response = WatchResponse { watch_id, also, ..WatchResponse::default() };
            permissions.on_response(&mut response).map(|_| (response.watch_id, response.also))
        };
        assert_eq!(recipients(2, vec![1, 4, 3]), Some((2, vec![4])));
        assert_eq!(recipients(1, vec![2, 3, 4]), Some((4, vec![2])));
        assert_eq!(recipients(1, vec![3]), None);
    }
}
