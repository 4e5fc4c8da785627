//! The search for bugs: draws runs from seeds, sweeps over many seeds, and shrinks failing runs.
//!
//! It uses no feedback, so rare sequences depend on chance or on predefined chains of faults. At 15
//! CPU seconds each, extending the plans that reach new event sequences finds 4 of 7 mutants, and
//! plain seeds find 5. Longer searches are not measured.

mod drill;
mod plain;
mod smaller;
mod storm;
mod swarm;
pub mod sweep;

use crate::{
    run::{Report, Scenario, run_scenario},
    types::Choices,
};

/// Runs a seed. The same seed and choices give the same outcome, always.
#[must_use]
pub fn run(seed: u64, choices: Choices) -> Report {
    run_scenario(Scenario::draw(seed, choices), &|| true)
}

/// Runs a seed twice and returns the first differing event of each run. Returns `None` if the runs
/// are identical, as determinism guarantees.
#[must_use]
fn first_difference(seed: u64, choices: Choices) -> Option<String> {
    let choices = Choices { trace_line_count: usize::MAX, ..choices };
    let left = run(seed, choices);
    let right = run(seed, choices);
    difference(&left, &right)
}

fn difference(left: &Report, right: &Report) -> Option<String> {
    let left = &left.last_events;
    let right = &right.last_events;
    let parted = (0..left.len().max(right.len())).find(|at| left.get(*at) != right.get(*at))?;
    let none = "(end of trace)".to_owned();
    let of = |lines: &Vec<String>| lines.get(parted).unwrap_or(&none).clone();
    Some(format!("{}\n{}", of(left), of(right)))
}

#[cfg(test)]
mod tests {
    use kvraft_history::{History, judge};

    use super::*;

    #[test]
    fn difference_shows_the_first_event_that_differs() {
        let choices = Choices { ops_max: 3, ..Choices::default() };
        assert_eq!(first_difference(1, choices), None);
        let choices = Choices { trace_line_count: 100, ..choices };
        let shown = difference(&run(1, choices), &run(2, choices)).expect("two seeds differ");
        assert_eq!(shown.lines().count(), 2);
    }

    /// A run that takes too long is stopped and reports that. Its history is still valid.
    #[test]
    fn run_stops_at_the_time_limit() {
        let choices = Choices { ops_max: 60, servers: Some(5), ..Choices::default() };
        let ended = (0..10).map(|seed| run_scenario(Scenario::draw(seed, choices), &|| false));
        let ended = ended.filter(|report| report.violation.is_some());
        let mut placed_count = 0;
        for report in ended {
            assert_eq!(report.violation.unwrap().check.name(), "run-ends");
            let history = History::from_logs(&report.history.to_jsonl()).unwrap();
            assert_eq!(history, report.history);
            let judgement = judge(&history, 1);
            assert_eq!(judgement.witness, [""; 0], "seed {}", report.scenario.seed);
            placed_count += usize::from(judgement.is_placed && judgement.known_count > 0);
        }
        assert!(placed_count > 0);
    }
}
