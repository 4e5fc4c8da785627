//! Tests of membership changes against a mock server on a loopback port.

use std::{collections::VecDeque, sync::Arc};

use kvraft_proto::etcdserverpb::{cluster_server::*, maintenance_server::*, *};
use parking_lot::Mutex;
use tonic::{Code, Request, Response, Status, transport::Server};

use crate::{
    api::members::NewMember,
    connection::client::Client,
    error::Error,
    tests::{RpcResult, serve},
};

/// The received requests, and the errors to return for the next ones.
#[derive(Clone, Debug, Default)]
struct Fake(Arc<Mutex<(Vec<String>, VecDeque<Status>)>>);

impl Fake {
    fn refusing(statuses: impl IntoIterator<Item = Status>) -> Self {
        Self(Arc::new(Mutex::new((Vec::new(), statuses.into_iter().collect()))))
    }

    fn client(&self) -> Client {
        let address = serve(
            Server::builder()
                .add_service(ClusterServer::new(self.clone()))
                .add_service(MaintenanceServer::new(self.clone())),
        );
        Client::builder().endpoints([address]).exactly_once().build().unwrap()
    }

    fn record(&self, text: String) -> Result<(), Status> {
        let mut seen = self.0.lock();
        seen.0.push(text);
        seen.1.pop_front().map_or(Ok(()), Err)
    }

    fn seen(&self) -> Vec<String> {
        self.0.lock().0.clone()
    }
}

