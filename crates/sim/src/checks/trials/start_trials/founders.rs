//! Trials of an initial member that starts empty, damaged, or with `force-new-cluster`.

use std::collections::BTreeSet;

use kvraft_base::{ClusterId, MemberId, Members, MembersDraft, Prng};
use kvraft_replica::{
    PeerIdentity,
    startup::{
        DerivedIds, DiskState, EtcdData, ExpectedCluster, Founding, Missing, Outcome, Provenance,
        Query, Refusal, Responses, RunningPeer, SALT_MASK, Settings, Startup, StoredMembers,
        Target,
    },
};
use kvraft_store::{Directories, Identity};

use super::scene::{OTHER_CLUSTER, Scene, info_of, settings_of, with_infos};
use crate::{
    wording::plain,
    world::{CLUSTER, first_directory, initial_members},
};

/// Decides with the responses that the state machine asks for.
pub(super) fn decide(startup: &mut Startup, responses: &Responses) -> Outcome {
    match startup.query() {
        Query::Skip => startup.decide(&Responses::default()),
        Query::Brief | Query::Full => startup.decide(responses),
    }
}

/// Fails a trial unless `is_right`.
pub(super) fn judge(is_right: bool, startup: &Startup, outcome: &Outcome) -> Result<(), String> {
    is_right
        .then_some(())
        .ok_or_else(|| format!("a server decides on {}: {}", plain(&outcome), plain(&startup)))
}

/// The ids that `own` derives from a list of `founders`, with `salt`.
fn derive(cluster: ClusterId, founders: &Members, own: MemberId, salt: u64) -> DerivedIds {
    let salted = |id: MemberId| MemberId(id.0 ^ salt);
    let draft = MembersDraft {
        voters: founders.ids().into_iter().map(salted).collect(),
        infos: founders.draft().infos.into_iter().map(|(id, info)| (salted(id), info)).collect(),
        id_max: salted(founders.id_max()),
        ..MembersDraft::default()
    };
    DerivedIds {
        cluster: ClusterId(cluster.0 ^ salt),
        unsalted_cluster: cluster,
        member: salted(own),
        salted: draft.voters.clone(),
        addresses: draft.infos.iter().map(|(id, it)| (*id, it.peer_addresses.clone())).collect(),
        members: draft.finish().expect("a salt keeps the order of small ids"),
        etcd_member: None,
    }
}

fn empty_founder(settings: Settings, derived: DerivedIds) -> Startup {
    let settings =
        Settings { ids: (derived.cluster, derived.member), derived: Some(derived), ..settings };
    let disk = DiskState::without_identity(&settings, Provenance::default());
    Startup::new(settings, disk)
}

/// Whether a peer shows that the cluster has been founded.
fn has_run(peer: &RunningPeer) -> bool {
    !peer.identity.is_empty || !peer.identity.is_founder
}

