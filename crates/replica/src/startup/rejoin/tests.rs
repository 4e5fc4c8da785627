use std::time::Duration;

use kvraft_base::Instant;

use super::*;
use crate::startup::{
    DeleteProof, ReclaimConditions, ReclaimStep, Reclaimer, is_quorum_responding,
};

const CLUSTER: ClusterId = ClusterId(7);
const FOUNDING: u64 = 70;

fn report(members: &[u64], own_member: Option<u64>) -> PeerReport {
    PeerReport {
        member: MemberId(2),
        cluster: CLUSTER,
        founding: FOUNDING,
        directories: [(MemberId(2), 20)].into(),
        is_new_founder: false,
        is_current_leader: false,
        members: members.iter().copied().map(MemberId).collect(),
        voters: members.iter().copied().map(MemberId).collect(),
        own_member: own_member.map(MemberId),
    }
}

fn intact(member: u64, is_removed: bool) -> LocalData {
    LocalData::Intact { member: MemberId(member), provenance: data(FOUNDING, &[]), is_removed }
}

/// Data with this founding id, which has recorded these members' directories.
fn data(founding: u64, directories: &[(u64, u64)]) -> Provenance {
    let directories = directories.iter().map(|(id, it)| (MemberId(*id), *it)).collect();
    Provenance { cluster: Some(CLUSTER), founding, directories, has_data: true }
}

fn lost() -> LocalData {
    LocalData::Lost(Provenance::default())
}

fn refuse(foreign: ForeignData) -> Outcome {
    Outcome::Refuse(Refusal::Foreign(foreign))
}

fn replace(peer: usize, member: u64) -> Outcome {
    Outcome::Replace(vec![Target { peer, member: MemberId(member) }])
}

#[test]
fn empty_server_starts_as_initial_member_only_if_no_cluster_is_found() {
    let founder = PeerReport { is_new_founder: true, founding: 0, ..report(&[1, 2, 3], Some(1)) };
    let listing = report(&[1, 2, 3], Some(1));
    let other = report(&[2, 3], None);
    for (data, reports, expected) in [
        (LocalData::Empty, vec![], Outcome::Start),
        (LocalData::Empty, vec![founder.clone()], Outcome::Start),
        (LocalData::Empty, vec![founder.clone(), listing.clone()], replace(1, 1)),
        (LocalData::Empty, vec![other.clone()], Outcome::Wait(Missing::Listing)),
        (lost(), vec![founder], Outcome::Wait(Missing::Cluster)),
        (lost(), vec![listing, other], replace(0, 1)),
    ] {
        assert_eq!(data.next_step(&reports), expected, "{data:?}, {reports:?}");
    }
}

#[test]
fn intact_data_is_replaced_only_by_a_later_member_of_its_own_cluster() {
    let later = report(&[2, 3, 5], Some(5));
    let twin = refuse(ForeignData::Founding);
    let other = refuse(ForeignData::Cluster { stored: CLUSTER, listed: ClusterId(8) });
    for (report, if_running, if_removed) in [
        (later.clone(), replace(0, 5), replace(0, 5)),
        (report(&[2, 3], None), Outcome::Start, Outcome::Refuse(Refusal::Removed)),
        (report(&[2, 3, 4], Some(4)), Outcome::Start, Outcome::Wait(Missing::Removal)),
        (report(&[2, 3, 4, 5], Some(5)), Outcome::Start, Outcome::Wait(Missing::Removal)),
        (PeerReport { founding: 71, ..later.clone() }, twin.clone(), twin),
        (PeerReport { cluster: ClusterId(8), ..later }, other.clone(), other),
    ] {
        let reports = [report];
        assert_eq!(intact(4, false).next_step(&reports), if_running, "{reports:?}");
        assert_eq!(intact(4, true).next_step(&reports), if_removed, "{reports:?}");
    }
    assert_eq!(intact(4, false).next_step(&[report(&[1, 2, 3], Some(1))]), Outcome::Start);
}

#[test]
fn damaged_data_is_replaced_only_if_it_provably_belongs_to_the_cluster() {
    let reports = [report(&[1, 2, 3], Some(1))];
    let foreign = Provenance { cluster: Some(ClusterId(8)), ..data(FOUNDING, &[(2, 20)]) };
    for (provenance, expected) in [
        (data(0, &[(2, 20)]), None),
        (data(FOUNDING, &[(9, 90)]), None),
        (Provenance { has_data: false, ..foreign.clone() }, None),
        (foreign, Some(ForeignData::Cluster { stored: ClusterId(8), listed: CLUSTER })),
        (data(71, &[]), Some(ForeignData::Founding)),
        (data(FOUNDING, &[(2, 21)]), Some(ForeignData::Unproven)),
        (data(0, &[]), Some(ForeignData::Unproven)),
    ] {
        let is_own = expected.is_none() && provenance.has_data;
        assert_eq!(provenance.belongs_to(CLUSTER, &reports), is_own, "{provenance:?}");
        let local = LocalData::Lost(provenance);
        let expected = expected.map(refuse);
        assert_eq!(
            local.next_step(&reports),
            expected.unwrap_or_else(|| replace(0, 1)),
            "{local:?}"
        );
    }
}

