//! Violates each membership rule on purpose, to test that the checks detect it.

mod causes;
mod decisions;

use std::sync::Arc;

use bytes::Bytes;
use kvraft_base::{
    Entry, EntryKind, HardState, Index, MemberId, Members, MembersDraft, Position, Term, Write,
    WriteId,
};
use kvraft_raft::{Body, Event as RaftEvent, Membership, Message, RoleName, Status};

use super::{
    consensus::{commitment::Commitment, elections::Elections},
    membership::configurations::Configurations,
};
use crate::{
    plan::Plan,
    types::{ClusterConfig, Rule},
    world::{Notice, World},
};

fn ids(ids: &[u64]) -> impl Iterator<Item = MemberId> {
    ids.iter().copied().map(MemberId)
}

fn members(voters: &[u64], outgoing: &[u64], learners: &[u64]) -> Members {
    let id_max = voters.iter().chain(outgoing).chain(learners).max().copied().unwrap();
    let draft = MembersDraft {
        voters: ids(voters).collect(),
        voters_outgoing: ids(outgoing).collect(),
        learners: ids(learners).map(|id| (id, false)).collect(),
        id_max: MemberId(id_max.max(3)),
        ..MembersDraft::default()
    };
    draft.finish().unwrap()
}

fn plain(voters: &[u64]) -> Members {
    members(voters, &[], &[])
}

/// A scripted cluster of three servers. Server 1 leads in term 1.
struct Fixture {
    world: World,
    active: Members,
}

impl Fixture {
    fn new() -> Self {
        let mut world = World::new(0, ClusterConfig::plain(), Plan::default());
        world.add_observer(Box::<Elections>::default());
        world.add_observer(Box::<Commitment>::default());
        world.add_observer(Box::<Configurations>::default());
        Self { world, active: plain(&[1, 2, 3]) }
    }

    fn add(&mut self, id: u64) {
        self.world.ledger.add_server(MemberId(id), members(&[1, 2, 3], &[], &[id]));
    }

    /// Server 1 appends one entry in term 1.
    fn append(&mut self, index: u64, members: Option<&Members>) {
        let write = write(index, 1, members);
        if let Some(members) = members {
            self.active = members.clone();
        }
        let status = self.status(1, index, 0);
        self.world.record_turn(&status, None, &[&write]);
    }

    fn status(&self, id: u64, last: u64, commit: u64) -> Status {
        Status {
            id: MemberId(id),
            term: Term(1),
            vote: None,
            role: RoleName::Leader,
            leader: Some(MemberId(id)),
            last: Position::new(Term(1), Index(last)),
            commit: Index(commit),
            durable: Index(commit),
            applied: Index(0),
            released: Position::ZERO,
            state_missing: false,
            log_incomplete: false,
            membership: Membership {
                index: Index(0),
                members: Arc::new(self.active.clone()),
                committed: false,
            },
            transfer: None,
            lease_until: None,
            peers: Vec::new(),
        }
    }

    /// Makes the log durable up to `index` on these servers.
    fn sync(&mut self, servers: &[u64], index: u64) {
        for id in ids(servers) {
            for index in 1..=index {
                self.world.ledger.on_synced(id, &write(index, 1, None));
            }
        }
    }

    /// Advances the commit index of server 1 to `commit`.
    fn commit(&mut self, last: u64, commit: u64) {
        let status = self.status(1, last, commit);
        self.world.record_turn(&status, Some(Term(1)), &[]);
    }

    /// A server whose log ends at `last` becomes the leader of term 3.
    fn elect(&mut self, id: u64, last: Position) {
        let status = Status { term: Term(3), last, ..self.status(id, 0, 0) };
        self.world.record_turn(&status, None, &[]);
        self.world.publish(&Notice::Raft(status.id, &RaftEvent::BecameLeader { term: Term(3) }));
    }

    /// A stable group of three in which entry 1 is committed.
    fn settled() -> Self {
        let mut scene = Self::new();
        scene.append(1, None);
        scene.sync(&[1, 2, 3], 1);
        scene.commit(1, 1);
        scene.assert_fails(None);
        scene
    }

    #[track_caller]
    fn assert_fails(&mut self, check: impl Into<Option<Rule>>) {
        let found = self.world.findings().violation.take();
        assert_eq!(found.as_ref().map(|it| it.check), check.into(), "{found:?}");
    }
}

fn write(index: u64, term: u64, members: Option<&Members>) -> Write {
    let (kind, payload) = match members {
        Some(members) => (EntryKind::Config, members.encode()),
        None => (EntryKind::Noop, Bytes::new()),
    };
    Write {
        id: WriteId(1),
        hard_state: HardState { term: Term(term), ..HardState::default() },
        truncate_from: None,
        entries: vec![Entry::new(Term(term), Index(index), kind, payload)],
    }
}