/// An empty server takes the ids of its own cluster and of no other, and never founds a cluster
/// beside etcd's data.
pub(super) fn try_empty(scene: &Scene<'_>, prng: &mut Prng) -> Result<(), String> {
    let own = scene.own;
    let mut responses = scene.responses();
    let mut listed = scene.founders.draft();
    let cluster = prng.one_of(&[CLUSTER, CLUSTER, OTHER_CLUSTER]);
    let salt = prng.one_of(&[0, SALT_MASK]);
    let [has_moved, is_unsalted, was_adopted, is_forced, has_etcd] =
        [4, 2, 8, 8, 4].map(|it| prng.chance(1, it));
    if has_moved {
        listed.infos.insert(own, info_of(MemberId::ZERO));
    }
    let mut derived =
        derive(cluster, &listed.finish().expect("only an address differs"), own, salt);
    derived.unsalted_cluster.0 ^= if is_unsalted { 0 } else { 1 << 40 };
    derived.etcd_member = was_adopted.then_some(own);
    let member_directory = prng.chance(1, 2);
    if has_etcd && member_directory {
        responses.etcd.push("etcd:2380".to_owned());
    } else if has_etcd {
        let data = EtcdData { members: Some(scene.founders.clone()), ..EtcdData::default() };
        responses.adopting.push(("etcd:2380".to_owned(), data));
    }
    let any_peer = |holds: &dyn Fn(&RunningPeer) -> bool| scene.peers.iter().any(holds);
    let has_other_salt = cluster == CLUSTER
        && salt != 0
        && !has_moved
        && any_peer(&|it| it.identity.is_founder && (is_unsalted || !it.identity.is_empty));
    let expected = match () {
        () if is_forced => Outcome::Refuse(Refusal::NothingToForce),
        () if has_other_salt => Outcome::Found(Founding::WithIds(CLUSTER)),
        () if was_adopted && any_peer(&|it| it.identity.members.contains(&own)) => {
            Outcome::Refuse(Refusal::Started(own))
        }
        () if has_etcd => Outcome::Wait(Missing::EtcdData),
        () if derived.cluster == CLUSTER && any_peer(&has_run) => Outcome::Found(Founding::Late),
        () => Outcome::Found(Founding::New),
    };
    let settings = Settings { force_new_cluster: is_forced, member_directory, ..scene.settings() };
    let mut startup = empty_founder(settings, derived);
    let outcome = decide(&mut startup, &responses);
    judge(outcome == expected && (is_forced || outcome.stops_server()), &startup, &outcome)?;
    // etcd's data still exists when its server stops responding.
    let outcome = decide(&mut startup, &Responses::default());
    judge(!has_etcd || !matches!(outcome, Outcome::Found(_)), &startup, &outcome)
}

/// An empty server takes no ids from a cluster that does not list it as an initial member.
/// Otherwise several such servers could found a second cluster with the same ids.
pub(super) fn try_unlisted(scene: &Scene<'_>, _: &mut Prng) -> Result<(), String> {
    let own = MemberId(1 << 20);
    let ids = scene.founders.ids().into_iter().chain([own]);
    let Some(grown) = Members::new(ids) else { return Ok(()) };
    let derived = derive(CLUSTER, &with_infos(&grown), own, SALT_MASK);
    let mut startup = empty_founder(settings_of(own, grown.voters().len()), derived);
    let outcome = decide(&mut startup, &scene.responses());
    judge(outcome == Outcome::Found(Founding::New), &startup, &outcome)
}

/// A sole initial member that has lost its disk learns of its cluster from the members that were
/// added later, when they connect. It takes their ids if its settings yield them, and otherwise
/// stops.
pub(super) fn try_sole(scene: &Scene<'_>, prng: &mut Prng) -> Result<(), String> {
    let own = MemberId(1);
    let cluster = prng.one_of(&[CLUSTER, CLUSTER, OTHER_CLUSTER]);
    let mut callers = scene.peers.clone();
    callers.retain(|it| it.identity.member != own);
    callers.iter_mut().for_each(|it| it.identity.is_founder = false);
    let witness =
        callers.iter().find(|it| !it.identity.is_empty && it.identity.members.contains(&own));
    let expected = match witness {
        Some(_) if cluster == CLUSTER => Outcome::Found(Founding::WithIds(CLUSTER)),
        Some(peer) => {
            Outcome::Refuse(Refusal::Listed { address: peer.address.clone(), member: own })
        }
        None => Outcome::Found(Founding::New),
    };
    try_second_cluster(scene)?;
    let derived = derive(cluster, &with_infos(&initial_members(1)), own, SALT_MASK);
    let mut startup = empty_founder(settings_of(own, 1), derived);
    let outcome = decide(&mut startup, &Responses { callers, ..Responses::default() });
    judge(outcome == expected, &startup, &outcome)
}

/// If no peer has connected in time, the sole initial member has founded a second cluster. It stops
/// exactly when it meets the leader of a cluster that still lists it.
fn try_second_cluster(scene: &Scene<'_>) -> Result<(), String> {
    let member = MemberId(1);
    let members = with_infos(&initial_members(1));
    let directory = !first_directory(member);
    let stored = Identity { cluster: CLUSTER, member, members: members.clone(), directory };
    let own = PeerIdentity::new(&stored, &members, false, (directory, &Directories::new()));
    for mut peer in
        scene.peers.iter().map(|it| it.identity.clone()).filter(|it| it.member != member)
    {
        peer.directories.insert(member, first_directory(member));
        let must_stop = peer.is_current_leader && peer.members.contains(&member);
        if own.is_lost_member_of(&peer) != must_stop {
            return Err(format!("a second cluster misjudges its former peer: {}", plain(&peer)));
        }
    }
    Ok(())
}

