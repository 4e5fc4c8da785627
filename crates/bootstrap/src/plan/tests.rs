//! Checks the table against the reference, and against rules for all combinations of settings.

use std::{collections::BTreeSet, fs, ptr};

use super::*;

const FACTS: [Fact; 8] =
    [RestoreFrom, Join, AutoRejoin, Force, Coordinator, Listed, ListedWithOthers, Peers];

fn label(fact: Fact) -> &'static str {
    match fact {
        RestoreFrom => "`restore-from`",
        Join => "`join`",
        AutoRejoin => "`auto-rejoin`",
        Force => "`force-new-cluster`",
        Coordinator => "`coord`",
        Listed => "listed",
        ListedWithOthers => "listed with others",
        Peers => "peers",
    }
}

fn markdown(row: &StartPlan) -> String {
    let directory = match row.directory {
        Empty => "empty",
        Data => "has data",
        Damaged => "damaged",
        Etcd => "etcd's",
    };
    let list = |facts: &[Fact]| facts.iter().copied().map(label).collect::<Vec<_>>().join(", ");
    let prefix = match row.action {
        Action::Start | Action::Restore => "",
        Action::RefuseDirectory | Action::RefuseSettings(_) => "**exits:** ",
    };
    let with = list(row.with);
    let without = list(row.without);
    format!("| {directory} | {with} | {without} | {prefix}{row} |\n").replace("  ", " ")
}

#[test]
fn reference_has_the_table() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
    let rows: String = TABLE.iter().map(markdown).collect();
    let reference = fs::read_to_string(path).unwrap();
    assert!(reference.contains(&format!("---|\n{rows}\n")), "{path} needs these rows:\n{rows}");
}

#[test]
fn every_row_is_reachable_and_no_empty_server_disregards_restore_from() {
    let mut reached = BTreeSet::new();
    for directory in [Empty, Data, Damaged, Etcd] {
        for bits in 0..1_u32 << FACTS.len() {
            let has = |fact| bits & (1 << FACTS.iter().position(|it| *it == fact).unwrap()) != 0;
            let row = decide(directory, has);
            reached.insert(ptr::from_ref(row));
            let is_requested = directory == Empty && has(RestoreFrom);
            assert!(is_requested || !row.restores(), "{row:?}");
            if is_requested && row.action == Action::Start {
                assert!(row.with.contains(&RestoreFrom) || row.outcome == REJOINS, "{row:?}");
            }
        }
    }
    assert_eq!(reached.len(), TABLE.len());
}
