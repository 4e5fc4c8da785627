//! Checks rarely reached decisions against a model. Membership requests are tried on randomly
//! generated clusters, and late inputs on each server's Raft state.
//!
//! Invariant: no decision is carried out, so the run is unaffected.

use kvraft_base::{Index, MemberId, MemberInfo, MembersDraft, Position, Prng, limits};
use kvraft_raft::{Body, Change, InfoUpdate, Input, Message, Raft, RoleName};
use kvraft_replica::policy::{MemberRejection, MemberRequest, MemberView};

use crate::{
    types::Rule,
    wording::plain,
    world::{Findings, Notice, Observer, Stage, World},
};

/// The number of membership requests per run.
const REQUEST_COUNT: usize = 16;

pub(crate) struct Decisions;

impl Observer for Decisions {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Notice::Stage(stage) = *notice else { return };
        let mut result = world.servers.running().try_for_each(|(id, lanes)| {
            let raft = lanes.node.raft();
            let tried = try_old_snapshot(raft).and_then(|()| try_removed_candidate(world, raft));
            tried.map_err(|detail| format!("server {id} {detail}"))
        });
        if stage == Stage::Quorum && result.is_ok() {
            let prng = &mut world.root.fork("decisions");
            result = (0..REQUEST_COUNT).try_for_each(|_| try_request(prng));
        }
        out.require(Rule::DecisionsFollowTheirRules, result);
    }
}

/// A server that has its state must reject a snapshot that Appends have overtaken.
fn try_old_snapshot(raft: &Raft) -> Result<(), String> {
    let status = raft.own_status();
    let is_wanted = |at: &Position| !status.state_missing && raft.wants_snapshot(status.term, *at);
    let wanted = [status.released, status.last].into_iter().find(is_wanted);
    wanted.map_or(Ok(()), |at| Err(format!("accepts a snapshot at {at}, which its log covers")))
}

