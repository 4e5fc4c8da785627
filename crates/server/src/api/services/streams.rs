//! The conditions under which the server ends a stream.

use std::time::Duration;

use futures::{Stream, StreamExt as _, future::OptionFuture, stream};
use kvraft_proto::etcdserverpb as pb;
use kvraft_replica::Stall;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status, codegen::BoxStream, metadata::MetadataMap};

use super::{
    Service,
    errors::{self, Certainty},
    metadata::{is_movable, is_movable_keep_alive, needs_leader, timeout_of},
};

pub(super) const KEEP_ALIVE_PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// A keep-alive stream is held longer than a request, because each new stream can cost a login.
const KEEP_ALIVE_HOLD_FACTOR: u32 = 4;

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
    matches!(path, "/etcdserverpb.Watch/Watch" | KEEP_ALIVE_PATH | "/v3electionpb.Election/Observe")
}

pub(super) struct EndConditions {
    service: Service,
    needs_leader: bool,
    /// Whether the stream reads this server's state. Otherwise only a blocked core can stall it.
    needs_state: bool,
    /// The client's deadline. gRPC clients end the stream themselves, but JSON clients do not.
    deadline: Option<Instant>,
    /// The time from which a cut-off server ends the stream, so that its client uses another.
    movable_from: Option<Instant>,
    /// Whether the stream moves early once it has renewed a short lease.
    moves_short_leases: bool,
    has_short_lease: bool,
}

impl Service {
    pub(super) fn end_conditions(&self, metadata: &MetadataMap) -> EndConditions {
        let headers = metadata.as_ref();
        EndConditions {
            service: self.clone(),
            needs_leader: needs_leader(headers),
            needs_state: true,
            deadline: timeout_of(headers).map(|timeout| Instant::now() + timeout),
            movable_from: None,
            moves_short_leases: false,
            has_short_lease: false,
        }
    }

    /// The conditions of a keep-alive stream, which a stalled server can still pass to the leader.
    pub(super) fn keep_alive_conditions(&self, metadata: &MetadataMap) -> EndConditions {
        let hold = self.0.request_hold() * KEEP_ALIVE_HOLD_FACTOR;
        let movable_from = is_movable(metadata.as_ref()).then(|| Instant::now() + hold);
        let moves_short_leases = is_movable_keep_alive(metadata.as_ref());
        let conditions = self.end_conditions(metadata);
        EndConditions { needs_state: false, movable_from, moves_short_leases, ..conditions }
    }

    /// Returns when this server is stalled and its clients must move to another one.
    pub(super) async fn stalled(&self) -> Status {
        errors::stalled(self.status_cache().stepping_aside(|_| true).await)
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

    /// Like [`Self::apply`], for a stream whose responses decide whether it can be moved.
    pub(super) fn apply_to_keep_alives(
        self,
        responses: impl Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send + 'static,
    ) -> BoxStream<pb::LeaseKeepAliveResponse> {
        self.apply_with(responses, Self::on_keep_alive)
    }

    fn on_keep_alive(&mut self, response: &pb::LeaseKeepAliveResponse) {
        // Without `hasleader`, etcd's Go client retries only `KeepAliveOnce`, which has one
        // response. A longer stream belongs to a program that expects etcd's errors.
        self.movable_from = None;
        if self.moves_short_leases && response.ttl > 0 {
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
        let Self { service, needs_leader, needs_state, deadline, movable_from, .. } = self;
        let is_relevant = |stall| *needs_state || stall == Stall::Core;
        let moved = movable_from.map(|from| async move {
            sleep_until(from).await;
            service.status_cache().wait_until_cut_off().await;
        });
        tokio::select! {
            // Report a stall in preference to a lost leader, because etcd's clients do not retry
            // after "no leader".
            biased;
            () = service.0.stopping.cancelled() => errors::stopped(Certainty::Unknown),
            cause = service.status_cache().stepping_aside(is_relevant) => errors::stalled(cause),
            status = service.leader_lost(), if *needs_leader => status,
            () = service.short_leases_must_move(), if self.has_short_lease => errors::interrupted(),
            Some(()) = OptionFuture::from(moved) => errors::interrupted(),
            Some(()) = OptionFuture::from(deadline.map(sleep_until)) => {
                Status::deadline_exceeded("context deadline exceeded")
            }
        }
    }
}
