//! The conditions under which the server ends a stream.

use futures::{Stream, StreamExt as _, future::OptionFuture, stream};
use kvraft_replica::Stall;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status, codegen::BoxStream, metadata::MetadataMap};

use super::{
    Service,
    errors::{self, Certainty},
    metadata::{is_movable, needs_leader, timeout_of},
};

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
    matches!(
        path,
        "/etcdserverpb.Watch/Watch"
            | "/etcdserverpb.Lease/LeaseKeepAlive"
            | "/v3electionpb.Election/Observe"
    )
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
        }
    }

    /// The conditions of a keep-alive stream, which a stalled server can still pass to the leader.
    pub(super) fn keep_alive_conditions(&self, metadata: &MetadataMap) -> EndConditions {
        let hold = self.0.request_hold() * KEEP_ALIVE_HOLD_FACTOR;
        let movable_from = is_movable(metadata.as_ref()).then(|| Instant::now() + hold);
        EndConditions { needs_state: false, movable_from, ..self.end_conditions(metadata) }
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
        Box::pin(stream::unfold(Some((Box::pin(responses), self)), |state| async {
            let (mut responses, mut conditions) = state?;
            tokio::select! {
                // A stream that must end starts no request, which could take effect unreported.
                biased;
                status = conditions.reached() => Some((Err(status), None)),
                response = responses.next() => {
                    // etcd's Go client retries only `KeepAliveOnce`, which has one response. A
                    // longer stream belongs to a program that expects etcd's errors.
                    conditions.movable_from = None;
                    Some((response?, Some((responses, conditions))))
                }
            }
        }))
    }

    /// Waits until the stream must end, and returns the reason. Cancel-safe.
    pub(super) async fn reached(&self) -> Status {
        let Self { service, needs_leader, needs_state, deadline, movable_from } = self;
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
            Some(()) = OptionFuture::from(moved) => errors::interrupted(),
            Some(()) = OptionFuture::from(deadline.map(sleep_until)) => {
                Status::deadline_exceeded("context deadline exceeded")
            }
        }
    }
}
