//! Tests lease lifetimes, including across leader changes.

use std::time::Duration;

use kvraft_base::{Index, Instant, MemberId, Ticket};
use kvraft_kv::{Command, LeaseTime, Origin, Request};
use kvraft_replica::{ClientRequest, LeaseAsk, NodeOptions, Outcome};

use super::group::{A, B, C, Group, incarnation};

const SECOND: Duration = Duration::from_secs(1);

/// A leads, and lease 7 exists with the given TTL.
fn group(ttl_s: i64) -> Group {
    let mut group = Group::led_by_a(NodeOptions::default());
    grant(&mut group, 7, ttl_s);
    group
}

fn grant(group: &mut Group, lease: i64, ttl_s: i64) {
    let ticket = Ticket(1000 + lease.unsigned_abs());
    let origin = Origin { member: A, incarnation: incarnation(A), ticket };
    let grant = Command::new(origin, 0, Request::GrantLease { lease, ttl_s });
    group.request(A, ClientRequest::Propose(grant.encode()));
    group.settle();
}

fn ask(group: &mut Group, id: MemberId, renew: bool) -> Option<Option<LeaseTime>> {
    let ticket = group.request(id, ClientRequest::Lease(LeaseAsk { lease: 7, renew }));
    group.settle();
    group.advance(Duration::from_millis(200));
    match group.reply(id, ticket)? {
        Outcome::Lease(time) => Some(*time),
        other => panic!("a lease was asked for, not {other:?}"),
    }
}

/// The remaining times of leases, and the ids of those that ended.
type Tended = (Vec<(i64, u64)>, Vec<i64>);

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
    while !tended(group).iter().any(|(_, ended)| ended.contains(&7)) {
        assert!(group.now < until, "it has not ended in time");
        group.advance(Duration::from_millis(100));
    }
    group.now
}

/// Without keep-alives, a lease expires after its TTL. The log records the remaining time whenever
/// it halves.
#[test]
fn a_lease_ends_by_itself() {
    let mut group = group(16);
    let begin = group.now;
    let end = end_of(&mut group, begin + SECOND * 17);
    assert!(begin + SECOND * 16 <= end);
    let left: Vec<u64> = tended(&group).iter().flat_map(|(left, _)| left).map(|l| l.1).collect();
    let whole: Vec<u64> = left.iter().map(|left_ms| (left_ms + 500) / 1000).collect();
    assert_eq!(whole, [8, 4, 2, 1]);
}

/// The reported remaining time counts down from the grant, although the lease may last slightly
/// longer.
#[test]
fn the_time_that_is_left_runs_at_once() {
    let mut group = group(60);
    group.advance(SECOND);
    let time = ask(&mut group, A, false).unwrap().unwrap();
    assert!(58_000 < time.left_ms && time.left_ms < 59_100, "{time:?}");
}

/// After a leader change, many leases expire at once. The events of one revision cannot be split,
/// so each lease ends in its own revision.
#[test]
fn leases_that_end_together_end_one_by_one() {
    let mut group = group(10);
    (100..200).for_each(|lease| grant(&mut group, lease, 10));
    cut_off_a(&mut group);
    group.advance(SECOND * 15);
    let ended: Vec<Vec<i64>> = tended(&group).into_iter().map(|(_, ended)| ended).collect();
    assert!(ended.iter().all(|ended| ended.len() <= 1), "{ended:?}");
    assert_eq!(ended.concat().len(), 101);
}

/// Timely keep-alives through any server add no log entries.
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
fn keep_alives_pass_long_entries() {
    let mut group = group(10);
    group.lazy.push(A);
    group.put(A);
    group.settle();
    assert_eq!(ask(&mut group, B, true), Some(Some(LeaseTime::full(10))));
    assert_eq!(ask(&mut group, A, false), None);
    let unknown = LeaseAsk { lease: 8, renew: true };
    let ticket = group.request(A, ClientRequest::Lease(unknown));
    group.settle();
    assert!(group.reply(A, ticket).is_none());
}

/// A lease may end and be granted again before the leader has applied either entry. It must not be
/// reported as missing.
#[test]
fn a_lease_that_was_made_again_is_not_gone() {
    let mut group = group(10);
    let until = group.now + SECOND * 12;
    // Until then, the log records the remaining time.
    group.advance(SECOND * 19 / 2);
    group.lazy.push(A);
    end_of(&mut group, until);
    grant(&mut group, 7, 10);
    assert_eq!(ask(&mut group, A, true), None);
}

/// Partitions A from the others, and returns the new leader.
fn cut_off_a(group: &mut Group) -> MemberId {
    group.pass = Box::new(|sent| sent.from != A && sent.to != A);
    group.advance(SECOND * 5);
    let leader = [B, C].into_iter().find(|id| group.follows(*id, *id));
    leader.expect("one of the two others leads by now")
}

/// The next leader continues from the remaining time in the log, instead of restarting the TTL.
#[test]
fn a_change_of_leader_gives_no_new_time() {
    let mut group = group(60);
    let begin = group.now;
    group.advance(SECOND * 46);
    cut_off_a(&mut group);
    let end = end_of(&mut group, begin + SECOND * 70);
    assert!(begin + SECOND * 60 <= end);
}

/// An acknowledged keep-alive holds under the next leader, because the remaining time in the log is
/// reset.
#[test]
fn an_answered_keep_alive_counts() {
    let mut group = group(60);
    group.advance(SECOND * 46);
    let begin = group.now;
    assert_eq!(ask(&mut group, B, true), Some(Some(LeaseTime::full(60))));
    cut_off_a(&mut group);
    let end = end_of(&mut group, begin + SECOND * 70);
    assert!(begin + SECOND * 60 <= end);
}

/// A leader that lost its majority does not acknowledge keep-alives, because the next leader would
/// not know of them.
#[test]
fn a_deposed_leader_keeps_nothing_alive() {
    let mut group = group(60);
    group.pass = Box::new(|sent| sent.from != A && sent.to != A);
    assert_eq!(ask(&mut group, A, true), None);
    group.advance(SECOND * 5);
    group.pass = Box::new(|_| true);
    let leader = [B, C].into_iter().find(|id| group.follows(*id, *id)).unwrap();
    let time = ask(&mut group, leader, false).unwrap().unwrap();
    assert!(55_000 <= time.left_ms && time.left_ms <= 60_000, "{time:?}");
}