/// In a joint configuration, a majority of the new voters alone commits nothing.
#[test]
fn both_halves_of_a_joint_configuration_count() {
    for (holders, is_quorum) in [(&[1, 4, 5][..], false), (&[1, 2, 4, 5], true)] {
        let mut scene = Fixture::settled();
        (4..=5).for_each(|id| scene.add(id));
        scene.append(2, Some(&members(&[1, 4, 5], &[1, 2, 3], &[])));
        scene.sync(holders, 2);
        scene.commit(2, 2);
        scene.assert_fails((!is_quorum).then_some(Rule::CommittedIsDurable));
    }
}

/// Two voters are a quorum of three, but no longer of four.
#[test]
fn quorum_grows_with_the_configuration() {
    let mut scene = Fixture::settled();
    scene.add(4);
    scene.append(2, Some(&plain(&[1, 2, 3, 4])));
    scene.append(3, None);
    scene.sync(&[1, 2], 3);
    scene.commit(3, 3);
    scene.assert_fails(Rule::CommittedIsDurable);
}

#[test]
fn learners_do_not_count() {
    let mut scene = Fixture::settled();
    scene.add(4);
    scene.append(2, Some(&members(&[1, 2, 3], &[], &[4])));
    scene.sync(&[1, 4], 2);
    scene.commit(2, 2);
    scene.assert_fails(Rule::CommittedIsDurable);
}

/// A configuration takes effect on append, and is reverted on truncation.
#[test]
fn truncation_reverts_a_configuration() {
    let mut scene = Fixture::settled();
    scene.add(4);
    scene.append(2, Some(&plain(&[1, 2, 3, 4])));
    assert_eq!(scene.world.ledger.members_of(MemberId(1)).0, Index(2));
    assert_eq!(scene.world.ledger.possible_members().len(), 2);
    let cut = Write { truncate_from: Some(Index(2)), ..write(2, 2, None) };
    scene.active = plain(&[1, 2, 3]);
    let last = Position::new(Term(2), Index(2));
    let status = Status { role: RoleName::Follower, last, ..scene.status(1, 2, 1) };
    scene.world.record_turn(&status, Some(Term(1)), &[&cut]);
    scene.assert_fails(None);
    assert_eq!(*scene.world.ledger.members_of(MemberId(1)).1, plain(&[1, 2, 3]));
    assert_eq!(scene.world.ledger.possible_members().len(), 1);
}

#[test]
fn use_of_a_stale_configuration_is_detected() {
    let mut scene = Fixture::settled();
    let next = members(&[1, 2, 3], &[], &[4]);
    scene.world.record_turn(&scene.status(1, 2, 1), Some(Term(1)), &[&write(2, 1, Some(&next))]);
    scene.assert_fails(Rule::MembersWhenAppended);
}

#[test]
fn change_during_an_uncommitted_change_is_detected() {
    let mut scene = Fixture::settled();
    scene.append(2, Some(&plain(&[1, 2, 3, 4])));
    scene.append(3, Some(&plain(&[1, 2, 3, 4, 5])));
    scene.assert_fails(Rule::OneChangeAtATime);
}

#[test]
fn joint_configuration_must_end_in_its_new_half() {
    let mut scene = Fixture::settled();
    scene.append(2, Some(&members(&[1, 4, 5], &[1, 2, 3], &[])));
    (4..=5).for_each(|id| scene.add(id));
    scene.sync(&[1, 2, 3, 4, 5], 2);
    scene.commit(2, 2);
    scene.append(3, Some(&plain(&[1, 2, 4])));
    scene.assert_fails(Rule::OneChangeAtATime);
}

#[test]
fn change_before_a_commit_in_the_term_is_detected() {
    let mut scene = Fixture::new();
    scene.append(1, Some(&plain(&[1, 2, 3, 4])));
    scene.assert_fails(Rule::ChangeAfterOwnCommit);
}

/// In one call of `step`, a leader may commit an entry of its term, change the members, and step
/// down.
#[test]
fn leader_may_change_members_and_step_down_in_one_turn() {
    let mut scene = Fixture::new();
    scene.append(1, None);
    scene.sync(&[1, 2, 3], 1);
    scene.active = plain(&[1, 2, 3, 4]);
    let status = Status { role: RoleName::Follower, ..scene.status(1, 2, 1) };
    let change = write(2, 1, Some(&scene.active));
    scene.world.record_turn(&status, Some(Term(1)), &[&change]);
    scene.assert_fails(None);
}

/// Adding or removing two voters requires joint consensus, and so does replacing one.
#[test]
fn larger_steps_are_joint() {
    let wrong_old_half = members(&[4, 5, 6], &[1, 2], &[]);
    for next in [plain(&[1, 2, 3, 4, 5]), plain(&[1, 2, 4]), plain(&[1]), wrong_old_half] {
        let mut scene = Fixture::settled();
        scene.append(2, Some(&next));
        scene.assert_fails(Rule::ConfigurationsOverlap);
    }
}

