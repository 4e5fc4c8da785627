//! The service `etcdserverpb.Lease`.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use kvraft_base::LeaseId;
use kvraft_kv::{Answer, LeaseTime, Query, Request, RequestError, Response, VERSION_LEASES};
use kvraft_proto::etcdserverpb::{self as pb, lease_server::Lease};
use kvraft_replica::{ClientRequest, Failure, LeaseRequest, Outcome};
use tokio::time::Instant;
use tonic::{Status, codegen::BoxStream};

use super::{
    GrpcRequest, GrpcResult, Service,
    errors::{self, Certainty},
    expect_reply,
    reply::outcome_by,
    streams::unreadable,
};
use crate::{api::audit, runtime::request_memory::Urgency};

/// Maximum concurrent keep-alives per stream.
const KEEP_ALIVE_COUNT_MAX: usize = 1000;
/// Delay before a request to the leader is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

#[tonic::async_trait]
impl Lease for Service {
    async fn lease_grant(
        &self,
        request: GrpcRequest<pb::LeaseGrantRequest>,
    ) -> GrpcResult<pb::LeaseGrantResponse> {
        let pb::LeaseGrantRequest { ttl, id } = request.into_inner();
        let (lease, ttl, revision) = self.grant_lease(LeaseId(id), ttl).await?;
        let header = self.header(revision);
        let error = String::new();
        Ok(tonic::Response::new(pb::LeaseGrantResponse { header, id: lease.0, ttl, error }))
    }

    async fn lease_revoke(
        &self,
        request: GrpcRequest<pb::LeaseRevokeRequest>,
    ) -> GrpcResult<pb::LeaseRevokeResponse> {
        let lease = LeaseId(request.into_inner().id);
        self.wait_for_version(VERSION_LEASES).await?;
        let response = self.propose(Request::RevokeLease { lease }, 0, None).await?;
        expect_reply!(Response::LeaseRevoked { revision, .. } = response);
        let header = self.header(revision);
        Ok(tonic::Response::new(pb::LeaseRevokeResponse { header }))
    }

