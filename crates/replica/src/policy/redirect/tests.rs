use bytes::Bytes;
use kvraft_kv::{WatchRequest, WatchResponse};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(7);

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn request(message: &[u8], deadline: Instant) -> CallId {
    CallId::of_request("host", "Put", message, deadline)
}

/// The times at which the Go client's attempts end, if all of its endpoints redirect them.
fn attempt_ends(member_count: usize, round_trip: Duration, call: CallId) -> Vec<Duration> {
    let mut members: Vec<_> = (0..member_count).map(|_| Redirector::default()).collect();
    let mut now = Instant::ZERO;
    let mut ends = Vec::new();
    for attempt in 0..100 {
        if attempt > 0 && attempt % (member_count / 2 + 1) == 0 {
            now = now + millis(25);
        }
        now = members[attempt % member_count].redirect(now, call, TIMEOUT).at + round_trip;
        ends.push(now.since(Instant::ZERO));
    }
    ends
}

#[test]
fn attempts_last_as_long_as_with_etcd_if_all_members_redirect() {
    for member_count in [1, 2, 3, 5] {
        for round_trip in [millis(1), millis(80)] {
            let ends = attempt_ends(member_count, round_trip, request(b"k", Instant::NEVER));
            assert!(ends[99] >= TIMEOUT * 100, "{member_count} members: {:?}", ends[99]);
            let early_count = ends.iter().filter(|end| **end < millis(5000)).count();
            assert!(early_count <= 10 + 2 * member_count, "{member_count} members: {early_count}");
        }
    }
}

#[test]
fn stream_is_reopened_a_few_times_per_minute() {
    let ends = attempt_ends(1, millis(100), CallId::of_stream(1, "Watch", Instant::NEVER));
    assert!(ends[14] > Duration::from_secs(60), "{:?}", ends[14]);
}

#[test]
fn first_ten_redirects_delay_a_call_by_less_than_three_seconds() {
    for call in [request(b"k", Instant::NEVER), CallId::of_stream(1, "Watch", Instant::NEVER)] {
        let ends = attempt_ends(1, millis(1), call);
        assert!(ends[9] < Duration::from_secs(3), "{:?}", ends[9]);
    }
}

#[test]
fn polling_client_is_redirected_at_once() {
    for (period, timeout) in [(millis(200), millis(5000)), (millis(1000), Duration::MAX)] {
        let mut member = Redirector::default();
        for poll in 0..100 {
            let now = Instant::ZERO + period * poll;
            let redirect = member.redirect(now, request(b"k", now + timeout), TIMEOUT);
            assert_eq!(redirect, Redirect { at: now, keeps_returning: false }, "poll {poll}");
        }
    }
}

#[test]
fn call_is_recognized_although_its_deadline_varies() {
    let mut member = Redirector::default();
    let holds = [9000, 9050, 8950].map(|deadline_ms| {
        let call = request(b"k", Instant::ZERO + millis(deadline_ms));
        member.redirect(Instant::ZERO, call, TIMEOUT).at.since(Instant::ZERO)
    });
    assert_eq!(holds, [Duration::ZERO, HOLD_MIN, HOLD_MIN]);
}

#[test]
fn calls_beyond_the_limit_are_held_and_not_remembered() {
    let mut member = Redirector::default();
    let mut redirect = |now, number: u64| {
        let deadline = Instant::ZERO + Duration::from_secs(10 + number);
        member.redirect(now, request(b"k", deadline), TIMEOUT).at.since(now)
    };
    let count_max = u64::try_from(CALL_COUNT_MAX).unwrap();
    assert!((0..count_max).all(|number| redirect(Instant::ZERO, number).is_zero()));
    assert!(redirect(Instant::ZERO, count_max) > TIMEOUT);
    assert_eq!(redirect(Instant::ZERO + millis(2000), count_max), Duration::ZERO);
    assert_eq!(member.calls.len(), 1);
}

