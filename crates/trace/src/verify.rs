//! Verifies the vector clocks of a trace.
//!
//! ShiViz accepts clocks with decreasing components or causal cycles, and silently draws a wrong
//! diagram. This module reports each such problem with its line.

use std::collections::BTreeMap;

use crate::{
    clock::VectorClock,
    history::{Cycle, History},
    record::{Log, Record},
};

/// A problem with a record's clock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct Problem {
    /// The line on which the record starts.
    pub(crate) line: u64,
    /// The kind of problem.
    pub(crate) what: Fault,
}

/// The kind of a clock problem.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    /// The node is missing from its own clock.
    #[error("{host} is missing from its own clock")]
    NotInOwn { host: String },
    /// Records of a node are missing.
    #[error(
        "hole: the clock of {host} is {found}, but {expected} was expected; {} missing",
        records(found - expected)
    )]
    Hole { host: String, expected: u64, found: u64 },
    /// A node's own clock component does not increase.
    #[error("clock did not increase: the own count of {host} went from {before} to {found}")]
    StepBack { host: String, before: u64, found: u64 },
    /// A node's component for another node decreased.
    #[error("clock decreased: the count of {of} at {host} went from {before} to {found}")]
    Forgotten { host: String, of: String, before: u64, found: u64 },
    /// The clock names a node that has no records.
    #[error("the clock of {host} includes {of}, which has no records")]
    UnknownHost { host: String, of: String },
    /// The clock names a record that does not exist.
    #[error("the clock of {host} includes record {found} of {of}, whose last record is {last}")]
    AheadOfEvents { host: String, of: String, found: u64, last: u64 },
    /// The clock includes a record, but not that record's causal past.
    #[error(
        "the clock of {host} includes record {count} of {of}, but not all records of {lacks} \
         that precede it"
    )]
    NotTransitive { host: String, of: String, count: u64, lacks: String },
    /// The record happened before itself.
    #[error("cycle: this record of {host} happened before itself")]
    Cycle { host: String },
}

fn records(count: u64) -> String {
    if count == 1 { "1 record is".to_owned() } else { format!("{count} records are") }
}

/// Returns all clock problems of a log, sorted by line.
#[must_use]
pub fn verify(log: &Log) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut lasts = BTreeMap::<&str, u64>::new();
    for record in &log.records {
        let last = lasts.entry(&record.identity).or_default();
        *last = record.own().max(*last);
    }
    let mut before = BTreeMap::<&str, &VectorClock>::new();
    for (record, line) in log.records.iter().zip(&log.lines) {
        let mut report = |what| problems.push(Problem { line: *line, what });
        check_own(record, before.get(record.identity.as_ref()).copied(), &mut report);
        check_others(record, &lasts, &mut report);
        before.insert(&record.identity, &record.clock);
    }
    let history = History::new(log);
    if history.out_of_order().is_none() {
        check_across_hosts(log, &history, &mut problems);
    }
    problems.sort_by_key(|problem| problem.line);
    problems
}

/// Checks a record against its host's previous record.
fn check_own(record: &Record, before: Option<&VectorClock>, report: &mut impl FnMut(Fault)) {
    let host = || record.identity.to_string();
    let found = record.own();
    let last = before.map_or(0, |clock| clock.get(&record.identity));
    match found {
        0 => report(Fault::NotInOwn { host: host() }),
        _ if found <= last => report(Fault::StepBack { host: host(), before: last, found }),
        _ if found != last + 1 => {
            report(Fault::Hole { host: host(), expected: last + 1, found });
        }
        _ => {}
    }
    for (of, before) in before.into_iter().flat_map(|it| it.increased_since(&record.clock)) {
        if *of != record.identity {
            let found = record.clock.get(of);
            report(Fault::Forgotten { host: host(), of: of.to_string(), before, found });
        }
    }
}

fn check_others(record: &Record, lasts: &BTreeMap<&str, u64>, report: &mut impl FnMut(Fault)) {
    let host = || record.identity.to_string();
    for (of, found) in record.clock.iter().filter(|(of, _)| **of != record.identity) {
        match lasts.get(of.as_ref()) {
            None => report(Fault::UnknownHost { host: host(), of: of.to_string() }),
            Some(last) if *last < found => {
                let of = of.to_string();
                let last = *last;
                report(Fault::AheadOfEvents { host: host(), of, found, last });
            }
            Some(_) => {}
        }
    }
}

/// Checks the properties that span several nodes: acyclicity and transitivity.
fn check_across_hosts(log: &Log, history: &History, problems: &mut Vec<Problem>) {
    let mut report = |place: u32, what| {
        problems.push(Problem { line: log.lines[place as usize], what });
    };
    let host_of = |place: u32| history.hosts()[usize::from(history.place(place).0)].to_string();
    if let Err(Cycle { place }) = history.causal_order() {
        return report(place, Fault::Cycle { host: host_of(place) });
    }
    for place in (0_u32..).take(log.records.len()) {
        let (own, rank) = history.place(place);
        for (host, known) in history.all_known(place).filter(|(host, _)| *host != own) {
            let at = |rank: u64| usize::try_from(rank - 1).expect("a rank fits in usize");
            // Skip a dependency that the host's previous record already had: it was checked there.
            let earlier = rank.checked_sub(1).filter(|rank| *rank != 0);
            let earlier = earlier.map(|rank| history.of_host(own)[at(rank)]);
            if earlier.is_some_and(|earlier| known <= history.known(earlier, host)) {
                continue;
            }
            let source = history.of_host(host)[at(known)];
            let lacks =
                history.all_known(source).find(|(of, count)| history.known(place, *of) < *count);
            if let Some((of, _)) = lacks {
                let count = log.records[source as usize].own();
                let lacks = history.hosts()[usize::from(of)].to_string();
                let host = host_of(place);
                let of = host_of(source);
                report(place, Fault::NotTransitive { host, of, count, lacks });
            }
        }
    }
}

#[cfg(test)]
mod tests;
