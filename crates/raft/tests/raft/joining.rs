//! A joining server does not campaign based on its startup configuration, only on one from its log.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{
    Entry, EntryKind, Index, Instant, MemberId, Members, MembersDraft, Position, Term,
};
use kvraft_raft::{Body, Config, Input, Message, Output, Raft, RoleName, Start};

const ME: MemberId = MemberId(1);

/// Longer than any election timeout.
const LONG: Duration = Duration::from_secs(10);

fn members() -> Members {
    let mut draft = MembersDraft { id_max: MemberId(9), ..MembersDraft::default() };
    draft.voters = [MemberId(2), MemberId(3)].into();
    draft.learners = [(ME, true)].into();
    draft.finish().unwrap()
}

/// Starts a server with a one-entry log, and delivers a pre-vote request from a voter with an empty
/// log. Returns the server's role after its election timeout has passed.
fn role_after_pre_vote_request(kind: EntryKind, payload: Bytes) -> RoleName {
    let mut start = Start::fresh(members());
    start.hard_state.term = Term(1);
    start.tail = vec![Entry::new(Term(1), Index(1), kind, payload)];
    start.last = Position::new(Term(1), Index(1));
    let mut raft = Raft::new(Config::new(ME), start, 7, Instant::ZERO).unwrap();
    let mut out = Output::default();
    let body = Body::PreVoteRequest { campaign: Term(2), last: Position::ZERO };
    let asked = Message { from: MemberId(2), to: ME, term: Term(1), body };
    raft.step(Instant::ZERO, Input::Receive(asked));
    raft.finish(Instant::ZERO, &mut out);
    raft.finish(Instant::ZERO + LONG, &mut out);
    raft.status().role
}

/// A learner campaigns when a candidate with a shorter log requests its vote, but only if its
/// configuration came from its log. The startup configuration always lists a joining server as a
/// learner, so it must not trigger a campaign.
#[test]
fn learner_campaigns_only_with_a_configuration_from_its_log() {
    let in_log = role_after_pre_vote_request(EntryKind::Config, members().encode());
    assert_eq!(in_log, RoleName::PreCandidate);
    let before_the_log = role_after_pre_vote_request(EntryKind::Noop, Bytes::new());
    assert_eq!(before_the_log, RoleName::Follower);
}