/// A removed id is never added again, and the highest id never decreases.
#[test]
fn ids_are_used_once() {
    for before in [plain(&[1, 2]), members(&[1, 2, 3], &[], &[7])] {
        let mut scene = Fixture::settled();
        scene.append(2, Some(&before));
        scene.sync(&[1, 2, 3], 2);
        scene.commit(2, 2);
        scene.append(3, Some(&plain(&[1, 2, 3])));
        scene.assert_fails(Rule::IdsNeverReused);
    }
}

fn vote(scene: &mut Fixture, voter: u64, candidate: u64, term: u64) {
    let from = MemberId(voter);
    let to = MemberId(candidate);
    let body = Body::VoteAnswer { granted: true };
    let hard_state = HardState { term: Term(term), vote: Some(to), commit: Index::ZERO };
    let kept = Write { hard_state, entries: Vec::new(), ..write(1, term, None) };
    scene.world.ledger.on_synced(from, &kept);
    scene.world.publish(&Notice::Message(&Message { from, to, term: Term(term), body }));
}

#[test]
fn vote_before_its_sync_is_detected() {
    let mut scene = Fixture::settled();
    let body = Body::VoteAnswer { granted: true };
    let message = Message { from: MemberId(2), to: MemberId(3), term: Term(2), body };
    scene.world.publish(&Notice::Message(&message));
    let violation = scene.world.findings().violation.take().unwrap();
    assert!(violation.message().ends_with("its disk still has term 1 and no vote"), "{violation}");
}

#[test]
fn joint_election_needs_a_quorum_of_both_halves() {
    for (voters, is_elected) in [(&[4, 5][..], false), (&[2, 4], true)] {
        let mut scene = Fixture::settled();
        (4..=5).for_each(|id| scene.add(id));
        scene.append(2, Some(&members(&[1, 4, 5], &[1, 2, 3], &[])));
        for voter in voters {
            vote(&mut scene, *voter, 1, 3);
        }
        scene.elect(1, Position::new(Term(1), Index(2)));
        scene.assert_fails((!is_elected).then_some(Rule::ElectedByQuorum));
    }
}

/// A removed member must not lead, regardless of votes. A learner may lead, to replicate its log.
#[test]
fn removed_leader_is_detected() {
    for (learners, may_lead) in [(&[4][..], true), (&[][..], false)] {
        let mut scene = Fixture::settled();
        scene.add(4);
        let next = members(&[1, 2, 3], &[], learners);
        scene.append(2, Some(&next));
        let hard_state = HardState { commit: Index(2), ..write(1, 1, None).hard_state };
        let log = Write {
            entries: [write(1, 1, None).entries, write(2, 1, Some(&next)).entries].concat(),
            hard_state,
            ..write(1, 1, None)
        };
        let status = Status { role: RoleName::Follower, ..scene.status(4, 2, 0) };
        scene.world.record_turn(&status, None, &[&log]);
        scene.world.ledger.on_synced(MemberId(4), &log);
        for voter in [1, 2, 3] {
            vote(&mut scene, voter, 4, 3);
        }
        scene.elect(4, Position::new(Term(1), Index(2)));
        scene.assert_fails((!may_lead).then_some(Rule::RemovedNeverLeads));
    }
}

/// An entry must not reach the state machine before a quorum has committed it.
#[test]
fn apply_before_commit_is_detected() {
    let mut scene = Fixture::new();
    scene.append(1, None);
    scene.sync(&[1, 2, 3], 1);
    scene.world.record_commit(MemberId(2), &write(1, 1, None).entries);
    scene.assert_fails(Rule::CommittedIsDurable);
}

/// The leader completeness check must compare terms, because a leader's log can reach a committed
/// index and still hold a different entry there.
#[test]
fn leader_completeness_compares_terms() {
    let lacks = |term_of_second: u64| {
        let mut scene = Fixture::settled();
        scene.world.record_commit(MemberId(1), &write(1, 1, None).entries);
        let second = write(2, 2, None);
        ids(&[1, 3]).for_each(|id| scene.world.ledger.on_synced(id, &second));
        let status = Status { term: Term(2), ..scene.status(1, 2, 2) };
        scene.world.record_turn(&status, Some(Term(2)), &[&second]);
        scene.world.record_commit(MemberId(1), &second.entries);
        let writes = [1, 2, 3].map(|index| write(index, term_of_second.min(index), None));
        let status = scene.status(2, 3, 0);
        scene.world.record_turn(&status, None, &writes.each_ref());
        vote(&mut scene, 3, 2, 3);
        scene.elect(2, Position::new(Term(term_of_second), Index(3)));
        scene.world.findings().violation.take().map(|violation| violation.check)
    };
    assert_eq!([1, 2].map(lacks), [Some(Rule::LeaderCompleteness), None]);
}
