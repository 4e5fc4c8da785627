//! Checks a history twice: against the order that the servers report (the witness check), and by a
//! linearizability search that uses only client observations.
//!
//! The two have different weaknesses. The witness check takes one pass over any history, but trusts
//! the recorded positions: it misses a stale read if the read's recorded position is wrong too. The
//! search trusts nothing, but is exponential in the number of concurrent operations, so it has a
//! budget and may be inconclusive. The checks in `answers` need neither positions nor a budget.

mod answers;

use std::{collections::BTreeSet, fmt};

use self::answers::{check_revisions, check_stale_reads};
use crate::{
    history::{
        History, Operation, StoreOp,
        words::{describe_operation, describe_seen},
    },
    linear::{Call, LinearVerdict, check_linear, check_linear_by_key},
    models::{KeyModel, PastModel, StoreModel},
    witness::{WitnessViolation, Witnessed, check_witness},
};

/// The result of the linearizability search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Searched {
    /// Some order explains all responses.
    Linearizable,
    /// No order explains all responses. Contains a human-readable explanation.
    Violation(String),
    /// The budget ran out before the search finished.
    Unknown,
}

/// The result of checking a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Judgement {
    /// The number of invoked operations.
    pub operation_count: usize,
    /// The number of operations that a client or the simulator knows to have taken effect.
    pub known_count: usize,
    /// Whether the history records the positions of all operations. If any is missing, the witness
    /// check is skipped.
    pub is_placed: bool,
    /// Violations found by checking the order that the servers report (the witness check). Empty if
    /// there are none, or if the history records no positions.
    pub witness: Vec<String>,
    /// The result of the search.
    pub searched: Searched,
    /// The number of historical reads and compactions, which only the witness check covers.
    pub unsearched_count: usize,
}

impl Judgement {
    /// Whether either check found a violation.
    #[must_use]
    pub fn is_violated(&self) -> bool {
        !self.witness.is_empty() || matches!(self.searched, Searched::Violation(_))
    }
}

impl fmt::Display for Searched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable => f.write_str("linearizable"),
            Self::Violation(detail) => write!(f, "not linearizable: {detail}"),
            Self::Unknown => f.write_str("unknown: the search budget is exhausted"),
        }
    }
}

/// Checks a history from any source. The linearizability search tries at most `step_count_max`
/// operations.
#[must_use]
pub fn judge(history: &History, step_count_max: u64) -> Judgement {
    let is_placed = history.has_places() && history.unplaced().is_none();
    let witness = if is_placed { contradictions(history) } else { Vec::new() };
    let episodes = history.episodes();
    let known = episodes.iter().filter(|e| e.place.is_some() || e.is_seen()).count();
    Judgement {
        operation_count: episodes.len(),
        known_count: known,
        is_placed,
        witness,
        searched: search(history, step_count_max),
        unsearched_count: history.calls().iter().filter(|call| !is_searched(&call.op)).count(),
    }
}

fn contradictions(history: &History) -> Vec<String> {
    let dishonest = history.dishonest();
    let mut all: Vec<String> =
        dishonest.iter().map(|name| format!("{name} contradicts its own outcome")).collect();
    let witnessed = history.witnessed();
    if let Err(violation) = check_witness(&PastModel::of(&witnessed), &witnessed) {
        all.push(describe_violation(violation, &witnessed));
    }
    all
}

/// Describes a violation with operation ids, since slice indexes mean nothing to the reader.
pub fn describe_violation(violation: WitnessViolation, all: &[Witnessed<StoreOp>]) -> String {
    let name = |number: usize| all[number].op.name;
    match violation {
        WitnessViolation::WrongResult { operation } => {
            let what = describe_call(&all[operation].op);
            format!(
                "{} returned a wrong result for its position in the order: {what}",
                name(operation)
            )
        }
        WitnessViolation::OutOfTime { ordered_first, ordered_second } => format!(
            "{} had returned before {} was called, but is ordered after it",
            name(ordered_second),
            name(ordered_first)
        ),
        WitnessViolation::SharedPlace { first, second } => {
            format!("{} and {} were executed at the same position", name(first), name(second))
        }
    }
}