    async fn lease_keep_alive(
        &self,
        request: GrpcRequest<tonic::Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> GrpcResult<BoxStream<pb::LeaseKeepAliveResponse>> {
        let end_conditions = self.keep_alive_conditions(request.metadata());
        let service = self.clone();
        let responses = responses(request.into_inner(), move |request| {
            let service = service.clone();
            async move { service.keep_alive(request.map_err(unreadable)?.id).await }
        });
        Ok(tonic::Response::new(end_conditions.apply_to_keep_alives(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: GrpcRequest<pb::LeaseTimeToLiveRequest>,
    ) -> GrpcResult<pb::LeaseTimeToLiveResponse> {
        let pb::LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let time = self.lease_request(LeaseRequest { lease: LeaseId(id), renew: false }).await?;
        // As in etcd, a TTL of -1 means that the lease does not exist.
        let mut response = pb::LeaseTimeToLiveResponse { id, ttl: -1, ..Default::default() };
        if let Some(LeaseTime { ttl_s, left_ms }) = time {
            // `left_ms` is rounded up, while etcd rounds down and so never reports the whole TTL.
            response.ttl = i64::try_from(left_ms.saturating_sub(1) / 1000).unwrap_or(i64::MAX);
            response.granted_ttl = ttl_s;
        }
        if keys && time.is_some() {
            let answer = self.query(Query::Lease { lease: LeaseId(id) }, true).await?;
            expect_reply!(Answer::Lease(answer) = answer);
            audit::note_listed_keys(&answer.keys)?;
            response.keys = answer.keys;
        }
        response.header = self.current_header();
        Ok(tonic::Response::new(response))
    }

    async fn lease_leases(
        &self,
        _: GrpcRequest<pb::LeaseLeasesRequest>,
    ) -> GrpcResult<pb::LeaseLeasesResponse> {
        // Without a leader, fall back to the local state. etcd always answers this request from its
        // local state.
        let ask = |linearizable| self.query(Query::Leases, linearizable);
        let answer = self.read_or_fall_back(ask).await?;
        expect_reply!(Answer::Leases { revision, leases } = answer);
        let leases = leases.into_iter().map(|LeaseId(id)| pb::LeaseStatus { id }).collect();
        let header = self.header(revision);
        Ok(tonic::Response::new(pb::LeaseLeasesResponse { header, leases }))
    }
}

impl Service {
    /// Grants a lease. If `id` is 0, the server chooses one. Returns the id, TTL and revision.
    pub(super) async fn grant_lease(
        &self,
        id: LeaseId,
        ttl: i64,
    ) -> Result<(LeaseId, i64, kvraft_base::Revision), Status> {
        self.wait_for_version(VERSION_LEASES).await?;
        // As in etcd, the minimum TTL outlasts an election.
        let ttl_min = (self.0.election_timeout * 3 / 2).as_millis().div_ceil(1000);
        let ttl_s = ttl.max(i64::try_from(ttl_min).unwrap_or(i64::MAX));
        loop {
            let lease = if id == LeaseId::NONE { random_id() } else { id };
            match self.propose(Request::GrantLease { lease, ttl_s }, 0, None).await {
                Ok(Response::LeaseGranted { revision, lease, ttl_s }) => {
                    audit::note(|record| record.set_id("lease", lease.0.cast_unsigned()));
                    return Ok((lease, ttl_s, revision));
                }
                Ok(_) => return Err(errors::unexpected_reply()),
                // The random id is in use, so draw another.
                Err(status)
                    if id == LeaseId::NONE
                        && status.message() == RequestError::LeaseExists.to_string() => {}
                Err(status) => return Err(status),
            }
        }
    }

    /// Waits until the cluster version reaches `version`. New or upgrading clusters lag briefly.
    pub(super) async fn wait_for_version(&self, version: u32) -> Result<(), Status> {
        let until = Instant::now() + self.0.request_timeout;
        if self.published_status().cluster_version < version {
            // Catch up with the leader first, because the local cluster version may be stale.
            self.barrier().await?;
        }
        while self.published_status().cluster_version < version {
            if !self.0.edge.version_hold.allows(version) {
                return Err(errors::version_is_held(version));
            }
            if until <= Instant::now() {
                return Err(errors::not_capable());
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    async fn keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
        self.0.edge.metrics.calls.on_stream_request("/etcdserverpb.Lease/LeaseKeepAlive");
        self.permit_or_delegate(Some(LeaseId(id))).await?;
        let header = self.current_header();
        let time = self.lease_request(LeaseRequest { lease: LeaseId(id), renew: true }).await?;
        if time.is_some() {
            self.0.edge.metrics.operations.on_lease_renewed();
        }
        Ok(pb::LeaseKeepAliveResponse { header, id, ttl: time.map_or(0, |time| time.ttl_s) })
    }

    /// Sends the request to the current leader. It is idempotent, so retries are safe.
    async fn lease_request(&self, ask: LeaseRequest) -> Result<Option<LeaseTime>, Status> {
        self.check_member()?;
        let until = Instant::now() + self.0.request_timeout;
        loop {
            let urgency = if ask.renew { Urgency::Urgent } else { Urgency::Ordinary };
            let pending =
                self.0.driver.request_with_urgency(urgency, 0, |_| ClientRequest::Lease(ask));
            let deadline = Instant::now() + self.0.request_timeout;
            let certainty = if ask.renew { Certainty::Unknown } else { Certainty::Failed };
            match outcome_by(deadline, pending, certainty).await? {
                Outcome::Lease(time) => return Ok(time),
                // The next attempt waits in the core until there is a leader.
                Outcome::Unknown(Failure::LeaderChanged) if Instant::now() < until => {}
                Outcome::Failed(failure) | Outcome::Unknown(failure) => {
                    // The core reports these only after the request has waited for a leader.
                    if matches!(failure, Failure::NoLeader | Failure::CutOff)
                        || until <= Instant::now()
                    {
                        return Err(errors::failed(failure));
                    }
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                _ => return Err(errors::unexpected_reply()),
            }
        }
    }
}

/// Returns a random lease id. As in etcd, it is positive.
fn random_id() -> LeaseId {
    LeaseId((crate::os::random_u64() >> 1).max(1).cast_signed())
}

/// Yields responses as they complete, in any order. The order does not matter, because each
/// response names its lease, and a slow response must not delay the others.
fn responses<T, A: Future>(
    requests: impl Stream<Item = T>,
    respond: impl FnMut(T) -> A,
) -> impl Stream<Item = A::Output> {
    requests.map(respond).buffer_unordered(KEEP_ALIVE_COUNT_MAX)
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, future, stream};

    use super::*;

    /// If one slow keep-alive blocked the stream, the client would give up all its leases.
    #[test]
    fn slow_keep_alive_does_not_delay_others() {
        let respond =
            |lease| async move { if lease == 1 { future::pending().await } else { lease } };
        let responses = responses(stream::iter([1, 2]), respond);
        assert_eq!(std::pin::pin!(responses).next().now_or_never(), Some(Some(2)));
    }
}
