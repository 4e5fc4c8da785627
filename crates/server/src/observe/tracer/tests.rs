//! Tests of tracing tokens on frames, of full buffers, and of recording before the tracing server
//! has reported the vector clock.

use kvraft_base::{Entry, EntryKind, Index, Position, Term};
use kvraft_kv::{Command, Origin, PutRequest, Request};
use kvraft_net::recorder::{BUFFER_SIZE_BYTES_MAX, wire};
use kvraft_raft::{Body, Message};
use kvraft_replica::Frame;
use kvraft_trace::{clock::VectorClock, record::Record};

use super::*;

fn tracer() -> Arc<Tracer> {
    Tracer::new("server1", ClusterId(5), MemberId(1), 7)
}

fn started_tracer() -> Arc<Tracer> {
    let tracer = tracer();
    tracer.outbox.buffer().start(&VectorClock::new());
    tracer
}

fn raft_frame(body: Body) -> Bytes {
    Frame::Raft(vec![Message { from: MemberId(1), to: MemberId(2), term: Term(1), body }]).encode()
}

fn append() -> Bytes {
    raft_frame(Body::Append { prev: Position::ZERO, commit: Index(0), entries: Vec::new() })
}

/// Frames are sent unchanged until the tracing server has reported the vector clock. Afterwards
/// they carry a trace token, which the receiver strips.
#[test]
fn frames_carry_tokens_once_the_clock_is_known() {
    let tracer = tracer();
    let frame = append();
    assert_eq!(tracer.on_frame_sent(MemberId(2), frame.clone()), frame);
    let last = VectorClock::from_iter([("server1".into(), 40)]);
    tracer.outbox.buffer().start(&last);
    let sent = tracer.on_frame_sent(MemberId(2), frame.clone());
    let (token, inner) = unwrap(sent);
    assert_eq!(inner, frame);
    let token = Token::decode(&token.unwrap()).unwrap();
    // Five records follow number 40: `CreateTrace`, `ServerStart`, two Appends, and the creation of
    // the trace token.
    assert_eq!(token.clock.get("server1"), 45);
    let own: Vec<_> = tracer.outbox.buffer().waiting().map(Record::own).collect();
    assert_eq!(own, [41, 42, 43, 44, 45]);
}

/// Parsing a corrupted frame with a trace token never panics.
#[test]
fn mutated_tokens_do_not_panic() {
    let token =
        Token { sender: "a".into(), trace_id: 7, clock: [("a".into(), 3)].into_iter().collect() };
    let wrapped = wrap(&token.encode(), append());
    kvraft_fuzzing::read_mutated(&[wrapped], 5000, |bytes| {
        let (token, frame) = unwrap(Bytes::copy_from_slice(bytes));
        assert!(frame.len() <= bytes.len());
        if let Some(Ok(token)) = token.map(|token| Token::decode(&token)) {
            assert_eq!(Token::decode(&token.encode()), Ok(token));
        }
    });
}

/// Record numbers that other nodes know from an earlier run are never reused.
#[test]
fn record_numbers_are_not_reused_after_a_restart() {
    let tracer = tracer();
    let clock = VectorClock::from_iter([("server1".into(), 50), ("server2".into(), 3)]);
    let token = Token { sender: "server2".into(), trace_id: 9, clock };
    let bytes = Bytes::from(token.encode());
    tracer.on_frame_received(MemberId(2), Some(bytes.clone()), &append());
    // A frame that is offered again after a full inbox is recorded once.
    tracer.on_frame_received(MemberId(2), Some(bytes), &append());
    tracer.outbox.buffer().start(&VectorClock::from_iter([("server1".into(), 45)]));
    let state = tracer.outbox.buffer();
    let own: Vec<_> = state.waiting().map(Record::own).collect();
    assert_eq!(own, [51, 52, 53, 54]);
    assert_eq!(state.waiting().nth(3).unwrap().clock.get("server2"), 3);
}