#[test]
fn newer_member_of_a_twin_cluster_is_no_proof() {
    let directories = [(MemberId(3), 31), (MemberId(4), 41)].into();
    let twin = PeerReport { member: MemberId(4), directories, ..report(&[1, 3, 4], Some(1)) };
    let local = LocalData::Lost(data(FOUNDING, &[(1, 10), (2, 20), (3, 30)]));
    assert_eq!(local.next_step(&[twin]), refuse(ForeignData::Unproven));
}

#[test]
fn proof_of_one_peer_counts_for_its_whole_cluster() {
    let local = LocalData::Lost(data(0, &[(2, 20)]));
    let witness = report(&[1, 2, 3], Some(1));
    let leader = PeerReport { member: MemberId(3), directories: [].into(), ..witness.clone() };
    let stateless = PeerReport { founding: 0, ..leader.clone() };
    assert_eq!(local.next_step(&[stateless]), Outcome::Wait(Missing::Proof));
    let both = Outcome::Replace([0, 1].map(|peer| Target { peer, member: MemberId(1) }).into());
    assert_eq!(local.next_step(&[witness, leader]), both);
}

#[test]
fn intact_data_without_a_founding_id_needs_a_shared_directory() {
    let reports = [report(&[2, 3, 5], Some(5))];
    for (directory, step) in [(20, replace(0, 5)), (21, refuse(ForeignData::Unproven))] {
        let provenance = data(0, &[(2, directory)]);
        let local = LocalData::Intact { member: MemberId(4), provenance, is_removed: false };
        assert_eq!(local.next_step(&reports), step);
    }
}

#[test]
fn leader_without_a_founding_id_settles_that_data_is_unproven() {
    let follower = PeerReport { founding: 0, ..report(&[1, 2, 3], Some(1)) };
    let leader = PeerReport { member: MemberId(3), is_current_leader: true, ..follower.clone() };
    for provenance in [data(0, &[(2, 21)]), data(71, &[(2, 21)]), data(71, &[])] {
        let local = LocalData::Lost(provenance);
        let reports = [follower.clone(), leader.clone()];
        assert_eq!(local.next_step(&reports[..1]), Outcome::Wait(Missing::Proof));
        assert_eq!(local.next_step(&reports), refuse(ForeignData::Unproven));
    }
}

#[test]
fn foreign_data_at_an_unlisted_address_waits_for_a_listing() {
    let step = LocalData::Lost(data(71, &[])).next_step(&[report(&[2, 3], None)]);
    assert_eq!(step, Outcome::Wait(Missing::Listing));
}

/// An initial member with an empty log, which has recorded these directories.
fn new_founder(member: u64, directories: &[(u64, u64)]) -> PeerReport {
    let member = MemberId(member);
    let directories = data(0, directories).directories;
    let listing = report(&[1, 2, 3], Some(1));
    PeerReport { member, directories, founding: 0, is_new_founder: true, ..listing }
}

#[test]
fn unusable_data_is_given_up_only_if_no_entry_was_ever_committed() {
    let second = new_founder(2, &[(1, 10), (2, 20), (3, 30)]);
    let third = new_founder(3, &[(3, 30)]);
    let wiped = new_founder(3, &[(3, 31)]);
    let own = data(0, &[(1, 10), (2, 20), (3, 30)]);
    let blank = Provenance::default();
    for (provenance, reports, is_given_up) in [
        (own.clone(), vec![second.clone(), third.clone()], true),
        (blank.clone(), vec![second.clone(), wiped.clone()], true),
        (blank, vec![second.clone(), second.clone()], false),
        (own.clone(), vec![second.clone()], false),
        (data(71, &[(1, 10)]), vec![second.clone(), third.clone()], false),
        (own, vec![second.clone(), wiped.clone()], false),
        (data(0, &[(1, 10)]), vec![second.clone(), wiped], false),
        (data(71, &[]), vec![second, third], false),
    ] {
        let wait = Outcome::Wait(Missing::Cluster);
        assert_eq!(LocalData::Lost(provenance.clone()).next_step(&reports), wait);
        let again = Outcome::Found(Founding::Again(0, MemberId(1), SetAsideProof(())));
        let expected = if is_given_up { again } else { wait };
        let local = LocalData::Unusable(provenance);
        assert_eq!(local.next_step(&reports), expected, "{local:?}, {reports:?}");
    }
}

