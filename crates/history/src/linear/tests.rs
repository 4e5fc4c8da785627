//! Tests of the linearizability search: known cases, and agreement with brute force.

use proptest::prelude::*;

use super::{Call, LinearVerdict, Model, check_linear, check_linear_by_key};
use crate::{
    history::{
        StoreOp,
        sample::{Bug, Shape, sample},
    },
    models::{KeyModel, StoreModel},
};

/// A register, the simplest object on which a read can be stale.
struct Register;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RegisterOp {
    Write(u8),
    Read(u8),
    /// Compare-and-swap: expected value, new value, and whether it succeeded.
    Swap(u8, u8, bool),
}

impl Model for Register {
    type State = u8;
    type Op = RegisterOp;

    fn initial(&self) -> u8 {
        0
    }

    fn apply(&self, state: &mut u8, op: &RegisterOp) -> bool {
        match *op {
            RegisterOp::Write(value) => *state = value,
            RegisterOp::Read(value) => return *state == value,
            RegisterOp::Swap(from, to, succeeded) => {
                let fits = (*state == from) == succeeded;
                if *state == from {
                    *state = to;
                }
                return fits;
            }
        }
        true
    }
}

fn call(op: RegisterOp, called: u64, returned: impl Into<Option<u64>>) -> Call<RegisterOp> {
    Call { op, called, returned: returned.into() }
}

fn is_linearizable(calls: &[Call<RegisterOp>]) -> bool {
    match check_linear(&Register, calls, 1_000_000) {
        LinearVerdict::Linearizable { .. } => true,
        LinearVerdict::Violation { .. } => false,
        LinearVerdict::Unknown { .. } => panic!("the budget is ample"),
    }
}

/// A read must observe a write that completed before it began, but may miss a concurrent one.
#[test]
fn stale_read_is_rejected() {
    use RegisterOp::{Read, Write};
    assert!(!is_linearizable(&[call(Write(1), 0, 1), call(Read(0), 2, 3)]));
    assert!(is_linearizable(&[call(Write(1), 0, 2), call(Read(0), 1, 3)]));
    // Once a read has returned the new value, no later read may return the old one.
    let flicker = [call(Write(1), 0, 9), call(Read(1), 1, 2), call(Read(0), 3, 4)];
    assert!(!is_linearizable(&flicker));
    assert_eq!(
        check_linear(&Register, &flicker, 100),
        LinearVerdict::Violation { longest: vec![0, 1], stuck: 2 }
    );
}

#[test]
fn exhausted_budget_is_unknown() {
    let mut calls: Vec<_> =
        (0..20).map(|n| call(RegisterOp::Write(n), u64::from(n), 100)).collect();
    calls.push(call(RegisterOp::Read(99), 50, 101));
    assert_eq!(
        check_linear(&Register, &calls, 1_000),
        LinearVerdict::Unknown { step_count: 1_000 }
    );
}

/// A register that reports a large state size.
struct Huge;

impl Model for Huge {
    type State = u8;
    type Op = RegisterOp;

    fn initial(&self) -> u8 {
        Register.initial()
    }

    fn apply(&self, state: &mut u8, op: &RegisterOp) -> bool {
        Register.apply(state, op)
    }

    fn size_bytes(&self, _state: &u8) -> usize {
        300 << 20
    }
}

#[test]
fn exhausted_memory_is_unknown() {
    let calls: Vec<_> = (0..9).map(|n| call(RegisterOp::Write(n), 0, 100)).collect();
    assert_eq!(check_linear(&Huge, &calls, 1_000), LinearVerdict::Unknown { step_count: 3 });
}

/// Tries every order of every subset that contains all returned calls.
fn is_linearizable_by_brute_force(
    calls: &[Call<RegisterOp>],
    placed: &mut Vec<usize>,
    state: u8,
) -> bool {
    let is_open = |at: usize, placed: &[usize]| !placed.contains(&at);
    if (0..calls.len()).all(|at| calls[at].returned.is_none() || !is_open(at, placed)) {
        return true;
    }
    for at in 0..calls.len() {
        let is_late = (0..calls.len()).any(|other| {
            is_open(other, placed) && calls[other].returned.is_some_and(|r| r < calls[at].called)
        });
        let mut next = state;
        if !is_open(at, placed) || is_late || !Register.apply(&mut next, &calls[at].op) {
            continue;
        }
        placed.push(at);
        let found = is_linearizable_by_brute_force(calls, placed, next);
        placed.pop();
        if found {
            return true;
        }
    }
    false
}

