use kvraft_base::{
    Index, MemberInfo, Members, MembersDraft, Position, Reader, Revision, Term, Writer,
};
use kvraft_kv::StateHeader;

use super::{adoption::Absence, *};
use crate::identity::PeerIdentity;

const CLUSTER: ClusterId = ClusterId(7);
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

fn address(id: u64) -> String {
    format!("{}.peers:2380", NAMES[usize::try_from(id - 1).unwrap()])
}

/// The voters 1 to 3, and the learner 4.
fn members() -> Members {
    let info = |(name, id): (&str, u64)| {
        let name = name.to_owned();
        let peer_addresses = vec![address(id)];
        (MemberId(id), MemberInfo { name, peer_addresses, ..MemberInfo::default() })
    };
    let draft = MembersDraft {
        voters: [1, 2, 3].map(MemberId).into(),
        learners: [(MemberId(4), false)].into(),
        id_max: MemberId(4),
        infos: NAMES.into_iter().zip(1..).map(info).collect(),
        ..MembersDraft::default()
    };
    draft.finish().unwrap()
}

/// The settings of member 1 with etcd's flags.
fn settings() -> Settings {
    Settings {
        name: "a".to_owned(),
        addresses: vec![address(1)],
        ids: (ClusterId(8), MemberId(81)),
        role: Role::Founder,
        member_directory: true,
        ..Settings::default()
    }
}

fn rejoining() -> Settings {
    Settings { auto_rejoin: true, ..settings() }
}

fn forcing() -> Settings {
    Settings { force_new_cluster: true, ..settings() }
}

fn peer(id: u64, founding: u64) -> RunningPeer {
    let member = MemberId(id);
    let directories = [(MemberId(id), id * 10)].into();
    let is_empty = founding == 0;
    let identity = PeerIdentity {
        member,
        founding,
        is_founder: true,
        is_empty,
        version: if is_empty { 1 } else { VERSION_MEMBER_DIRECTORY },
        directories,
        ..PeerIdentity::default()
    };
    let members = ListedMember::all(&members());
    RunningPeer { address: address(id), cluster: CLUSTER, identity, members }
}

fn running(peers: impl Into<Vec<RunningPeer>>) -> Responses {
    Responses { running: peers.into(), ..Responses::default() }
}

fn etcd(id: u64, index: u64) -> EtcdData {
    EtcdData {
        ids: Some((CLUSTER, MemberId(id))),
        members: Some(members()),
        state: EtcdState { index, hash: index, checksum: index },
        reached: Position::new(Term(4), Index(index)),
        ..EtcdData::default()
    }
}

fn adopting(peers: &[EtcdData]) -> Responses {
    let at_address = |data: &EtcdData| (address(data.ids.unwrap().1.0), data.clone());
    Responses { adopting: peers.iter().map(at_address).collect(), ..Responses::default() }
}

fn decide(settings: Settings, disk: DiskState, responses: &Responses) -> Outcome {
    Startup::new(settings, disk).decide(responses)
}

/// The decision of the first of `all`.
fn adopt(all: &[EtcdData]) -> Outcome {
    decide(settings(), DiskState::Etcd(Box::new(all[0].clone())), &adopting(&all[1..]))
}

fn conversion(outcome: Outcome) -> Conversion {
    let Outcome::Adopt(Adoption::Convert(conversion)) = outcome else { panic!("{outcome:?}") };
    *conversion
}

fn absences(outcome: Outcome) -> Vec<(u64, Absence)> {
    let Outcome::Wait(Missing::Members(voters)) = outcome else { panic!("{outcome:?}") };
    voters.iter().map(|voter| (voter.member.id.0, voter.absence)).collect()
}

#[test]
fn server_that_has_found_a_cluster_never_founds_one() {
    let founders = running([peer(2, 0), peer(3, 0)]);
    for disk in [DiskState::Empty, DiskState::Damaged(Provenance::default())] {
        let mut startup = Startup::new(rejoining(), disk);
        assert!(matches!(startup.decide(&founders), Outcome::Found(_)));
        assert!(matches!(startup.decide(&running([peer(2, 70)])), Outcome::Replace(_)));
        assert_eq!(startup.decide(&founders), Outcome::Wait(Missing::Cluster));
    }
}

