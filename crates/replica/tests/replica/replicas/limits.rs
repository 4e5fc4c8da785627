//! Request limits and alarms across restarts, upgrades and snapshots.

use std::time::Duration;

use kvraft_base::{MemberId, limits::REQUEST_SIZE_BYTES_CEILING};
use kvraft_kv::{Alarm, AlarmKind, Request, RequestError, RequestLimits, VERSION_LIMITS, Versions};
use kvraft_replica::{Failure, Frame, NodeIn, NodeOptions, Outcome};

use crate::harness::{A, B, C, ReplicaGroup as Group};

const DEFAULT: RequestLimits = RequestLimits::DEFAULT;
const HIGH: RequestLimits =
    RequestLimits { size_bytes_max: REQUEST_SIZE_BYTES_CEILING, txn_ops_max: 10_000 };

/// Larger than the default size limits of both a request and a frame.
const LARGE_SIZE_BYTES: usize = 4 << 20;

fn start_group() -> Group {
    let version_interval = Duration::from_millis(500);
    Group::led_by_a_with(NodeOptions { version_interval, ..NodeOptions::default() })
}

/// Lets two virtual seconds pass, in larger steps than [`Group::advance`].
fn settle(group: &mut Group) {
    for _ in 0..100 {
        group.now = group.now + Duration::from_millis(20);
        group.rounds(3);
    }
}

fn restart(group: &mut Group, id: MemberId, limits: RequestLimits) {
    group.stop(id);
    group.node_options.request_limits = limits;
    group.start(id);
}

fn assert_limits(group: &mut Group, ids: &[MemberId], expected: RequestLimits) {
    settle(group);
    for id in ids {
        assert_eq!(group.kv(*id).limits(), expected, "member {id}");
    }
}

fn put(group: &mut Group, id: MemberId, size_bytes: usize) -> Outcome {
    let ticket = group.put(id, size_bytes);
    settle(group);
    group.reply(ticket).expect("the put has an outcome").clone()
}

fn has_sent_limits(group: &Group) -> bool {
    group.sent.iter().any(|sent| matches!(sent.frame, Frame::Limits(_)))
}

#[test]
fn one_member_raises_limits_and_only_all_members_lower_them() {
    let mut group = start_group();
    assert_limits(&mut group, &[A, B, C], DEFAULT);
    assert!(!has_sent_limits(&group));

    restart(&mut group, C, HIGH);
    assert_limits(&mut group, &[A, B, C], HIGH);

    // A new leader that has not received C's configured limits does not lower the cluster's limits.
    group.stop(C);
    restart(&mut group, A, DEFAULT);
    settle(&mut group);
    settle(&mut group);
    assert!(group.leads(A) || group.leads(B));
    assert_limits(&mut group, &[A, B], HIGH);

    group.node_options.request_limits = RequestLimits { txn_ops_max: 500, size_bytes_max: 1000 };
    group.start(C);
    assert_limits(&mut group, &[A, B, C], RequestLimits { txn_ops_max: 500, ..DEFAULT });
    assert!(matches!(put(&mut group, C, LARGE_SIZE_BYTES), Outcome::Failed(Failure::TooLarge)));
}

#[test]
fn limits_stay_at_the_defaults_until_the_last_member_is_upgraded() {
    let mut group = start_group();
    group.versions = Some(Versions { newest: VERSION_LIMITS - 1, ..Versions::OF_BUILD });
    restart(&mut group, C, DEFAULT);
    group.versions = None;
    restart(&mut group, B, HIGH);
    assert_limits(&mut group, &[A, B, C], DEFAULT);
    assert_eq!(group.kv(A).cluster_version(), VERSION_LIMITS - 1);
    assert!(!has_sent_limits(&group));
    assert!(matches!(put(&mut group, B, LARGE_SIZE_BYTES), Outcome::Failed(Failure::TooLarge)));

    restart(&mut group, C, DEFAULT);
    assert_limits(&mut group, &[A, B, C], HIGH);
    assert!(matches!(put(&mut group, C, LARGE_SIZE_BYTES), Outcome::Done(Ok(_))));
}

#[test]
fn snapshot_carries_a_large_value_limits_and_alarms() {
    let mut group = start_group();
    settle(&mut group);
    group.isolate(C);
    restart(&mut group, B, HIGH);
    assert_limits(&mut group, &[A, B], HIGH);
    assert!(matches!(put(&mut group, B, LARGE_SIZE_BYTES), Outcome::Done(Ok(_))));
    let alarm = Alarm { member: B, kind: AlarmKind::NoSpace };
    group.propose(B, Request::SetAlarm { alarm, is_raised: true });
    group.rounds(20);
    let raised_at = group.status(A).last.index;
    for _ in 0..20 {
        if group.status(A).released.index < raised_at {
            let outcome = put(&mut group, A, 8 << 10);
            assert!(matches!(outcome, Outcome::Done(Err(RequestError::NoSpace))));
        }
    }
    assert!(group.status(A).released.index >= raised_at);

    group.heal();
    // Without the reconnection, the leader would allow half a minute for the lost large chunk.
    group.input(A, NodeIn::Connected(C));
    settle(&mut group);
    assert!(!group.chunks(C).is_empty());
    assert_eq!(group.kv(C).alarms().collect::<Vec<_>>(), [alarm]);
    assert_eq!(group.kv(C).state_hash(), group.kv(A).state_hash());

    group.propose(C, Request::SetAlarm { alarm, is_raised: false });
    assert!(matches!(put(&mut group, C, LARGE_SIZE_BYTES), Outcome::Done(Ok(_))));
}
