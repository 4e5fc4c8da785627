//! Regression plans for bugs that were found. Each must keep passing.
//!
//! A plan's header comments describe it: `found:` the bug, `check:` the check that detected it,
//! `fails before:` the commit that fixed it, or the part of it to revert.
//!
//! The plans in `testdata/open` show bugs that are not fixed. Each must keep failing.

use kvraft_sim::{Check, Scenario, run_scenario};

use crate::plans::{head, plans_in};

const KEYS: [&str; 3] = ["found", "check", "fails before"];

/// Validates and runs a regression plan, and describes any failure.
fn check_plan(text: &str) -> Result<(), String> {
    if let Some(key) = KEYS.iter().find(|key| head(text, key).is_none()) {
        return Err(format!("the header lacks a line '# {key}: …'"));
    }
    let scenario: Scenario = text.parse().map_err(|error| format!("{error}"))?;
    let check: Check = head(text, "check").unwrap_or_default().parse()?;
    if scenario.check != Some(check) {
        return Err(format!("the header names {check}, but the plan does not"));
    }
    match run_scenario(scenario, &|| true).violation {
        None => Ok(()),
        Some(violation) => Err(violation.to_string()),
    }
}

#[test]
fn regression_plans_run_clean() {
    let plans = plans_in("regress");
    assert!(!plans.is_empty(), "the folder holds plans");
    let failures: Vec<_> = plans
        .iter()
        .filter_map(|(name, text)| check_plan(text).err().map(|error| format!("{name}: {error}")))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Runs the plan of an open finding, which must violate the check that it names.
fn check_open_plan(text: &str) -> Result<(), String> {
    let scenario: Scenario = text.parse().map_err(|error| format!("{error}"))?;
    let check = scenario.check.ok_or("the plan lacks a line 'check NAME'")?;
    match run_scenario(scenario.clone(), &|| true).violation {
        Some(violation) if scenario.expects(&violation) => Ok(()),
        Some(violation) => Err(format!("the plan names {check}, but violates {violation}")),
        None => Err("the plan passes; if its cause is fixed, move it to testdata/regress, \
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

#[test]
fn incomplete_header_is_rejected() {
    let plan = "check convergence\nseed 1\nset first-phase 0.100s\n";
    let whole = format!("# found: x\n# check: convergence\n# fails before: y\n{plan}");
    assert_eq!(check_plan(&whole), Ok(()));
    for key in KEYS {
        let without = whole.replace(&format!("# {key}:"), "# nothing:");
        assert!(check_plan(&without).is_err_and(|error| error.contains(key)), "{key}");
    }
    assert!(check_plan(&whole.replace("check: convergence", "check: progress")).is_err());
}