#[test]
fn server_that_has_found_etcds_data_never_founds_a_cluster() {
    let unused = DiskState::Unused(ClusterId(8), MemberId(81));
    for settings in [settings(), rejoining()] {
        for disk in [DiskState::Empty, unused.clone()] {
            let mut startup = Startup::new(settings.clone(), disk);
            for responses in [adopting(&[etcd(2, 5)]), Responses::default()] {
                let outcome = startup.decide(&responses);
                assert!(outcome == Outcome::Wait(Missing::EtcdData) && outcome.stops_server());
            }
        }
    }
}

#[test]
fn no_empty_cluster_is_founded_while_a_member_has_restore_from() {
    let restoring = vec![(address(2), RestoreReport::default())];
    let beside = Responses { restoring, ..Responses::default() };
    for disk in [DiskState::Empty, DiskState::Unused(ClusterId(8), MemberId(81))] {
        for (has_restore, responses) in [(true, &Responses::default()), (false, &beside)] {
            let outcome = decide(Settings { has_restore, ..rejoining() }, disk.clone(), responses);
            assert!(outcome == Outcome::Refuse(Refusal::Restoring) && outcome.stops_server());
        }
    }
}

#[test]
fn rejoining_server_exits_if_its_peers_begin_a_restore() {
    let mut startup = Startup::new(Settings { has_restore: true, ..rejoining() }, DiskState::Empty);
    assert!(matches!(startup.decide(&running([peer(2, 70)])), Outcome::Replace(_)));
    let restoring = vec![(address(2), RestoreReport::default())];
    let outcome = startup.decide(&Responses { restoring, ..Responses::default() });
    assert_eq!(outcome, Outcome::Refuse(Refusal::RestoreBegan));
}

/// The step of member 1, which has a copy with the founding id 70, and settings that state its ids.
fn restore_step(members: Members, responses: &Responses) -> RestoreStep {
    let restore = Restore {
        cluster: CLUSTER,
        members,
        derived: None,
        start_revision: None,
        accepts_remote_peers: false,
    };
    let copy = RestoredCopy { attempt: 1, cluster: CLUSTER, founding: 70, revision: Revision(9) };
    let own = RestoreReport { member: MemberId(1), copy: Some(copy), ..RestoreReport::default() };
    restore.decide(&own, &InboundPeers::default(), responses)
}

#[test]
fn restored_copy_is_committed_only_if_the_started_peers_have_not_met_its_member() {
    let step = |peers: [RunningPeer; 2]| restore_step(members(), &running(peers));
    assert!(matches!(step([peer(2, 70), peer(3, 70)]), RestoreStep::Commit(_)));
    assert!(matches!(step([peer(2, 0), peer(3, 0)]), RestoreStep::Wait(_)));
    assert_eq!(step([peer(2, 71), peer(3, 71)]), RestoreStep::Skip);
    let mut witness = peer(3, 70);
    witness.identity.directories.insert(MemberId(1), 10);
    assert_eq!(step([peer(2, 70), witness]), RestoreStep::Skip);
}

#[test]
fn stated_cluster_id_prevents_a_restore() {
    let step = restore_step(Members::new([MemberId(1)]).unwrap(), &Responses::default());
    assert_eq!(step, RestoreStep::Wait(RestoreWait::ExplicitIds));
}

#[test]
fn joining_or_forced_server_ignores_restore_from() {
    for settings in [forcing(), Settings { role: Role::Joiner, ..settings() }] {
        assert!(Restore::reason_to_ignore(&settings, true).is_some());
    }
}

#[test]
fn empty_server_with_etcds_flags_waits_beside_etcd() {
    let responses = Responses { etcd: vec![address(2)], ..Responses::default() };
    assert_eq!(decide(settings(), DiskState::Empty, &responses), Outcome::Wait(Missing::EtcdData));
}

#[test]
fn peer_of_another_cluster_does_not_hide_a_founding() {
    for (cluster, founding) in [(7, Founding::New), (8, Founding::Late)] {
        let responses = running([RunningPeer { cluster: ClusterId(cluster), ..peer(2, 70) }]);
        assert_eq!(decide(settings(), DiskState::Empty, &responses), Outcome::Found(founding));
    }
}

