//! Selects the steps that concern a violation.
//!
//! The cause may lie thousands of events back. So the selection follows the servers, terms and
//! entries that the violation's message names, and the operations that it blames. It is a guide for
//! the reader, not a proof of cause.

use super::{Selection, Step, Topic, name_of, node_named, shortened, timeline::steps_of};
use crate::run::{Operation, Outcome, Run};

/// Returns at most 15 lines with the steps before a run's first violation. There are none if the
/// recording is incomplete.
#[must_use]
pub fn lead_up(run: &Run) -> Vec<String> {
    let (Some(violation), None) = (run.violations.first(), &run.truncated) else {
        return Vec::new();
    };
    let mut steps = steps_of(run);
    let blamed = violation.operations.iter().map(|at| &run.operations[*at]);
    steps.extend(blamed.clone().flat_map(|operation| client_steps(run, operation)));
    // A violation in an unfinished operation has the time of the request, but occurred later.
    if blamed.clone().all(|operation| operation.to.is_some()) {
        steps.retain(|step| step.at <= violation.at);
    }
    steps.sort_by_key(|step| step.at);

    let terms = numbers_after(&["term"], &violation.text);
    let mut entries = numbers_after(&["entry", "entries", "index"], &violation.text);
    entries.extend(blamed.filter_map(|operation| Some(operation.point?.index)));
    let ids = numbers_after(&["server", "servers"], &violation.text);
    let mut servers = violation.nodes.clone();
    servers.extend(ids.iter().filter_map(|id| node_named(run, &format!("server{id}"))));
    let has_entry = |step: &Step| {
        step.entries.as_ref().is_some_and(|range| entries.iter().any(|it| range.contains(it)))
    };

    // In order of importance: later calls only fill the remaining lines.
    let mut selection = Selection::new(&steps);
    selection.add_last(6, |it| it.topic == Topic::Client);
    selection.add_last(1, |it| it.affects(&servers));
    selection.add_last(3, |it| it.topic == Topic::Leader && terms.contains(&it.term));
    selection.add_last(2, |it| it.topic == Topic::Commit && has_entry(it));
    selection.add_last(5, |it| it.topic == Topic::Vote && terms.first() == Some(&it.term));
    selection.add_last(2, |it| it.is_fault() && it.affects(&servers));
    selection.add_last(4, has_entry);
    selection.add_last(2, |it| it.until.is_some_and(|until| until >= violation.at));
    selection.add_last(2, |it| it.topic == Topic::Leader);
    selection.add_last(2, |it| {
        matches!(it.topic, Topic::Restart | Topic::Other) && it.affects(&servers)
    });
    // Earlier copies of the entries matter less than the faults and leaders above.
    selection.add_last(2, has_entry);
    selection.add_last(2, Step::is_fault);
    if terms.is_empty() && entries.is_empty() {
        selection.add_last(6, |_| true);
    }
    selection.lines()
}

/// The numbers that follow one of the labels in a message, as in `servers 1, 2 and 3`.
fn numbers_after(labels: &[&str], text: &str) -> Vec<u64> {
    let mut numbers = Vec::new();
    let mut is_labelled = false;
    for word in text.split(|it: char| !it.is_alphanumeric()) {
        match word.parse::<u64>() {
            Ok(number) if is_labelled => numbers.push(number),
            _ if matches!(word, "" | "and") => {}
            _ => is_labelled = labels.contains(&word),
        }
    }
    numbers
}

/// The steps for an operation's request and its result.
fn client_steps(run: &Run, operation: &Operation) -> Vec<Step> {
    let client = name_of(run, operation.client);
    let request = shortened(&operation.text);
    let mut steps =
        vec![Step::new(operation.from, Topic::Client, format!("{client} sends `{request}`"))];
    let Some(at) = operation.to else { return steps };
    let mut attempts = run.events.iter().filter(|event| {
        event.node == operation.client && event.number("operation") == Some(operation.number)
    });
    let server = attempts.next_back().and_then(|event| event.field("to"));
    let answer = shortened(&operation.answer);
    let text = match (operation.outcome, server) {
        (Outcome::Ok, Some(server)) => format!("{server} answers {client}: {answer}"),
        _ => format!("{client}'s request ends: {answer}"),
    };
    steps.push(Step::new(at, Topic::Client, text));
    steps
}
