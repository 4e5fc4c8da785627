//! Trials of a server whose member a start script removes and adds again, twice. Each peer has
//! applied a random part of those changes.

use kvraft_base::{MemberId, Prng};
use kvraft_kv::VERSION_MEMBER_DIRECTORY;
use kvraft_replica::startup::{
    DiskState, Joining, ListedMember, Outcome, Refusal, Responses, RunningPeer, Settings, Startup,
};

use super::{
    founders::{decide, judge},
    scene::{OTHER_CLUSTER, Scene, WILDCARD, info_of, settings_of},
};
use crate::wording::plain;

/// The stages of a member at the server's address, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Added,
    /// A learner that has published its name.
    Started,
    /// A voter that has lost its data before it could publish its name.
    Unnamed,
    Voter,
    Removed,
}

/// Makes a peer list a random member at the server's address, and returns that member.
fn draw_listing(own: MemberId, peer: &mut RunningPeer, prng: &mut Prng) -> (MemberId, Stage) {
    use Stage as S;
    let id = prng.one_of(&[own, MemberId(1 << 20), MemberId(2 << 20)]);
    let stage = prng.one_of(&[S::Added, S::Added, S::Started, S::Unnamed, S::Voter, S::Removed]);
    let mut info = info_of(own);
    let is_learner = stage <= S::Started;
    if matches!(stage, S::Added | S::Unnamed) {
        info.name.clear();
    }
    peer.members.retain(|it| it.id != own);
    peer.members.iter_mut().for_each(|it| it.info.peer_addresses.push(WILDCARD.to_owned()));
    peer.members.extend((stage != S::Removed).then_some(ListedMember { id, info, is_learner }));
    (id, stage)
}

/// An empty server never takes the id of a member that may have voted, and chooses a layout that
/// all members can read.
pub(super) fn try_joining(scene: &Scene<'_>, prng: &mut Prng) -> Result<(), String> {
    let mut responses = scene.responses();
    let [auto_rejoin, member_directory] = [2, 2].map(|it| prng.chance(1, it));
    let listing = responses.running.first_mut().map(|peer| draw_listing(scene.own, peer, prng));
    let mut settings = Settings { auto_rejoin, member_directory, ..settings_of(scene.own, 0) };
    let other = responses.running.first().and_then(|peer| peer.members.first());
    let mut is_name_taken = false;
    if let Some(other) = other
        && prng.chance(1, 3)
    {
        settings.name.clone_from(&other.info.name);
        is_name_taken = true;
    }
    let mut startup = Startup::new(settings, DiskState::Empty);
    let outcome = decide(&mut startup, &responses);
    let has_started =
        |id| [Stage::Started, Stage::Voter].iter().any(|it| listing == Some((id, *it)));
    let is_unlisted = matches!(listing, Some((_, Stage::Removed)));
    let is_right = match &outcome {
        Outcome::Join(Joining::AsLearner(id)) => listing == Some((*id, Stage::Added)),
        Outcome::Join(Joining::InsteadOf(id)) => listing == Some((*id, Stage::Unnamed)),
        Outcome::Join(Joining::Add) => is_unlisted && !is_name_taken,
        Outcome::Refuse(Refusal::NameTaken { .. }) => is_unlisted && is_name_taken,
        Outcome::Refuse(Refusal::Started(id)) => !auto_rejoin && has_started(*id),
        Outcome::Replace(targets) => auto_rejoin && targets.iter().all(|it| has_started(it.member)),
        Outcome::Wait(_) => listing.is_none(),
        _ => false,
    };
    judge(is_right, &startup, &outcome)?;
    startup.on_disk(DiskState::Assigned);
    let outcome = decide(&mut startup, &responses);
    judge(outcome == Outcome::Start, &startup, &outcome)?;
    let mut founded = scene.peers.iter().filter(|it| it.identity.founding != 0);
    let is_supported =
        listing.is_some() && founded.all(|it| it.identity.version >= VERSION_MEMBER_DIRECTORY);
    match startup.creates_member_directory(&responses) == (member_directory && is_supported) {
        true => Ok(()),
        false => Err(format!("a joining server chooses the wrong layout: {}", plain(&startup))),
    }
}

/// A server with data takes a new member only if no response shows that this member has started or
/// was superseded, and only if the data belongs to the cluster.
pub(super) fn try_readded(scene: &Scene<'_>, prng: &mut Prng) -> Result<(), String> {
    let mut reachable = scene.responses();
    let mut listings = Vec::new();
    for peer in &mut reachable.running {
        match draw_listing(scene.own, peer, prng) {
            _ if prng.chance(1, 8) => peer.cluster = OTHER_CLUSTER,
            (_, Stage::Removed) => {}
            listing => listings.push(listing),
        }
    }
    let settings = Settings { rejoin_if_added: true, ..scene.settings() };
    let mut startup = Startup::new(settings, DiskState::Stored);
    for _ in 0..prng.below(3) {
        let outcome = decide(&mut startup, &Responses::default());
        judge(outcome == Outcome::QueryAgain, &startup, &outcome)?;
    }
    let mut outcome = Outcome::QueryAgain;
    while outcome == Outcome::QueryAgain {
        outcome = decide(&mut startup, &reachable);
    }
    let is_own = prng.chance(2, 3);
    let data = scene.draw_data(is_own, prng);
    let found = match outcome {
        Outcome::Rejoin(readded) => readded.prove(&data).map(|_| readded.member),
        Outcome::Start => None,
        outcome => return judge(false, &startup, &outcome),
    };
    let newest =
        listings.iter().max().filter(|(id, stage)| *id != scene.own && *stage == Stage::Added);
    let expected = if is_own { newest.map(|(id, _)| *id) } else { None };
    if found == expected {
        return Ok(());
    }
    Err(format!(
        "a server with {} joins as {}, and its peers list {}",
        plain(&data),
        plain(&found),
        plain(&listings)
    ))
}
