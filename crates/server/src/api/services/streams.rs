//! The conditions under which the server ends a stream.

use std::time::Duration;

use futures::{Stream, StreamExt as _, future::OptionFuture, stream};
use kvraft_proto::etcdserverpb as pb;
use kvraft_replica::{
    Stall,
    policy::redirect::{self, Client, KEEP_ALIVE_HOLD},
};
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status, codegen::BoxStream, metadata::MetadataMap};

use super::{
    Service,
    errors::{self, Certainty},
    metadata::{client_of, is_redirectable_keep_alive, needs_leader, timeout_of},
    redirect::{StreamRedirect, stream_error},
};
use crate::api::call_context::CallContext;

pub(super) const KEEP_ALIVE_PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub(super) const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";

/// Converts an error from reading a client's stream. As in etcd, a disconnect counts as a
/// cancellation, not as a server failure that would trigger alerts.
pub(super) fn unreadable(status: Status) -> Status {
    match status.code() {
        Code::Unknown => Status::cancelled(status.message()),
        _ => status,
    }
}

/// Whether a method's stream has [`EndConditions`].
pub(super) fn ends_without_leader(path: &str) -> bool {
    matches!(path, WATCH_PATH | KEEP_ALIVE_PATH | "/v3electionpb.Election/Observe")
}

pub(super) struct EndConditions {
    service: Service,
    needs_leader: bool,
    /// The stalls that end the stream at once.
    is_interrupted_by: fn(Client, Stall) -> bool,
    client: Client,
    /// The client's deadline. gRPC clients end the stream themselves, but JSON clients do not.
    deadline: Option<Instant>,
    /// Set for a keep-alive stream that its client would reopen.
    redirect: Option<StreamRedirect>,
    /// Set for a keep-alive stream that requires a leader, and has opened during an election.
    redirect_at: Option<Instant>,
    /// Whether the stream is redirected early once it has renewed a short lease.
    redirects_short_leases: bool,
    has_short_lease: bool,
}

impl Service {
    pub(super) fn end_conditions(&self, metadata: &MetadataMap) -> EndConditions {
        let headers = metadata.as_ref();
        EndConditions {
            service: self.clone(),
            needs_leader: needs_leader(headers),
            is_interrupted_by: Client::is_interrupted_by,
            client: client_of(headers),
            deadline: timeout_of(headers).map(|timeout| Instant::now() + timeout),
            redirect: None,
            redirect_at: None,
            redirects_short_leases: false,
            has_short_lease: false,
        }
    }

    /// The conditions of a watch stream. The Go client's has a `WatchRedirect` for stalls.
    pub(super) fn watch_conditions(&self, metadata: &MetadataMap) -> EndConditions {
        EndConditions {
            is_interrupted_by: |client, stall| {
                client != Client::Go && client.is_interrupted_by(stall)
            },
            ..self.end_conditions(metadata)
        }
    }

    /// The conditions of a keep-alive stream, which only a blocked core can stall.
    pub(super) fn keep_alive_conditions(&self, metadata: &MetadataMap) -> EndConditions {
        let headers = metadata.as_ref();
        let is_redirected = self.redirects_new_keep_alive(headers);
        EndConditions {
            is_interrupted_by: |client, stall| {
                stall == Stall::Core && client.is_interrupted_by(stall)
            },
            redirect: StreamRedirect::new(self, redirect::Stream::KeepAlive, headers),
            redirect_at: is_redirected.then(|| Instant::now() + KEEP_ALIVE_HOLD),
            redirects_short_leases: is_redirectable_keep_alive(headers),
            ..self.end_conditions(metadata)
        }
    }

    /// Waits until a stall ends the current call, and returns its error.
    pub(super) async fn stalled(&self) -> Status {
        let client = CallContext::with(|call| call.client).unwrap_or(Client::Other);
        let is_relevant = |stall| client.is_interrupted_by(stall);
        errors::stalled(self.status_cache().wait_until_stalled(is_relevant).await)
    }
}

impl EndConditions {
    /// Ends `responses` with an error when a condition is met.
    pub(super) fn apply<T: Send + 'static>(
        self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<T> {
        self.apply_with(responses, |_, _| {})
    }

    /// Like [`Self::apply`], for a stream whose responses decide whether it is redirected.
    pub(super) fn apply_to_keep_alives(
        self,
        responses: impl Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send + 'static,
    ) -> BoxStream<pb::LeaseKeepAliveResponse> {
        self.apply_with(responses, Self::on_keep_alive)
    }

    fn on_keep_alive(&mut self, response: &pb::LeaseKeepAliveResponse) {
        // Without `hasleader`, etcd's Go client retries only `KeepAliveOnce`, which has one
        // response. A longer stream belongs to a program that expects etcd's errors.
        if !self.needs_leader {
            self.redirect = None;
        }
        self.redirect_at = None;
        if self.redirects_short_leases && response.ttl > 0 {
            let ttl = Duration::from_secs(response.ttl.unsigned_abs());
            self.has_short_lease |= self.service.gate().get().is_short_lease(ttl);
        }
    }

    fn apply_with<T: Send + 'static>(
        self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
        on_response: fn(&mut Self, &T),
    ) -> BoxStream<T> {
        Box::pin(stream::unfold(Some((Box::pin(responses), self)), move |state| async move {
            let (mut responses, mut conditions) = state?;
            tokio::select! {
                // A stream that must end starts no request, which could take effect unreported.
                biased;
                status = conditions.reached() => Some((Err(status), None)),
                response = responses.next() => {
                    if let Some(Ok(response)) = &response {
                        on_response(&mut conditions, response);
                    }
                    Some((response?, Some((responses, conditions))))
                }
            }
        }))
    }

    /// Waits until the stream must end, and returns the reason. Cancel-safe.
    pub(super) async fn reached(&self) -> Status {
        let Self { service, needs_leader, deadline, redirect_at, .. } = self;
        let is_relevant = |stall| (self.is_interrupted_by)(self.client, stall);
        let stalled = service.status_cache().wait_until_stalled(is_relevant);
        let redirected = self.redirect.clone().map(StreamRedirect::due);
        tokio::select! {
            // Report a stall in preference to a lost leader, because etcd's clients do not retry
            // after "no leader".
            biased;
            () = service.0.stopping.cancelled() => errors::stopped(Certainty::Unknown),
            cause = stalled, if self.redirect.is_none() => errors::stalled(cause),
            Some(cause) = OptionFuture::from(redirected) => stream_error(cause),
            status = service.leader_lost(), if *needs_leader => status,
            () = service.short_leases_overdue(), if self.has_short_lease => errors::interrupted(),
            Some(()) = OptionFuture::from(redirect_at.map(sleep_until)) => errors::interrupted(),
            Some(()) = OptionFuture::from(deadline.map(sleep_until)) => {
                Status::deadline_exceeded("context deadline exceeded")
            }
        }
    }
}