#[test]
fn sole_founder_stops_if_a_caller_with_unrelated_ids_lists_it() {
    let unused = DiskState::Unused(ClusterId(8), MemberId(81));
    let listed = Outcome::Refuse(Refusal::Listed { address: address(2), member: MemberId(1) });
    for (name, founding, expected) in
        [("a", 70, listed), ("x", 70, Outcome::Start), ("a", 0, Outcome::Start)]
    {
        let settings = Settings { name: name.into(), role: Role::SoleFounder, ..settings() };
        let mut startup = Startup::new(settings, unused.clone());
        let called = Responses { callers: vec![peer(2, founding)], ..Responses::default() };
        // The decision is repeated without the caller, once the server has stopped.
        for responses in [called, Responses::default()] {
            assert_eq!(startup.decide(&responses), expected, "{name} {founding}");
        }
    }
}

#[test]
fn unused_founder_rejoins_a_cluster_with_other_ids() {
    let responses = running([peer(2, 70)]);
    for (cluster, member, is_replaced) in
        [(8, 81, true), (8, 1, true), (7, 81, true), (7, 1, false)]
    {
        let disk = DiskState::Unused(ClusterId(cluster), MemberId(member));
        let replace = Outcome::Replace(vec![Target { peer: 0, member: MemberId(1) }]);
        let expected = if is_replaced { replace } else { Outcome::Start };
        assert_eq!(decide(rejoining(), disk, &responses), expected, "{cluster} {member}");
    }
}

#[test]
fn empty_server_finds_its_member_under_a_less_qualified_host() {
    for (name, own, is_found) in [
        ("a", "a.peers.prod.svc:2380", true),
        ("a", "a:2380", true),
        ("x", "a.peers.prod.svc:2380", false),
        ("a", "a.peers.prod.svc:2381", false),
        ("a", "a.peers2:2380", false),
    ] {
        let settings = Settings { name: name.into(), addresses: vec![own.into()], ..rejoining() };
        let outcome = decide(settings, DiskState::Empty, &running([peer(2, 70)]));
        assert_eq!(matches!(outcome, Outcome::Replace(_)), is_found, "{name} at {own}");
    }
}

#[test]
fn new_directory_is_flat_while_the_cluster_may_return_to_an_older_build() {
    let at = |version, founding| {
        let mut peer = peer(2, founding);
        peer.identity.version = version;
        running([peer])
    };
    for (role, responses, is_created) in [
        (Role::Founder, Responses::default(), true),
        (Role::Founder, at(1, 0), true),
        (Role::Joiner, at(VERSION_MEMBER_DIRECTORY, 70), true),
        (Role::Joiner, at(VERSION_MEMBER_DIRECTORY - 1, 70), false),
        (Role::Joiner, Responses::default(), false),
    ] {
        let startup = Startup::new(Settings { role, ..settings() }, DiskState::Empty);
        assert_eq!(startup.creates_member_directory(&responses), is_created, "{responses:?}");
    }
}

#[test]
fn adoption_waits_for_every_voter_and_for_no_stopped_learner() {
    let disk = DiskState::Etcd(Box::new(etcd(1, 5)));
    let mixed = Responses { etcd: vec![address(2)], ..running([peer(3, 70)]) };
    let expected = [(2, Absence::RunsEtcd), (3, Absence::OtherData)];
    assert_eq!(absences(decide(settings(), disk, &mixed)), expected);
    assert_eq!(absences(adopt(&[etcd(1, 5), etcd(2, 5), etcd(4, 5)])), [(3, Absence::Silent)]);
    assert_eq!(conversion(adopt(&[etcd(1, 5), etcd(2, 5), etcd(3, 5)])).source, None);
}

#[test]
fn adoption_waits_for_a_learner_that_may_run_etcd() {
    let disk = DiskState::Etcd(Box::new(etcd(1, 5)));
    let voters = adopting(&[etcd(2, 5), etcd(3, 5)]);
    for (responses, absence) in [
        (Responses { etcd: vec![address(4)], ..voters.clone() }, Absence::RunsEtcd),
        (Responses { unidentified: vec![address(4)], ..voters }, Absence::Unidentified),
    ] {
        assert_eq!(absences(decide(settings(), disk.clone(), &responses)), [(4, absence)]);
    }
}

