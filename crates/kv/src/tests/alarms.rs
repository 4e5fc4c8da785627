//! Alarms raised through the API.

use kvraft_base::{MemberId, OpId, Revision};

use super::harness::Machine;
use crate::{
    Alarm, AlarmKind, CompactRequest, DeleteRangeRequest, PutRequest, Query, RangeRequest, Request,
    RequestError, RequestOp, Response, SessionOp, TxnRequest, VERSION_LIMITS,
    alarms::ALARM_COUNT_MAX,
};

fn machine_at(version: u32) -> Machine {
    let mut machine = Machine::default();
    machine.request(Request::RaiseVersion { version });
    machine
}

fn set(member: u64, kind: AlarmKind, is_raised: bool) -> Request {
    Request::SetAlarm { alarm: Alarm { member: MemberId(member), kind }, is_raised }
}

fn put() -> PutRequest {
    PutRequest { key: "k".into(), ..PutRequest::default() }
}

#[test]
fn alarms_cannot_be_raised_before_version_7() {
    let mut machine = machine_at(VERSION_LIMITS - 1);
    let result = machine.request(set(1, AlarmKind::NoSpace, true)).result;
    assert_eq!(result, Err(RequestError::Undecodable));
    machine.request(Request::Put(put())).result.unwrap();
}

#[test]
fn each_kind_rejects_the_requests_that_etcd_rejects() {
    let delete = DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() };
    let txn = |op| TxnRequest { failure: vec![op], ..TxnRequest::default() };
    let growing = [
        Request::Put(put()),
        Request::Txn(txn(RequestOp::Txn(txn(RequestOp::Put(put()))))),
        Request::GrantLease { lease: 2, ttl_s: 5 },
    ];
    let shrinking = [
        Request::DeleteRange(delete.clone()),
        Request::Txn(txn(RequestOp::DeleteRange(delete))),
        Request::Compact(CompactRequest { revision: Revision(1), physical: false }),
        Request::RevokeLease { lease: 1 },
    ];
    for (kind, on_growth, on_shrinking) in [
        (AlarmKind::NoSpace, RequestError::NoSpace, None),
        (AlarmKind::Corrupt, RequestError::Corrupt, Some(RequestError::Corrupt)),
    ] {
        let mut machine = machine_at(VERSION_LIMITS);
        machine.request(Request::GrantLease { lease: 1, ttl_s: 5 }).result.unwrap();
        machine.request(set(0, kind, true)).result.unwrap();
        for request in &growing {
            assert_eq!(machine.request(request.clone()).result, Err(on_growth.clone()));
        }
        for request in &shrinking {
            assert_eq!(machine.request(request.clone()).result.err(), on_shrinking, "{request:?}");
        }
        machine
            .query(&Query::Range(RangeRequest { key: "k".into(), ..Default::default() }))
            .unwrap();
    }
}

#[test]
fn alarms_survive_restart_until_each_is_disarmed() {
    let mut machine = machine_at(VERSION_LIMITS);
    for (member, is_raised, has_changed, count) in [
        (1, true, true, 1),
        (1, true, false, 1),
        (2, true, true, 2),
        (3, false, false, 2),
        (1, false, true, 1),
        (2, false, true, 0),
    ] {
        let result = machine.request(set(member, AlarmKind::NoSpace, is_raised)).result;
        assert_eq!(result, Ok(Response::Set { revision: Revision(1), has_changed }));
        while machine.write_checkpoint(1) {}
        machine.crash();
        assert_eq!(machine.kv.alarms().count(), count);
        assert_eq!(machine.request(Request::Put(put())).result.is_ok(), count == 0);
    }
}

#[test]
fn duplicate_of_a_rejected_put_is_rejected_after_disarming() {
    let mut machine = machine_at(VERSION_LIMITS);
    let opened = machine.request(Request::OpenSession { ttl_ms: 0 }).result;
    let Ok(Response::SessionOpened { client, .. }) = opened else { panic!("{opened:?}") };
    let op = Some(SessionOp { client, op: OpId(1), acked: OpId::ZERO });
    for is_raised in [true, false] {
        machine.request(set(1, AlarmKind::NoSpace, is_raised)).result.unwrap();
        assert_eq!(machine.request_as(op, Request::Put(put())).result, Err(RequestError::NoSpace));
    }
}

#[test]
fn number_of_alarms_is_bounded() {
    let mut machine = machine_at(VERSION_LIMITS);
    for member in 1..=ALARM_COUNT_MAX as u64 {
        machine.request(set(member, AlarmKind::NoSpace, true)).result.unwrap();
    }
    let result = machine.request(set(0, AlarmKind::NoSpace, true)).result;
    assert_eq!(result, Err(RequestError::TooManyAlarms));
}
