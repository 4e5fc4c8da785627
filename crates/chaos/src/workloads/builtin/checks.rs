//! Checks the operations and watch events that the built-in test has recorded.
//!
//! The simulator reads the order of operations from the Raft log. Here the watchers supply it: each
//! write is placed at the revision of its event, and each read at the revision in its response.
//! `check_witness` then verifies that this order explains all responses and events.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::Instant;
use kvraft_history::{
    Action, Answer, Explanation, History, HistoryEvent, OpName, Operation, Outcome, Place, Role,
    Searched, StoreModel, WitnessViolation, check_witness, describe_violation, explain, search,
};
use kvraft_sim::Rule;

use super::{
    Evidence,
    leases::Promises,
    watchers::{Change, WatchLog},
};
use crate::report::{TestCounts, Violation};

/// The step limit of the linearizability search, which runs only if the watch events do not give
/// the order of the operations.
const SEARCH_STEP_COUNT_MAX: u64 = 200_000;

/// The client to which the history attributes the deletion of keys whose leases expired.
const EXPIRY_CLIENT: u64 = 0;

pub(super) struct Checked {
    pub(super) violations: Vec<Violation>,
    pub(super) counts: TestCounts,
    /// The history, including the order of its operations if the watch events determined it.
    pub(super) history: History,
}

pub(super) fn check(evidence: &Evidence) -> Checked {
    let mut history = evidence.history.lock().clone();
    let logs: Vec<WatchLog> = evidence.watches.iter().map(|log| log.lock().clone()).collect();
    let mut violations = Vec::new();
    let mut counts = TestCounts::default();
    let mut latest_revision = 0;
    for (_, outcome) in history.episodes().iter().filter_map(|episode| episode.completed) {
        match outcome {
            Outcome::Ok(seen) => {
                counts.succeeded += 1;
                latest_revision = latest_revision.max(seen.revision);
            }
            Outcome::Failed(_) => counts.failed += 1,
            Outcome::Unknown(_) => counts.unknown += 1,
        }
    }
    counts.watch_events = logs.iter().map(|log| log.changes.len()).sum();
    match merge(&logs) {
        Err(violation) => violations.push(violation),
        Ok(log) => {
            counts.leases = log.changes.iter().filter(|(it, _)| it.value.is_none()).count();
            violations.extend(check_leases(&log, &evidence.promises.lock()));
            // Order the operations only if the watch log is complete, because each write needs its
            // event. An incomplete log is reported separately, as a failed recovery.
            if !log.is_behind(latest_revision) {
                match place(&history, &log) {
                    Ok(placed) => history = placed,
                    Err(violation) => violations.push(violation),
                }
            }
        }
    }
    violations.extend(check_order(&history));
    Checked { violations, counts, history }
}

/// Checks linearizability. If the order of the operations is known, only that order is verified:
/// searching for another would add nothing, and is slow when many outcomes are unknown.
fn check_order(history: &History) -> Option<Violation> {
    if !history.has_places() {
        let Searched::Violation(detail) = search(history, SEARCH_STEP_COUNT_MAX) else {
            return None;
        };
        return Some(Violation::new(Rule::LinearizableSearch, detail));
    }
    let witnessed = history.witnessed();
    let violation = check_witness(&StoreModel, &witnessed).err()?;
    let indexes = match violation {
        WitnessViolation::WrongResult { operation } => vec![operation],
        WitnessViolation::OutOfTime { ordered_first: second, ordered_second: first }
        | WitnessViolation::SharedPlace { first, second } => vec![first, second],
    };
    let Explanation { text, operations } = explain(history).unwrap_or_else(|| Explanation {
        text: describe_violation(violation, &witnessed),
        operations: indexes.iter().map(|index| witnessed[*index].op.name).collect(),
    });
    Some(Violation { operations, ..Violation::new(Rule::Linearizable, text) })
}

