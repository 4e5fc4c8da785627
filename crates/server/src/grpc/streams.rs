//! When a stream ends although its client goes on.

use std::time::Duration;

use futures::future::OptionFuture;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use tonic::{Code, Status, metadata::MetadataMap};

use super::{
    Service,
    errors::{self, Certainty},
    front::{needs_leader, time_max},
};

/// As in etcd: so many election timeouts without a leader end a stream that needs one.
pub(super) const LEADERLESS_TIMEOUTS: u32 = 3;

/// Why nothing more can be read of a client's stream. As in etcd, a client that has gone has cancelled
/// its call: it is no failure of the server, on which an alert would look.
pub(super) fn unreadable(status: Status) -> Status {
    match status.code() {
        Code::Unknown => Status::cancelled(status.message()),
        _ => status,
    }
}

/// Whether a method's stream has an [`Ending`].
pub(super) fn ends_without_leader(path: &str) -> bool {
    matches!(
        path,
        "/etcdserverpb.Watch/Watch"
            | "/etcdserverpb.Lease/LeaseKeepAlive"
            | "/v3electionpb.Election/Observe"
    )
}

/// What ends one stream.
pub(super) struct Ending {
    service: Service,
    stopping: watch::Receiver<bool>,
    led: watch::Receiver<bool>,
    /// How long there may be no leader; `None`: for ever.
    leaderless_time_max: Option<Duration>,
    /// Since when there is none.
    lost_at: Option<Instant>,
    /// When the client's time is up. Clients of gRPC end the stream then, those of JSON do not.
    deadline: Option<Instant>,
}

impl Service {
    /// For a stream whose client has sent this metadata.
    pub(super) fn ending(&self, metadata: &MetadataMap) -> Ending {
        let leaderless_time_max = self.0.election_timeout * LEADERLESS_TIMEOUTS;
        let headers = metadata.as_ref();
        Ending {
            service: self.clone(),
            stopping: self.0.stopping.clone(),
            led: self.board().led(),
            leaderless_time_max: needs_leader(headers).then_some(leaderless_time_max),
            lost_at: None,
            deadline: time_max(headers).map(|time_max| Instant::now() + time_max),
        }
    }

    /// Returns when this server is stalled and its clients must move to another one.
    pub(super) async fn stalled(&self) -> Status {
        errors::stalled(self.board().stepping_aside(|_| true).await)
    }

    /// Why a stream ends that needs a leader.
    fn leaderless_status(&self) -> Status {
        match self.board().has_been_led() {
            true => errors::failed(kvraft_replica::Failure::NoLeader),
            // An etcd that has just started serves nobody before there is a leader.
            false => errors::no_leader_now(),
        }
    }
}

impl Ending {
    /// Counts from when the leader was lost, and not from now: whoever keeps a lease alive needs
    /// the time to ask another server.
    pub(super) fn since_loss(self) -> Self {
        let lost_at = self.service.board().leaderless_since();
        Self { lost_at, ..self }
    }

    /// Returns when the stream has to end, and why. May be dropped and called again.
    pub(super) async fn reached(&mut self) -> Status {
        let Self { service, stopping, led, leaderless_time_max, lost_at, deadline } = self;
        tokio::select! {
            // A stall takes priority, because etcd's clients do not retry after "no leader".
            biased;
            _ = stopping.wait_for(|stop| *stop) => errors::stopped(Certainty::Unknown),
            status = service.stalled() => status,
            () = leader_lost(led, *leaderless_time_max, lost_at) => service.leaderless_status(),
            Some(()) = OptionFuture::from(deadline.map(sleep_until)) => {
                Status::deadline_exceeded("context deadline exceeded")
            }
        }
    }
}

async fn leader_lost(
    led: &mut watch::Receiver<bool>,
    time_max: Option<Duration>,
    lost_at: &mut Option<Instant>,
) {
    let Some(time_max) = time_max else { return std::future::pending().await };
    loop {
        if *led.borrow_and_update() {
            *lost_at = None;
            if led.changed().await.is_err() {
                return;
            }
        } else {
            let until = *lost_at.get_or_insert_with(Instant::now) + time_max;
            if tokio::time::timeout_at(until, led.wait_for(|led| *led)).await.is_err() {
                return;
            }
        }
    }
}
