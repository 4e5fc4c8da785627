use kvraft_base::{MemberId, Reader, Writer};

use super::{Contact, Mismatch, PeerIdentity, Verdict};

/// A founder with an empty log. Member `n` has the address given by the `n`th letter of `list`.
fn founder(member: u64, directory: u64, list: &str) -> PeerIdentity {
    let member = MemberId(member);
    let mut identity = PeerIdentity {
        member,
        is_founder: true,
        is_empty: true,
        directories: [(member, directory)].into(),
        ..PeerIdentity::default()
    };
    for (id, address) in (1..).map(MemberId).zip(list.chars()) {
        identity.members.insert(id);
        identity.add_addresses(id, [address.to_string()]);
    }
    identity
}

fn with_state(identity: PeerIdentity, founding: u64) -> PeerIdentity {
    PeerIdentity { founding, is_empty: false, ..identity }
}

fn joiner(member: u64, directory: u64, list: &str) -> PeerIdentity {
    PeerIdentity { is_founder: false, ..with_state(founder(member, directory, list), 7) }
}

fn other_address(member: u64) -> Verdict {
    Verdict::Reject(Mismatch::Address(MemberId(member)))
}

#[test]
fn different_founding_ids_override_all_other_evidence() {
    let own = with_state(founder(1, 10, "abc"), 7);
    let mut peer = founder(2, 20, "abc");
    peer.directories.insert(own.member, 10);
    let verdict = own.check(&with_state(peer, 8), Contact::Dialed);
    assert_eq!(verdict, Verdict::Reject(Mismatch::Founding));
}

#[test]
fn a_common_directory_identifies_servers_that_have_moved() {
    let mut own = founder(1, 10, "abc");
    let mut peer = joiner(4, 40, "wxyz");
    assert_eq!(own.check(&peer, Contact::Inbound), other_address(1));
    own.directories.insert(MemberId(2), 20);
    peer.directories.insert(MemberId(2), 20);
    assert_eq!(own.check(&peer, Contact::Inbound), Verdict::Accept);
}

#[test]
fn clusters_restored_from_one_backup_differ_by_their_addresses() {
    let own = with_state(founder(1, 10, "abc"), 7);
    let peer = with_state(founder(3, 30, "axc"), 7);
    assert_eq!(own.check(&peer, Contact::Dialed), other_address(2));
}

#[test]
fn a_replaced_disk_is_accepted_unless_it_knows_another_peer() {
    let mut own = with_state(founder(1, 10, "abc"), 7);
    let mut replaced = founder(2, 21, "abc");
    own.directories.insert(replaced.member, 20);
    assert_eq!(own.confirm(&replaced, &replaced), Verdict::Accept);
    replaced.directories.insert(own.member, 11);
    assert_eq!(own.confirm(&replaced, &replaced), Verdict::Reject(Mismatch::Directories));
}

#[test]
fn an_unknown_directory_must_answer_at_the_members_address() {
    let own = founder(3, 30, "abc");
    let caller = with_state(founder(1, 10, "abc"), 7);
    assert_eq!(own.check(&caller, Contact::Inbound), Verdict::Unverified);
    assert_eq!(own.confirm(&caller, &founder(1, 11, "abc")), Verdict::Unverified);
    assert_eq!(own.confirm(&caller, &caller), Verdict::Accept);
}

#[test]
fn an_added_member_accepts_a_moved_member_whose_list_agrees() {
    let own = PeerIdentity { founding: 0, is_empty: true, ..joiner(3, 30, "abc") };
    let leader = |list: &str| with_state(founder(1, 10, list), 7);
    let moved = |list: &str| {
        let mut moved = leader(list);
        moved.add_addresses(MemberId(1), ["new".to_owned()]);
        moved
    };
    assert_eq!(own.check(&moved("abc"), Contact::Inbound), Verdict::Accept);
    for caller in [leader("abc"), moved("xbc"), moved("axc"), moved("abx"), moved("ab")] {
        assert_eq!(own.check(&caller, Contact::Inbound), Verdict::Unverified, "{caller:?}");
    }
}

#[test]
fn founders_may_advertise_another_address_than_the_listed_one() {
    let own = founder(1, 10, "Ab");
    let peer = founder(2, 20, "aB");
    assert_eq!(own.confirm(&peer, &peer), Verdict::Accept);
}