/// Combines the watchers' logs, which must agree. Each change gets its earliest arrival time.
fn merge(logs: &[WatchLog]) -> Result<WatchLog, Violation> {
    let mut merged = WatchLog::default();
    for (server, log) in (1..).zip(logs) {
        let wrong = |problem: &str| {
            let detail = format!("the watcher of server {server} {problem}");
            Err(Violation::new(Rule::WatchIsComplete, detail))
        };
        if let Some(error) = &log.error {
            return wrong(error);
        }
        for (index, (change, at)) in log.changes.iter().enumerate() {
            match merged.changes.get_mut(index) {
                None => merged.changes.push((change.clone(), *at)),
                Some((known, first)) if known == change => *first = (*first).min(*at),
                Some((known, _)) => {
                    return wrong(&format!("received {change:?}, but another received {known:?}"));
                }
            }
        }
    }
    Ok(merged)
}

/// Checks that no leased key was deleted before its TTL had passed. The check uses the arrival time
/// of the delete event, which is after the deletion, so a slow machine cannot cause a false report.
fn check_leases(log: &WatchLog, promises: &Promises) -> Option<Violation> {
    log.changes.iter().filter(|(change, _)| change.value.is_none()).find_map(|(change, at)| {
        let key = change.key.escape_ascii();
        let detail = match promises.get(&change.key) {
            Some(until) if until <= at => return None,
            Some(until) => {
                format!(
                    "the lease of {key} was valid until {until:.3?}, but the key was gone at \
                     {at:.3?}"
                )
            }
            None => format!("{key} was deleted at {at:.3?}, but has no lease"),
        };
        Some(Violation::new(Rule::LeaseLivesItsTime, detail))
    })
}

/// Returns a copy of the history in which operations are ordered by revision, with a delete
/// operation added for each key whose lease expired.
fn place(history: &History, log: &WatchLog) -> Result<History, Violation> {
    let mut placed = History::new();
    let mut places = Vec::new();
    let mut revisions: BTreeMap<(&Bytes, &Bytes), i64> = BTreeMap::new();
    for (Change { revision, key, value }, _) in &log.changes {
        let Some(value) = value else {
            let name = OpName { client: EXPIRY_CLIENT, op: revision.unsigned_abs() };
            let delete = Operation::One(Action::Delete { key: key.clone(), end: None });
            placed.invoke(Instant::ZERO, name, delete);
            places.push((name, *revision, Role::Executed));
            continue;
        };
        if let Some(first) = revisions.insert((key, value), *revision) {
            let value = value.escape_ascii();
            let detail = format!("{value} was written at revisions {first} and {revision}");
            return Err(Violation::new(Rule::ExactlyOnce, detail));
        }
    }
    for episode in history.episodes() {
        let name = episode.name;
        let written = episode.operation.actions().find_map(|action| match action {
            Action::Put { key, value } => revisions.get(&(key, value)),
            Action::Range { .. } | Action::Delete { .. } => None,
        });
        match (written, episode.completed.map(|(_, outcome)| outcome)) {
            (Some(revision), Some(Outcome::Failed(cause))) => {
                let detail = format!("{name} wrote revision {revision}, but failed with: {cause}");
                return Err(Violation::new(Rule::FailedIsHonest, detail));
            }
            (Some(revision), _) => places.push((name, *revision, Role::Executed)),
            (None, Some(Outcome::Ok(seen))) if seen.answers.contains(&Answer::Put) => {
                let detail = format!("{name} was acknowledged, but no watcher received its write");
                return Err(Violation::new(Rule::Linearizable, detail));
            }
            (None, Some(Outcome::Ok(seen))) => places.push((name, seen.revision, Role::Looked)),
            (None, _) => {}
        }
    }
    for event in history.events().iter().cloned() {
        match event {
            HistoryEvent::Invoked { at, name, operation } => placed.invoke(at, name, operation),
            HistoryEvent::Completed { at, name, outcome } => placed.complete(at, name, outcome),
            HistoryEvent::Placed { at, name, place } => placed.place(at, name, place),
        }
    }
    let end = history.events().last().map_or(Instant::ZERO, HistoryEvent::at);
    for (name, revision, role) in places {
        placed.place(end, name, Place { order: revision.unsigned_abs(), role });
    }
    Ok(placed)
}
