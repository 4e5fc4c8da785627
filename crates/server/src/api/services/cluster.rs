//! The `etcdserverpb.Cluster` service: listing and changing members.
//!
//! Any member accepts requests, and the leader decides. If a change cannot start yet, because
//! another is in progress or the leader is new, it is retried until the request times out.

use kvraft_base::{MemberId, Members, Revision};
use kvraft_kv::Action;
use kvraft_proto::{
    METADATA_PROMOTE,
    etcdserverpb::{self as pb, cluster_server::Cluster},
};
use kvraft_raft::{Change, Membership, Refusal};
use kvraft_replica::{
    ClientRequest, Outcome,
    policy::{
        MemberRejection, MemberRequest, MemberView, first_version_delay, is_in_effect, retry_delay,
    },
};
use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};

use super::{
    GrpcRequest, GrpcResult, Service,
    errors::{self, Certainty},
    membership::{self, View, peer_addresses},
    reply::outcome_by,
};

#[tonic::async_trait]
impl Cluster for Service {
    async fn member_list(
        &self,
        request: GrpcRequest<pb::MemberListRequest>,
    ) -> GrpcResult<pb::MemberListResponse> {
        if request.into_inner().linearizable {
            self.barrier().await?;
            // The call may have been admitted before the permissions were known.
            self.permit(Action::Any).await?;
            self.wait_for_committed_members().await?;
        }
        let header = self.cluster_header();
        let members = self.members();
        Ok(tonic::Response::new(pb::MemberListResponse { header, members }))
    }