#[test]
fn learner_with_newer_data_prevents_the_adoption() {
    let after_reads = EtcdState { index: 6, ..etcd(4, 5).state };
    for (learner, is_refused) in [
        (etcd(4, 4), false),
        (EtcdData { state: after_reads, ..etcd(4, 5) }, false),
        (etcd(4, 6), true),
        (EtcdData { last_committed_request: 6, ..etcd(4, 5) }, true),
        (EtcdData { members: Members::new([1, 2, 3, 4].map(MemberId)), ..etcd(4, 5) }, true),
    ] {
        let outcome = adopt(&[etcd(1, 5), etcd(2, 5), etcd(3, 5), learner]);
        let refusal = Outcome::Refuse(Refusal::NewerLearner("4 (d)".to_owned()));
        assert_eq!(outcome == refusal, is_refused, "{outcome:?}");
    }
}

#[test]
fn all_voters_convert_the_highest_index_and_commit_only_together() {
    let mut all = [etcd(1, 5), etcd(2, 9), etcd(3, 9)];
    let first = conversion(adopt(&all));
    assert_eq!((first.state.index, first.source.clone()), (9, Some(address(2))));
    for staged_count in 1..=3 {
        let own = conversion(adopt(&all));
        assert_eq!((own.seed(), own.source.is_some()), (first.seed(), staged_count == 1));
        all[0].staged = Some(own.seed());
        match adopt(&all) {
            outcome if staged_count == 3 => assert_eq!(outcome, Outcome::Adopt(Adoption::Commit)),
            outcome => assert_eq!(absences(outcome).len(), 3 - staged_count),
        }
        all.rotate_left(1);
    }
    // etcd has run again on the others.
    all[1] = etcd(2, 12);
    all[2] = etcd(3, 12);
    assert_ne!(conversion(adopt(&all)).seed(), first.seed());
}

#[test]
fn log_continues_after_the_highest_term_and_the_highest_index() {
    let mut all = [etcd(1, 9), etcd(2, 5), etcd(3, 5)];
    let earlier = conversion(adopt(&all));
    all[1].reached.term = Term(30);
    all[2].reached.index = Index(12);
    let later = conversion(adopt(&all));
    assert_eq!(later.position, Position::new(Term(30), Index(12)));
    assert_ne!(later.seed(), earlier.seed());
}

#[test]
fn voter_follows_a_running_peer_only_with_an_equal_copy() {
    let responses = running([peer(2, StateHeader::founding_id(55))]);
    for (staged, commits) in [(Some(55), true), (Some(56), false), (None, false)] {
        let disk = DiskState::Etcd(Box::new(EtcdData { staged, ..etcd(1, 5) }));
        let outcome = decide(settings(), disk, &responses);
        assert_eq!(outcome == Outcome::Adopt(Adoption::Commit), commits, "{outcome:?}");
    }
}

#[test]
fn learner_starts_empty_only_if_it_has_never_run_in_that_cluster() {
    let new = peer(2, 70);
    let mut greeted = peer(3, 70);
    let mut promoted = peer(3, 70);
    greeted.identity.directories.insert(MemberId(4), 40);
    promoted.members[3].is_learner = false;
    for (peers, starts) in [
        (vec![], false),
        (vec![new.clone()], true),
        (vec![new.clone(), greeted], false),
        (vec![new, promoted], false),
    ] {
        let outcome = decide(settings(), DiskState::Etcd(Box::new(etcd(4, 5))), &running(peers));
        assert_eq!(matches!(outcome, Outcome::Adopt(Adoption::AsLearner(..))), starts);
    }
}

