use std::time::Duration;

use kvraft_base::{Index, Instant, MemberId, Members, MembersDraft, Position, Term, Ticket};

use crate::{Body, Config, Event, IgnoreReason, Input, Message, Output, Raft, Start};

const ME: MemberId = MemberId(1);

fn members(ids: &[u64]) -> Members {
    let voters = ids.iter().copied().map(MemberId).collect();
    MembersDraft { voters, id_max: MemberId(9), ..MembersDraft::default() }.finish().unwrap()
}

/// A server forgets the closed connections of non-members. Member ids are never reused, so former
/// members would otherwise accumulate in `down`.
#[test]
fn closed_connections_of_non_members_are_forgotten() {
    let now = Instant::ZERO + Duration::from_secs(1);
    let mut start = Start::fresh(members(&[1, 2, 3]));
    start.hard_state.term = Term(1);
    let mut raft = Raft::new(Config::new(ME), start, 7, now).unwrap();
    let mut out = Output::default();
    for id in 2..100 {
        raft.step(now, Input::Disconnected { peer: MemberId(id) });
    }
    assert_eq!(raft.core.down, [MemberId(2), MemberId(3)].into());
    let position = Position { term: Term(1), index: Index(5) };
    raft.core.install_replacing_log(position, members(&[1, 2]));
    raft.finish(now, &mut out);
    assert_eq!(raft.core.down, [MemberId(2)].into());
}

/// A read index below the follower's commit index at the time of the request is invalid.
#[test]
fn read_index_below_the_known_commit_is_ignored() {
    let now = Instant::ZERO + Duration::from_secs(1);
    let position = Position { term: Term(1), index: Index(5) };
    let mut start = Start::fresh(members(&[1, 2, 3]));
    start.hard_state.term = Term(1);
    start.applied = position;
    start.released = position;
    start.last = position;
    let mut raft = Raft::new(Config::new(ME), start, 7, now).unwrap();
    let turn = |raft: &mut Raft, input: Input| {
        raft.step(now, input);
        let mut out = Output::default();
        raft.finish(now, &mut out);
        out
    };
    let receive = |raft: &mut Raft, body: Body| {
        turn(raft, Input::Receive(Message { from: MemberId(2), to: ME, term: Term(2), body }))
    };
    receive(&mut raft, Body::Heartbeat { round: 1, commit: Index::ZERO });
    let out = turn(&mut raft, Input::Read { ticket: Ticket(1) });
    let context = out.messages.iter().find_map(|message| match message.body {
        Body::ReadRequest { context } => Some(context),
        _ => None,
    });
    let context = context.unwrap();
    // A response to a request from before a restart, when the commit index was lower.
    let out = receive(&mut raft, Body::ReadAnswer { context: context + 1, index: Some(Index(4)) });
    assert!(out.reads.is_empty() && out.events.is_empty(), "{:?}", out.events);
    let out = receive(&mut raft, Body::ReadAnswer { context, index: Some(Index(4)) });
    let reason = IgnoreReason::ContradictsCommit;
    let refused = Event::Ignored { from: MemberId(2), message: "ReadAnswer", reason };
    assert!(out.reads.is_empty() && out.events.contains(&refused), "{:?}", out.events);
    let out = receive(&mut raft, Body::ReadAnswer { context, index: Some(Index(5)) });
    assert_eq!(out.reads, [(Ticket(1), Ok(Index(5)))]);
    assert!(!raft.is_state_missing() && !raft.is_up_to_date(MemberId(2)));
    let mut copy = raft.with_blank_payloads();
    copy.recompute_checksums();
    assert_eq!(copy, raft, "the log has no payloads");
}

/// Returns how long a follower waits before it campaigns, if `loss` comes 100 ms after a heartbeat.
fn campaign_delay_after(loss: Input) -> Duration {
    let began = Instant::ZERO + Duration::from_secs(1);
    let config = Config { election_timeout: Duration::from_secs(5), ..Config::new(ME) };
    let mut raft = Raft::new(config, Start::fresh(members(&[1, 2, 3])), 7, began).unwrap();
    let body = Body::Heartbeat { round: 1, commit: Index::ZERO };
    raft.step(began, Input::Receive(Message { from: MemberId(2), to: ME, term: Term(1), body }));
    let mut now = began + Duration::from_millis(100);
    raft.step(now, loss);
    loop {
        raft.finish(now, &mut Output::default());
        if raft.leader().is_none() {
            return now.since(began);
        }
        now = now + Duration::from_millis(10);
    }
}

#[test]
fn silent_leader_keeps_its_election_timeout() {
    let peer = MemberId(2);
    assert!(campaign_delay_after(Input::Disconnected { peer }) < Duration::from_millis(500));
    let delay = campaign_delay_after(Input::Silent { peer });
    assert!((5000..5500).contains(&delay.as_millis()), "{delay:?}");
}
