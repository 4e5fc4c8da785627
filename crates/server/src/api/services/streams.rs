//! The conditions under which the server ends a stream.

use std::time::Duration;

use futures::{Stream, StreamExt as _, future::OptionFuture, stream};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use tonic::{Code, Status, codegen::BoxStream, metadata::MetadataMap};

use super::{
    Service,
    errors::{self, Certainty},
    needs_leader, timeout_of,
};

/// As in etcd, a stream that sets `hasleader` ends after this many election timeouts without a
/// leader.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// Converts an error from reading a client's stream. As in etcd, a disconnect counts as a
/// cancellation, not as a server failure that would trigger alerts.
pub(super) fn unreadable(status: Status) -> Status {
    match status.code() {
        Code::Unknown => Status::cancelled(status.message()),
        _ => status,
    }
}

/// Whether a method's stream has [`EndConditions`].
pub(crate) fn ends_without_leader(path: &str) -> bool {
    matches!(
        path,
        "/etcdserverpb.Watch/Watch"
            | "/etcdserverpb.Lease/LeaseKeepAlive"
            | "/v3electionpb.Election/Observe"
    )
}

pub(super) struct EndConditions {
    service: Service,
    leader_known: watch::Receiver<bool>,
    /// The maximum time without a leader. `None` means unlimited.
    leaderless_time_max: Option<Duration>,
    /// The time at which the leader was lost.
    lost_at: Option<Instant>,
    /// The client's deadline. gRPC clients end the stream themselves, but JSON clients do not.
    deadline: Option<Instant>,
}

impl Service {
    pub(super) fn end_conditions(&self, metadata: &MetadataMap) -> EndConditions {
        let leaderless_time_max = self.0.election_timeout * LEADERLESS_TIMEOUTS;
        let headers = metadata.as_ref();
        EndConditions {
            service: self.clone(),
            leader_known: self.status_cache().leader_known(),
            leaderless_time_max: needs_leader(headers).then_some(leaderless_time_max),
            lost_at: None,
            deadline: timeout_of(headers).map(|timeout| Instant::now() + timeout),
        }
    }

    /// Returns when this server is stalled and its clients must move to another one.
    pub(super) async fn stalled(&self) -> Status {
        errors::stalled(self.status_cache().stepping_aside(|_| true).await)
    }

    /// Returns the error that ends a `hasleader` stream when no leader is known.
    fn leaderless_status(&self) -> Status {
        match self.status_cache().has_had_leader() {
            true => errors::failed(kvraft_replica::Failure::NoLeader),
            // Do not return etcd's "no leader" error before the first leader is known. Clients do
            // not expect it then, because a newly started etcd serves nothing until it has a
            // leader.
            false => errors::leader_unknown(),
        }
    }
}

impl EndConditions {
    /// Starts the no-leader timeout when the leader was lost, instead of now. The stream thus ends
    /// sooner, and a keep-alive client can try another server before its lease expires.
    pub(super) fn since_loss(self) -> Self {
        let lost_at = self.service.status_cache().leaderless_since();
        Self { lost_at, ..self }
    }

    /// Ends `responses` with an error when a condition is met.
    pub(super) fn apply<T: Send + 'static>(
        self,
        responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> BoxStream<T> {
        Box::pin(stream::unfold(Some((Box::pin(responses), self)), |state| async {
            let (mut responses, mut conditions) = state?;
            tokio::select! {
                response = responses.next() => Some((response?, Some((responses, conditions)))),
                status = conditions.reached() => Some((Err(status), None)),
            }
        }))
    }

    /// Waits until the stream must end, and returns the reason. Cancel-safe.
    pub(super) async fn reached(&mut self) -> Status {
        let Self { service, leader_known, leaderless_time_max: time_max, lost_at, deadline } = self;
        tokio::select! {
            // Report a stall in preference to a lost leader, because etcd's clients do not retry
            // after "no leader".
            biased;
            () = service.0.stopping.cancelled() => errors::stopped(Certainty::Unknown),
            status = service.stalled() => status,
            () = leader_lost(leader_known, *time_max, lost_at) => service.leaderless_status(),
            Some(()) = OptionFuture::from(deadline.map(sleep_until)) => {
                Status::deadline_exceeded("context deadline exceeded")
            }
        }
    }
}

async fn leader_lost(
    leader_known: &mut watch::Receiver<bool>,
    time_max: Option<Duration>,
    lost_at: &mut Option<Instant>,
) {
    let Some(time_max) = time_max else { return std::future::pending().await };
    loop {
        if *leader_known.borrow_and_update() {
            *lost_at = None;
            if leader_known.changed().await.is_err() {
                return;
            }
        } else {
            let until = *lost_at.get_or_insert_with(Instant::now) + time_max;
            if tokio::time::timeout_at(until, leader_known.wait_for(|leader_known| *leader_known))
                .await
                .is_err()
            {
                return;
            }
        }
    }
}
