use std::sync::Arc;

use kvraft_base::{Index, Instant, Members, MembersDraft};
use kvraft_raft::{Config, Membership, PeerState, Raft, Start};

use super::*;

/// The status of leader 1 with the voters 1, 2 and 3 and these learners, all up to date.
fn leader(learners: &[(u64, bool)]) -> Status {
    let voters = Members::new([1, 2, 3].map(MemberId)).unwrap();
    let learners = learners.iter().map(|(id, promote)| (MemberId(*id), *promote)).collect();
    let members =
        MembersDraft { learners, id_max: MemberId(5), ..voters.draft() }.finish().unwrap();
    let raft = Raft::new(Config::new(MemberId(1)), Start::fresh(voters), 1, Instant::ZERO).unwrap();
    let commit = Index(9);
    let state = PeerState::Replicate;
    let peer = |id| PeerStatus { id, role: members.role(id), matched: commit, next: commit, state };
    let peers = members.ids().into_iter().skip(1).map(peer).collect();
    let membership = Membership { index: Index(1), members: Arc::new(members), committed: true };
    Status { role: RoleName::Leader, commit, peers, membership, ..raft.status() }
}

/// Plans to replace `member`, and returns whether the new member will be promoted.
fn plan(status: &Status, member: u64, down: &[u64]) -> Result<bool, ReplaceRefusal> {
    let info = MemberInfo { peer_addresses: vec!["https://a:1".into()], ..MemberInfo::default() };
    let request = Replacement { member: MemberId(member), info: &info, addresses: &["a:1".into()] };
    let (new, changes) = request.plan(status, 10, |id| !down.contains(&id.0))?;
    let [Change::Remove { id: old }, Change::AddLearner { id, promote, .. }] = changes[..] else {
        panic!("{changes:?}")
    };
    assert_eq!((old, id, new), (MemberId(member), MemberId(6), MemberId(6)));
    Ok(promote)
}

#[test]
fn new_member_gets_the_role_of_the_old_one() {
    assert_eq!(plan(&leader(&[(4, false)]), 3, &[3]), Ok(true));
    assert_eq!(plan(&leader(&[(4, false)]), 4, &[4]), Ok(false));
    assert_eq!(plan(&leader(&[(4, true), (5, true)]), 5, &[5]), Ok(true));
}

#[test]
fn leader_rejects_an_unsafe_replacement() {
    use ReplaceRefusal as Refusal;
    let healthy = leader(&[]);
    let joining = leader(&[(4, true)]);
    let mut lagging = healthy.clone();
    let mut pending = healthy.clone();
    lagging.peers[0].matched = Index(8);
    pending.membership.committed = false;
    let follower = Status { role: RoleName::Follower, ..healthy.clone() };
    assert_eq!(plan(&follower, 3, &[3]), Err(Refusal::NoLeader));
    assert_eq!(plan(&pending, 3, &[3]), Err(Refusal::ChangePending));
    assert_eq!(plan(&healthy, 5, &[5]), Err(Refusal::NotListed(MemberId(5))));
    assert_eq!(plan(&healthy, 3, &[]), Err(Refusal::StillConnected(MemberId(3))));
    assert_eq!(plan(&healthy, 3, &[2, 3]), Err(Refusal::NoQuorum));
    assert_eq!(plan(&lagging, 3, &[3]), Err(Refusal::NoQuorum));
    assert_eq!(plan(&joining, 3, &[3]), Err(Refusal::OtherMemberJoining(MemberId(4))));
    let member = MemberId(3);
    let info = &MemberInfo::default();
    let elsewhere = Replacement { member, info, addresses: &["b:1".into()] };
    assert_eq!(elsewhere.plan(&healthy, 10, |id| id != member), Err(Refusal::NotListed(member)));
}
