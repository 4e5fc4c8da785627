//! Tests that membership checks match etcd's.

use kvraft_base::{MemberId, MemberInfo, Members, MembersDraft};
use kvraft_raft::{Refusal, TransferError};

use super::{
    MemberRejection::*, MemberRequest, MemberView, RETRY_INTERVAL, TransferStep, retry_delay,
};

/// Plans a request with voters 1 to `voters` and learner 9, and returns the rejection. The members
/// in `unnamed` have never started, and those in `down` are unreachable.
fn rejection(
    voters: u64,
    unnamed: &[u64],
    down: &[u64],
    request: MemberRequest,
) -> Option<super::MemberRejection> {
    let draft = MembersDraft {
        voters: (1..=voters).map(MemberId).collect(),
        learners: [(MemberId(9), false)].into(),
        id_max: MemberId(9),
        ..MembersDraft::default()
    };
    let info = |id: MemberId| {
        let name = if unnamed.contains(&id.0) { String::new() } else { format!("m{id}") };
        MemberInfo { name, peer_addresses: vec![format!("h{id}:1")], ..Default::default() }
    };
    let members = &draft.finish().unwrap();
    let reaches = &|id: MemberId| !down.contains(&id.0);
    let view = MemberView {
        members,
        info: &info,
        reaches,
        degraded_members: &[],
        peer_scheme: "http",
        cluster_version: 1,
    };
    view.plan(request).err()
}

#[test]
fn large_ids_get_gaps_from_version_10() {
    let distance = |id: u64, cluster_version| {
        let members = &Members::new([MemberId(id)]).unwrap();
        let info = &|_| MemberInfo::default();
        let reaches = &|_| true;
        let view = MemberView {
            members,
            info,
            reaches,
            degraded_members: &[],
            peer_scheme: "http",
            cluster_version,
        };
        view.plan(MemberRequest::AddLearner(Vec::new(), true)).unwrap().id().0 - id
    };
    assert_eq!([distance(3, 9), distance(3, 10)], [1, 1]);
    assert_eq!([distance(1 << 63, 9), distance(1 << 63, 10)], [1, 4096]);
}

#[test]
fn removal_leaves_a_started_and_connected_majority() {
    let remove = |id| MemberRequest::Remove(MemberId(id));
    assert_eq!(rejection(3, &[], &[], remove(1)), None);
    assert_eq!(rejection(3, &[], &[2], remove(2)), None);
    assert_eq!(rejection(3, &[], &[2], remove(1)), Some(Unhealthy));
    assert_eq!(rejection(5, &[], &[2], remove(1)), None);
    assert_eq!(rejection(5, &[], &[2, 3], remove(1)), Some(Unhealthy));
    assert_eq!(rejection(1, &[], &[], remove(1)), Some(NotEnoughStarted));
    assert_eq!(rejection(2, &[2], &[2], remove(1)), Some(NotEnoughStarted));
    assert_eq!(rejection(2, &[2], &[2], remove(2)), None);
    assert_eq!(rejection(3, &[], &[1, 2, 3], remove(9)), None);
    assert_eq!(rejection(3, &[], &[], remove(7)), Some(NotFound));
}

#[test]
fn additions_need_a_healthy_cluster() {
    let voter = || MemberRequest::AddVoter(Vec::new());
    let learner = || MemberRequest::AddLearner(Vec::new(), false);
    assert_eq!(rejection(3, &[], &[], voter()), None);
    assert_eq!(rejection(1, &[], &[], voter()), None);
    assert_eq!(rejection(3, &[], &[3], voter()), Some(Unhealthy));
    assert_eq!(rejection(3, &[], &[3], learner()), Some(Unhealthy));
    assert_eq!(rejection(4, &[], &[3], learner()), None);
    assert_eq!(rejection(5, &[], &[3], voter()), None);
    assert_eq!(rejection(5, &[], &[2, 3], voter()), Some(Unhealthy));
    assert_eq!(rejection(2, &[2], &[], voter()), Some(NotEnoughStarted));
    assert_eq!(rejection(2, &[2], &[], learner()), None);
}

#[test]
fn only_learners_are_promoted() {
    let promote = |id| MemberRequest::Promote(MemberId(id));
    assert_eq!(rejection(3, &[], &[], promote(9)), None);
    assert_eq!(rejection(3, &[], &[], promote(1)), Some(NotALearner));
    assert_eq!(rejection(3, &[], &[], promote(7)), Some(NotFound));
    assert_eq!(rejection(3, &[1, 2, 3], &[], promote(9)), Some(NotEnoughStarted));
}

#[test]
fn members_cannot_share_an_address() {
    let add = |address: &str| MemberRequest::AddVoter(vec![address.into()]);
    assert_eq!(rejection(3, &[], &[], add("h2:1")), Some(AddressTaken));
    assert_eq!(rejection(3, &[], &[], add("new:1")), None);
    assert_eq!(
        rejection(3, &[], &[], MemberRequest::Update(MemberId(2), vec!["h2:1".into()])),
        None
    );
}

#[test]
fn transfer_to_the_current_leader_succeeds() {
    let to = MemberId(2);
    let led_by = |leader| Refusal::NotLeader { leader };
    let after = |refusal| TransferStep::after(Some(to), refusal);
    assert_eq!(after(led_by(Some(to))), TransferStep::Done);
    assert_eq!(TransferStep::after(None, led_by(Some(to))), TransferStep::Done);
    assert_eq!(after(led_by(None)), TransferStep::Retry);
    assert_eq!(after(led_by(Some(MemberId(3)))), TransferStep::Fail);
    assert_eq!(after(Refusal::Transfer(TransferError::Behind(to))), TransferStep::Retry);
}

#[test]
fn retry_is_scheduled_only_before_the_deadline() {
    assert_eq!(retry_delay(RETRY_INTERVAL * 2), Some(RETRY_INTERVAL));
    assert_eq!(retry_delay(RETRY_INTERVAL), None);
}
