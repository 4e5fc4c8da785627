//! Decides how the members of a stopped etcd cluster take over its data.
//!
//! 1. Each voter reports its [`EtcdData`], and waits for the reports of all others.
//! 2. Each converts the database with the highest consistent index, and reports that copy.
//! 3. Once all voters have a copy, each replaces etcd's files with its copy, and starts.
//! 4. A learner then starts empty, and receives a snapshot.
//!
//! A `CORRUPT` alarm prevents an adoption, because it may name no member or the wrong one. So does
//! a damaged WAL, because a zeroed sector may hide acknowledged writes. After a power loss, etcd
//! may therefore have to repair its WAL first.
//!
//! Invariants:
//! - all voters start with equal tables, because they choose the source from the same reports. The
//!   founding id covers that choice, so servers that chose differently reject each other;
//! - etcd's files stay in place on all members until every voter has a durable copy. Until then,
//!   the operator can return to etcd, and the source can serve its database;
//! - no acknowledged request is lost. It is in a majority of the WALs, so it is in the chosen
//!   database or the adoption is refused;
//! - every voter compares the chosen database with its own, so a corrupt one does not spread;
//! - the term and the index never go back, because clients take that for a stale server;
//! - no voter adopts while a learner runs etcd or reports newer data, because the member list may
//!   lack its promotion;
//! - a member that has voted never adopts again while its peers run, since it has no copy then.

use std::{cmp::Reverse, collections::BTreeSet, fmt};

use kvraft_base::{
    ClusterId, Index, MemberId, MemberInfo, Members, MembersDraft, Position, Term, Writer,
    checksum_seeded, majority,
};
use kvraft_kv::{StateHeader, Versions};

use super::{
    EtcdData, EtcdState, ListedMember, Missing, Outcome, Refusal, Responses, RunningPeer, Settings,
    StoredMembers, forced,
};

/// A step of the adoption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Adoption {
    /// Write a converted copy beside etcd's files, and decide again.
    Convert(Box<Conversion>),
    /// Replace etcd's files with the copy, and start on it.
    Commit,
    /// Replace etcd's files with an empty directory, and start as a learner among these members.
    AsLearner(ClusterId, MemberId, Members),
}

/// The contents of a converted copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conversion {
    /// The cluster id.
    pub cluster: ClusterId,
    /// This server's id.
    pub member: MemberId,
    /// The initial members.
    pub members: Members,
    /// The state to convert.
    pub state: EtcdState,
    /// The position after which the log continues.
    pub position: Position,
    /// The address of the peer to fetch the database from, or `None` if the local one is equal.
    pub source: Option<String>,
}

/// A member that an adoption waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbsentMember {
    /// The member.
    pub member: ListedMember,
    /// The state of its server.
    pub(crate) absence: Absence,
}

/// The reason why an adoption waits for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    /// Nothing responds at its address.
    Silent,
    /// It runs etcd.
    RunsEtcd,
    /// The handshake fails.
    Unidentified,
    /// It runs on a data directory that is not part of this adoption.
    OtherData,
    /// It has reported etcd's data, but has not finished converting or adopting it.
    Converting,
}

impl fmt::Display for AbsentMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.absence {
            Absence::Silent => {
                "does not respond, or has no data: start kvraft there, on etcd's data, or follow \
                 the error in its log. If that member has moved or is lost, start etcd again, and \
                 update or remove it; if the quorum is lost too, stop all servers, and add \
                 --force-new-cluster on the one that has logged the highest index"
            }
            Absence::RunsEtcd => "still runs etcd: stop it, and start kvraft there",
            Absence::Unidentified => {
                "fails the handshake: check that server and the peer certificates"
            }
            Absence::OtherData => {
                "runs on other data: to restore a snapshot, restore it on every member. To join \
                 that cluster instead, remove this member from it, delete the folder 'member', and \
                 add the member again"
            }
            Absence::Converting => "is converting etcd's data, or runs another release of kvraft",
        };
        let addresses = self.member.info.peer_addresses.join(",");
        write!(f, "member {} at {addresses} {state}", self.member.label())
    }
}

