//! Tests of retries, numbering and routing.

use std::time::Duration;

use kvraft_base::{ClientId, Instant, OpId};

use crate::*;

const START: Instant = Instant(1_000);

fn config(mode: Mode) -> Config {
    Config {
        endpoint_count: 3,
        mode,
        retry: RetryPolicy::default(),
        operation_timeout: Duration::from_secs(5),
    }
}

fn roaming() -> Session {
    Session::new(config(Mode::Roaming), 42).unwrap()
}

fn with_session() -> Session {
    let mut session = roaming();
    session.attach(ClientId(7));
    session
}

fn attempt(session: &Session, operation: &Operation) -> Attempt {
    session.attempt(START, operation).unwrap()
}

/// Without a session, a server cannot distinguish a retry from a second put.
#[test]
fn unnumbered_mutation_is_not_retried_after_unknown_outcome() {
    let mut session = roaming();
    let mut put = session.begin(START, Kind::Mutation);
    let first = attempt(&session, &put);
    assert_eq!(first.session_op, None);
    let next = session.fail(START, &mut put, first.endpoint, Failure::Unknown);
    assert_eq!(next, Next::End(Ending::Unknown));
    assert_eq!(session.preferred(), EndpointId(1), "the next operation uses another server");
}

/// A `Kind::Once` operation has no sequence number even in a session, so it cannot be retried.
#[test]
fn once_operation_is_not_retried_after_unknown_outcome() {
    let mut session = with_session();
    let mut change = session.begin(START, Kind::Once);
    assert_eq!((change.number(), session.pending_count()), (None, 0));
    let first = attempt(&session, &change);
    assert_eq!(first.session_op, None);
    let next = session.fail(START, &mut change, first.endpoint, Failure::NotSent);
    assert!(matches!(next, Next::Retry { .. }), "{next:?}");
    let second = attempt(&session, &change);
    let next = session.fail(START, &mut change, second.endpoint, Failure::Unknown);
    assert_eq!(next, Next::End(Ending::Unknown));
}

/// A request that was never sent is safe to retry, even without a session.
#[test]
fn unnumbered_mutation_moves_on_when_it_was_not_sent() {
    let mut session = roaming();
    let mut put = session.begin(START, Kind::Mutation);
    for expected in [0, 1, 2] {
        let tried = attempt(&session, &put);
        assert_eq!(tried.endpoint, EndpointId(expected));
        let next = session.fail(START, &mut put, tried.endpoint, Failure::NotSent);
        let Next::Retry { at } = next else { panic!("{next:?}") };
        assert_eq!(at == START, expected < 2, "pause only after all servers failed");
    }
    assert_eq!(attempt(&session, &put).endpoint, EndpointId(0));
    session.succeed(put);
}

/// A retry keeps its sequence number, so that the next server can detect the duplicate.
#[test]
fn numbered_mutation_is_resent_under_the_same_number() {
    let mut session = with_session();
    let mut put = session.begin(START, Kind::Mutation);
    let first = attempt(&session, &put);
    let next = session.fail(START, &mut put, first.endpoint, Failure::Unknown);
    assert_eq!(next, Next::Retry { at: START });
    let second = attempt(&session, &put);
    assert_ne!(second.endpoint, first.endpoint);
    assert_eq!(second.session_op, first.session_op);
    assert_eq!(
        second.session_op,
        Some(SessionOp { client: ClientId(7), op: OpId(1), acked: OpId::ZERO })
    );
    session.succeed(put);
    let put = session.begin(START, Kind::Mutation);
    let session_op = attempt(&session, &put).session_op.unwrap();
    assert_eq!((session_op.op, session_op.acked), (OpId(2), OpId(1)));
    session.succeed(put);
}

/// `acked` stays below the oldest pending operation, in whatever order the operations end.
#[test]
fn acknowledged_floor_waits_for_the_oldest() {
    let mut session = with_session();
    let [a, b, c] = std::array::from_fn(|_| session.begin(START, Kind::Mutation));
    session.succeed(b);
    assert_eq!(attempt(&session, &c).session_op.unwrap().acked, OpId::ZERO);
    session.abandon(&a);
    assert_eq!(attempt(&session, &c).session_op.unwrap().acked, OpId(2));
    session.succeed(c);
    assert_eq!(session.pending_count(), 0);
}

/// Reads have no sequence number and are retried until their deadline.
#[test]
fn read_is_repeated_until_its_deadline() {
    let mut session = with_session();
    let mut read = session.begin(START, Kind::Repeatable);
    assert_eq!(read.number(), None);
    let mut now = START;
    for count in 1.. {
        let tried = session.attempt(now, &read).unwrap();
        assert!(tried.deadline <= read.deadline());
        match session.fail(now, &mut read, tried.endpoint, Failure::Unknown) {
            Next::Retry { at } => {
                assert!(now <= at && at < read.deadline());
                now = at;
            }
            Next::End(ending) => {
                assert_eq!(ending, Ending::Unknown);
                assert!(count > 10);
                break;
            }
        }
    }
}

