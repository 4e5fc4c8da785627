//! Tests lease lifetimes, including across leader changes.

use std::time::Duration;

use kvraft_base::{Index, Instant, LeaseId, MemberId};
use kvraft_kv::{Command, LeaseTime, Request};
use kvraft_replica::{ClientRequest, LeaseRequest, NodeIn, NodeOptions, Outcome};

use crate::harness::{A, B, C, NodeGroup as Group, SECOND};

/// A leads, and lease 7 exists with the given TTL.
fn group(ttl_s: i64) -> Group {
    let mut group = Group::led_by_a();
    grant(&mut group, LeaseId(7), ttl_s);
    group
}

fn grant(group: &mut Group, lease: LeaseId, ttl_s: i64) {
    group.propose(A, Request::GrantLease { lease, ttl_s });
    group.settle();
}

fn ask(group: &mut Group, id: MemberId, renew: bool) -> Option<Option<LeaseTime>> {
    let ticket = group.request(id, ClientRequest::Lease(LeaseRequest { lease: LeaseId(7), renew }));
    group.settle();
    group.advance(Duration::from_millis(200));
    match group.reply(ticket)? {
        Outcome::Lease(time) => Some(*time),
        other => panic!("expected a lease response, got {other:?}"),
    }
}

/// The remaining times of leases, and the ids of those that ended.
type Tended = (Vec<(LeaseId, u64)>, Vec<LeaseId>);

/// The `TendLeases` entries in the logs, in order.
fn tended(group: &Group) -> Vec<Tended> {
    let last = group.written.keys().map(|(_, index)| *index).max().unwrap_or(Index::ZERO);
    let entries = (1..=last.0).filter_map(|index| {
        let mut of_all = [A, B, C].into_iter().map(|id| group.written.get(&(id, Index(index))));
        of_all.find_map(|entry| entry).cloned()
    });
    let commands = entries.filter_map(|entry| Command::decode(entry.payload).ok());
    let tended = commands.filter_map(|command| match command.request {
        Request::TendLeases { left, ended } => Some((left, ended)),
        _ => None,
    });
    tended.collect()
}

/// Advances until lease 7 has ended, and returns that time to within 100 ms.
fn end_of(group: &mut Group, until: Instant) -> Instant {
    while !tended(group).iter().any(|(_, ended)| ended.contains(&LeaseId(7))) {
        assert!(group.now < until, "it has not ended in time");
        group.advance(Duration::from_millis(100));
    }
    group.now
}

/// Without keep-alives, a lease expires after its TTL. The log records the remaining time whenever
/// it halves.
#[test]
fn lease_expires_without_keep_alives() {
    let mut group = group(16);
    let begin = group.now;
    let end = end_of(&mut group, begin + SECOND * 17);
    assert!(begin + SECOND * 16 <= end);
    let left: Vec<u64> = tended(&group).iter().flat_map(|(left, _)| left).map(|l| l.1).collect();
    let whole: Vec<u64> = left.iter().map(|left_ms| (left_ms + 500) / 1000).collect();
    assert_eq!(whole, [8, 4, 2, 1]);
}

#[test]
fn drift_allowance_is_added_once() {
    let options = NodeOptions { clock_drift_ppm_max: 50_000, ..NodeOptions::default() };
    let mut group = Group::led_by_a_with(options, |_| {});
    grant(&mut group, LeaseId(7), 20);
    let expiry = group.now + SECOND * 22;
    assert!(end_of(&mut group, expiry + SECOND / 2) >= expiry);
}

/// The reported remaining time counts down from the grant, although the lease may last slightly
/// longer.
#[test]
fn remaining_time_counts_from_the_grant() {
    let mut group = group(60);
    group.advance(SECOND);
    let time = ask(&mut group, A, false).unwrap().unwrap();
    assert!(58_000 < time.left_ms && time.left_ms < 59_100, "{time:?}");
}

/// After a leader change, many leases expire at once. The events of one revision cannot be split,
/// so each lease ends in its own revision.
#[test]
fn each_expired_lease_gets_its_own_entry() {
    let mut group = group(10);
    (100..200).for_each(|lease| grant(&mut group, LeaseId(lease), 10));
    cut_off_a(&mut group);
    group.advance(SECOND * 15);
    let ended: Vec<Vec<LeaseId>> = tended(&group).into_iter().map(|(_, ended)| ended).collect();
    assert!(ended.iter().all(|ended| ended.len() <= 1), "{ended:?}");
    assert_eq!(ended.concat().len(), 101);
}