impl Conversion {
    /// The seed of the founding id. It is equal on all voters that convert to equal tables.
    #[must_use]
    pub fn seed(&self) -> u64 {
        let mut writer = Writer::new();
        writer.u64(self.cluster.0).u64(self.state.index).u64(self.state.checksum);
        writer.u64(self.position.term.0).u64(self.position.index.0);
        // Builds with different cluster versions convert one database to different tables.
        writer.u32(Versions::OF_BUILD.newest).bytes(&self.members.encode());
        let half = |seed| u64::from(checksum_seeded(seed, writer.as_slice()));
        half(1) << 32 | half(2)
    }

    fn next_step(self, own: &EtcdData) -> Outcome {
        Outcome::Adopt(if own.staged == Some(self.seed()) {
            Adoption::Commit
        } else {
            Adoption::Convert(Box::new(self))
        })
    }
}

/// A voter that has reported its data.
struct Voter<'a> {
    member: ListedMember,
    /// `None` for this server.
    address: Option<&'a str>,
    data: &'a EtcdData,
}

pub(super) fn decide(settings: &Settings, own: &EtcdData, responses: &Responses) -> Outcome {
    let decided = match own {
        _ if !settings.member_directory => Err(Refusal::EtcdData),
        EtcdData { has_v2_keys: true, .. } => Err(Refusal::V2Keys),
        _ if settings.force_new_cluster => decide_forced(settings, own, responses),
        EtcdData { ids: None, .. } => Err(Refusal::NoWal),
        EtcdData { ids: Some(ids), members: Some(members), .. } if members.is_voter(ids.1) => {
            decide_voter(own, *ids, members, responses)
        }
        EtcdData { ids: Some(ids), members: Some(members), .. } if members.contains(ids.1) => {
            Ok(decide_learner(*ids, members, responses))
        }
        EtcdData { ids: Some((_, member)), .. } => Err(Refusal::NotListed(*member)),
    };
    decided.unwrap_or_else(Outcome::Refuse)
}

fn decide_voter(
    own: &EtcdData,
    (cluster, member): (ClusterId, MemberId),
    members: &Members,
    responses: &Responses,
) -> Result<Outcome, Refusal> {
    // A peer that runs on an equal copy has seen the copies of all voters.
    let has_started = |peer: &RunningPeer| {
        (peer.cluster, Some(peer.identity.founding))
            == (cluster, own.staged.map(StateHeader::founding_id))
    };
    if responses.running.iter().any(has_started) {
        return Ok(Outcome::Adopt(Adoption::Commit));
    }
    let mut voters = Vec::new();
    let mut absent = Vec::new();
    for listed in ListedMember::all(members).into_iter().filter(|it| !it.is_learner) {
        match responses.adopting.iter().find(|(address, _)| listed.is_at(address)) {
            _ if listed.id == member => {
                voters.push(Voter { member: listed, address: None, data: own });
            }
            Some((address, data)) if agrees(data, (cluster, listed.id), members) => {
                voters.push(Voter { member: listed, address: Some(address), data });
            }
            Some((address, _)) => return Err(Refusal::MemberLists(address.clone())),
            None => absent.push(absent_member(listed, responses)),
        }
    }
    if let Some(contradicted) = voters.iter().find(|voter| voter.data.is_contradicted) {
        let refusal = Refusal::Contradiction(contradicted.member.label());
        // A voter that converts does not query its peers, and would miss the cause of this exit.
        voters.retain(|it| {
            own.is_contradicted && !it.data.is_contradicted && it.data.staged.is_none()
        });
        return if voters.is_empty() { Err(refusal) } else { Ok(await_conversion(voters)) };
    }
    let learners = ListedMember::all(members).into_iter().filter(|it| it.is_learner);
    let learners = learners.map(|learner| absent_member(learner, responses));
    absent.extend(
        learners.filter(|it| matches!(it.absence, Absence::RunsEtcd | Absence::Unidentified)),
    );
    let source = voters.iter().max_by_key(|it| (it.data.state.index, Reverse(it.member.id)));
    let source = match source {
        Some(source) if absent.is_empty() => source,
        _ => return Ok(Outcome::Wait(Missing::Members(absent))),
    };
    let state = source.data.state;
    check_voters(&voters, state.index)?;
    check_learners(cluster, members, state, responses)?;
    let has_same_state = own.state.checksum == state.checksum;
    let conversion = Conversion {
        cluster,
        member,
        // The other lists may have older names and client addresses.
        members: source.data.members.clone().unwrap_or_else(|| members.clone()),
        state,
        position: first_position(voters.iter().map(|voter| voter.data)),
        source: if has_same_state { None } else { source.address.map(str::to_owned) },
    };
    let seed = Some(conversion.seed());
    voters.retain(|voter| voter.data.staged != seed);
    if own.staged != seed || voters.is_empty() {
        return Ok(conversion.next_step(own));
    }
    Ok(await_conversion(voters))
}