#[test]
fn queueing_does_not_count_against_the_timeout() {
    let mut session = with_session();
    let mut put = session.begin(START, Kind::Mutation);
    let late = put.deadline();
    session.restart(late, &mut put);
    assert_eq!(put.deadline().since(late), late.since(START));
}

/// A response that takes longer than the first attempt's timeout can still arrive in a later one.
#[test]
fn attempt_timeout_doubles_after_each_timeout() {
    let mut session = with_session();
    let mut read = session.begin(START, Kind::Repeatable);
    let first = attempt(&session, &read);
    // A broken connection does not count as a timeout, so the attempt timeout does not double.
    let next = session.fail(START, &mut read, first.endpoint, Failure::Unknown);
    assert_eq!(next, Next::Retry { at: START });
    let second = attempt(&session, &read);
    assert_eq!(second.deadline, first.deadline);
    let next = session.fail(second.deadline, &mut read, second.endpoint, Failure::Unknown);
    assert_eq!(next, Next::Retry { at: second.deadline });
    let third = session.attempt(second.deadline, &read).unwrap();
    assert_eq!(third.deadline, read.deadline(), "the attempt gets the remaining 3 s, not 2 s");
}

/// A timed-out operation ends as `NotDone` only if no attempt had an unknown outcome.
#[test]
fn one_unknown_attempt_keeps_the_outcome_unknown() {
    for (first, expected) in
        [(Failure::NotSent, Ending::NotDone), (Failure::Unknown, Ending::Unknown)]
    {
        let mut session = with_session();
        let mut put = session.begin(START, Kind::Mutation);
        let _ = session.fail(START, &mut put, EndpointId(0), first);
        let late = put.deadline();
        let next = session.fail(late, &mut put, EndpointId(1), Failure::NotSent);
        assert_eq!(next, Next::End(expected));
    }
}

/// An operation ends as `Unknown` if it may have been executed, and as `SessionLost` otherwise.
#[test]
fn lost_session_reports_whether_an_operation_may_have_executed() {
    let mut session = with_session();
    let mut in_doubt = session.begin(START, Kind::Mutation);
    let mut clean = session.begin(START, Kind::Mutation);
    let _ = session.fail(START, &mut in_doubt, EndpointId(0), Failure::Unknown);
    let next = session.fail(START, &mut in_doubt, EndpointId(1), Failure::SessionLost);
    assert_eq!(next, Next::End(Ending::Unknown));
    assert_eq!(session.client(), None);
    assert_eq!(session.attempt(START, &clean), None, "its session is gone");
    session.attach(ClientId(8));
    let next = session.fail(START, &mut clean, EndpointId(1), Failure::SessionLost);
    assert_eq!(next, Next::End(Ending::SessionLost));
    assert_eq!(session.client(), Some(ClientId(8)), "the new session is untouched");
    let again = session.begin(START, Kind::Mutation);
    assert_eq!(again.number(), Some((ClientId(8), OpId(1))), "numbering restarts");
    session.succeed(again);
}

/// A pinned client waits for its server, with growing pauses, and ignores leader hints.
#[test]
fn pinned_client_stays_with_its_server() {
    let mut session = Session::new(config(Mode::Pinned(EndpointId(2))), 1).unwrap();
    session.attach(ClientId(7));
    session.prefer(EndpointId(0));
    let policy = RetryPolicy::default();
    let mut put = session.begin(START, Kind::Mutation);
    let mut greatest = policy.pause_min;
    for _ in 0..8 {
        let tried = attempt(&session, &put);
        assert_eq!(tried.endpoint, EndpointId(2));
        let next = session.fail(START, &mut put, tried.endpoint, Failure::Unknown);
        let Next::Retry { at } = next else { panic!("{next:?}") };
        assert!(greatest / 2 <= at - START && at - START <= greatest, "{at} of {greatest:?}");
        greatest = (greatest * 2).min(policy.pause_max);
    }
    session.succeed(put);
}

/// Hints outside the endpoint list are ignored.
#[test]
fn roaming_client_takes_hints() {
    let mut session = roaming();
    session.prefer(EndpointId(2));
    assert_eq!(session.preferred(), EndpointId(2));
    session.prefer(EndpointId(3));
    assert_eq!(session.preferred(), EndpointId(2));
    session.avoid(EndpointId(1));
    assert_eq!(session.preferred(), EndpointId(2), "endpoint 1 is not the current one");
    session.avoid(EndpointId(2));
    assert_eq!(session.preferred(), EndpointId(0));
}

/// When several operations fail at the same server, the client switches servers only once.
#[test]
fn concurrent_failures_leave_a_server_once() {
    let mut session = with_session();
    let mut puts: [Operation; 3] = std::array::from_fn(|_| session.begin(START, Kind::Mutation));
    for put in &mut puts {
        let _ = session.fail(START, put, EndpointId(0), Failure::Unknown);
    }
    assert_eq!(session.preferred(), EndpointId(1));
}

