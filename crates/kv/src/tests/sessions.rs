//! Exactly-once execution: the result window, its limits, and expiry.

use expect_test::expect;
use kvraft_base::{ClientId, OpId, TableId};

use super::{
    harness::{Machine, session},
    script::{check, parse_request},
};
use crate::{PutRequest, Request, RequestError, state::sessions::SESSION_RESULTS_SIZE_BYTES_MAX};

/// An unknown, closed or expired session is rejected and never revived.
#[test]
fn ended_sessions_are_never_revived() {
    check(expect![[r#"
        @9/1/0 put a 1
            FailedPrecondition: kvraft: session unknown or expired
        time 1000
        open 5000
            client=2
        @2/1/0 put a 1
            rev=2
        time 5999
        @2/2/1 put a 2
            rev=3
        time 10998
        put other 1
            rev=4
        @2/3/2 put a 3
            rev=5
        time 15998
        stats
            keys=2 changes=4 records=52B clock=10998 sessions=1 results=76B
        @2/4/3 put a 4
            FailedPrecondition: kvraft: session unknown or expired
        stats
            keys=2 changes=4 records=52B clock=15998 sessions=0 results=0B
        time 1
        @2/4/3 put a 4
            FailedPrecondition: kvraft: session unknown or expired
        open 0
            client=9
        @9/1/0 close 9
            closed rev=5
        @9/1/0 close 9
            FailedPrecondition: kvraft: session unknown or expired
        close 9
            FailedPrecondition: kvraft: session unknown or expired
    "#]]);
}

/// Sessions that expire together are removed over several entries, but all are rejected
/// immediately.
#[test]
fn many_sessions_expire_at_once() {
    let mut machine = Machine::default();
    for _ in 0..40 {
        machine.request(Request::OpenSession { ttl_ms: 2000 });
    }
    machine.time_ms = 2000;
    let mut counts = Vec::new();
    for client in [40, 39, 38, 1] {
        let applied = machine.request_as(session(client, 1, 0), large_put("k", false));
        assert_eq!(applied.result, Err(RequestError::SessionUnknown));
        counts.push(machine.kv.stats().session_count);
    }
    assert_eq!(counts, [24, 8, 0, 0]);
    machine.crash();
}

fn large_put(key: &'static str, prev_kv: bool) -> Request {
    let key = key.into();
    let value = vec![7; 400_000].into();
    Request::Put(PutRequest { key, value, prev_kv, ..PutRequest::default() })
}

/// A full window rejects new operations without executing them, still answers retries, and drains
/// on acknowledgement.
#[test]
fn full_window_rejects_new_operations() {
    let mut machine = Machine::default();
    machine.request(large_put("k", false));
    machine.request(Request::OpenSession { ttl_ms: 0 });
    let client = ClientId(2);
    let session = |op, acked| session(client.0, op, acked);
    for op in 1..=3 {
        machine.request_as(session(op, 0), large_put("k", true)).result.unwrap();
    }
    assert!(machine.kv.stats().results_size_bytes >= SESSION_RESULTS_SIZE_BYTES_MAX);
    let revision = machine.kv.revision();
    let full = machine.request_as(session(4, 0), large_put("k", true));
    assert_eq!(full.result, Err(RequestError::WindowFull { client }));
    assert_eq!(machine.kv.revision(), revision);
    assert!(machine.request_as(session(1, 0), large_put("k", true)).duplicate);
    assert!(machine.request_as(session(4, 2), large_put("k", true)).result.is_ok());
    while machine.write_checkpoint(1) {}
    machine.crash();
    machine.request(Request::CloseSession { client }).result.unwrap();
    assert_eq!(machine.kv.stats().results_size_bytes, 0);
    while machine.write_checkpoint(1) {}
    assert_eq!(machine.row_count(TableId::Sessions), 0);
}

/// An operation whose result was too large to store is not executed again, and its retry reports
/// that.
#[test]
fn large_result_is_not_kept() {
    let mut machine = Machine::default();
    for key in ["a", "b", "c"] {
        machine.request(large_put(key, false));
    }
    machine.request(Request::OpenSession { ttl_ms: 0 });
    let client = ClientId(4);
    let op = OpId(1);
    let session = session(4, 1, 0);
    let delete = parse_request("del a z prev");
    let first = machine.request_as(session, delete.clone());
    assert!(first.result.is_ok());
    let again = machine.request_as(session, delete);
    assert_eq!(again.result, Err(RequestError::ResultDropped { client, op }));
    assert!(again.duplicate);
}
