//! The conditions under which the server ends a stream.

use futures::{Stream, StreamExt as _, future::OptionFuture, stream};
use kvraft_replica::Stall;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status, codegen::BoxStream, metadata::MetadataMap};

use super::{
    Service,
    errors::{self, Certainty},
    metadata::{needs_leader, timeout_of},
};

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
}

impl Service {
    pub(super) fn end_conditions(&self, metadata: &MetadataMap) -> EndConditions {
        let headers = metadata.as_ref();
        EndConditions {
            service: self.clone(),
            needs_leader: needs_leader(headers),
            needs_state: true,
            deadline: timeout_of(headers).map(|timeout| Instant::now() + timeout),
        }
    }

    /// Returns when this server is stalled and its clients must move to another one.
    pub(super) async fn stalled(&self) -> Status {
        errors::stalled(self.status_cache().stepping_aside(|_| true).await)
    }
}

impl EndConditions {
    /// Keeps the stream open while this server is stalled, but can still reach the leader.
    pub(super) fn without_state(self) -> Self {
        Self { needs_state: false, ..self }
    }

    /// Ends `responses` with an error when a condition is met.
    pub(super) fn apply<T: Send + 'static>(
        self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<T> {
        Box::pin(stream::unfold(Some((Box::pin(responses), self)), |state| async {
            let (mut responses, conditions) = state?;
            tokio::select! {
                // A stream that must end starts no request, which could take effect unreported.
                biased;
                status = conditions.reached() => Some((Err(status), None)),
                response = responses.next() => Some((response?, Some((responses, conditions)))),
            }
        }))
    }

    /// Waits until the stream must end, and returns the reason. Cancel-safe.
    pub(super) async fn reached(&self) -> Status {
        let Self { service, needs_leader, needs_state, deadline } = self;
        let is_relevant = |stall| *needs_state || stall == Stall::Core;
        tokio::select! {
            // Report a stall in preference to a lost leader, because etcd's clients do not retry
            // after "no leader".
            biased;
            () = service.0.stopping.cancelled() => errors::stopped(Certainty::Unknown),
            cause = service.status_cache().stepping_aside(is_relevant) => errors::stalled(cause),
            status = service.leader_lost(), if *needs_leader => status,
            Some(()) = OptionFuture::from(deadline.map(sleep_until)) => {
                Status::deadline_exceeded("context deadline exceeded")
            }
        }
    }
}