/// A rejection is final, and the client keeps using that server.
#[test]
fn refusal_ends_at_once() {
    let mut session = with_session();
    let mut put = session.begin(START, Kind::Mutation);
    let next = session.fail(START, &mut put, EndpointId(0), Failure::Refused);
    assert_eq!(next, Next::End(Ending::Refused));
    assert_eq!((session.preferred(), session.pending_count()), (EndpointId(0), 0));
}

/// A permission error after an attempt with an unknown outcome ends as `Unknown`, because that
/// attempt may have been executed before the permission was revoked.
#[test]
fn a_denial_does_not_settle_an_earlier_attempt() {
    let mut session = with_session();
    let mut put = session.begin(START, Kind::Mutation);
    let next = session.fail(START, &mut put, EndpointId(0), Failure::Denied);
    assert_eq!(next, Next::End(Ending::Refused));
    let mut put = session.begin(START, Kind::Mutation);
    let next = session.fail(START, &mut put, EndpointId(0), Failure::Unknown);
    assert!(matches!(next, Next::Retry { .. }));
    let next = session.fail(START, &mut put, EndpointId(1), Failure::Denied);
    assert_eq!(next, Next::End(Ending::Unknown));
}

/// A numbered read is still retried after an unknown outcome. `Kind::Once` is never numbered.
#[test]
fn reads_can_be_numbered() {
    let mut session = with_session();
    let mut read = session.begin_numbered(START, Kind::Repeatable);
    let put = session.begin(START, Kind::Mutation);
    let once = session.begin_numbered(START, Kind::Once);
    let numbers = [&read, &put, &once].map(Operation::number);
    assert_eq!(numbers, [Some((ClientId(7), OpId(1))), Some((ClientId(7), OpId(2))), None]);
    let next = session.fail(START, &mut read, EndpointId(0), Failure::Unknown);
    assert!(matches!(next, Next::Retry { .. }));
    let session_op = session.attempt(START, &put).unwrap().session_op.unwrap();
    assert_eq!(session_op.acked, OpId(0), "a read that has not ended is not acknowledged");
    session.succeed(read);
    let session_op = session.attempt(START, &put).unwrap().session_op.unwrap();
    assert_eq!(session_op.acked, OpId(1));
    session.succeed(put);
    session.succeed(once);
}

/// Only errors that servers return before appending to the log count as `NotSent`.
#[test]
fn answers_are_classified() {
    let cases = [
        (14, "etcdserver: no leader", Failure::NotSent),
        (14, "etcdserver: leader changed", Failure::Unknown),
        (14, "etcdserver: request timed out", Failure::Unknown),
        (14, "etcdserver: server stopped", Failure::Unknown),
        (14, "something new", Failure::Unknown),
        (2, "etcdserver: too many requests", Failure::NotSent),
        (8, "etcdserver: too many requests", Failure::NotSent),
        (8, "etcdserver: mvcc: database space exceeded", Failure::Unknown),
        (15, "etcdserver: corrupt cluster", Failure::Refused),
        (8, "grpc: received message larger than max (3 vs. 2)", Failure::Refused),
        (3, "etcdserver: key is not provided", Failure::Refused),
        (11, "etcdserver: mvcc: required revision has been compacted", Failure::Refused),
        (9, "kvraft: session unknown or expired", Failure::SessionLost),
        (9, "kvraft: operation 3 of session 7 was already acknowledged", Failure::ResultLost),
        (
            9,
            "kvraft: operation 3 of session 7 was done, its result was too large to keep",
            Failure::ResultLost,
        ),
        (8, "kvraft: session 7 has too many unacknowledged results", Failure::NotSent),
        (12, "unknown service kvraft.v1.Session", Failure::Refused),
        (7, "etcdserver: permission denied", Failure::Denied),
        (16, "etcdserver: invalid auth token", Failure::Denied),
        (13, "", Failure::Unknown),
    ];
    for (code, text, expected) in cases {
        assert_eq!(Failure::of_answer(code, text), expected, "{code} {text}");
    }
}

#[test]
fn invalid_configurations_are_rejected() {
    let refused = |change: fn(&mut Config)| {
        let mut config = config(Mode::Roaming);
        change(&mut config);
        Session::new(config, 0).unwrap_err()
    };
    assert_eq!(refused(|c| c.endpoint_count = 0), ConfigError::NoEndpoint);
    assert_eq!(
        refused(|c| c.mode = Mode::Pinned(EndpointId(3))),
        ConfigError::PinnedOutside { pinned: EndpointId(3), count: 3 }
    );
    assert_eq!(
        refused(|c| c.operation_timeout = Duration::ZERO),
        ConfigError::OperationTimeoutZero
    );
    assert_eq!(
        refused(|c| c.retry.pause_min = Duration::ZERO),
        ConfigError::Retry(RetryPolicyError::PauseMinZero)
    );
}
