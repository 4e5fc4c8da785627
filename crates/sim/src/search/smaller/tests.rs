use super::*;
use crate::{
    run::{Failure, Horizon, run_plan, run_scenario},
    search::sweep::{minimize, tests::Sequential},
    types::Rule,
    world::Stage,
};

/// A leader with a slow clock keeps its read lease after it has been replaced.
const STALE_READ: &str = "
    set lease-drift 10000
    at 1.5s transfer 1
    at 2.4s drift 1 50000
    at 2.5s isolate 1
    client 1 home 1 pinned
    client 1 after 2s put color blue
    client 1 after 2.5s get color
    client 2 home 2 pinned
    client 2 after 4s put color green
";

const LATE_LINES: &str = "client 2 after 3s get color\napi 7s root get /a\nat 7s crash 3\n";

fn parse(text: &str) -> Scenario {
    text.parse().unwrap()
}

fn fail(text: &str) -> Failure {
    Failure::find(&parse(text), Horizon::of_events(u64::MAX), &|| true).unwrap()
}

#[test]
fn removed_operation_leaves_its_delay_to_the_next() {
    let whole = parse("client 1 home 1\nclient 1 after 1s get a\nclient 1 after 2s get b");
    assert_eq!(whole.without(0, 1), parse("client 1 home 1\nclient 1 after 3s get b"));
}

#[test]
fn removed_period_moves_later_items_earlier() {
    let whole = parse(
        "client 1 home 1\nclient 1 after 2s get a\nclient 1 after 3s get b
         api 3s root get /a\napi 6s root get /b\nat 1s crash 1\nat 3s heal\nat 4s restart 1",
    );
    let shorter = parse(
        "set first-phase 6s\nclient 1 home 1\nclient 1 after 3s get b
         api 4.000s root get /b\nat 1s crash 1\nat 2s restart 1",
    );
    assert_eq!(whole.without_period(Duration::from_secs(2), Duration::from_secs(4)), shorter);
}

#[test]
fn one_cut_removes_ineffective_faults_and_all_that_follows_the_violation() {
    let failure = fail(&format!("{STALE_READ}{LATE_LINES}at 1s crash 9"));
    assert_eq!(cuts::unused(&failure)[0], parse(STALE_READ));
}

#[test]
fn triggered_fault_is_replaced_by_a_timed_one() {
    let failure = fail(&STALE_READ.replace("at 2.5s isolate", "on transfer 1 1s isolate"));
    let timed = cuts::timed_triggers(&failure)[0].to_string();
    assert!(!timed.contains("on transfer"), "{timed}");
    assert_eq!(fail(&timed).violation.check, failure.violation.check);
}

#[test]
fn candidate_stops_after_the_stage_of_the_violation() {
    let late = fail("set first-phase 1s\nset network-loss 1000000");
    let early = Failure { stage: Stage::Faults, ..late.clone() };
    assert!(Failure::find(&late.scenario, late.horizon(), &|| true).is_some());
    assert!(Failure::find(&late.scenario, early.horizon(), &|| true).is_none());
}

#[test]
fn shrunk_plan_keeps_the_violation_and_drops_the_rest() {
    let requests = "api 1s root put /a v\n".repeat(50);
    let text = format!("{STALE_READ}{LATE_LINES}{requests}set watchers 1\nsize txn-ops 64");
    let report = run_scenario(parse(&text), &|| true);
    let minimized = minimize(&report, &Sequential::default(), |_, _| {}).unwrap();
    let shrunk = parse(&minimized.scenario.to_string());
    assert!(minimized.is_minimal);
    assert!(shrunk.item_count() <= 6, "{shrunk}");
    assert_eq!(shrunk.changed_settings(), ["lease-drift"]);
    assert_eq!(shrunk.rule, report.violation.unwrap().narrow_rule());
    assert!(shrunk.expects(&fail(&shrunk.to_string()).violation));
}

#[test]
fn violation_of_another_rule_is_noted_and_does_not_count_as_a_reproduction() {
    let named = parse(&format!("rule locks-are-exclusive{STALE_READ}"));
    assert!(named.without(0, 1).to_string().starts_with("rule locks-are-exclusive\n"));
    assert_eq!(named.rule.unwrap().check(), Rule::Linearizable);
    let run = run_plan(named.clone(), false);
    assert!(run.notes[0].ends_with("the run ends with a different violation"));
    let violation = run.report.violation.unwrap();
    assert!(parse(STALE_READ).expects(&violation));
    assert!(!named.expects(&violation));
    assert!("rule x".parse::<Scenario>().unwrap_err().reason.starts_with("no such rule: x"));
}
