//! The service `v3electionpb.Election`.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::stream;
use kvraft_base::{LeaseId, Revision};
use kvraft_kv::{AuthStatus, KeyValue, WatchRequest, decode_events};
use kvraft_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse, election_server::Election,
};
use tonic::{Status, codegen::BoxStream};

use super::{
    GrpcRequest, GrpcResult, Service, convert,
    errors::{self, Certainty},
    lock_queue::{self, Store as _, first_of, prefix_end},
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
        let won = lock_queue::wait_for_turn(self, &name, lease, value).await?;
        let expired = || Status::unknown("election: session is expired");
        let (entry, revision) = won.ok_or_else(expired)?;
        let (key, rev, lease) = (entry.key.clone(), entry.created.0, entry.lease.0);
        let leader = Some(LeaderKey { name, key, rev, lease });
        Ok(tonic::Response::new(CampaignResponse { header: self.header(revision), leader }))
    }

    async fn proclaim(
        &self,
        request: GrpcRequest<ProclaimRequest>,
    ) -> GrpcResult<ProclaimResponse> {
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, lease, .. } = leader.ok_or_else(no_leader_key)?;
        let written =
            lock_queue::rewrite(self, &key, Revision(rev), LeaseId(lease), Some(value)).await?;
        let header = self.header(written.ok_or_else(not_leader)?);
        Ok(tonic::Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: GrpcRequest<LeaderRequest>) -> GrpcResult<LeaderResponse> {
        let (revision, leader) = self.read(first_of(&prefix(&request.into_inner()))).await?;
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(tonic::Response::new(self.leader_response(revision, leader)))
    }

    async fn observe(
        &self,
        request: GrpcRequest<LeaderRequest>,
    ) -> GrpcResult<BoxStream<LeaderResponse>> {
        let end_conditions = self.end_conditions(request.metadata());
        let observer = Observer {
            service: self.clone(),
            prefix: prefix(&request.into_inner()),
            leader: None,
            auth: self.auth_status(),
            updates: VecDeque::new(),
        };
        let leaders = stream::try_unfold(observer, |mut observer| async {
            Ok(Some((observer.next().await?, observer)))
        });
        Ok(tonic::Response::new(end_conditions.apply(leaders)))
    }

    async fn resign(&self, request: GrpcRequest<ResignRequest>) -> GrpcResult<ResignResponse> {
        let leader = request.into_inner().leader.ok_or_else(no_leader_key)?;
        let revision = lock_queue::leave(self, &leader.key, Revision(leader.rev)).await?;
        Ok(tonic::Response::new(ResignResponse { header: self.header(revision) }))
    }
}

impl Service {
    fn leader_response(&self, revision: Revision, leader: KeyValue) -> LeaderResponse {
        LeaderResponse { header: self.header(revision), kv: Some(convert::key_value(leader)) }
    }
}

fn prefix(request: &LeaderRequest) -> Bytes {
    Bytes::from([request.name.as_ref(), b"/"].concat())
}

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn no_leader_key() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

/// Tracks the leader of an election and its proclamations.
struct Observer {
    service: Service,
    prefix: Bytes,
    /// A watch on the current leader's key.
    leader: Option<WatchStream>,
    /// The auth status at the time when the leader's key was read.
    auth: AuthStatus,
    updates: VecDeque<(Revision, KeyValue)>,
}

impl Observer {
    /// Returns the next update.
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            if let Some((revision, leader)) = self.updates.pop_front() {
                return Ok(self.service.leader_response(revision, leader));
            }
            let Some(watch) = &mut self.leader else {
                self.find().await?;
                continue;
            };
            let stopped = |_| errors::stopped(Certainty::Unknown);
            let response = watch.next().await.map_err(stopped)?;
            if self.auth != self.service.auth_status() {
                self.leader = None; // Reading the key again rechecks the permission.
                continue;
            }
            let events = decode_events(&response.events).expect("this server encoded the events");
            let is_over = response.canceled || events.iter().any(|event| event.is_delete);
            let revision = Revision(response.revision);
            let written = events.into_iter().take_while(|event| !event.is_delete);
            self.updates.extend(written.map(|event| (revision, event.kv)));
            if is_over {
                self.leader = None;
            }
        }
    }

    /// Reads the current leader, or waits for a candidate if there is none.
    async fn find(&mut self) -> Result<(), Status> {
        self.auth = self.service.auth_status();
        let (revision, leader) = self.service.read(first_of(&self.prefix)).await?;
        let start_revision = revision.0 + 1;
        if let Some(leader) = leader {
            let (watch, key) = (self.service.0.driver.watch(), leader.key.clone());
            watch.create(WatchRequest { key, start_revision, ..Default::default() }, revision.0);
            self.updates.push_back((revision, leader));
            self.leader = Some(watch);
            return Ok(());
        }
        let request = WatchRequest {
            key: self.prefix.clone(),
            range_end: prefix_end(&self.prefix),
            start_revision,
            no_delete: true,
            ..WatchRequest::default()
        };
        self.service.wait_for_event(request, revision).await
    }
}
