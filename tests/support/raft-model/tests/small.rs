//! Exhaustive searches within small bounds. Each must finish without violating a rule.

use std::time::Duration;

use kvraft_raft_model::{Bounds, Order, Search, explore};

fn exhaust(search: Search, may_miss: &[&str]) {
    let verdict = explore(search.bounds, Order::Depth, Duration::from_secs(600), drop);
    println!("{}\n{verdict}", search.name);
    assert!(verdict.violated.is_none(), "{verdict}");
    assert!(verdict.exhausted, "{verdict}");
    assert!(verdict.missing.iter().all(|name| may_miss.contains(name)), "{verdict}");
}

#[test]
fn two_elections_break_no_rule() {
    exhaust(Bounds::small()[0], &[]);
}

#[test]
fn a_write_and_a_crash_break_no_rule() {
    exhaust(Bounds::small()[1], &["a second leader commits"]);
}

#[test]
fn a_write_over_two_terms_breaks_no_rule() {
    exhaust(Bounds::small()[2], &[]);
}

/// One leader removes any of the members, including itself.
#[test]
fn a_change_of_members_breaks_no_rule() {
    exhaust(Bounds::small()[3], &["a second leader commits"]);
}

/// Three leaders each append an entry, with a crash in between.
#[test]
fn three_terms_and_a_crash_break_no_rule() {
    exhaust(Bounds::small()[4], &[]);
}
