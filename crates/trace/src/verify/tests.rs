//! Tests that every kind of clock problem is reported.

use super::*;

/// Verifies a log in which each line is a host and its clock.
fn problems(lines: &[&str]) -> Vec<String> {
    let mut text = String::from("(?<host>\\S*) (?<clock>{.*})\\n(?<event>.*)\n\n");
    for line in lines {
        text.push_str(&format!("{line}\n1 Happened {{}}\n"));
    }
    let log = Log::read(text.as_bytes()).unwrap();
    verify(&log).iter().map(ToString::to_string).collect()
}

#[test]
fn valid_clocks_pass_in_any_collection_order() {
    let lines = [r#"a {"a":1}"#, r#"b {"a":1,"b":1}"#, r#"a {"a":2}"#, r#"a {"a":3,"b":1}"#];
    assert!(problems(&lines).is_empty());
    let lines = [r#"b {"a":1,"b":1}"#, r#"a {"a":1}"#, r#"a {"a":2}"#];
    assert!(problems(&lines).is_empty());
}

#[test]
fn each_kind_of_problem_is_reported_with_its_line() {
    let reports = |lines: &[&str], problem: &str| assert_eq!(problems(lines), [problem]);
    let a1 = r#"a {"a":1}"#;
    let b1 = r#"b {"b":1}"#;
    let c1 = r#"c {"c":1}"#;
    let a2 = r#"a {"a":2}"#;
    let a1_after_b1 = r#"a {"a":1,"b":1}"#;
    let a4 = r#"a {"a":4}"#;
    reports(
        &[a1, a4],
        "line 5: hole: the clock of a is 4, but 2 was expected; 2 records are missing",
    );
    reports(&[a2], "line 3: hole: the clock of a is 2, but 1 was expected; 1 record is missing");
    reports(&[a1, a1], "line 5: clock did not increase: the own count of a went from 1 to 1");
    let decreased = "line 7: clock decreased: the count of b at a went from 1 to 0";
    reports(&[b1, a1_after_b1, a2], decreased);
    assert_eq!(problems(&[r#"a {"b":1}"#])[0], "line 3: a is missing from its own clock");
    reports(&[a1_after_b1], "line 3: the clock of a includes b, which has no records");
    let ahead = "line 5: the clock of a includes record 2 of b, whose last record is 1";
    reports(&[b1, r#"a {"a":1,"b":2}"#], ahead);
    let cycle = "line 3: cycle: this record of a happened before itself";
    reports(&[a1_after_b1, r#"b {"a":1,"b":1}"#], cycle);
    let not_transitive =
        "line 7: the clock of a includes record 1 of b, but not all records of c that precede it";
    reports(&[c1, r#"b {"b":1,"c":1}"#, a1_after_b1], not_transitive);
}
