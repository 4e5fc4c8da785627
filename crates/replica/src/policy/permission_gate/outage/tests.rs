use kvraft_base::MemberId;
use kvraft_kv::AuthStatus;

use super::{
    super::{
        Admission, Observation,
        tests::{DISABLED, FOLLOWING, LEADERLESS},
    },
    *,
};

const LEADER: MemberId = MemberId(2);

/// A gate with an election timeout of 100 ns, whose server starts at time 0.
fn started() -> PermissionGate {
    let mut gate = PermissionGate::new(Duration::from_nanos(100), Duration::from_nanos(120));
    gate.leader_id = Some(LEADER);
    observe(&mut gate, 0, LEADERLESS);
    gate
}

fn observe(gate: &mut PermissionGate, now: u64, observation: Observation) {
    gate.step(Instant(now), observation, || None);
}

fn caught_up() -> PermissionGate {
    let mut gate = started();
    observe(&mut gate, 1, FOLLOWING);
    gate.on_caught_up(gate.wanted_read().unwrap());
    gate
}

/// Finds a leader at time 20, and lags from time 45 on.
fn lag_after_election(gate: &mut PermissionGate, observation: Observation) {
    observe(gate, 10, LEADERLESS);
    for now in [20, 45] {
        gate.track_lag(Instant(now), Index(5), Index(9));
        observe(gate, now, observation);
    }
}

fn knows_permissions(gate: &PermissionGate) -> bool {
    gate.obstacle(Need::Permissions).is_none()
}

#[test]
fn longest_short_lease_follows_the_election_timeout() {
    let is_short = |(ttl, election_timeout)| {
        let gate = PermissionGate::new(Duration::from_secs(election_timeout), Duration::MAX);
        gate.is_short_lease(Duration::from_secs(ttl))
    };
    assert_eq!([(8, 1), (9, 1), (26, 5), (27, 5)].map(is_short), [true, false, true, false]);
}

#[test]
fn deadlines_count_from_the_loss_of_the_leader() {
    let mut gate = caught_up();
    assert_eq!(gate.streams_end_at(), Instant::NEVER);
    assert_eq!(gate.recovery_overdue_at(), Instant::NEVER);
    for now in [10, 150, 900] {
        observe(&mut gate, now, LEADERLESS);
        assert!(!gate.accepts_stream(Instant(now)));
        assert_eq!(gate.streams_end_at(), Instant(210));
        assert_eq!(gate.short_leases_redirect_at(), Instant(60));
        assert_eq!(gate.redirects_keep_alives(Instant(now)), now < 210);
        assert_eq!(gate.leader_overdue_at(), Instant(10) + GRACE_PERIOD);
    }
    observe(&mut gate, 910, FOLLOWING);
    assert!(gate.accepts_stream(Instant(910)));
    assert_eq!((gate.streams_end_at(), gate.leader_overdue_at()), (Instant::NEVER, Instant::NEVER));
    assert_eq!(gate.recovery_overdue_at(), Instant(910) + GRACE_PERIOD);
}

#[test]
fn starting_server_accepts_streams_for_two_election_timeouts() {
    let gate = started();
    assert!(gate.accepts_stream(Instant(199)));
    assert!(!gate.accepts_stream(Instant(200)));
}

#[test]
fn follower_delegates_only_while_an_entry_is_overdue() {
    let mut gate = caught_up();
    for (now, applied, needed, delegate) in
        [(10, 5, 9, None), (34, 8, 20, None), (35, 8, 30, Some(LEADER)), (36, 9, 30, None)]
    {
        gate.track_lag(Instant(now), Index(applied), Index(needed));
        assert_eq!(gate.delegate(), delegate, "at {now}");
    }
}

#[test]
fn lagging_follower_knows_its_permissions_once_it_has_the_auth_status_of_the_leader() {
    let status = |revision, enabled| AuthStatus { enabled, revision };
    for (applied, leader, is_known) in [
        (status(1, false), status(1, false), true),
        (status(3, true), status(3, true), true),
        (status(4, true), status(3, true), true),
        (status(3, false), status(3, true), false),
        (status(3, true), status(4, true), false),
        (status(1, false), status(4, false), false),
    ] {
        let mut gate = caught_up();
        lag_after_election(&mut gate, Observation { auth: applied, ..FOLLOWING });
        assert!(!knows_permissions(&gate));
        gate.on_auth_status(gate.wanted_auth_status().unwrap(), leader);
        assert_eq!(knows_permissions(&gate), is_known, "{applied:?}, leader {leader:?}");
        assert_eq!(gate.admit(Instant(80)), Admission::Reject, "writes go to another server");
    }
}

#[test]
fn auth_status_from_before_an_outage_confirms_nothing() {
    let mut gate = caught_up();
    lag_after_election(&mut gate, FOLLOWING);
    let round = gate.wanted_auth_status().unwrap();
    gate.on_auth_status(round, DISABLED);
    observe(&mut gate, 50, LEADERLESS);
    observe(&mut gate, 51, FOLLOWING);
    assert!(!knows_permissions(&gate));
    gate.on_auth_status(round, DISABLED);
    assert!(!knows_permissions(&gate));
}

#[test]
fn committed_restriction_overrides_the_auth_status_of_the_leader() {
    let mut gate = caught_up();
    lag_after_election(&mut gate, FOLLOWING);
    gate.on_auth_status(gate.wanted_auth_status().unwrap(), DISABLED);
    observe(&mut gate, 50, Observation { has_unapplied_restriction: true, ..FOLLOWING });
    assert!(!knows_permissions(&gate));
}

#[test]
fn server_that_starts_or_does_not_replicate_only_delegates() {
    for (mut gate, observation) in [
        (started(), FOLLOWING),
        (caught_up(), Observation { is_receiving_snapshot: true, ..FOLLOWING }),
        (caught_up(), Observation { is_disk_full: true, ..FOLLOWING }),
    ] {
        lag_after_election(&mut gate, observation);
        assert_eq!((gate.delegate(), gate.wanted_auth_status()), (Some(LEADER), None));
    }
}

#[test]
fn root_password_rejects_a_delegated_check_without_authentication() {
    let mut gate = started();
    gate.set_awaits_root(true);
    assert!(!gate.accepts(DISABLED));
    assert!(gate.accepts(AuthStatus { enabled: true, revision: 3 }));
}