fn register_call() -> impl Strategy<Value = Call<RegisterOp>> {
    let op = prop_oneof![
        (0..3_u8).prop_map(RegisterOp::Write),
        (0..3_u8).prop_map(RegisterOp::Read),
        (0..3_u8, 0..3_u8, any::<bool>()).prop_map(|(f, t, ok)| RegisterOp::Swap(f, t, ok)),
    ];
    (op, 0..12_u64, prop::option::weighted(0.8, 0..6_u64)).prop_map(|(op, called, lasts)| Call {
        op,
        called,
        returned: lasts.map(|lasts| called + lasts),
    })
}

fn store_verdict(shape: Shape, seed: u64) -> LinearVerdict {
    check_linear(&StoreModel, &sample(shape, seed).calls(), 200_000)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// The search agrees with brute force, and the order that it returns is valid.
    #[test]
    fn search_agrees_with_brute_force(calls in prop::collection::vec(register_call(), 0..7)) {
        let by_force = is_linearizable_by_brute_force(&calls, &mut Vec::new(), 0);
        prop_assert_eq!(is_linearizable(&calls), by_force);
        if let LinearVerdict::Linearizable { order } = check_linear(&Register, &calls, 1_000_000) {
            let mut state = 0;
            for (place, at) in order.iter().enumerate() {
                prop_assert!(Register.apply(&mut state, &calls[*at].op));
                let fits = |next: &usize| {
                    calls[*next].returned.is_none_or(|returned| calls[*at].called <= returned)
                };
                prop_assert!(order[place..].iter().all(fits));
            }
        }
    }
}

/// Histories of a correct store are accepted, even with unknown outcomes.
#[test]
fn correct_histories_are_accepted() {
    for seed in 0..200 {
        let verdict = store_verdict(Shape::SMALL, seed);
        assert!(matches!(verdict, LinearVerdict::Linearizable { .. }), "seed {seed}: {verdict:?}");
    }
    let long = Shape { client_count: 8, event_count: 3_000, key_count: 5, ..Shape::SMALL };
    let verdict = store_verdict(Shape { is_rich: false, ..long }, 1);
    assert!(!matches!(verdict, LinearVerdict::Violation { .. }), "{verdict:?}");
}

#[test]
fn buggy_histories_are_rejected() {
    for bug in [Bug::StaleRead, Bug::LostUpdate, Bug::FalseFailure] {
        let shape = Shape { event_count: 120, bug, ..Shape::SMALL };
        let verdicts = (0..60).map(|seed| store_verdict(shape, seed));
        let caught = verdicts.filter(|v| matches!(v, LinearVerdict::Violation { .. })).count();
        assert!(caught > 40, "{bug:?} was seen in {caught} of 60");
    }
}

fn key_of(op: &StoreOp) -> bytes::Bytes {
    KeyModel::key_of(&op.operation).cloned().unwrap_or_default()
}

#[test]
fn per_key_search_reports_the_violating_key() {
    let shape = Shape { client_count: 6, event_count: 900, is_rich: false, ..Shape::SMALL };
    let check = |bug, seed| {
        let calls = sample(Shape { bug, ..shape }, seed).calls();
        check_linear_by_key(&KeyModel, &calls, 200_000, key_of).map_err(|(key, verdict)| {
            if let LinearVerdict::Violation { stuck, .. } = verdict {
                assert_eq!(key_of(&calls[stuck].op), key, "indexes refer to the whole history");
            }
            verdict
        })
    };
    for seed in 0..20 {
        assert!(!matches!(check(Bug::None, seed), Err(LinearVerdict::Violation { .. })), "{seed}");
        let verdict = check(Bug::StaleRead, seed);
        assert!(matches!(verdict, Err(LinearVerdict::Violation { .. })), "{seed}: {verdict:?}");
    }
    assert!(19 <= (0..20).filter(|seed| check(Bug::None, *seed).is_ok()).count());
}
