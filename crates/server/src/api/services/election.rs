//! The service `v3electionpb.Election`.

use futures::stream;
use kvraft_base::{LeaseId, Revision};
use kvraft_kv::KeyValue;
use kvraft_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse, election_server::Election,
};
use kvraft_replica::policy::lock_queue::{LeaderObserver, LeaderWatch, QueueCall, leader_request};
use tonic::{Status, codegen::BoxStream};

use super::{
    GrpcRequest, GrpcResult, Service, convert,
    errors::{self, Certainty},
    expect_reply,
    lock_queue::{self, Store as _},
};
use crate::runtime::watch::WatchStream;

#[tonic::async_trait]
impl Election for Service {
    async fn campaign(
        &self,
        request: GrpcRequest<CampaignRequest>,
    ) -> GrpcResult<CampaignResponse> {
        let CampaignRequest { name, lease, value } = request.into_inner();
        let lease = self.lease_or_new(LeaseId(lease)).await?;
        let mut entered = lock_queue::enter(self, QueueCall::acquire(&name, lease, value)).await?;
        let expired = || Status::unknown("election: session is expired");
        let revision = entered.complete().await?.ok_or_else(expired)?;
        let (key, created) = entered.call.entry();
        let leader = Some(LeaderKey { name, key, rev: created.0, lease: lease.0 });
        Ok(tonic::Response::new(CampaignResponse { header: self.header(revision), leader }))
    }

    async fn proclaim(
        &self,
        request: GrpcRequest<ProclaimRequest>,
    ) -> GrpcResult<ProclaimResponse> {
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, lease, .. } = leader.ok_or_else(no_leader_key)?;
        let call = QueueCall::proclaim(key, Revision(rev), LeaseId(lease), value);
        let written = lock_queue::run(self, call).await?;
        let header = self.header(written.ok_or_else(not_leader)?);
        Ok(tonic::Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: GrpcRequest<LeaderRequest>) -> GrpcResult<LeaderResponse> {
        let mut found = self.read(leader_request(&request.into_inner().name), true).await?;
        let leader = found.kvs.pop().ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(tonic::Response::new(self.leader_response(found.revision, leader)))
    }

    async fn observe(
        &self,
        request: GrpcRequest<LeaderRequest>,
    ) -> GrpcResult<BoxStream<LeaderResponse>> {
        let end_conditions = self.end_conditions(request.metadata());
        let observer = Observer {
            service: self.clone(),
            state: LeaderObserver::new(&request.into_inner().name),
            leader: None,
        };
        let leaders = stream::try_unfold(observer, |mut observer| async {
            Ok(Some((observer.next().await?, observer)))
        });
        Ok(tonic::Response::new(end_conditions.apply(leaders)))
    }

    async fn resign(&self, request: GrpcRequest<ResignRequest>) -> GrpcResult<ResignResponse> {
        let leader = request.into_inner().leader.ok_or_else(no_leader_key)?;
        let call = QueueCall::resign(leader.key, Revision(leader.rev));
        expect_reply!(Some(revision) = lock_queue::run(self, call).await?);
        Ok(tonic::Response::new(ResignResponse { header: self.header(revision) }))
    }
}

impl Service {
    fn leader_response(&self, revision: Revision, leader: KeyValue) -> LeaderResponse {
        LeaderResponse { header: self.header(revision), kv: Some(convert::key_value(leader)) }
    }
}

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn no_leader_key() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

/// Performs the reads and watches of a [`LeaderObserver`].
struct Observer {
    service: Service,
    state: LeaderObserver,
    /// A watch on the current leader's key.
    leader: Option<WatchStream>,
}

impl Observer {
    /// Returns the next update.
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            if let Some((revision, leader)) = self.state.pop_update() {
                return Ok(self.service.leader_response(revision, leader));
            }
            let Some(watch) = &mut self.leader else {
                self.find_leader().await?;
                continue;
            };
            let stopped = |_| errors::stopped(Certainty::Unknown);
            let response = watch.next().await.map_err(stopped)?;
            let status = self.service.known_auth_status().await?;
            if !self.state.on_response(&response, status) {
                self.leader = None;
            }
        }
    }

    /// Reads the current leader, or waits for a candidate if there is none.
    async fn find_leader(&mut self) -> Result<(), Status> {
        let range = self.state.begin_read(self.service.known_auth_status().await?);
        match self.state.on_read(self.service.read(range, true).await?) {
            LeaderWatch::Leader(it) => self.leader = Some(self.service.watch_after_read(it)),
            LeaderWatch::Candidates(it) => self.service.wait_for_event(it).await?,
        }
        Ok(())
    }
}