fn is_searched(op: &StoreOp) -> bool {
    !matches!(op.operation, Operation::Past { .. } | Operation::Compact { .. })
}

/// Searches for an order that explains all responses: per key if every operation has a single key,
/// otherwise over the whole store. Historical reads and compactions are left to the witness check.
#[must_use]
pub fn search(history: &History, step_count_max: u64) -> Searched {
    let mut calls = history.calls();
    let judged = check_revisions(&calls).and_then(|()| check_stale_reads(history));
    if let Err(detail) = judged {
        return Searched::Violation(detail);
    }
    calls.retain(|call| is_searched(&call.op));
    let is_by_key = calls.iter().all(|call| KeyModel::key_of(&call.op.operation).is_some());
    if !is_by_key {
        let verdict = check_linear(&StoreModel, &calls, step_count_max);
        return describe_verdict(&calls, "the store", verdict);
    }
    let key_of = |op: &StoreOp| {
        KeyModel::key_of(&op.operation).cloned().expect("every operation is on one key")
    };
    match check_linear_by_key(&KeyModel, &calls, step_count_max, key_of) {
        Ok(()) => Searched::Linearizable,
        Err((key, verdict)) => {
            describe_verdict(&calls, &format!("key {}", String::from_utf8_lossy(&key)), verdict)
        }
    }
}

fn describe_verdict(calls: &[Call<StoreOp>], of: &str, verdict: LinearVerdict) -> Searched {
    match verdict {
        LinearVerdict::Linearizable { .. } => Searched::Linearizable,
        LinearVerdict::Unknown { .. } => Searched::Unknown,
        LinearVerdict::Violation { longest, stuck } => {
            let op = &calls[stuck].op;
            let explained: BTreeSet<_> = longest.iter().collect();
            Searched::Violation(format!(
                "{of}: after {} operations in order, {} cannot be linearized: {}",
                explained.len(),
                op.name,
                describe_call(op),
            ))
        }
    }
}

/// An operation and what its client saw: `get a: a=1 at revision 2`.
fn describe_call(op: &StoreOp) -> String {
    let seen = op.seen.as_ref().map_or_else(|| "no answer".to_owned(), describe_seen);
    format!("{}: {seen}", describe_operation(&op.operation))
}

#[cfg(test)]
mod tests {
    use super::{Searched, judge, search};
    use crate::history::{
        History,
        sample::{Bug, Shape, sample},
    };

    const BUDGET: u64 = 200_000;

    /// Correct histories pass both checks, and at least one check detects each planted bug.
    #[test]
    fn each_planted_bug_is_detected() {
        let caught = |bug: Bug| {
            let shape = Shape { event_count: 150, bug, ..Shape::SMALL };
            (0..40).filter(|seed| judge(&sample(shape, *seed), BUDGET).is_violated()).count()
        };
        assert_eq!(caught(Bug::None), 0);
        for bug in [Bug::StaleRead, Bug::LostUpdate, Bug::FalseFailure] {
            assert!(caught(bug) > 30, "{bug:?}");
        }
    }

    #[test]
    fn history_without_positions_is_searched() {
        let text: String = sample(Shape { bug: Bug::LostUpdate, ..Shape::SMALL }, 4)
            .to_jsonl()
            .lines()
            .filter(|line| !line.contains("executed") && !line.contains("looked"))
            .flat_map(|line| [line, "\n"])
            .collect();
        let judgement = judge(&History::from_jsonl(&text).unwrap(), BUDGET);
        assert!(!judgement.is_placed && judgement.witness.is_empty());
        assert!(matches!(judgement.searched, Searched::Violation(_)), "{judgement:?}");
    }

    #[test]
    fn incomplete_positions_are_ignored() {
        let text = sample(Shape::SMALL, 4).to_jsonl();
        let text: Vec<_> = text.lines().filter(|line| !line.contains("looked")).collect();
        let judgement = judge(&History::from_jsonl(&text.join("\n")).unwrap(), BUDGET);
        assert!(!judgement.is_placed && !judgement.is_violated(), "{judgement:?}");
    }

