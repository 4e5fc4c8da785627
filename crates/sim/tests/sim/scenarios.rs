//! The scenarios of KVRaft (Go) as plans. Each must pass all checks and meet the expectations in
//! its header comments:
//! - `answered:` the number of answered operations, which must be all of them;
//! - `shows:` events that must occur at least once, named as in a sweep's table;
//! - `leaders:` the number of elections won, if it matters;
//! - `members:` the final number of servers, if it matters.

use kvraft_sim::{Report, Scenario, run_scenario};

use crate::plans::{head, plans_in};

/// Whether `count` is in `range`: `3` is exactly three, `2..` at least two, `1..1` exactly one.
fn is_within(count: u64, range: &str) -> bool {
    let number = |text: &str| text.parse::<u64>().expect("a number");
    match range.split_once("..") {
        None => count == number(range),
        Some((least, "")) => number(least) <= count,
        Some((least, most)) => (number(least)..=number(most)).contains(&count),
    }
}

fn judge(text: &str, report: &Report) -> Result<(), String> {
    if let Some(violation) = &report.violation {
        return Err(violation.to_string());
    }
    let count =
        |name: &str| report.counts.named(name).ok_or_else(|| format!("no such counter: {name:?}"));
    let answered = head(text, "answered").ok_or("the header lacks answered:")?;
    let open = report.operation_count - count("operation answered")?;
    if open != 0 || !is_within(count("operation answered")?, answered) {
        return Err(format!("{} answered, {open} not", count("operation answered")?));
    }
    for name in head(text, "shows").ok_or("the header lacks shows:")?.split(", ") {
        if count(name)? == 0 {
            return Err(format!("{name} never occurred"));
        }
    }
    let members = u64::try_from(report.members.ids().len()).expect("few servers");
    let counts = [("leaders", count("leader elected")?), ("members", members)];
    for (key, found) in counts {
        if let Some(range) = head(text, key)
            && !is_within(found, range)
        {
            return Err(format!("{key}: {found}"));
        }
    }
    Ok(())
}

#[test]
fn scenario_plans_meet_their_expectations() {
    let plans = plans_in("scenarios");
    assert!(plans.len() >= 9, "the folder holds plans");
    let mut failed = Vec::new();
    for (name, text) in plans {
        let scenario: Scenario = text.parse().unwrap_or_else(|error| panic!("{name}: {error}"));
        if let Err(why) = judge(&text, &run_scenario(scenario, &|| true)) {
            failed.push(format!("{name}: {why}"));
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

/// The values exceed a range response's inline limit, so its key-value pairs are read only when it
/// is sent.
#[test]
fn ranges_with_deferred_pairs_are_linearizable() {
    let mut text = "# answered: 114\n# shows: leader elected\nseed 1\nset servers 3\n".to_owned();
    text += "set first-phase 30s\nset value-bytes 10000\nclient 1 home 1\n";
    let puts = (0..110).map(|number| format!("put k{number} v{number}"));
    let reads = ["get k..l", "together put k0 new + get k..l", "compact 0", "get k..l"];
    for operation in puts.chain(reads.map(str::to_owned)) {
        text += &format!("client 1 after 0.001s {operation}\n");
    }
    let scenario: Scenario = text.parse().expect("the plan is valid");
    assert_eq!(judge(&text, &run_scenario(scenario, &|| true)), Ok(()));
}