/// Buffered records grow when the tracing server's vector clock is merged into theirs.
/// Acknowledging them still frees all buffer space.
#[test]
fn acknowledgement_frees_all_space_after_a_clock_merge() {
    let tracer = tracer();
    let clock = (1..=40).map(|number| (format!("server{number}").into(), 50));
    tracer.outbox.buffer().start(&clock.collect());
    let mut state = tracer.outbox.buffer();
    state.acknowledge(u64::MAX);
    assert_eq!((state.waiting().count(), state.waiting_size_bytes()), (0, 0));
}

/// A full buffer counts the dropped records, and the trace has no gap.
#[test]
fn full_buffer_leaves_no_gap() {
    let tracer = started_tracer();
    let long = "x".repeat(1 << 16);
    let action = Action::LeaderSelectionFailed { msg: long };
    while tracer.outbox.buffer().lost_count() == 0 {
        tracer.outbox.record(1, &action);
    }
    assert_eq!(tracer.on_frame_sent(MemberId(2), append()), append(), "no room for a token");
    assert_eq!(tracer.outbox.buffer().lost_count(), 3);
    let last = tracer.outbox.buffer().waiting().next_back().unwrap().own();
    tracer.outbox.buffer().acknowledge(last - 1);
    tracer.outbox.record(1, &Action::NoOpRequest {});
    let state = tracer.outbox.buffer();
    let own: Vec<_> = state.waiting().map(Record::own).collect();
    assert_eq!(own, [last, last + 1]);
    assert!(state.waiting_size_bytes() < BUFFER_SIZE_BYTES_MAX / 2);
}

#[test]
fn heartbeats_are_not_traced() {
    let tracer = started_tracer();
    let frame = raft_frame(Body::Heartbeat { round: 1, commit: Index(0) });
    assert_eq!(tracer.on_frame_sent(MemberId(2), frame.clone()), frame);
    assert_eq!(tracer.outbox.buffer().waiting().count(), 2);
}

/// A heartbeat response that lets the leader commit is recorded once.
#[test]
fn heartbeat_response_that_advances_the_match_is_traced() {
    let tracer = started_tracer();
    let answer = |index| {
        let matched = Position::new(Term(1), Index(index));
        let round = 1;
        let last = matched.index;
        raft_frame(Body::HeartbeatAnswer { round, received: last, last, matched })
    };
    assert_eq!(tracer.on_frame_sent(MemberId(2), answer(0)), answer(0), "no match position");
    assert_ne!(tracer.on_frame_sent(MemberId(2), answer(3)), answer(3));
    assert_eq!(tracer.on_frame_sent(MemberId(2), answer(3)), answer(3), "already recorded");
    let last = tracer.outbox.buffer().waiting().rev().nth(1).unwrap().body.clone();
    assert!(last.contains('3'), "{last}");
}

/// A record of any client data fits into a frame for the tracing server.
#[test]
fn the_largest_append_fits_into_a_frame() {
    let tracer = started_tracer();
    let text = Bytes::from(vec![0; 300]);
    let put = PutRequest { key: text.clone(), value: text, ..PutRequest::default() };
    let command = Command::new(Origin::default(), 0, Request::Put(put)).encode();
    let entry = |index| Entry::new(Term(1), Index(index), EntryKind::Command, command.clone());
    let entries = (1..=2_000).map(entry).collect();
    let frame = raft_frame(Body::Append { prev: Position::ZERO, commit: Index(0), entries });
    assert_ne!(tracer.on_frame_sent(MemberId(2), frame.clone()), frame);
    let state = tracer.outbox.buffer();
    assert!(state.waiting().all(|it| it.to_json().len() < wire::PAYLOAD_SIZE_BYTES_MAX / 2));
}

#[test]
fn invalid_tokens_are_ignored() {
    let tracer = tracer();
    for bytes in [&[KIND_TRACED][..], &[KIND_TRACED, 9], &[KIND_TRACED, 9, 0, 1], &[]] {
        let (token, frame) = unwrap(Bytes::copy_from_slice(bytes));
        assert_eq!((token, frame.len()), (None, 0));
    }
    let (token, frame) = unwrap(Bytes::from_static(&[KIND_TRACED, 1, 0, 0xff, 1, 2]));
    tracer.on_frame_received(MemberId(2), token, &frame);
    assert_eq!(tracer.outbox.buffer().waiting().count(), 2);
    assert_eq!(frame, [1, 2].as_slice());
}