#[test]
fn doubtful_etcd_data_is_refused() {
    let refusal = |change: fn(&mut [EtcdData; 3])| {
        let mut all = [etcd(1, 9), etcd(2, 5), etcd(3, 5)];
        change(&mut all);
        match adopt(&all) {
            Outcome::Refuse(refusal) => Some(refusal),
            _ => None,
        }
    };
    assert_eq!(refusal(|all| all[0].last_request = 10), None);
    assert_eq!(
        refusal(|all| {
            all[1].last_request = 9;
            all[2].last_request = 10;
        }),
        None
    );
    assert_eq!(
        refusal(|all| {
            all[1].last_request = 11;
            all[2].last_request = 10;
        }),
        Some(Refusal::LaterRequests { last: 11, index: 9 })
    );
    assert_eq!(
        refusal(|all| {
            all[1].last_request = 10;
            all[1].last_committed_request = 10;
        }),
        Some(Refusal::LaterRequests { last: 10, index: 9 })
    );
    assert_eq!(refusal(|all| all[2].is_restored = true), None);
    assert_eq!(
        refusal(|all| {
            all[1].is_restored = true;
            all[2].is_restored = true;
        }),
        Some(Refusal::NotRestored("1 (a)".to_owned()))
    );
    assert_eq!(refusal(|all| all[2].state.checksum = 1), None);
    assert!(matches!(refusal(|all| all[2].state.hash = 1), Some(Refusal::Hashes { index: 5, .. })));
    assert_eq!(refusal(|all| all[2].has_corrupt_alarm = true), Some(Refusal::CorruptAlarm));
    assert_eq!(refusal(|all| all[1].has_v2_keys = true), Some(Refusal::V2Keys));
    assert_eq!(refusal(|all| all[0].ids = None), Some(Refusal::NoWal));
    assert_eq!(refusal(|all| all[0].members = None), Some(Refusal::NotListed(MemberId(1))));
    let lists = Some(Refusal::MemberLists(address(3)));
    assert_eq!(refusal(|all| all[2].ids = Some((ClusterId(8), MemberId(3)))), lists);
    assert_eq!(refusal(|all| all[2].members = Members::new([1, 2, 3].map(MemberId))), lists);
}

#[test]
fn contradicted_voter_exits_only_when_its_peers_can_learn_the_cause() {
    let own = EtcdData { is_contradicted: true, ..etcd(1, 5) };
    let source = etcd(2, 9);
    let refusal = Outcome::Refuse(Refusal::Contradiction("1 (a)".to_owned()));
    assert_eq!(absences(adopt(&[own.clone(), source.clone()])), [(2, Absence::Converting)]);
    assert_eq!(adopt(&[source.clone(), own.clone()]), refusal);
    assert_eq!(adopt(&[own.clone(), EtcdData { staged: Some(3), ..source }]), refusal);
    assert_eq!(adopt(&[own]), refusal);
}

#[test]
fn force_never_acts_on_an_empty_directory() {
    let silent = Responses::default();
    let refusal = Outcome::Refuse(Refusal::NothingToForce);
    assert_eq!(decide(forcing(), DiskState::Empty, &silent), refusal);
    let rejoining = Settings { auto_rejoin: true, ..forcing() };
    assert_eq!(decide(rejoining, DiskState::Empty, &silent), Outcome::Wait(Missing::Cluster));
}

#[test]
fn force_never_acts_while_a_quorum_responds() {
    let stored = |is_whole| {
        let cluster = Some(CLUSTER);
        let member = Some(MemberId(1));
        DiskState::Forceable(StoredMembers { cluster, members: members(), member, is_whole })
    };
    let other_cluster = RunningPeer { cluster: ClusterId(8), ..peer(2, 70) };
    for (is_whole, responses, acts) in [
        (true, Responses::default(), true),
        (true, running([peer(2, 70)]), false),
        (false, running([peer(2, 70)]), true),
        (false, running([peer(2, 70), peer(3, 70)]), false),
        (true, running([peer(2, 0), peer(4, 70), other_cluster]), true),
        (true, Responses { unidentified: vec![address(2)], ..Responses::default() }, false),
        (true, Responses { etcd: vec![address(2)], ..Responses::default() }, false),
        (true, adopting(&[etcd(2, 5)]), false),
    ] {
        let etcd = is_whole.then(|| DiskState::Etcd(Box::new(etcd(1, 5))));
        for disk in etcd.into_iter().chain([stored(is_whole)]) {
            match decide(forcing(), disk, &responses) {
                Outcome::Refuse(Refusal::Quorum(_)) => assert!(!acts, "{responses:?}"),
                Outcome::Found(Founding::Forced) | Outcome::Adopt(_) => assert!(acts),
                other => panic!("{other:?}"),
            }
        }
    }
}