#[test]
fn keep_alives_cost_no_entry() {
    let mut group = group(10);
    for id in [A, B, C, A, B, C, A, B] {
        group.advance(SECOND * 3);
        assert_eq!(ask(&mut group, id, true), Some(Some(LeaseTime::full(10))));
    }
    assert_eq!(tended(&group), []);
    let begin = group.now;
    let end = end_of(&mut group, begin + SECOND * 11);
    assert!(begin + SECOND * 9 <= end, "the last answer is a moment old");
    assert_eq!(ask(&mut group, B, true), Some(None), "it is gone");
}

/// A keep-alive does not wait for a long entry to be applied, since its lease would expire first. A
/// request for an unknown lease does wait, since the lease may exist by then.
#[test]
fn keep_alives_do_not_wait_for_long_entries() {
    let mut group = group(10);
    group.lazy.push(A);
    group.put_and_settle(A);
    assert_eq!(ask(&mut group, B, true), Some(Some(LeaseTime::full(10))));
    assert_eq!(ask(&mut group, A, false), None);
    let unknown = LeaseRequest { lease: LeaseId(8), renew: true };
    let ticket = group.request(A, ClientRequest::Lease(unknown));
    group.settle();
    assert!(group.reply(ticket).is_none());
}

/// A lease may end and be granted again before the leader has applied either entry. It must not be
/// reported as missing.
#[test]
fn regranted_lease_is_not_reported_missing() {
    let mut group = group(10);
    let until = group.now + SECOND * 12;
    // Let A apply entries until just before the expiry, so that it applies those that record the
    // lease's remaining time. Then stop it from applying.
    group.advance(SECOND * 19 / 2);
    group.lazy.push(A);
    end_of(&mut group, until);
    grant(&mut group, LeaseId(7), 10);
    assert_eq!(ask(&mut group, A, true), None);
}

/// A lease may be revoked and granted again just before its expiry. That expiry must not end the
/// new lease.
#[test]
fn expiry_spares_a_new_lease_with_the_same_id() {
    let mut group = group(10);
    group.advance(SECOND * 19 / 2);
    group.lazy.push(A);
    group.propose(A, Request::RevokeLease { lease: LeaseId(7) });
    grant(&mut group, LeaseId(7), 10);
    group.advance(SECOND);
    assert!(tended(&group).iter().all(|(_, ended)| ended.is_empty()));
}

/// Partitions A from the others, and returns the new leader.
fn cut_off_a(group: &mut Group) -> MemberId {
    group.isolate(A);
    group.advance(SECOND * 5);
    let leader = [B, C].into_iter().find(|id| group.leads(*id));
    leader.expect("one of the two others leads by now")
}

/// The clock stands still, so no retry interval can pass.
#[test]
fn new_leader_answers_keep_alives_as_soon_as_its_timers_run() {
    let mut group = group(10);
    group.lazy.push(B);
    group.request(A, ClientRequest::Transfer { to: Some(B) });
    group.settle();
    assert!(group.leads(B) && group.follows(C, B));
    let ask = LeaseRequest { lease: LeaseId(7), renew: true };
    let tickets = [B, C].map(|id| group.request(id, ClientRequest::Lease(ask)));
    group.settle();
    assert!(tickets.iter().all(|ticket| group.reply(*ticket).is_none()));
    let index = group.status(B).last.index;
    group.input_and_settle(B, vec![NodeIn::Applied { index, answered: Vec::new() }]);
    for ticket in tickets {
        assert!(matches!(group.reply(ticket), Some(Outcome::Lease(Some(_)))), "{ticket}");
    }
}

/// The next leader continues from the remaining time in the log, instead of restarting the TTL.
#[test]
fn leader_change_does_not_restart_the_ttl() {
    let mut group = group(60);
    let begin = group.now;
    group.advance(SECOND * 46);
    cut_off_a(&mut group);
    let end = end_of(&mut group, begin + SECOND * 70);
    assert!(begin + SECOND * 60 <= end);
}
