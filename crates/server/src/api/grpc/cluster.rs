//! The `etcdserverpb.Cluster` service: listing and changing members.
//!
//! Any member accepts requests, and the leader decides. If a change cannot start yet, because
//! another is in progress or the leader is new, it is retried until the request times out.
//!
//! A voter is added as a learner with automatic promotion. If it counted immediately, it would be
//! an unresponsive voter until it starts, and indistinguishable from one that lost its disk.

use std::time::Duration;

use kvraft_base::{MemberId, MemberInfo, Members, Revision};
use kvraft_kv::Action;
use kvraft_proto::{
    METADATA_PROMOTE,
    etcdserverpb::{self as pb, cluster_server::Cluster},
};
use kvraft_raft::{Change, InfoUpdate, Membership, Refusal};
use kvraft_replica::{ClientRequest, Outcome};
use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};

use super::{
    GrpcRequest, GrpcResult, Service,
    errors::{self, Certainty},
    membership::{self, View, peer_addresses},
};

/// Delay between attempts, unless the membership changes first.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Longer than one round of version requests, after which absent founders are left out.
const FIRST_VERSION_WAIT_MAX: Duration = Duration::from_secs(3);

#[tonic::async_trait]
impl Cluster for Service {
    async fn member_list(
        &self,
        request: GrpcRequest<pb::MemberListRequest>,
    ) -> GrpcResult<pb::MemberListResponse> {
        if request.into_inner().linearizable {
            self.barrier().await?;
            self.wait_for_committed_members().await?;
        }
        let (header, members) = (self.cluster_header(), self.members());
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
                "kvraft: {METADATA_PROMOTE} is for learners: a voter has nothing to wait for"
            )));
        }
        let info =
            MemberInfo { peer_addresses: peer_addresses(&peer_ur_ls)?, ..Default::default() };
        self.wait_for_first_version().await;
        let plan = |view: &View<'_>| {
            view.check_addresses(MemberId::ZERO, &info.peer_addresses)?;
            view.check_add(is_learner)?;
            let (id, info) = (view.members.next_id(), info.clone());
            // The new member becomes a voter once it has started and caught up.
            let waits = !is_learner && view.has_room_to_wait();
            Ok(match is_learner || waits {
                true => Change::AddLearner { id, info, promote: promote || waits },
                false => Change::AddVoter { id, info },
            })
        };
        let (change, members) = self.change_members(plan).await?;
        let view = self.view(&members);
        // Report the requested role: a learner may already be promoted, and a voter may still be a
        // learner.
        let as_asked = |member| pb::Member { is_learner, ..member };
        let id = change.id();
        let list = view.list().into_iter();
        let members = list.map(|it| if it.id == id.0 { as_asked(it) } else { it }).collect();
        Ok(tonic::Response::new(pb::MemberAddResponse {
            header: self.cluster_header(),
            member: Some(as_asked(view.describe(id))),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: GrpcRequest<pb::MemberRemoveRequest>,
    ) -> GrpcResult<pb::MemberRemoveResponse> {
        let id = MemberId(request.into_inner().id);
        let plan = |view: &View<'_>| view.check_remove(id).map(|()| Change::Remove { id });
        let (_, members) = self.change_members(plan).await?;
        let (header, members) = (self.cluster_header(), self.view(&members).list());
        Ok(tonic::Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: GrpcRequest<pb::MemberUpdateRequest>,
    ) -> GrpcResult<pb::MemberUpdateResponse> {
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let (id, addresses) = (MemberId(id), peer_addresses(&peer_ur_ls)?);
        let plan = |view: &View<'_>| {
            view.check_member(id)?;
            view.check_addresses(id, &addresses)?;
            let peer_addresses = Some(addresses.clone());
            let info = InfoUpdate { peer_addresses, ..InfoUpdate::default() };
            Ok(Change::Update { id, info })
        };
        let (_, members) = self.change_members(plan).await?;
        let (header, members) = (self.cluster_header(), self.view(&members).list());
        Ok(tonic::Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: GrpcRequest<pb::MemberPromoteRequest>,
    ) -> GrpcResult<pb::MemberPromoteResponse> {
        let id = MemberId(request.into_inner().id);
        let plan = |view: &View<'_>| view.check_promote(id).map(|()| Change::Promote { id });
        let (_, members) = self.change_members(plan).await?;
        let (header, members) = (self.cluster_header(), self.view(&members).list());
        Ok(tonic::Response::new(pb::MemberPromoteResponse { header, members }))
    }
}

impl Service {
    /// Gives a new cluster time to raise its version. A member that is added before that would
    /// hold the version at 1, without leases and users, until it starts.
    async fn wait_for_first_version(&self) {
        let until = Instant::now() + FIRST_VERSION_WAIT_MAX;
        while self.published().cluster_version <= 1 && Instant::now() < until {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// As in etcd, this service's header has no revision.
    fn cluster_header(&self) -> Option<pb::ResponseHeader> {
        self.header(Revision(0))
    }

    /// Returns a view that treats all members as reachable.
    pub(super) fn view<'a>(&'a self, members: &'a Members) -> View<'a> {
        View { members, configured: &self.0.members, reaches: &|_| true, schemes: self.0.schemes }
    }

    /// The members of the latest committed configuration.
    fn members(&self) -> Vec<pb::Member> {
        let membership = self.board().members().borrow().committed().clone();
        self.view(&membership.members).list()
    }

    /// A server that catches up can get several configurations at once, and Raft reports only the
    /// newest. Until that one is committed, the board's committed one may be out of date.
    async fn wait_for_committed_members(&self) -> Result<(), Status> {
        let mut known = self.board().members();
        let newest = known.borrow().in_force().index;
        let current =
            known.wait_for(|it| it.in_force().committed || newest <= it.committed().index);
        let waited = tokio::time::timeout(self.0.request_timeout, current).await;
        let waited = waited.map_err(|_| errors::timed_out(Certainty::Failed))?;
        waited.map(drop).map_err(|_| errors::stopped(Certainty::Failed))
    }

    /// Submits the change that `plan` returns for the configuration in force. Returns the change
    /// and the resulting configuration.
    async fn change_members(
        &self,
        plan: impl Fn(&View<'_>) -> Result<Change, Status>,
    ) -> Result<(Change, Members), Status> {
        let deadline = Instant::now() + self.0.request_timeout;
        let mut known = self.board().members();
        loop {
            let membership = known.borrow_and_update().in_force().clone();
            let reaches = |id| self.0.edge.reaches(id);
            let planned = plan(&View { reaches: &reaches, ..self.view(&membership.members) });
            let reason = match planned {
                // A rejection is final only if its configuration is committed.
                Err(status) if membership.committed => return Err(status),
                Err(status) => status,
                Ok(change) => match self.ask_for(&change, deadline).await? {
                    Ok(membership) => {
                        // The next member list from this server must show the change.
                        let seen = known.wait_for(|it| membership.index <= it.committed().index);
                        drop(tokio::time::timeout(self.0.election_timeout, seen).await);
                        return Ok((change, (*membership.members).clone()));
                    }
                    Err(refusal) => match membership::refused(refusal) {
                        Some(status) => return Err(status),
                        None => errors::not_yet(refusal),
                    },
                },
            };
            if deadline <= Instant::now() + RETRY_INTERVAL {
                return Err(reason);
            }
            // A timeout just starts the next attempt.
            let _ = tokio::time::timeout(RETRY_INTERVAL, known.changed()).await;
        }
    }

    /// Submits a change once.
    async fn ask_for(
        &self,
        change: &Change,
        deadline: Instant,
    ) -> Result<Result<Membership, Refusal>, Status> {
        self.check_member()?;
        // A server that has just joined may have older auth state than the leader.
        if self.published().raft.leader != Some(self.0.member) {
            self.barrier().await?;
        }
        self.permit(Action::Admin).await?;
        let changes = vec![change.clone()];
        let pending = self.0.driver.request(0, |_| ClientRequest::ChangeMembers(changes));
        let pending = pending.map_err(|_| errors::failed(kvraft_replica::Failure::Busy))?;
        let reply = tokio::time::timeout_at(deadline, pending.reply()).await;
        let reply = reply.map_err(|_| errors::timed_out(Certainty::Unknown))?;
        match reply.ok_or_else(|| errors::stopped(Certainty::Unknown))?.outcome {
            Outcome::Changed(result) => Ok(result),
            Outcome::Failed(failure) => Err(errors::failed(failure)),
            Outcome::Unknown(_) => self.see_done(change, deadline).await.map(Ok),
            other => unreachable!("a change of members is not answered by {other:?}"),
        }
    }

    /// Resolves a change with an unknown outcome by watching the configuration.
    ///
    /// Whatever the lost leader passed on is committed by the time that a later leader serves a
    /// read. A change that is not visible by then stays in doubt, so waiting longer is useless.
    async fn see_done(&self, change: &Change, deadline: Instant) -> Result<Membership, Status> {
        let mut known = self.board().members();
        let mut reading = std::pin::pin!(self.barrier());
        // Whether the read succeeded, once it has finished.
        let mut read = None;
        loop {
            let membership = known.borrow_and_update().committed().clone();
            if !membership.is_pending() {
                if is_done(change, &membership.members) {
                    return Ok(membership);
                }
                if read == Some(true) {
                    return Err(errors::lost());
                }
            }
            tokio::select! {
                answered = &mut reading, if read.is_none() => read = Some(answered.is_ok()),
                changed = tokio::time::timeout_at(deadline, known.changed()) => match changed {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return Err(errors::stopped(Certainty::Unknown)),
                    Err(_) => return Err(errors::lost()),
                },
            }
        }
    }
}

/// Whether `members` reflects the change, through this request or an equivalent one.
fn is_done(change: &Change, members: &Members) -> bool {
    let at = |id, addresses: &[String]| {
        members.info(id).is_some_and(|known| known.peer_addresses == addresses)
    };
    match change {
        Change::AddVoter { id, info } => members.is_voter(*id) && at(*id, &info.peer_addresses),
        Change::AddLearner { id, info, .. } => {
            members.contains(*id) && at(*id, &info.peer_addresses)
        }
        Change::Remove { id } => !members.contains(*id),
        Change::Promote { id } => members.is_voter(*id),
        Change::Demote { id } => members.learner(*id).is_some(),
        Change::Update { id, info } => members.info(*id).is_some_and(|known| {
            let mut updated = known.clone();
            info.apply(&mut updated);
            updated == *known
        }),
    }
}

/// Whether the new learner should be promoted automatically.
fn wants_promotion(metadata: &MetadataMap) -> Result<bool, Status> {
    match metadata.get(METADATA_PROMOTE).map(|value| value.as_bytes()) {
        None | Some(b"false") => Ok(false),
        Some(b"true") => Ok(true),
        Some(_) => Err(Status::invalid_argument(format!(
            "kvraft: metadata {METADATA_PROMOTE} is neither true nor false"
        ))),
    }
}