    async fn member_add(
        &self,
        request: GrpcRequest<pb::MemberAddRequest>,
    ) -> GrpcResult<pb::MemberAddResponse> {
        let promote = wants_promotion(request.metadata())?;
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        if promote && !is_learner {
            return Err(Status::invalid_argument(format!(
                "kvraft: {METADATA_PROMOTE} applies only to learners"
            )));
        }
        let request = match (peer_addresses(&peer_ur_ls)?, is_learner) {
            (addresses, true) => MemberRequest::AddLearner(addresses, promote),
            (addresses, false) => MemberRequest::AddVoter(addresses),
        };
        let began = Instant::now();
        let version = || self.published_status().cluster_version;
        // Let a new cluster raise its version first, which a member that has not started would
        // prevent.
        while let Some(delay) = first_version_delay(version(), began.elapsed()) {
            tokio::time::sleep(delay).await;
        }
        let (change, members) = self.change_members(request).await?;
        let view = self.view(&members);
        // Report the requested role, not the current one: a requested learner may already be
        // promoted, and a requested voter may still be a learner.
        let with_requested_role = |member| pb::Member { is_learner, ..member };
        let id = change.id();
        crate::api::audit::note(|record| record.set_id("member", id.0));
        let list = view.list().into_iter();
        let members =
            list.map(|it| if it.id == id.0 { with_requested_role(it) } else { it }).collect();
        Ok(tonic::Response::new(pb::MemberAddResponse {
            header: self.cluster_header(),
            member: Some(with_requested_role(view.describe(id))),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: GrpcRequest<pb::MemberRemoveRequest>,
    ) -> GrpcResult<pb::MemberRemoveResponse> {
        let id = MemberId(request.into_inner().id);
        let (_, members) = self.change_members(MemberRequest::Remove(id)).await?;
        let header = self.cluster_header();
        let members = self.view(&members).list();
        Ok(tonic::Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: GrpcRequest<pb::MemberUpdateRequest>,
    ) -> GrpcResult<pb::MemberUpdateResponse> {
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let request = MemberRequest::Update(MemberId(id), peer_addresses(&peer_ur_ls)?);
        let (_, members) = self.change_members(request).await?;
        let header = self.cluster_header();
        let members = self.view(&members).list();
        Ok(tonic::Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: GrpcRequest<pb::MemberPromoteRequest>,
    ) -> GrpcResult<pb::MemberPromoteResponse> {
        let id = MemberId(request.into_inner().id);
        let (_, members) = self.change_members(MemberRequest::Promote(id)).await?;
        let header = self.cluster_header();
        let members = self.view(&members).list();
        Ok(tonic::Response::new(pb::MemberPromoteResponse { header, members }))
    }
}

impl Service {
    /// As in etcd, this service's header has no revision.
    fn cluster_header(&self) -> Option<pb::ResponseHeader> {
        self.header(Revision(0))
    }

    fn view<'a>(&'a self, members: &'a Members) -> View<'a> {
        View { members, configured: &self.0.members, schemes: self.0.schemes }
    }

    /// The members of the latest committed configuration.
    fn members(&self) -> Vec<pb::Member> {
        let membership = self.status_cache().members().borrow().committed().clone();
        self.view(&membership.members).list()
    }

    /// Waits until the newest known configuration is committed. Until then, the cached committed
    /// configuration may be stale, because Raft reports only the newest configuration in a batch of
    /// entries.
    async fn wait_for_committed_members(&self) -> Result<(), Status> {
        let mut known = self.status_cache().members();
        let newest = known.borrow().in_force().index;
        let current =
            known.wait_for(|it| it.in_force().committed || newest <= it.committed().index);
        let waited = tokio::time::timeout(self.0.request_timeout, current).await;
        let waited = waited.map_err(|_| errors::timed_out(Certainty::Failed))?;
        waited.map(drop).map_err(|_| errors::stopped(Certainty::Failed))
    }

    /// Plans `request` against the current configuration and submits it. Returns the change and the
    /// resulting configuration.
    async fn change_members(&self, request: MemberRequest) -> Result<(Change, Members), Status> {
        let deadline = Instant::now() + self.0.request_timeout;
        let mut known = self.status_cache().members();
        loop {
            let membership = known.borrow_and_update().in_force().clone();
            let rejection = match self.plan_change(&membership.members, request.clone()) {
                Err(rejection) => rejection,
                Ok(change) => match self.submit_change(&change, deadline).await? {
                    Ok(membership) => {
                        // Wait until this server sees the change as committed, so that its next
                        // member list shows it.
                        let seen = known.wait_for(|it| membership.index <= it.committed().index);
                        drop(tokio::time::timeout(self.0.election_timeout, seen).await);
                        return Ok((change, (*membership.members).clone()));
                    }
                    Err(refusal) => MemberRejection::Leader(refusal),
                },
            };
            if !rejection.is_transient(membership.committed) {
                return Err(membership::rejected(rejection));
            }
            let delay = retry_delay(deadline - Instant::now());
            let delay = delay.ok_or_else(|| membership::rejected(rejection))?;
            // A timeout just starts the next attempt.
            let _ = tokio::time::timeout(delay, known.changed()).await;
        }
    }

    fn plan_change(
        &self,
        members: &Members,
        request: MemberRequest,
    ) -> Result<Change, MemberRejection> {
        let info = &|id| self.view(members).info(id);
        let reaches = &|id| self.0.edge.reaches(id);
        let peer_scheme = self.0.schemes.peer;
        let status = self.published_status();
        let degraded_members = &status.degraded_members;
        let cluster_version = status.cluster_version;
        MemberView { members, info, reaches, degraded_members, peer_scheme, cluster_version }
            .plan(request)
    }

    /// Submits a change once.
    async fn submit_change(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<Result<Membership, Refusal>, Status> {
        self.check_member()?;
        // Catch up before checking the permission, because a follower that lags may have older
        // users and roles than the leader.
        if self.published_status().raft.leader != Some(self.0.member) {
            self.barrier().await?;
        }
        self.permit(Action::Admin).await?;
        let changes = vec![change.clone()];
        let pending = self.0.driver.request(0, |_| ClientRequest::ChangeMembers(changes));
        match outcome_by(deadline, pending, Certainty::Unknown).await? {
            Outcome::Changed(result) => Ok(result),
            Outcome::Failed(failure) => Err(errors::failed(failure)),
            Outcome::Unknown(_) => self.resolve_unknown_outcome(change, deadline).await.map(Ok),
            _ => Err(errors::unexpected_reply()),
        }
    }

    /// Resolves a change with an unknown outcome by watching the configuration.
    ///
    /// A new leader commits its predecessor's entries before it serves a read. If the change is
    /// still not visible after a linearizable read, waiting longer is useless, and the outcome
    /// stays unknown.
    async fn resolve_unknown_outcome(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<Membership, Status> {
        let mut known = self.status_cache().members();
        let mut reading = std::pin::pin!(self.barrier());
        // Whether the linearizable read succeeded. `None` until it has finished.
        let mut read = None;
        loop {
            let membership = known.borrow_and_update().committed().clone();
            if !membership.is_pending() {
                if is_in_effect(change, &membership.members) {
                    return Ok(membership);
                }
                if read == Some(true) {
                    return Err(errors::lost());
                }
            }
            tokio::select! {
                result = &mut reading, if read.is_none() => read = Some(result.is_ok()),
                changed = tokio::time::timeout_at(deadline, known.changed()) => match changed {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return Err(errors::stopped(Certainty::Unknown)),
                    Err(_) => return Err(errors::lost()),
                },
            }
        }
    }
}

/// Whether the new learner should be promoted automatically.
fn wants_promotion(metadata: &MetadataMap) -> Result<bool, Status> {
    match metadata.get(METADATA_PROMOTE).map(|value| value.as_bytes()) {
        None | Some(b"false") => Ok(false),
        Some(b"true") => Ok(true),
        Some(_) => Err(Status::invalid_argument(format!(
            "kvraft: metadata {METADATA_PROMOTE} must be true or false"
        ))),
    }
}
