//! The effects of each cluster version, and the handling of unsupported versions.

use bytes::Bytes;
use expect_test::expect;
use kvraft_base::{Entry, EntryKind, Index, TableId, Term};

use super::{harness::Machine, script::check};
use crate::{Command, Kv, Origin, Request, StateError, Versions, types::meta::META_STATE};

const OLD: Versions = Versions { oldest: 1, newest: 1 };

/// Before version 2, the clock is the maximum of all leaders' wall clocks. A leader that is ahead
/// expires sessions and freezes the clock for its successor.
#[test]
fn leader_that_is_ahead_expires_sessions_in_version_one() {
    check(expect![[r#"
        time 1000
        open 5000
            client=1
        term 2
        time 100000
        put a 1
            rev=2
        @1/1/0 put a 2
            FailedPrecondition: kvraft: session unknown or expired
        term 3
        time 2000
        open 5000
            client=4
        time 99000
        put a 3
            rev=3
        stats
            keys=1 changes=2 records=24B clock=100000 sessions=1 results=0B
    "#]]);
}

/// From version 2 on, only the time elapsed within a term counts, regardless of the leader's
/// absolute time. If its clock goes back, the replicated clock pauses.
#[test]
fn only_time_within_a_term_counts_in_version_two() {
    check(expect![[r#"
        time 1000
        open 5000
            client=1
        raise 2
            version=2
        term 2
        time 100000
        put a 1
            rev=2
        @1/1/0 put a 2
            rev=3
        time 104000
        @1/2/1 put a 3
            rev=4
        time 50000
        put a 4
            rev=5
        time 105000
        stats
            keys=1 changes=4 records=48B clock=5000 sessions=1 results=76B
        checkpoint
        crash
        put a 5
            rev=6
        stats
            keys=1 changes=5 records=60B clock=6000 sessions=1 results=76B
        term 3
        time 7
        put a 6
            rev=7
        stats
            keys=1 changes=6 records=72B clock=6000 sessions=1 results=76B
        time 5006
        put a 7
            rev=8
        stats
            keys=1 changes=7 records=84B clock=10999 sessions=0 results=0B
        time 5008
        @1/3/2 put a 8
            FailedPrecondition: kvraft: session unknown or expired
    "#]]);
}

fn raise(index: u64, version: u32) -> Entry {
    let command = Command::new(Origin::default(), 5, Request::RaiseVersion { version });
    Entry::new(Term(1), Index(index), EntryKind::Command, command.encode())
}

/// An entry that raises the version beyond what the build supports changes nothing, and the error
/// names both versions.
#[test]
fn raise_to_an_unknown_version_is_not_applied() {
    let mut machine = Machine { kv: Kv::with_versions(OLD), ..Machine::default() };
    let before = machine.kv.state_hash();
    let error = machine.kv.apply(&machine.memory, &raise(1, 2)).unwrap_err();
    assert!(matches!(error, StateError::Unsupported(_)));
    let expected = "the cluster has version 2, but this build supports versions 1 to 1; \
         install a build that supports it";
    assert_eq!(error.to_string(), expected);
    assert_eq!(machine.kv.state_hash(), before);
    assert!(machine.kv.apply(&machine.memory, &raise(1, 1)).is_ok());
}

/// A table with an unsupported version is reported as unsupported, not as damaged, even if the rest
/// of its `state` row has an unknown layout.
#[test]
fn table_with_an_unsupported_version_is_rejected() {
    let mut machine = Machine::at_version(2);
    while machine.write_checkpoint(usize::MAX) {}
    assert!(Kv::load(&machine.memory, Versions::OF_BUILD).is_ok());
    let rejected = Kv::load(&machine.memory, OLD).unwrap_err();
    assert!(matches!(rejected, StateError::Unsupported(_)), "{rejected}");
    let place = (TableId::Meta, Bytes::from_static(META_STATE));
    let mut row = machine.memory.0[&place].to_vec();
    row[0] = 9;
    row[25] = 77;
    row.push(0);
    machine.memory.0.insert(place, row.into());
    let rejected = Kv::load(&machine.memory, Versions::OF_BUILD).unwrap_err();
    let expected = "the cluster has version 77, but this build supports versions 1 to 12; \
         install a build that supports it";
    assert_eq!(rejected.to_string(), expected);
}