fn await_conversion(voters: Vec<Voter<'_>>) -> Outcome {
    let converting =
        |it: Voter<'_>| AbsentMember { member: it.member, absence: Absence::Converting };
    Outcome::Wait(Missing::Members(voters.into_iter().map(converting).collect()))
}

/// The highest term and the highest index of all `members`. Both are at least 1, because 0
/// denotes an empty log.
fn first_position<'a>(members: impl IntoIterator<Item = &'a EtcdData>) -> Position {
    members.into_iter().fold(Position::new(Term(1), Index(1)), |max, EtcdData { reached, .. }| {
        Position::new(max.term.max(reached.term), max.index.max(reached.index))
    })
}

/// Whether a peer has the expected ids, and the same members, roles and peer addresses.
fn agrees(peer: &EtcdData, ids: (ClusterId, MemberId), members: &Members) -> bool {
    let places = |members| -> BTreeSet<_> {
        let place = |it: ListedMember| {
            (it.id, it.is_learner, it.info.peer_addresses.into_iter().collect::<BTreeSet<_>>())
        };
        ListedMember::all(members).into_iter().map(place).collect()
    };
    peer.ids == Some(ids) && peer.members.as_ref().is_some_and(|it| places(it) == places(members))
}

/// Checks that the database with the highest `index` is complete and trustworthy.
fn check_voters(voters: &[Voter<'_>], index: u64) -> Result<(), Refusal> {
    if voters.iter().any(|voter| voter.data.has_v2_keys) {
        return Err(Refusal::V2Keys);
    }
    // A member that was not restored may have the highest index, which would undo the restore.
    let restored_count = voters.iter().filter(|voter| voter.data.is_restored).count();
    if let Some(other) = voters.iter().find(|voter| !voter.data.is_restored)
        && restored_count >= majority(voters.len())
    {
        return Err(Refusal::NotRestored(other.member.label()));
    }
    // The alarm may name no member or the wrong one, so no database can be trusted.
    if voters.iter().any(|voter| voter.data.has_corrupt_alarm) {
        return Err(Refusal::CorruptAlarm);
    }
    // A request may be committed unless a quorum lacks it. For an even number of voters, this also
    // covers the quorums before the last membership change.
    let lacking_count = voters.iter().filter(|it| it.data.last_request <= index).count();
    let is_committed = voters.iter().any(|it| it.data.last_committed_request > index);
    if is_committed || lacking_count < majority(voters.len()) {
        let last = voters.iter().map(|it| it.data.last_request).fold(index, u64::max);
        return Err(Refusal::LaterRequests { last, index });
    }
    for one in voters {
        let EtcdState { index, hash, .. } = one.data.state;
        let differs = |it: &&Voter<'_>| it.data.state.index == index && it.data.state.hash != hash;
        if let Some(other) = voters.iter().find(differs) {
            let one = one.member.label();
            let other = other.member.label();
            return Err(Refusal::Hashes { one, other, index });
        }
    }
    Ok(())
}

/// Checks that no learner has data or a promotion that the voters lack.
fn check_learners(
    cluster: ClusterId,
    members: &Members,
    newest: EtcdState,
    responses: &Responses,
) -> Result<(), Refusal> {
    for learner in ListedMember::all(members).into_iter().filter(|it| it.is_learner) {
        let mut reports = responses.adopting.iter().map(|(_, data)| data);
        let Some(data) = reports.find(|it| it.ids == Some((cluster, learner.id))) else { continue };
        if (data.state.index > newest.index && data.state.hash != newest.hash)
            || data.last_committed_request > newest.index
            || data.members.as_ref().is_some_and(|members| members.is_voter(learner.id))
        {
            return Err(Refusal::NewerLearner(learner.label()));
        }
    }
    Ok(())
}

fn absent_member(member: ListedMember, responses: &Responses) -> AbsentMember {
    let is_among = |addresses: &[String]| addresses.iter().any(|it| member.is_at(it));
    let absence = if responses.running.iter().any(|it| member.is_at(&it.address)) {
        Absence::OtherData
    } else if responses.adopting.iter().any(|it| member.is_at(&it.0)) {
        Absence::Converting
    } else if is_among(&responses.etcd) {
        Absence::RunsEtcd
    } else if is_among(&responses.unidentified) {
        Absence::Unidentified
    } else {
        Absence::Silent
    };
    AbsentMember { member, absence }
}

fn decide_learner(
    (cluster, member): (ClusterId, MemberId),
    members: &Members,
    responses: &Responses,
) -> Outcome {
    let peers = || responses.running.iter().filter(|peer| peer.cluster == cluster);
    // A peer that knows a directory for this learner proves that it has already run kvraft.
    let is_new_learner = |peer: &RunningPeer| {
        peer.members.iter().any(|it| it.id == member && it.is_learner)
            && !peer.identity.directories.contains_key(&member)
    };
    if peers().next().is_some() && peers().all(is_new_learner) {
        return Outcome::Adopt(Adoption::AsLearner(cluster, member, members.clone()));
    }
    let voters = ListedMember::all(members).into_iter().filter(|it| !it.is_learner);
    Outcome::Wait(Missing::Members(voters.map(|it| absent_member(it, responses)).collect()))
}

/// As in etcd, the ids stay, and requests that are not known to be committed are dropped.
fn decide_forced(
    settings: &Settings,
    own: &EtcdData,
    responses: &Responses,
) -> Result<Outcome, Refusal> {
    if let Some(members) = own.members.clone() {
        let (cluster, member) = own.ids.unzip();
        forced::check(&StoredMembers { cluster, members, member, is_whole: true }, responses)?;
    }
    if own.has_corrupt_alarm {
        return Err(Refusal::CorruptAlarm);
    }
    if own.last_committed_request > own.state.index {
        let last = own.last_committed_request;
        let index = own.state.index;
        return Err(Refusal::LaterRequests { last, index });
    }
    let (cluster, member) = own.ids.unwrap_or(settings.ids);
    let info = own.members.as_ref().and_then(|members| members.info(member)).cloned();
    let info = info.unwrap_or_else(|| MemberInfo {
        name: settings.name.clone(),
        peer_addresses: settings.addresses.clone(),
        client_addresses: Vec::new(),
    });
    let draft = MembersDraft {
        voters: [member].into(),
        id_max: own.members.as_ref().map_or(member, |members| members.id_max().max(member)),
        infos: [(member, info)].into(),
        ..MembersDraft::default()
    };
    let members = draft.finish().map_err(|_| Refusal::NotListed(member))?;
    let state = own.state;
    let position = first_position([own]);
    Ok(Conversion { cluster, member, members, state, position, source: None }.next_step(own))
}
