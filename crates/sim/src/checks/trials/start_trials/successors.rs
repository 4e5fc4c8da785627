//! Trials of a server that returns to a recovered or restored cluster, while old members still run.

use kvraft_backup::{Vacancy, members_with_vacancies};
use kvraft_base::{ClusterId, MemberId, Members, Prng};
use kvraft_replica::{
    PeerIdentity,
    startup::{
        Applicant, DiskState, ExpectedCluster, Joining, ListedMember, Outcome, Provenance,
        Responses, RunningPeer, SALT_MASK, Settings, Startup, Status, successor_id,
    },
};
use kvraft_store::{Directories, Identity};

use super::{
    founders::{decide, judge},
    scene::{OTHER_CLUSTER, Scene, address_of, info_of, settings_of, with_infos},
};
use crate::{
    wording::plain,
    world::{CLUSTER, first_directory},
};

/// The first server of the cluster that succeeds the run's.
struct Successor {
    peer: RunningPeer,
    /// The member that awaits the starting server, unless the old cluster had removed that server.
    vacancy: Option<MemberId>,
}

impl Successor {
    /// Recovers the cluster on `survivor` up to three times, before any other server returns.
    fn draw(scene: &Scene<'_>, survivor: &RunningPeer, prng: &mut Prng) -> Result<Self, String> {
        let member = survivor.identity.member;
        let old = with_infos(&scene.world.ledger.members_of(member).1);
        let mut members = old.clone();
        let mut cluster = CLUSTER;
        for _ in 0..prng.between(1, 3) {
            let vacancies = Vacancy::for_others(&members, member);
            let info = Some(info_of(member));
            members = members_with_vacancies(member, info, members.id_max(), &vacancies)
                .map_err(|error| error.to_string())?;
            cluster = successor_id(cluster, prng.next_u64());
        }
        let is_new = |id: &MemberId| *id == member || *id > old.id_max();
        if cluster == CLUSTER || members.voters() != [member] || !members.ids().iter().all(is_new) {
            return Err(format!("a recovery turns {} into {}", plain(&old), plain(&members)));
        }
        let vacancy = find_member(&members, &address_of(scene.own));
        let directory = first_directory(member);
        let stored = Identity { cluster, member, members: members.clone(), directory };
        let lineage = (survivor.identity.founding, &Directories::new());
        let identity = PeerIdentity::new(&stored, &members, false, lineage);
        let address = address_of(member);
        let peer = RunningPeer { address, cluster, identity, members: ListedMember::all(&members) };
        Ok(Self { peer, vacancy })
    }
}

fn find_member(members: &Members, address: &str) -> Option<MemberId> {
    let is_at = |id: &MemberId| members.info(*id).is_some_and(|it| it.peer_addresses == [address]);
    members.ids().into_iter().find(is_at)
}

pub(super) fn try_returning(scene: &Scene<'_>, prng: &mut Prng) -> Result<(), String> {
    let Some((survivor, old_members)) = scene.peers.split_first() else { return Ok(()) };
    let successor = Successor::draw(scene, survivor, prng)?;
    let token = ClusterId(CLUSTER.0 ^ (prng.next_u64() & SALT_MASK));
    let expected = ExpectedCluster::OfToken(token);
    let founder_count = prng.one_of(&[0, 3]);
    let settings =
        Settings { auto_rejoin: true, expected, ..settings_of(scene.own, founder_count) };
    try_calls(&settings, token, &successor, old_members, prng)?;
    try_empty(&settings, &successor, old_members)?;
    try_old_data(scene, &settings, &successor, prng)
}

/// A waiting server follows the successor's call, but not that of an old member, or of a cluster
/// with another token.
fn try_calls(
    settings: &Settings,
    token: ClusterId,
    successor: &Successor,
    old_members: &[RunningPeer],
    prng: &mut Prng,
) -> Result<(), String> {
    let address = "foreign:2380".to_owned();
    let foreign = RunningPeer { address, cluster: OTHER_CLUSTER, ..successor.peer.clone() };
    let callers = [old_members, &[foreign, successor.peer.clone()]].concat();
    let [has_token, auto_rejoin] = [4, 4].map(|it| !prng.chance(1, it));
    let applicant = Applicant { token: has_token.then_some(token), cluster: None };
    let settings = Settings { auto_rejoin, ..settings.clone() };
    let found = applicant.find_inviters(&settings, &Responses { callers, ..Responses::default() });
    let is_invited = has_token && auto_rejoin && successor.vacancy.is_some();
    if found == Vec::from_iter(is_invited.then(|| successor.peer.address.clone())) {
        return Ok(());
    }
    Err(format!("a waiting server follows the calls of {}", plain(&found)))
}

/// An empty server takes its vacancy, and founds no cluster. A removed one stays removed.
fn try_empty(
    settings: &Settings,
    successor: &Successor,
    old_members: &[RunningPeer],
) -> Result<(), String> {
    let running = [std::slice::from_ref(&successor.peer), old_members].concat();
    let mut startup = Startup::new(settings.clone(), DiskState::Empty);
    let outcome = decide(&mut startup, &Responses { running, ..Responses::default() });
    let taken = match &outcome {
        Outcome::Join(Joining::AsLearner(id)) => Some(*id),
        Outcome::Replace(targets) => targets.iter().find(|it| it.peer == 0).map(|it| it.member),
        Outcome::Join(Joining::Add) | Outcome::Wait(_) => None,
        _ => return judge(false, &startup, &outcome),
    };
    judge(taken == successor.vacancy, &startup, &outcome)
}

/// A server that still has its old data neither joins the successor nor gives up that data.
fn try_old_data(
    scene: &Scene<'_>,
    settings: &Settings,
    successor: &Successor,
    prng: &mut Prng,
) -> Result<(), String> {
    let provenance = Provenance { cluster: Some(CLUSTER), ..scene.draw_data(true, prng) };
    let disk = if prng.chance(1, 2) {
        DiskState::Damaged(provenance)
    } else {
        DiskState::InUse(Status {
            member: scene.own,
            provenance,
            is_voter: true,
            has_leader: false,
        })
    };
    let responses = Responses { running: vec![successor.peer.clone()], ..Responses::default() };
    let mut startup = Startup::new(settings.clone(), disk);
    let outcome = decide(&mut startup, &responses);
    let is_right = matches!(outcome, Outcome::Start | Outcome::Wait(_) | Outcome::Refuse(_));
    judge(is_right, &startup, &outcome)
}