#[tonic::async_trait]
impl Cluster for Fake {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> RpcResult<MemberAddResponse> {
        let text = |key| request.metadata().get(key).map(|value| value.to_str().unwrap());
        let promote = text("kvraft-promote");
        let op = text("kvraft-op");
        assert_eq!(op, None, "sessions do not cover this");
        let MemberAddRequest { peer_ur_ls, is_learner } = request.get_ref();
        self.record(format!("add {} {is_learner} {promote:?}", peer_ur_ls.join(",")))?;
        let member = Member { id: 9, peer_ur_ls: peer_ur_ls.clone(), ..Member::default() };
        let members = vec![member.clone()];
        Ok(Response::new(MemberAddResponse { header: None, member: Some(member), members }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> RpcResult<MemberRemoveResponse> {
        self.record(format!("remove {}", request.get_ref().id))?;
        Ok(Response::new(MemberRemoveResponse::default()))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> RpcResult<MemberUpdateResponse> {
        let MemberUpdateRequest { id, peer_ur_ls } = request.get_ref();
        self.record(format!("update {id} {}", peer_ur_ls.join(",")))?;
        Ok(Response::new(MemberUpdateResponse::default()))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> RpcResult<MemberPromoteResponse> {
        self.record(format!("promote {}", request.get_ref().id))?;
        Ok(Response::new(MemberPromoteResponse::default()))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> RpcResult<MemberListResponse> {
        self.record(format!("list {}", request.get_ref().linearizable))?;
        Ok(Response::new(MemberListResponse::default()))
    }
}

#[tonic::async_trait]
impl Maintenance for Fake {
    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        self.record("status".to_owned())?;
        Ok(Response::new(StatusResponse { leader: 1, ..StatusResponse::default() }))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> RpcResult<MoveLeaderResponse> {
        self.record(format!("move {}", request.get_ref().target_id))?;
        Ok(Response::new(MoveLeaderResponse::default()))
    }

    async fn alarm(&self, request: Request<AlarmRequest>) -> RpcResult<AlarmResponse> {
        self.record(format!("alarm {}", request.get_ref().action))?;
        Ok(Response::new(AlarmResponse::default()))
    }
}

/// Addresses become URLs, automatic promotion is sent as metadata, and ids are unchanged.
#[tokio::test]
async fn membership_requests_are_encoded_correctly() {
    let fake = Fake::default();
    let client = fake.client();
    let added = client.member_add(["h:1", "http://i:2"], NewMember::Voter).await.unwrap();
    assert_eq!(added.member.unwrap().id, 9);
    client.member_add(["h:1"], NewMember::Learner).await.unwrap();
    client.member_add(["h:1"], NewMember::LearnerToPromote).await.unwrap();
    client.member_promote(9).await.unwrap();
    client.member_update(9, ["j:3"]).await.unwrap();
    client.member_remove(9).await.unwrap();
    client.member_list().await.unwrap();
    let (endpoint, _) = client.endpoints().next().unwrap();
    assert_eq!(endpoint.to_string(), "0");
    client.member_list_of(endpoint).await.unwrap();
    client.move_leader(endpoint, 7).await.unwrap();
    assert_eq!(
        fake.seen(),
        [
            "add http://h:1,http://i:2 false None",
            "add http://h:1 true None",
            "add http://h:1 true Some(\"true\")",
            "promote 9",
            "update 9 http://j:3",
            "remove 9",
            "list true",
            "list false",
            "move 7",
        ]
    );
    assert_eq!(client.session(), None, "no session is opened for them");
}

/// A rejection keeps the server's message, and a request that was not accepted is retried. An
/// unknown outcome is returned without a retry.
#[tokio::test]
async fn rejection_differs_from_unknown_outcome() {
    let refusals = [
        Status::failed_precondition("etcdserver: Peer URLs already exists"),
        Status::unavailable("etcdserver: no leader"),
        Status::unavailable("etcdserver: request timed out"),
    ];
    let fake = Fake::refusing(refusals);
    let client = fake.client();
    let error = client.member_add(["h:1"], NewMember::Voter).await.unwrap_err();
    assert!(matches!(error, Error::Refused { code: Code::FailedPrecondition, .. }), "{error:?}");
    assert_eq!(error.to_string(), "etcdserver: Peer URLs already exists");
    let error = client.member_remove(3).await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
    assert_eq!(fake.seen()[1..], ["remove 3", "remove 3"], "only the definite failure is retried");
    let (endpoint, _) = client.endpoints().next().unwrap();
    fake.0.lock().1.push_back(Status::failed_precondition("etcdserver: not leader"));
    let error = client.move_leader(endpoint, 7).await.unwrap_err();
    assert_eq!(error.to_string(), "etcdserver: not leader");
    let late = "etcdserver: request timed out, leader transfer took too long";
    fake.0.lock().1.push_back(Status::unavailable(late));
    let error = client.move_leader(endpoint, 7).await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error:?}");
}

/// An attempt that timed out may have activated or deactivated an alarm, so the outcome is unknown
/// even if the retry is rejected. This does not apply to listing alarms, which changes nothing.
#[tokio::test]
async fn alarm_rejected_after_timeout_has_unknown_outcome() {
    for (action, is_certain) in
        [(alarm_request::AlarmAction::Get, true), (alarm_request::AlarmAction::Activate, false)]
    {
        let client = Fake::refusing([
            Status::unavailable("etcdserver: request timed out"),
            Status::invalid_argument("etcdserver: user name is empty"),
        ])
        .client();
        let request = AlarmRequest { action: action.into(), ..AlarmRequest::default() };
        let error = client.alarm(request).await.unwrap_err();
        assert_eq!(error.is_certain(), is_certain, "{error:?}");
    }
}

/// `wait_for_all` retries after server failures, but not after an authentication error.
#[tokio::test]
async fn wait_for_all_stops_at_auth_error() {
    let refusals = [
        Status::unavailable("etcdserver: server stopped"),
        Status::invalid_argument("etcdserver: user name is empty"),
    ];
    let fake = Fake::refusing(refusals);
    let error = fake.client().wait_for_all().await.unwrap_err();
    assert_eq!(error.to_string(), "etcdserver: user name is empty");
    assert_eq!(fake.seen(), ["status", "status"]);
}