#[test]
fn lists_of_different_ages_may_disagree_about_a_minority() {
    let own = founder(3, 30, "abc");
    assert_eq!(own.check(&joiner(1, 10, "axc"), Contact::Dialed), Verdict::Accept);
    assert_eq!(own.check(&joiner(1, 10, "axy"), Contact::Dialed), other_address(2));
}

#[test]
fn unknown_callers_are_accepted_only_where_they_are_needed() {
    let empty = founder(1, 10, "abc");
    let leader = joiner(4, 40, "abcd");
    let behind = with_state(empty.clone(), 7);
    assert_eq!(behind.check(&leader, Contact::Inbound), Verdict::Accept);
    assert_eq!(empty.check(&leader, Contact::Inbound), Verdict::Unverified);
    let new = PeerIdentity { founding: 0, is_empty: true, ..leader };
    assert_eq!(behind.check(&new, Contact::Inbound), Verdict::Unverified);
}

#[test]
fn a_lone_founder_accepts_only_members_that_were_added_to_its_cluster() {
    let own = founder(1, 10, "a");
    let added = joiner(2, 20, "ab");
    assert!(own.is_listed_by(&added, Contact::Inbound));
    assert!(!own.is_listed_by(&joiner(2, 20, "xb"), Contact::Inbound));
    let mut of_three_founders = added;
    of_three_founders.members.insert(MemberId(1 << 40));
    for caller in [founder(2, 20, "ab"), of_three_founders] {
        assert_eq!(own.check(&caller, Contact::Inbound), Verdict::Reject(Mismatch::Founders));
    }
}

#[test]
fn a_lone_founder_with_a_large_id_recognizes_many_added_members() {
    let member = MemberId(1 << 63);
    let own = PeerIdentity { member, members: [member].into(), ..founder(1, 10, "a") };
    let verdict = |distance: u64| {
        let added = member.0 + distance;
        let members = [member, MemberId(added)].into();
        own.check(&PeerIdentity { members, ..joiner(added, 20, "a") }, Contact::Inbound)
    };
    assert_eq!(verdict(1000 * member.step()), Verdict::Accept);
    assert_eq!(verdict(1 << 40), Verdict::Reject(Mismatch::Founders));
}

#[test]
fn ids_are_taken_only_from_a_cluster_without_conflicting_addresses() {
    let own = founder(3, 30, "abc");
    for (list, is_listed) in [("abc", true), ("Abcd", true), ("axc", false), ("abx", false)] {
        for peer in [joiner(1, 10, list), with_state(founder(1, 10, list), 7)] {
            assert_eq!(own.is_listed_by(&peer, Contact::Dialed), is_listed, "{peer:?}");
        }
    }
}

#[test]
fn ids_are_not_taken_from_a_cluster_that_has_never_listed_this_server() {
    let own = founder(3, 30, "abc");
    for list in ["a", "ab"] {
        for peer in [joiner(1, 10, list), with_state(founder(1, 10, list), 7)] {
            assert!(!own.is_listed_by(&peer, Contact::Dialed), "{peer:?}");
        }
    }
}

#[test]
fn only_the_leader_of_its_former_cluster_stops_a_cluster_of_one() {
    let own = with_state(founder(1, 10, "a"), 8);
    let knowing = |directory, list| {
        let mut leader = PeerIdentity { is_current_leader: true, ..joiner(2, 20, list) };
        leader.directories.insert(own.member, directory);
        leader
    };
    let leader = knowing(11, "abc");
    assert!(own.is_lost_member_of(&leader));
    assert_eq!(leader.check(&own, Contact::Dialed), Verdict::Unverified);
    for (one, other) in [(&own, &leader), (&leader, &own)] {
        assert_eq!(one.check(other, Contact::Inbound), Verdict::Reject(Mismatch::Founding));
    }
    let follower = PeerIdentity { is_current_leader: false, ..leader.clone() };
    for caller in [follower, knowing(10, "abc"), knowing(11, "xbc")] {
        assert!(!own.is_lost_member_of(&caller), "{caller:?}");
    }
    assert!(!with_state(founder(1, 10, "ad"), 8).is_lost_member_of(&leader));
}

#[test]
fn an_identity_survives_its_encoding() {
    let identity = PeerIdentity {
        is_current_leader: true,
        incarnation: 9,
        is_standalone: true,
        version: 10,
        ..joiner(4, 40, "abcd")
    };
    let mut writer = Writer::new();
    identity.encode(&mut writer);
    assert_eq!(PeerIdentity::decode(&mut Reader::new(writer.finish())), Ok(identity));
}
