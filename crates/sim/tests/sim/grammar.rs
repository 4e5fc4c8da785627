//! Runs plans that are generated from the grammar, and plans with unusual lines.

mod generator;

use std::cell::Cell;

use generator::Grammar;
use kvraft_fuzzing::seed_count;
use kvraft_sim::{Counter, Prng, Rule, Scenario, run_scenario};
use proptest::prelude::*;

const LINES_PER_PLAN: usize = 16;

/// Extreme settings make a run long, so it is abandoned after this many polls.
const POLL_COUNT_MAX: u64 = 3;

/// Requires a plan to round-trip, and to run clean. Beyond the simulator's assumptions, only a
/// panic is an error.
fn assert_no_false_verdict(text: &str) {
    let scenario: Scenario = text.parse().expect("the plan is valid");
    // A late `set first-phase` can leave faults after that phase, which a written plan may not have.
    if scenario.validate().is_ok() {
        assert_eq!(scenario.to_string().parse(), Ok(scenario.clone()), "{text}");
    }
    let is_beyond = !scenario.beyond_assumptions().is_empty();
    let poll_count = Cell::new(0);
    let report = run_scenario(scenario, &|| {
        poll_count.set(poll_count.get() + 1);
        poll_count.get() < POLL_COUNT_MAX
    });
    let Some(violation) = report.violation else { return };
    assert_ne!(violation.check, Rule::NoPanic, "{violation}\n{text}");
    assert!(is_beyond || poll_count.get() == POLL_COUNT_MAX, "{violation}\n{text}");
}

#[test]
fn every_form_can_be_generated() {
    let grammar = Grammar::new();
    for form in &grammar.lines {
        assert!(grammar.covers(form), "add the placeholders of `{form}` to WORDS");
    }
}

proptest! {
    // A smaller seed gives no smaller plan.
    #![proptest_config(ProptestConfig {
        max_shrink_iters: 0,
        ..ProptestConfig::with_cases(seed_count(8))
    })]

    /// Each seed distributes all forms over its plans.
    #[test]
    fn generated_plans_cause_no_panic_or_false_verdict(seed: u64) {
        let grammar = Grammar::new();
        let prng = &mut Prng::new(seed);
        let mut forms = grammar.lines.clone();
        forms.sort_by_cached_key(|_| prng.next_u64());
        for forms in forms.chunks(LINES_PER_PLAN) {
            assert_no_false_verdict(&grammar.plan(forms, prng));
        }
    }
}

/// Runs these lines after the declaration of client 1, which must get `count` responses.
fn assert_answered(lines: &str, count: u64) {
    let text = format!("set first-phase 2s\nset search yes\nclient 1 home 1\n{lines}");
    let report = run_scenario(text.parse().expect("the plan is valid"), &|| true);
    report.assert_clean();
    assert_eq!(report.counts[Counter::Answered], count);
}

#[test]
fn transaction_of_gets_is_answered() {
    assert_answered("client 1 after 1s put a 1\nclient 1 after 0s together get a + get a..c", 2);
}

#[test]
fn values_may_end_in_the_padding_byte() {
    let operations = ["put a v\0", "swap b \0", "together put c v\0 + get a..d"];
    assert_answered(&operations.map(|it| format!("client 1 after 0.5s {it}\n")).concat(), 3);
}

#[test]
fn compaction_at_revision_zero_is_linearizable() {
    assert_answered("api 1s root compact none\nclient 1 after 1.5s get a", 1);
}

#[test]
fn retention_of_zero_allows_any_compaction() {
    assert_answered("policy retain-time 0s\nclient 1 after 1s put a 1", 1);
}

#[test]
fn client_may_wait_out_its_timeout_for_a_lost_request() {
    let client = "client 2 home 1 operation 60s\nclient 2 after 1s put a 1";
    assert_answered(&format!("set servers 1\nat 0.9s block c2 s1\n{client}"), 0);
}

/// The rewrites make the idle leader use its disk.
#[test]
fn follower_may_lag_during_a_long_stall() {
    let text = "seed 406\nset first-phase 0.8s\nset rewrite-bytes 5\nat 0.7s stall leader 60s";
    run_scenario(text.parse().expect("the plan is valid"), &|| true).assert_clean();
}

/// Each seed selects one of the storage trials.
#[test]
fn storage_trials_allow_a_large_reserve() {
    for seed in 0..20 {
        assert_answered(&format!("seed {seed}\nset servers 1\nset disk-reserve 1073741824"), 0);
    }
}

#[test]
fn plans_that_prevent_progress_exceed_the_assumptions() {
    for text in [
        "set network-loss 1000000",
        "set network-corrupt 200000",
        "set network-loss 200000\nexpect-low-latency",
        "set heartbeat 0.000000001s",
        "always small-disk 8388608",
        "always small-disk 8388608\nset disk-reserve 8388608",
        "set network-delay 5ms\nclient 1 home 1 session 1s operation 1ms",
    ] {
        assert_eq!(text.parse::<Scenario>().unwrap().beyond_assumptions().len(), 1, "{text}");
    }
}

#[test]
fn clients_are_validated_against_the_final_settings() {
    let parsed = "set servers 5\nclient 1 home 5\nset servers 3".parse::<Scenario>();
    assert_eq!(parsed.unwrap_err().line_number, 2);
}
