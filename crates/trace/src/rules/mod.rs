//! Checks Raft's rules against the happens-before relation of a trace.
//!
//! The rules cannot rely on line order, because records of different nodes are collected in
//! arbitrary order. Only messages establish an order between nodes.
//!
//! Each rule is a short function over the facts of a trace. If a rule's actions do not occur in a
//! trace, it is reported as not applicable, so traces of other programs in this format can be
//! checked too.
//!
//! A killed process loses its last records, and the vector clocks of other nodes reveal the gap. If
//! such a lost record could explain an apparent violation, the rule's verdict is unknown rather
//! than broken. The same holds for a trace that is partial, as after a restart of the tracing
//! server, if the rule only fails to find a record or a causal link.
//!
//! Limitation: there are no rules for leases, watches or snapshots.

use std::{collections::BTreeSet, fmt};

use crate::{
    action::Action,
    history::{Cycle, History, Host},
    record::{Log, Record},
};

mod log;
mod operations;
mod terms;
#[cfg(test)]
mod tests;

/// A safety rule over traces.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// The rule's name.
    pub name: &'static str,
    /// A one-sentence description.
    pub says: &'static str,
    /// The rule applies only to traces that contain all of these actions.
    needs: &'static [&'static str],
    /// The rule does not apply to traces that contain this action.
    unless: Option<&'static str>,
    /// Whether the rule's findings rest on the absence of a record or a causal link.
    needs_whole_trace: bool,
    judge: fn(&Facts<'_>, &mut Vec<Finding>),
}

const PARTIAL_TRACE: &str =
    "the trace is partial, because the tracing server missed a part of the cluster's run";

/// A possible violation of a rule, and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The lines of the records that together violate the rule.
    pub(crate) lines: Vec<u64>,
    /// A description of the violation.
    pub(crate) what: String,
    /// The nodes with lost records that could explain the apparent violation, each with its number
    /// of lost records.
    pub(crate) missing: Vec<(String, u64)>,
    /// An explanation of how events outside the trace could account for this finding, if they
    /// could.
    doubt: Option<&'static str>,
}

/// The result of checking a trace against a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The rule holds.
    Held,
    /// The trace lacks an action that the rule needs, or has one that the rule does not support.
    NotApplicable {
        /// The missing or unsupported action.
        why: String,
    },
    /// Every finding could be explained by records that are known to be missing, or by unrecorded
    /// events.
    Unknown(Vec<Finding>),
    /// The rule is violated, and no record that is known to be missing could explain that.
    Broken(Vec<Finding>),
}

/// The reason why a trace cannot be checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JudgeError {
    /// A node's own clock component does not increase.
    #[error(
        "line {line}: the vector clocks of this trace are inconsistent, so its records cannot \
         be ordered; run `kvraft trace verify` for details"
    )]
    Clocks {
        /// A record's line.
        line: u64,
    },
    /// The trace contains servers of more than one cluster.
    #[error(
        "line {line}: a server of another cluster starts here, but rules apply to a single \
         cluster: restart the tracing server for each cluster"
    )]
    Clusters {
        /// The line of the start.
        line: u64,
    },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<_> = self.lines.iter().map(u64::to_string).collect();
        let lines = lines.join(", ");
        write!(f, "line{} {lines}: {}", if self.lines.len() == 1 { "" } else { "s" }, self.what)?;
        for (who, count) in &self.missing {
            let plural = if *count == 1 { " is" } else { "s are" };
            write!(f, "; {count} record{plural} missing from {who}")?;
        }
        self.doubt.map_or(Ok(()), |doubt| write!(f, "; {doubt}"))
    }
}

/// All rules.
const RULES: [Rule; 10] = [
    terms::ONE_LEADER_PER_TERM,
    terms::TERM_MONOTONIC,
    terms::COMMIT_MONOTONIC,
    log::LOG_MATCHING,
    log::LEADER_COMPLETENESS,
    log::COMMIT_NEEDS_MAJORITY,
    operations::RESULT_AFTER_COMMIT,
    operations::COMMITTED_ONCE,
    operations::READ_OF_A_PUT,
    terms::TOKEN_WAS_SENT,
];

/// Checks a trace against every rule.
///
/// # Errors
/// [`JudgeError`] if the records cannot be ordered, or come from several clusters.
pub fn judge(log: &Log) -> Result<Vec<(Rule, Verdict)>, JudgeError> {
    judge_history(log, &History::across_restarts(log))
}

/// Like [`judge`], with the log's [`History::across_restarts`].
pub(crate) fn judge_history(
    log: &Log,
    history: &History,
) -> Result<Vec<(Rule, Verdict)>, JudgeError> {
    let facts = Facts::new(log, history)?;
    facts.check_cluster()?;
    Ok(RULES.iter().map(|rule| (*rule, rule.verdict(&facts))).collect())
}

