//! Runs the regression plans in `testdata/regress`, and the unfixed findings in `testdata/open`.
//!
//! A plan that depends on timing soon misses its bug, and then passes whatever the code does. So a
//! regression plan must be short, and reach its event with several seeds. Its header states:
//! - `found:` the bug;
//! - `fails without:` the fix;
//! - `reaches:` a coverage counter that must not stay zero. This line may be repeated.

use kvraft_sim::{Scenario, run_plan, run_scenario};

use crate::plans::{head, plans_in};

const KEYS: [&str; 3] = ["found", "fails without", "reaches"];

/// The length limit of a plan, without comments.
const LINE_COUNT_MAX: usize = 40;

/// Each plan runs with this many consecutive seeds, starting with its own.
const SEED_COUNT: u64 = 3;

/// Validates and runs a regression plan, and describes any failure.
fn check_plan(text: &str) -> Result<(), String> {
    if let Some(key) = KEYS.iter().find(|key| head(text, key).is_none()) {
        return Err(format!("the header lacks a line '# {key}: …'"));
    }
    let line_count = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).count();
    if line_count > LINE_COUNT_MAX {
        return Err(format!("the plan has {line_count} lines; shrink it to {LINE_COUNT_MAX}"));
    }
    let scenario: Scenario = text.parse().map_err(|error| format!("{error}"))?;
    let counters: Vec<_> = text.lines().filter_map(|line| head(line, "reaches")).collect();
    let mut failures = Vec::new();
    for seed in (0..SEED_COUNT).map(|offset| scenario.seed.wrapping_add(offset)) {
        if let Err(error) = check_run(Scenario { seed, ..scenario.clone() }, &counters) {
            failures.push(format!("seed {seed}: {error}"));
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Requires a run to pass, to reach all `counters`, and to carry out every item of its plan.
fn check_run(scenario: Scenario, counters: &[&str]) -> Result<(), String> {
    let run = run_plan(scenario, false);
    if let Some(violation) = &run.report.violation {
        return Err(violation.to_string());
    }
    for name in counters {
        if run.report.counts.named(name).ok_or_else(|| format!("no such counter: {name:?}"))? == 0 {
            return Err(format!("the run does not reach {name:?}"));
        }
    }
    if run.notes.is_empty() { Ok(()) } else { Err(run.notes.join("; ")) }
}

#[test]
fn regression_plans_pass_and_reach_their_events() {
    let plans = plans_in("regress");
    assert!(!plans.is_empty(), "the folder holds plans");
    let failures: Vec<_> = plans
        .iter()
        .filter_map(|(name, text)| check_plan(text).err().map(|error| format!("{name}: {error}")))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

const VALID_PLAN: &str = "\
# found: a bug
# fails without: its fix
# reaches: small disk throughout
# reaches: pause
set servers 1
set first-phase 2s
always small-disk 1073741824
on commit 1 0s pause it
";

#[track_caller]
fn assert_rejected(plan: &str, expected: &str) {
    let error = check_plan(plan).expect_err("the plan is rejected");
    assert!(error.contains(expected), "{error}");
}

#[test]
fn plan_that_misses_its_event_is_rejected() {
    assert_eq!(check_plan(VALID_PLAN), Ok(()));
    for (old, new, expected) in [
        ("commit 1", "commit 99", "seed 2: the run does not reach \"pause\""),
        ("always", "# always", "does not reach \"small disk throughout\""),
        ("reaches: pause", "reaches: nothing", "no such counter"),
        ("pause it", "pause it\nat 1s rot 1 journal 1", "had no effect"),
    ] {
        assert_rejected(&VALID_PLAN.replace(old, new), expected);
    }
}

#[test]
fn plan_with_a_violation_is_rejected() {
    // No election can finish on this link.
    assert_rejected(&VALID_PLAN.replace("set servers 1", "always thin-link 1"), "progress");
}

#[test]
fn long_plan_is_rejected() {
    assert_rejected(&format!("{VALID_PLAN}{}", "at 1s heal\n".repeat(37)), "has 41 lines");
}

#[test]
fn incomplete_header_is_rejected() {
    for key in KEYS {
        assert_rejected(&VALID_PLAN.replace(&format!("# {key}:"), "# nothing:"), key);
    }
}

/// Runs the plan of an open finding, which must violate the check that it names.
fn check_open_plan(text: &str) -> Result<(), String> {
    let scenario: Scenario = text.parse().map_err(|error| format!("{error}"))?;
    let check = scenario.check.ok_or("the plan lacks a line 'check NAME'")?;
    match run_scenario(scenario.clone(), &|| true).violation {
        Some(violation) if scenario.expects(&violation) => Ok(()),
        Some(violation) => Err(format!("the plan names {check}, but violates {violation}")),
        None => Err("the plan passes; if its cause is fixed, replace it with a test, \
                     and otherwise find a seed with which it fails"
            .to_owned()),
    }
}

#[test]
fn open_findings_violate_their_check() {
    for (name, text) in plans_in("open") {
        assert_eq!(check_open_plan(&text), Ok(()), "{name}");
    }
}

#[test]
fn open_plan_must_violate_the_check_that_it_names() {
    let passing = "seed 1\nset first-phase 0.100s\n";
    // No election can finish on this link.
    let failing = format!("{passing}always thin-link 1\n");
    assert_eq!(check_open_plan(&format!("check progress\n{failing}")), Ok(()));
    for (plan, expected) in [
        (format!("check progress\n{passing}"), "passes"),
        (format!("check no-panic\n{failing}"), "but violates progress"),
        (failing, "lacks a line"),
    ] {
        let error = check_open_plan(&plan).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn missing_folder_has_no_plans() {
    assert_eq!(plans_in("missing"), []);
}