#[test]
fn client_that_does_not_retry_waits_unless_etcd_would_fail_too() {
    let hold = |client, reason| {
        let call = request(b"k", Instant::NEVER);
        let attempt = Attempt { call, client, needs_leader: false, age: millis(2000), reason };
        Redirector::default().decide(Instant::ZERO, attempt, TIMEOUT).at().since(Instant::ZERO)
    };
    for reason in [Reason::NoLeader, Reason::Stalled] {
        assert_eq!(hold(Client::Other, reason), millis(5000));
        assert_eq!(hold(Client::Failover, reason), Duration::ZERO);
    }
    for reason in [Reason::DiskFull, Reason::NoState, Reason::AuditBlocked, Reason::Stopping] {
        assert_eq!(hold(Client::Other, reason), Duration::ZERO);
    }
}

#[test]
fn reconnections_are_limited_per_member_and_per_client() {
    let mut member = Redirector::default();
    let now = Instant::ZERO + millis(3000);
    assert!(!member.admit_reconnect(now, millis(1000)));
    let admitted = (0..1000).map(|_| u32::from(member.admit_reconnect(now, millis(3000))));
    assert_eq!(admitted.sum::<u32>(), 100);
    let later = Instant::ZERO + Duration::from_secs(60);
    assert!(!member.admit_reconnect(later, Duration::from_secs(44)));
    assert!(member.admit_reconnect(later, Duration::from_secs(45)));
}

/// A stream with one watcher, which is created at revision 10.
fn stream(api_version: (u32, u32), start_revision: i64) -> Watchers {
    let mut watchers = Watchers::new(api_version);
    watchers.on_request(&WatchRequest { start_revision, ..WatchRequest::default() });
    watchers.on_response(&WatchResponse { created: true, ..progress(10) }, None);
    watchers
}

fn progress(revision: i64) -> WatchResponse {
    WatchResponse { revision, ..WatchResponse::default() }
}

fn events(revision: i64) -> WatchResponse {
    WatchResponse { events: Bytes::from_static(b"events"), ..progress(revision) }
}

const HARMLESS: Resumption = Resumption::HarmlessUnless(Vec::new());

#[test]
fn watcher_without_a_start_revision_must_have_no_event_at_its_creation() {
    let replay = WatchRequest { start_revision: 10, ..WatchRequest::default() };
    assert_eq!(stream((3, 7), 0).resumption(10), Resumption::HarmlessUnless(vec![replay]));
    assert_eq!(stream((3, 7), 0).resumption(11), Resumption::Harmful);
    assert_eq!(stream((3, 7), 10).resumption(10), HARMLESS);
}

#[test]
fn watcher_resumes_after_its_last_complete_event() {
    let mut watchers = stream((3, 7), 0);
    watchers.on_response(&events(20), Some(15));
    watchers.on_response(&WatchResponse { fragment: true, ..events(30) }, Some(30));
    assert_eq!([16, 17].map(|it| watchers.resumption(it)), [HARMLESS, Resumption::Harmful]);
    watchers.on_response(&WatchResponse { canceled: true, ..progress(30) }, None);
    assert_eq!(watchers.resumption(30), HARMLESS);
}

#[test]
fn old_client_would_repeat_the_event_at_the_revision_of_a_notification() {
    for (api_version, expected) in [((3, 5), Resumption::Harmful), ((3, 6), HARMLESS)] {
        let mut watchers = stream(api_version, 0);
        watchers.on_response(&events(20), Some(20));
        watchers.on_response(&WatchResponse { watch_id: -1, ..progress(20) }, None);
        assert_eq!(watchers.resumption(0), expected);
        watchers.on_response(&progress(21), None);
        assert_eq!(watchers.resumption(21), HARMLESS);
    }
}

#[test]
fn extended_history_keeps_holds_growing() {
    let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
    let call = CallId::of_stream(1, "Watch", Instant::NEVER);
    let mut redirector = Redirector::default();
    assert_eq!(redirector.redirect(at(0), call, TIMEOUT).at, at(0));
    (1..10).for_each(|seconds| redirector.extend_history(at(seconds), call));
    assert_eq!(redirector.redirect(at(10), call, TIMEOUT).at, at(10) + HOLD_MIN);
}