impl Rule {
    fn verdict(&self, facts: &Facts<'_>) -> Verdict {
        let has = |tag: &str| facts.log.records.iter().any(|record| *record.tag == *tag);
        if let Some(missing) = self.needs.iter().find(|tag| !has(tag)) {
            return Verdict::NotApplicable { why: format!("no {missing} in this trace") };
        }
        if let Some(found) = self.unless.filter(|tag| has(tag)) {
            return Verdict::NotApplicable { why: format!("{found} in this trace") };
        }
        let mut findings = Vec::new();
        (self.judge)(facts, &mut findings);
        let is_certain = |finding: &Finding| finding.missing.is_empty() && finding.doubt.is_none();
        if self.needs_whole_trace && facts.is_partial() {
            for finding in findings.iter_mut().filter(|finding| is_certain(finding)) {
                finding.doubt = Some(PARTIAL_TRACE);
            }
        }
        let (broken, unknown): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_certain);
        match (broken.is_empty(), unknown.is_empty()) {
            (false, _) => Verdict::Broken(broken),
            (true, false) => Verdict::Unknown(unknown),
            (true, true) => Verdict::Held,
        }
    }
}

/// A trace with parsed actions and a causal order.
struct Facts<'a> {
    log: &'a Log,
    history: &'a History,
    /// The record numbers, sorted by happens-before.
    order: &'a [u32],
    /// The known actions in that order. Token records are half of a trace and concern only one
    /// rule, so they are left out.
    actions: Vec<(u32, Action)>,
}

impl<'a> Facts<'a> {
    fn new(log: &'a Log, history: &'a History) -> Result<Self, JudgeError> {
        let failed = |place: u32| JudgeError::Clocks { line: log.lines[place as usize] };
        if let Some(place) = history.out_of_order() {
            return Err(failed(place));
        }
        let order = history.causal_order().map_err(|Cycle { place }| failed(place))?;
        let mut actions =
            Vec::with_capacity(log.records.iter().filter(|it| !it.is_token()).count());
        for place in order {
            let record = &log.records[*place as usize];
            if !record.is_token() {
                actions.extend(record.action().map(|action| (*place, action)));
            }
        }
        Ok(Self { log, history, order, actions })
    }

    /// Rejects a trace with servers of several clusters. Their records share node names, and would
    /// cause false violations of most rules.
    fn check_cluster(&self) -> Result<(), JudgeError> {
        let mut starts = self.each().filter_map(|(place, action)| match action {
            Action::ServerStart { cluster_id, .. } => Some((place, (*cluster_id)?)),
            _ => None,
        });
        let Some((_, first)) = starts.next() else { return Ok(()) };
        match starts.find(|(_, cluster)| *cluster != first) {
            Some((place, _)) => Err(JudgeError::Clusters { line: self.log.lines[place as usize] }),
            None => Ok(()),
        }
    }

    /// Whether events are known to be missing that the clocks cannot reveal. While no tracing
    /// server runs, a restarted process issues no tokens, and a killed one leaves no record at all.
    fn is_partial(&self) -> bool {
        let is_marked = self.each().any(|(_, action)| matches!(action, Action::TraceIncomplete {}));
        let mut records = (0..).zip(&self.log.records);
        let starts_late =
            records.any(|(place, record)| self.history.place(place).1 == 1 && record.own() > 1);
        let prev_indexes = self.each().filter_map(|(_, action)| match action {
            Action::AppendEntriesRequestSent(request) => Some(request.prev_log_index),
            _ => None,
        });
        let has_older_entries = prev_indexes.min().is_some_and(|index| index > 0);
        is_marked || starts_late || has_older_entries || self.history.has_dropped_links()
    }

    /// Iterates over the known actions in causal order, except those of token records.
    fn each(&self) -> impl Iterator<Item = (u32, &Action)> {
        self.actions.iter().map(|(place, action)| (*place, action))
    }

    fn record(&self, place: u32) -> &'a Record {
        &self.log.records[place as usize]
    }

    fn host(&self, place: u32) -> Host {
        self.history.place(place).0
    }

    fn name(&self, place: u32) -> &str {
        self.host_name(self.host(place))
    }

    fn host_name(&self, host: Host) -> &str {
        &self.history.hosts()[usize::from(host)]
    }

    fn before(&self, one: u32, other: u32) -> bool {
        self.history.before(one, other)
    }

    fn finding(&self, places: &[u32], what: String) -> Finding {
        let lines = places.iter().map(|it| self.log.lines[*it as usize]).collect();
        Finding { lines, what, missing: Vec::new(), doubt: None }
    }

    /// Counts, per node, the lost records in the causal past of record `until` but not of record
    /// `since`. Considers only nodes for which `may` returns true.
    fn missing(
        &self,
        since: Option<u32>,
        until: u32,
        may: impl Fn(&str) -> bool,
    ) -> Vec<(String, u64)> {
        let clock = |place: u32| &self.record(place).clock;
        let nodes = clock(until).iter().filter(|(who, _)| may(who));
        let missing = nodes.map(|(who, last)| {
            let known = since.map_or(0, |since| clock(since).get(who));
            (who.to_string(), self.history.missing_count(who, known, last))
        });
        missing.filter(|(_, count)| *count != 0).collect()
    }

    /// Returns the hosts that recorded any server action. `ServerStart` alone is not enough,
    /// because that record may be lost or predate the trace.
    fn servers(&self) -> BTreeSet<Host> {
        let is_servers = |action: &Action| {
            matches!(
                action,
                Action::ServerStart { .. }
                    | Action::AppendEntriesRequestSent(_)
                    | Action::AppendEntriesRequestRecvd(_)
                    | Action::AppendEntriesResponseSent(_)
                    | Action::AppendEntriesResponseRecvd(_)
            )
        };
        let done = self.each().filter(|(_, action)| is_servers(action));
        done.map(|(place, _)| self.host(place)).collect()
    }
}
