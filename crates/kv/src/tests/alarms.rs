//! Alarms raised through the API.

use kvraft_base::{MemberId, Revision};

use super::{
    harness::{Machine, put, session},
    script::parse_query,
};
use crate::{
    Alarm, AlarmKind, Request, RequestError, Response, VERSION_LIMITS,
    state::alarms::ALARM_COUNT_MAX,
};

fn set(member: u64, kind: AlarmKind, is_raised: bool) -> Request {
    Request::SetAlarm { alarm: Alarm { member: MemberId(member), kind }, is_raised }
}

#[test]
fn alarms_cannot_be_raised_before_version_7() {
    let mut machine = Machine::at_version(VERSION_LIMITS - 1);
    let result = machine.request(set(1, AlarmKind::NoSpace, true)).result;
    assert_eq!(result, Err(RequestError::Undecodable));
    machine.request(put("k", "")).result.unwrap();
}

#[test]
fn each_kind_rejects_the_requests_that_etcd_rejects() {
    let growing = ["put k 1", "txn if then else ( txn if then else ( put k 1 ) )", "grant 2 5"];
    let shrinking = ["del k", "txn if then else ( del k )", "compact 1", "revoke 1"];
    for (kind, on_growth, on_shrinking) in [
        (AlarmKind::NoSpace, RequestError::NoSpace, None),
        (AlarmKind::Corrupt, RequestError::Corrupt, Some(RequestError::Corrupt)),
    ] {
        let mut machine = Machine::at_version(VERSION_LIMITS);
        machine.run("grant 1 5").result.unwrap();
        machine.request(set(0, kind, true)).result.unwrap();
        for request in growing {
            assert_eq!(machine.run(request).result, Err(on_growth.clone()));
        }
        for request in shrinking {
            assert_eq!(machine.run(request).result.err(), on_shrinking, "{request:?}");
        }
        machine.query(&parse_query("get k")).unwrap();
    }
}

#[test]
fn alarms_survive_restart_until_each_is_disarmed() {
    let mut machine = Machine::at_version(VERSION_LIMITS);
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
        assert_eq!(machine.request(put("k", "")).result.is_ok(), count == 0);
    }
}

#[test]
fn duplicate_of_a_rejected_put_is_rejected_after_disarming() {
    let mut machine = Machine::at_version(VERSION_LIMITS);
    let op = session(machine.run("open 0").position.index.0, 1, 0);
    for is_raised in [true, false] {
        machine.request(set(1, AlarmKind::NoSpace, is_raised)).result.unwrap();
        assert_eq!(machine.request_as(op, put("k", "")).result, Err(RequestError::NoSpace));
    }
}

#[test]
fn number_of_alarms_is_bounded() {
    let mut machine = Machine::at_version(VERSION_LIMITS);
    for member in 1..=ALARM_COUNT_MAX as u64 {
        machine.request(set(member, AlarmKind::NoSpace, true)).result.unwrap();
    }
    let result = machine.request(set(0, AlarmKind::NoSpace, true)).result;
    assert_eq!(result, Err(RequestError::TooManyAlarms));
}