/// A leader must replicate to a removed member that campaigns, unless that takes a snapshot.
fn try_removed_candidate(world: &World, raft: &Raft) -> Result<(), String> {
    let status = raft.status();
    let is_idle = status.role == RoleName::Leader
        && !status.log_incomplete
        && status.peers.iter().all(|peer| peer.role.is_some());
    if !is_idle {
        return Ok(());
    }
    let is_removed = |id: &&MemberId| **id != status.id && raft.members().has_removed(**id);
    let Some(&from) = world.servers.keys().find(is_removed) else {
        return Ok(());
    };
    let to = status.id;
    let term = status.term;
    let released = status.released;
    let before = Position::new(released.term, Index(released.index.0.saturating_sub(1)));
    for last in [before, released, status.last] {
        let mut copy = raft.clone();
        let body = Body::PreVoteRequest { campaign: term.next(), last };
        let now = world.servers[&to].now(world.now).instant;
        copy.step(now, Input::Receive(Message { from, to, term, body }));
        let is_notified = copy.status().peers.iter().any(|peer| peer.id == from);
        if is_notified != (last >= released) {
            let verb = if is_notified { "replicates to" } else { "ignores" };
            return Err(format!("{verb} removed member {from} at {last}; it released {released}"));
        }
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
struct Member {
    id: MemberId,
    is_voter: bool,
    has_started: bool,
    is_connected: bool,
    is_degraded: bool,
}

fn addresses_of(id: MemberId) -> Vec<String> {
    vec![format!("m{id}:2380")]
}

fn try_request(prng: &mut Prng) -> Result<(), String> {
    let voter_count = prng.between(1, limits::VOTERS_MAX as u64);
    let count = voter_count + prng.one_of(&[0, 1, 2, limits::LEARNERS_MAX as u64]);
    let draw = |id| {
        let has_started = prng.chance(3, 4);
        let is_connected = has_started && prng.chance(3, 4);
        let is_degraded = has_started && prng.chance(1, 4);
        let is_voter = id <= voter_count;
        Member { id: MemberId(id), is_voter, has_started, is_connected, is_degraded }
    };
    let cluster: Vec<_> = (1..=count).map(draw).collect();
    let id = MemberId(prng.between(1, count + 1));
    let addresses = addresses_of(MemberId(prng.between(1, 4 * count)));
    let request = match prng.below(5) {
        0 => MemberRequest::AddVoter(addresses),
        1 => MemberRequest::AddLearner(addresses, prng.chance(1, 2)),
        2 => MemberRequest::Remove(id),
        3 => MemberRequest::Promote(id),
        _ => MemberRequest::Update(id, addresses),
    };
    let draft = MembersDraft {
        voters: (1..=voter_count).map(MemberId).collect(),
        learners: (voter_count + 1..=count).map(|id| (MemberId(id), false)).collect(),
        id_max: MemberId(count),
        ..MembersDraft::default()
    };
    let info = &|id| {
        let has_started = cluster.iter().any(|it| it.id == id && it.has_started);
        let name = if has_started { format!("m{id}") } else { String::new() };
        MemberInfo { name, peer_addresses: addresses_of(id), ..MemberInfo::default() }
    };
    let reaches = &|id| cluster.iter().any(|it| it.id == id && it.is_connected);
    let members = &draft.finish().expect("the counts are within their limits");
    let degraded_members =
        &Vec::from_iter(cluster.iter().filter(|it| it.is_degraded).map(|it| it.id));
    let view = MemberView {
        members,
        info,
        reaches,
        degraded_members,
        peer_scheme: "http",
        cluster_version: 1,
    };
    let found = view.plan(request.clone());
    let expected = decide(&cluster, request.clone());
    (found == expected).then_some(()).ok_or_else(|| {
        format!(
            "{} gives {}, not {}, in {}",
            plain(&request),
            plain(&found),
            plain(&expected),
            plain(&cluster)
        )
    })
}

/// The model: it lists the voters after the change, and requires majorities of them.
fn decide(cluster: &[Member], request: MemberRequest) -> Result<Change, MemberRejection> {
    use MemberRejection::{AddressTaken, NotALearner, NotEnoughStarted, NotFound, Unhealthy};
    let require = |holds: bool, rejection| holds.then_some(()).ok_or(rejection);
    let find = |id| cluster.iter().copied().find(|it| it.id == id).ok_or(NotFound);
    let is_free =
        |id, new: &[String]| cluster.iter().all(|it| it.id == id || addresses_of(it.id) != new);
    let most = |voters: &[Member], holds: fn(&&Member) -> bool| {
        2 * voters.iter().filter(holds).count() > voters.len()
    };
    let (mut voters, learners): (Vec<Member>, _) = cluster.iter().partition(|it| it.is_voter);
    let (peer_addresses, is_voter, promote) = match request {
        MemberRequest::AddVoter(addresses) => (addresses, true, true),
        MemberRequest::AddLearner(addresses, promote) => (addresses, false, promote),
        MemberRequest::Remove(id) => {
            let removed = find(id)?;
            let can_write = |it: &&Member| it.is_connected && !it.is_degraded;
            let was_writable = most(&voters, can_write);
            voters.retain(|it| it.id != id);
            if removed.is_voter {
                require(most(&voters, |it| it.has_started), NotEnoughStarted)?;
                require(!removed.is_connected || most(&voters, |it| it.is_connected), Unhealthy)?;
            }
            if let Some(degraded) = voters.iter().find(|it| it.is_connected && it.is_degraded) {
                let rejection = MemberRejection::NeedsDegradedVoter(degraded.id);
                require(!was_writable || most(&voters, can_write), rejection)?;
            }
            return Ok(Change::Remove { id });
        }
        MemberRequest::Promote(id) => {
            require(!find(id)?.is_voter, NotALearner)?;
            // The leader rejects a learner that has not caught up.
            voters.push(Member { has_started: true, ..find(id)? });
            require(most(&voters, |it| it.has_started), NotEnoughStarted)?;
            return Ok(Change::Promote { id });
        }
        MemberRequest::Update(id, addresses) => {
            require(is_free(find(id)?.id, &addresses), AddressTaken)?;
            let info = InfoUpdate { peer_addresses: Some(addresses), ..InfoUpdate::default() };
            return Ok(Change::Update { id, info });
        }
    };
    let id = MemberId(cluster.len() as u64 + 1);
    require(is_free(id, &peer_addresses), AddressTaken)?;
    // Without an exception, a cluster of one could never grow.
    let is_second = voters.len() == 1;
    voters.push(Member {
        id,
        is_voter,
        has_started: is_second,
        is_connected: false,
        is_degraded: false,
    });
    require(!is_voter || most(&voters, |it| it.has_started), NotEnoughStarted)?;
    require(is_second || most(&voters, |it| it.is_connected), Unhealthy)?;
    let info = MemberInfo { peer_addresses, ..MemberInfo::default() };
    let is_full = voters.len() > limits::VOTERS_MAX || learners.len() == limits::LEARNERS_MAX;
    Ok(match is_voter && is_full {
        true => Change::AddVoter { id, info },
        false => Change::AddLearner { id, info, promote },
    })
}
