//! Checks the history of the plan's clients, which also covers their retries.
//!
//! The history is checked like any other: in the order that the log gives, and by a search that
//! uses only the clients' observations.

use kvraft_history::{
    History, HistoryEvent, OpName, PastModel, Searched, WitnessViolation, Witnessed, check_witness,
    describe_violation, search, words::describe_operation,
};

use crate::{
    types::{Counter, Rule, Violation},
    world::{Findings, Notice, Observer, Stage, World},
};

/// The linearizability search covers only this many events at the start of a history. A prefix of a
/// linearizable history is linearizable.
const SEARCH_EVENT_COUNT_MAX: usize = 600;

/// The linearizability search gives up after this many attempts to order an operation.
const SEARCH_STEP_COUNT_MAX: u64 = 10_000;

pub(crate) struct Linearizability;

impl Observer for Linearizability {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let (Notice::Stage(Stage::Verdict), history) = (notice, &world.history) else { return };
        if let Some(&name) = history.dishonest().first() {
            let detail =
                format!("{}: the response contradicts the log", describe_named(history, name));
            return out.blame(Violation::new(Rule::FailedIsHonest, detail), [name]);
        }
        check_order(history, out);
        if world.config.searched {
            out.counts.add(Counter::Searched, 1);
            let searched = search(&history.prefix(SEARCH_EVENT_COUNT_MAX), SEARCH_STEP_COUNT_MAX);
            if let Searched::Violation(detail) = &searched {
                out.fail(Rule::LinearizableSearch, detail.to_string());
            }
            out.searched = Some(searched);
        }
    }
}

pub(crate) fn check_order(history: &History, out: &mut Findings) {
    let witnessed = history.witnessed();
    let Err(violation) = check_witness(&PastModel::of(&witnessed), &witnessed) else { return };
    let numbers = match violation {
        WitnessViolation::WrongResult { operation } => vec![operation],
        WitnessViolation::OutOfTime { ordered_first: first, ordered_second: second }
        | WitnessViolation::SharedPlace { first, second } => vec![first, second],
    };
    let mut detail = describe_violation(violation, &witnessed);
    for Witnessed { op, place, .. } in numbers.iter().map(|number| &witnessed[*number]) {
        detail +=
            &format!("; {} is ordered at index {}", describe_named(history, op.name), place.order);
    }
    out.blame(
        Violation::new(Rule::Linearizable, detail),
        numbers.iter().map(|number| witnessed[*number].op.name),
    );
}

/// Describes an operation of the history by its name and content.
pub(crate) fn describe_named(history: &History, name: OpName) -> String {
    let what = history.events().iter().find_map(|event| match event {
        HistoryEvent::Invoked { name: other, operation, .. } if *other == name => {
            Some(describe_operation(operation))
        }
        _ => None,
    });
    format!("{name} ({})", what.unwrap_or_else(|| "open a session".to_owned()))
}
