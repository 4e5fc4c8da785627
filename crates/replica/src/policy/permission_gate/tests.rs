use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Index, Term};
use kvraft_kv::{AuthRequest, Command, Origin, Request, Requester};

use super::{local_state::may_restrict, *};

pub(super) const DISABLED: AuthStatus = AuthStatus { enabled: false, revision: 1 };
const UNCONFIRMED: Permissions = Permissions::Unknown(UnknownCause::Unconfirmed);
pub(super) const LEADERLESS: Observation = Observation {
    leader: Leader::None,
    is_disk_full: false,
    is_missing_entries: false,
    is_receiving_snapshot: false,
    has_unapplied_restriction: false,
    auth: DISABLED,
};
pub(super) const FOLLOWING: Observation = Observation { leader: Leader::Other, ..LEADERLESS };

/// A gate with an election timeout of 100 ns and a request timeout of 120 ns.
fn gate_after(observations: &[(u64, Observation)]) -> PermissionGate {
    let mut gate = PermissionGate::new(Duration::from_nanos(100), Duration::from_nanos(120));
    for (now, observation) in observations {
        gate.step(Instant(*now), *observation, || None);
    }
    gate
}

fn caught_up_follower() -> PermissionGate {
    let mut gate = gate_after(&[(0, FOLLOWING)]);
    gate.on_caught_up(gate.wanted_read().unwrap());
    assert_eq!(gate.permissions(), Permissions::Known(DISABLED));
    gate
}

#[test]
fn only_a_follower_rejects_half_a_timeout_after_finding_a_leader() {
    let gate = gate_after(&[(0, LEADERLESS), (10, FOLLOWING), (15, FOLLOWING)]);
    assert_eq!(gate.admit(Instant(69)), Admission::Wait(Instant(70)));
    assert_eq!(gate.admit(Instant(70)), Admission::Reject);
    for leader in [Leader::None, Leader::Own] {
        let gate = gate_after(&[(10, Observation { leader, ..LEADERLESS })]);
        assert_eq!(gate.admit(Instant(70)), Admission::Wait(Instant::NEVER));
    }
}

#[test]
fn local_state_decides_after_three_election_timeouts_without_a_leader() {
    let waiting = gate_after(&[(0, LEADERLESS), (299, LEADERLESS)]);
    assert_eq!((waiting.permissions(), waiting.deadline()), (UNCONFIRMED, Instant(300)));
    for (deficiency, admission) in [
        (None, Admission::Serve),
        (Some(UnknownCause::Incomplete), Admission::Wait(Instant::NEVER)),
        (Some(UnknownCause::UndecidedChange), Admission::Reject),
    ] {
        let mut gate = waiting;
        assert!(gate.step(Instant(300), LEADERLESS, || deficiency));
        assert_eq!((gate.admit(Instant(300)), gate.deadline()), (admission, Instant::NEVER));
        gate.step(Instant(301), FOLLOWING, || None);
        assert_eq!(gate.permissions(), UNCONFIRMED);
    }
}

#[test]
fn permissions_stay_known_during_an_outage_and_become_unknown_after_it() {
    let full = Observation { is_disk_full: true, ..FOLLOWING };
    let receiving = Observation { is_receiving_snapshot: true, ..FOLLOWING };
    for (during, (now, after)) in [
        (LEADERLESS, (20, FOLLOWING)),
        (full, (20, FOLLOWING)),
        (full, (20, Observation { is_missing_entries: true, ..full })),
        (FOLLOWING, (20, receiving)),
        (FOLLOWING, (111, FOLLOWING)),
    ] {
        let mut gate = caught_up_follower();
        gate.step(Instant(10), during, || None);
        assert_eq!(gate.admit(Instant(10)), Admission::Serve);
        assert!(gate.step(Instant(now), after, || None));
        assert_eq!(gate.permissions(), UNCONFIRMED, "{during:?}, then {after:?}");
    }
}

#[test]
fn request_after_a_pause_waits_for_the_next_observation() {
    let gate = caught_up_follower();
    assert_eq!(gate.admit(Instant(100)), Admission::Serve);
    assert!(matches!(gate.admit(Instant(101)), Admission::Wait(_)));
}

#[test]
fn requests_wait_until_a_committed_restriction_is_applied() {
    let mut gate = caught_up_follower();
    gate.step(Instant(90), Observation { has_unapplied_restriction: true, ..FOLLOWING }, || None);
    assert_eq!(gate.admit(Instant(90)), Admission::Wait(Instant::NEVER));
    gate.step(Instant(91), FOLLOWING, || None);
    assert_eq!(gate.admit(Instant(91)), Admission::Serve);
}

#[test]
fn read_from_before_an_outage_confirms_nothing() {
    let mut gate = gate_after(&[(0, FOLLOWING)]);
    let round = gate.wanted_read().unwrap();
    gate.step(Instant(1), LEADERLESS, || None);
    gate.step(Instant(2), FOLLOWING, || None);
    gate.on_caught_up(round);
    assert_eq!(gate.permissions(), UNCONFIRMED);
}

#[test]
fn root_password_keeps_permissions_unknown_until_authentication_is_enabled() {
    let mut gate = caught_up_follower();
    gate.set_awaits_root(true);
    assert_eq!(gate.permissions(), Permissions::Unknown(UnknownCause::RootPending));
    let auth = AuthStatus { enabled: true, revision: 3 };
    gate.step(Instant(1), Observation { auth, ..FOLLOWING }, || None);
    assert_eq!(gate.permissions(), Permissions::Known(auth));
}

#[test]
fn only_changes_that_can_deny_access_are_restrictions() {
    let name = || Bytes::from_static(b"u");
    for (request, user, while_disabled, while_enabled) in [
        (AuthRequest::Enable { token_key: name() }, "", true, false),
        (AuthRequest::DeleteUser { name: name() }, "root", false, true),
        (AuthRequest::DeleteUser { name: name() }, "", false, false),
        (AuthRequest::AddRole { name: name() }, "root", false, false),
    ] {
        let by = Requester { user: user.into(), auth_revision: 1 };
        let command = Command::new(Origin::default(), 0, Request::Auth(request)).by(by);
        let entry = Entry::new(Term(1), Index(1), EntryKind::Command, command.encode());
        let found = [false, true].map(|is_enabled| may_restrict(&entry, is_enabled));
        assert_eq!(found, [while_disabled, while_enabled], "{command:?}");
    }
}
