//! The `etcdserverpb.Maintenance` service.

use kvraft_backup::STORAGE_VERSION;
use kvraft_base::{MemberId, Revision};
use kvraft_kv::{Action, Answer, Query};
use kvraft_proto::etcdserverpb::{self as pb, maintenance_server::Maintenance};
use kvraft_replica::{
    ClientRequest, Outcome,
    policy::{Need, TransferStep, retry_delay},
};
use tokio::time::Instant;
use tonic::{Status, codegen::BoxStream};

use super::{
    GrpcRequest, GrpcResult, Service,
    errors::{self, Certainty},
    expect_reply, membership,
    reply::outcome_or_elapsed,
};
use crate::runtime::driver::TableRequest;

/// The etcd version whose API is served, and whose test suite is run here. Clients enable features
/// based on this string, some on its patch number, so it is not this program's version.
pub(crate) const ETCD_VERSION: &str = "3.7.5";

/// The cluster version, whose patch number is always 0.
pub(crate) const ETCD_CLUSTER_VERSION: &str = "3.7.0";

#[tonic::async_trait]
impl Maintenance for Service {
    async fn status(&self, _: GrpcRequest<pb::StatusRequest>) -> GrpcResult<pb::StatusResponse> {
        if self.gate().auth_status().is_none() {
            // Wait only briefly, because operators use this call to diagnose an outage.
            let is_known = tokio::select! {
                waited = self.wait_for_gate(Need::Permissions) => waited.is_ok(),
                () = self.recovery_overdue() => false,
            };
            if is_known {
                self.permit(Action::Any).await?;
            }
        }
        let snapshot = self.published_status();
        let raft = &snapshot.raft;
        let space = self.status_cache().space();
        let bytes = |size| i64::try_from(size).unwrap_or(i64::MAX);
        let mut errors = Vec::new();
        if raft.leader.is_none() {
            errors.push("etcdserver: no leader".to_owned());
        }
        errors.extend(snapshot.condition.stall.map(|cause| format!("kvraft: stalled: {cause}")));
        let data_loss = self.0.edge.metrics.integrity.data_loss();
        errors.extend(data_loss.map(|loss| format!("kvraft: damaged: {loss}")));
        errors.extend(snapshot.alarms().iter().map(ToString::to_string));
        Ok(tonic::Response::new(pb::StatusResponse {
            header: self.header(Revision(snapshot.revision)),
            version: ETCD_VERSION.to_owned(),
            db_size: bytes(space.size_bytes),
            leader: raft.leader.unwrap_or_default().0,
            raft_index: raft.commit.0,
            raft_term: raft.term.0,
            raft_applied_index: raft.applied.0,
            errors,
            db_size_in_use: bytes(space.in_use_bytes),
            is_learner: raft.membership.members.learner(self.0.member).is_some(),
            storage_version: STORAGE_VERSION.to_owned(),
            db_size_quota: bytes(self.0.edge.metrics.quota),
            // etcd always sets this field, and clients rely on that.
            downgrade_info: Some(pb::DowngradeInfo::default()),
            kvraft_cluster_version: snapshot.cluster_version,
            kvraft_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn hash_kv(
        &self,
        request: GrpcRequest<pb::HashKvRequest>,
    ) -> GrpcResult<pb::HashKvResponse> {
        let revision = Revision(request.into_inner().revision);
        expect_reply!(
            Answer::HashKv(response) = self.query(Query::HashKv { revision }, false).await?
        );
        Ok(tonic::Response::new(pb::HashKvResponse {
            header: self.header(response.revision),
            hash: response.hash,
            compact_revision: response.compact_revision.0,
            hash_revision: response.hash_revision.0,
        }))
    }

    async fn hash(&self, _: GrpcRequest<pb::HashRequest>) -> GrpcResult<pb::HashResponse> {
        expect_reply!(Answer::Hash { revision, hash } = self.query(Query::Hash, false).await?);
        let header = self.header(revision);
        Ok(tonic::Response::new(pb::HashResponse { header, hash }))
    }

    async fn alarm(&self, request: GrpcRequest<pb::AlarmRequest>) -> GrpcResult<pb::AlarmResponse> {
        self.serve_alarm(request.into_inner()).await.map(tonic::Response::new)
    }

    /// Responds once this server's table has been rewritten. There is no timeout, and other
    /// requests are not blocked.
    async fn defragment(
        &self,
        _: GrpcRequest<pb::DefragmentRequest>,
    ) -> GrpcResult<pb::DefragmentResponse> {
        self.table_request(TableRequest::Defragmented).await?;
        Ok(tonic::Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn snapshot(
        &self,
        _: GrpcRequest<pb::SnapshotRequest>,
    ) -> GrpcResult<BoxStream<pb::SnapshotResponse>> {
        self.stream_snapshot().await.map(tonic::Response::new)
    }

    async fn move_leader(
        &self,
        request: GrpcRequest<pb::MoveLeaderRequest>,
    ) -> GrpcResult<pb::MoveLeaderResponse> {
        // With target 0, the leader chooses its successor. This is an extension: etcd rejects
        // target 0.
        let to = Some(MemberId(request.into_inner().target_id)).filter(|to| *to != MemberId::ZERO);
        let raft = self.published_status().raft;
        if raft.leader != Some(self.0.member) {
            return Err(membership::not_leader());
        }
        if to.is_some_and(|to| !raft.membership.members.voters().contains(&to)) {
            return Err(membership::bad_transferee());
        }
        if to != Some(self.0.member) {
            self.transfer(to).await?;
        }
        Ok(tonic::Response::new(pb::MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        _: GrpcRequest<pb::DowngradeRequest>,
    ) -> GrpcResult<pb::DowngradeResponse> {
        Err(errors::not_implemented("Maintenance.Downgrade"))
    }
}

impl Service {
    /// Transfers leadership within the request timeout. Without `to`, the successor is the most
    /// up-to-date reachable voter.
    async fn transfer(&self, to: Option<MemberId>) -> Result<(), Status> {
        let deadline = Instant::now() + self.0.request_timeout;
        loop {
            let pending = self.0.driver.request(0, |_| ClientRequest::Transfer { to });
            let outcome = outcome_or_elapsed(deadline, pending, Certainty::Unknown);
            let refusal = match outcome.await.map_err(|_| membership::transfer_too_long())?? {
                Outcome::Transferred(Ok(_)) => return Ok(()),
                Outcome::Transferred(Err(refusal)) => refusal,
                Outcome::Failed(failure) | Outcome::Unknown(failure) => {
                    return Err(errors::failed(failure));
                }
                _ => return Err(errors::unexpected_reply()),
            };
            let delay = match TransferStep::after(to, refusal) {
                TransferStep::Done => return Ok(()),
                TransferStep::Fail => return Err(membership::not_transferred(refusal)),
                TransferStep::Retry => retry_delay(deadline - Instant::now()),
            };
            tokio::time::sleep(delay.ok_or_else(membership::transfer_too_long)?).await;
        }
    }
}