/// Damaged data is given up only with `auto-rejoin`, only in its own cluster, and without a
/// replacement only if nothing was ever committed.
pub(super) fn try_damaged(scene: &Scene<'_>, prng: &mut Prng) -> Result<(), String> {
    let [is_own, auto_rejoin, is_expected] = [2, 8, 4].map(|it| !prng.chance(1, it));
    let stated = if is_expected { CLUSTER } else { OTHER_CLUSTER };
    let of_token = ExpectedCluster::OfToken(ClusterId(stated.0 ^ SALT_MASK));
    let expected = prng.one_of(&[ExpectedCluster::Id(stated), of_token]);
    let mut settings = Settings { auto_rejoin, expected, ..scene.settings() };
    if prng.chance(1, 4) {
        settings.addresses = vec![settings.addresses[0].replace(':', ".prod:")];
    }
    let data = scene.draw_data(is_own, prng);
    let disk = if auto_rejoin {
        DiskState::without_identity(&settings, data)
    } else {
        DiskState::Damaged(data)
    };
    let mut startup = Startup::new(settings, disk);
    let outcome = decide(&mut startup, &scene.responses());
    let may_discard = is_own && auto_rejoin && is_expected;
    let is_listed =
        scene.peers.iter().any(|it| has_run(it) && it.identity.members.contains(&scene.own));
    let is_right = match &outcome {
        Outcome::Replace(targets) => targets.iter().all(|&Target { peer, member, .. }| {
            let addresses = startup.settings.addresses_to_replace(&scene.peers[peer], member);
            may_discard && member == scene.own && addresses == info_of(member).peer_addresses
        }),
        Outcome::Found(Founding::Again(_, member, _)) => {
            may_discard && *member == scene.own && scene.world.ledger.agreed().is_empty()
        }
        Outcome::Refuse(_) => !may_discard,
        Outcome::Wait(_) => auto_rejoin && !(is_own && is_listed),
        _ => false,
    };
    judge(is_right, &startup, &outcome)
}

/// `force-new-cluster` abandons the other members exactly if those that may be alive are no quorum.
pub(super) fn try_forced(scene: &Scene<'_>, prng: &mut Prng) -> Result<(), String> {
    let own = scene.own;
    let is_whole = prng.chance(3, 4);
    let members = with_infos(&scene.world.ledger.members_of(own).1);
    let mut responses = Responses::default();
    let mut alive = BTreeSet::new();
    for mut peer in scene.peers.clone() {
        let id = peer.identity.member;
        match prng.below(6) {
            0 => {
                alive.insert(id);
                responses.unidentified.push(peer.address);
                continue;
            }
            1 => peer.cluster = OTHER_CLUSTER,
            _ => {}
        }
        alive.extend((peer.cluster == CLUSTER && !peer.identity.is_empty).then_some(id));
        responses.running.push(peer);
    }
    let has_quorum = alive.iter().any(|id| members.is_voter(*id))
        && members.is_quorum(|id| alive.contains(&id) || (id == own && is_whole));
    let is_alone = is_whole && members.ids() == [own].into();
    let stored = StoredMembers { cluster: Some(CLUSTER), members, member: Some(own), is_whole };
    let settings = Settings { force_new_cluster: true, ..scene.settings() };
    let mut startup = Startup::new(settings, DiskState::Forceable(stored));
    let outcome = decide(&mut startup, &responses);
    let is_right = match outcome {
        Outcome::Refuse(Refusal::Quorum(_)) => has_quorum,
        Outcome::Found(Founding::Forced) => !has_quorum && !is_alone,
        Outcome::Start => is_alone,
        _ => false,
    };
    judge(is_right, &startup, &outcome)
}