#[test]
fn quorum_counts_each_voter_of_one_cluster_once() {
    let second = report(&[1, 2, 3], Some(1));
    let third = PeerReport { member: MemberId(3), ..second.clone() };
    let learner = PeerReport { member: MemberId(4), ..second.clone() };
    let foreign = PeerReport { cluster: ClusterId(8), ..third.clone() };
    assert!(!is_quorum_responding(&[second.clone(), second.clone(), learner, foreign]));
    assert!(is_quorum_responding(&[second, third]));
}

const NEARLY_FULL: ReclaimConditions = ReclaimConditions {
    may_have_leader: true,
    is_current_leader: false,
    is_superseded: false,
    free_bytes: Some(256 << 20),
    reserve_bytes: 1,
};

const DELETE: ReclaimStep = ReclaimStep::Delete(DeleteProof(()));

#[test]
fn old_data_is_deleted_only_on_a_nearly_full_disk_or_once_it_is_superseded() {
    let leader = PeerReport { is_current_leader: true, ..report(&[2, 3, 5], Some(5)) };
    let own = data(FOUNDING, &[]);
    let reports = [leader];
    for (conditions, step) in [
        (NEARLY_FULL, DELETE),
        (ReclaimConditions { reserve_bytes: u64::MAX, ..NEARLY_FULL }, DELETE),
        (ReclaimConditions { reserve_bytes: 0, ..NEARLY_FULL }, ReclaimStep::Keep),
        (ReclaimConditions { reserve_bytes: 0, is_superseded: true, ..NEARLY_FULL }, DELETE),
        (ReclaimConditions { free_bytes: None, ..NEARLY_FULL }, ReclaimStep::Keep),
        (ReclaimConditions { may_have_leader: false, ..NEARLY_FULL }, ReclaimStep::Keep),
    ] {
        let is_due = Reclaimer::default().begin_attempt(Instant::ZERO, conditions);
        assert_eq!(is_due, step == DELETE, "{conditions:?}");
        assert_eq!(conditions.decide(&own, CLUSTER, &reports), step, "{conditions:?}");
    }
}

#[test]
fn old_data_is_kept_until_a_leader_of_its_cluster_has_the_state() {
    let own = data(FOUNDING, &[]);
    let follower = report(&[2, 3, 5], Some(5));
    let leader = PeerReport { member: MemberId(3), is_current_leader: true, ..follower.clone() };
    for (other, is_current_leader, step) in [
        (leader.clone(), false, DELETE),
        (follower.clone(), true, DELETE),
        (follower.clone(), false, ReclaimStep::Keep),
        (PeerReport { founding: 71, ..leader.clone() }, false, ReclaimStep::Keep),
        (PeerReport { cluster: ClusterId(8), ..leader }, false, ReclaimStep::Keep),
    ] {
        let conditions = ReclaimConditions { is_current_leader, ..NEARLY_FULL };
        let reports = [follower.clone(), other];
        assert_eq!(conditions.decide(&own, CLUSTER, &reports), step, "{reports:?}");
    }
}

#[test]
fn old_data_is_kept_without_proof_of_its_cluster() {
    let own = data(FOUNDING, &[]);
    let peer = report(&[2, 3, 5], Some(5));
    for (old_data, cluster, reports) in [
        (own.clone(), CLUSTER, vec![]),
        (own, ClusterId(8), vec![peer.clone()]),
        (data(71, &[]), CLUSTER, vec![peer.clone()]),
        (Provenance::default(), CLUSTER, vec![peer]),
    ] {
        let step = NEARLY_FULL.decide(&old_data, cluster, &reports);
        assert_eq!(step, ReclaimStep::Unproven, "{old_data:?}, {reports:?}");
    }
}

#[test]
fn attempts_to_delete_old_data_are_ten_seconds_apart() {
    let mut reclaimer = Reclaimer::default();
    let at = |s| Instant::ZERO + Duration::from_secs(s);
    let leaderless = ReclaimConditions { may_have_leader: false, ..NEARLY_FULL };
    assert!(!reclaimer.begin_attempt(at(0), leaderless));
    let attempts = (1..30).filter(|second| reclaimer.begin_attempt(at(*second), NEARLY_FULL));
    assert_eq!(attempts.collect::<Vec<_>>(), [1, 11, 21]);
}