#[test]
fn forced_adoption_keeps_the_ids_and_every_committed_request() {
    let force = |data| decide(forcing(), DiskState::Etcd(Box::new(data)), &Responses::default());
    let alone = conversion(force(EtcdData { last_request: 6, ..etcd(1, 5) }));
    assert_eq!((alone.cluster, alone.members.ids()), (CLUSTER, [MemberId(1)].into()));
    let snapshot = conversion(force(EtcdData { ids: None, ..etcd(1, 5) }));
    assert_eq!((snapshot.cluster, snapshot.member), settings().ids);
    let killed = EtcdData { last_request: 7, last_committed_request: 6, ..etcd(1, 5) };
    assert_eq!(force(killed), Outcome::Refuse(Refusal::LaterRequests { last: 6, index: 5 }));
}

#[test]
fn forced_adoption_of_a_sole_member_may_lack_the_requests_in_its_wal() {
    let may_lack_writes = |last_request| {
        let members = Members::new([MemberId(1)]);
        let data = EtcdData { members, last_request, ..etcd(1, 5) };
        data.stored_members().unwrap().may_lack_writes()
    };
    assert!(!may_lack_writes(0));
    assert!(may_lack_writes(6));
}

#[test]
fn etcd_data_survives_its_encoding() {
    let full = EtcdData { staged: Some(3), last_request: 7, has_v2_keys: true, ..etcd(1, 5) };
    let full = EtcdData { has_corrupt_alarm: true, is_contradicted: true, ..full };
    for data in [full, EtcdData { ids: None, members: None, ..etcd(1, 5) }] {
        let mut writer = Writer::new();
        data.encode(&mut writer);
        assert_eq!(EtcdData::decode(&mut Reader::new(writer.finish())), Ok(data));
    }
}

/// The settings of member 3 with `--initial-cluster-state=existing`.
fn existing() -> Settings {
    Settings { rejoin_if_added: true, ids: (CLUSTER, MemberId(3)), ..settings() }
}

/// A peer that lists only this member, at the server's address.
fn listing(id: u64, name: &str, is_learner: bool) -> RunningPeer {
    let name = name.to_owned();
    let peer_addresses = existing().addresses;
    let info = MemberInfo { name, peer_addresses, ..MemberInfo::default() };
    let members = vec![ListedMember { id: MemberId(id), info, is_learner }];
    RunningPeer { members, ..peer(2, 70) }
}

#[test]
fn server_with_data_rejoins_only_as_a_later_learner_that_has_never_started() {
    let added = || listing(4, "", true);
    let mut moved = added();
    moved.members.push(ListedMember { id: MemberId(3), ..ListedMember::default() });
    for (peers, is_found) in [
        (vec![added()], true),
        (vec![added(), listing(3, "a", false)], true),
        (vec![moved], false),
        (vec![listing(2, "", true)], false),
        (vec![listing(3, "", true)], false),
        (vec![listing(4, "", false)], false),
        (vec![listing(4, "a", true), added()], false),
        (vec![listing(5, "a", false), added()], false),
        (vec![RunningPeer { cluster: ClusterId(8), ..added() }], false),
    ] {
        let responses = running(peers);
        match decide(existing(), DiskState::Stored, &responses) {
            Outcome::Rejoin(it) => assert!(is_found && it.member == MemberId(4), "{responses:?}"),
            other => assert!(!is_found && other == Outcome::Start, "{other:?}, {responses:?}"),
        }
        let without = Settings { rejoin_if_added: false, ..existing() };
        assert_eq!(decide(without, DiskState::Stored, &responses), Outcome::Start);
    }
}

#[test]
fn server_with_data_starts_after_four_queries_without_a_response() {
    let mut startup = Startup::new(existing(), DiskState::Stored);
    for _ in 0..2 {
        let outcomes = [(); 4].map(|()| startup.decide(&Responses::default()));
        assert!(outcomes[..3].iter().all(|it| *it == Outcome::QueryAgain), "{outcomes:?}");
        assert_eq!(outcomes[3], Outcome::Start);
        startup.on_disk(DiskState::Stored);
    }
}

#[test]
fn readded_server_keeps_foreign_or_unproven_data_in_place() {
    let outcome = decide(existing(), DiskState::Stored, &running([listing(4, "", true)]));
    let Outcome::Rejoin(readded) = outcome else { panic!("{outcome:?}") };
    for (founding, has_data, is_proven) in
        [(70, true, true), (71, true, false), (0, true, false), (0, false, true)]
    {
        let data = Provenance { founding, has_data, ..Provenance::default() };
        assert_eq!(readded.prove(&data).is_some(), is_proven, "{data:?}");
    }
}