    /// Conflicting revisions, as assigned by two simultaneous leaders, are detected even if each
    /// key's history is valid in isolation.
    #[test]
    fn keys_share_one_revision() {
        let judged = |first: i64, second: i64| {
            let text = format!(
                r#"{{"at":1,"client":1,"op":1,"invoke":{{"put":{{"key":"a","value":"1"}}}}}}
                {{"at":2,"client":1,"op":1,"ok":{{"revision":{first},"answers":["put"]}}}}
                {{"at":3,"client":2,"op":1,"invoke":{{"put":{{"key":"b","value":"1"}}}}}}
                {{"at":4,"client":2,"op":1,"ok":{{"revision":{second},"answers":["put"]}}}}
                {{"at":5,"client":3,"op":1,"invoke":{{"range":{{"key":"c"}}}}}}
                {{"at":6,"client":3,"op":1,"ok":{{"revision":3,"answers":[{{"range":[]}}]}}}}"#
            );
            search(&History::from_jsonl(&text).unwrap(), BUDGET)
        };
        let found = |text: &str| Searched::Violation(text.to_owned());
        let first = "operation 1 of client 1";
        let last = "operation 1 of client 3";
        assert_eq!(judged(2, 3), Searched::Linearizable);
        let both = format!("{first} and operation 1 of client 2 both wrote revision 2");
        assert_eq!(judged(2, 2), found(&both));
        let fell =
            format!("operation 1 of client 2 received revision 2, after {first} had received 3");
        assert_eq!(judged(3, 2), found(&fell));
        let late =
            format!("{last} received revision 3, after operation 1 of client 2 had received 4");
        assert_eq!(judged(2, 4), found(&late));
    }

    #[test]
    fn violation_names_the_operation_and_its_response() {
        let text = r#"{"at":1,"client":1,"op":1,"invoke":{"put":{"key":"a","value":"1"}}}
            {"at":2,"client":1,"op":1,"ok":{"revision":2,"answers":["put"]}}
            {"at":3,"client":2,"op":1,"invoke":{"range":{"key":"a"}}}
            {"at":4,"client":2,"op":1,"ok":{"revision":2,"answers":[{"range":[]}]}}"#;
        let found = search(&History::from_jsonl(text).unwrap(), BUDGET);
        let expected = "key a: after 1 operations in order, operation 1 of client 2 cannot be \
                        linearized: get a: nothing at revision 2";
        assert_eq!(found, Searched::Violation(expected.to_owned()));
    }

    #[test]
    fn stale_read_must_return_a_written_value() {
        let judged = |value: &str| {
            let shown =
                format!(r#"{{"key":"a","value":"{value}","create":2,"mod":2,"version":1}}"#);
            let text = format!(
                r#"{{"at":1,"client":1,"op":1,"invoke":{{"put":{{"key":"a","value":"1"}}}}}}
                {{"at":2,"client":2,"op":1,"invoke":{{"serializable":{{"range":{{"key":"a"}}}}}}}}
                {{"at":3,"client":2,"op":1,"ok":{{"revision":2,"answers":[{{"range":[{shown}]}}]}}}}
                {{"at":4,"client":1,"op":2,"invoke":{{"put":{{"key":"a","value":"2"}}}}}}"#
            );
            search(&History::from_jsonl(&text).unwrap(), BUDGET)
        };
        assert_eq!(judged("1"), Searched::Linearizable);
        for value in ["2", "3"] {
            let text = format!(
                "operation 1 of client 2, a stale read, saw a={value}, which no client had written"
            );
            assert_eq!(judged(value), Searched::Violation(text));
        }
    }

    #[test]
    fn small_budget_is_unknown() {
        let shape = Shape { client_count: 6, event_count: 400, ..Shape::SMALL };
        assert_eq!(search(&sample(shape, 1), 3), Searched::Unknown);
    }
}
