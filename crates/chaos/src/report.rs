//! The result of a run.

mod effects;
mod page;
pub mod text;
pub(crate) mod transcript;

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use kvraft_history::{History, OpName};
use kvraft_launcher::last_lines;
use kvraft_sim::Rule;
use serde::{Serialize, Serializer};

use crate::{
    cluster::{
        program::ServerProgram,
        timeline::{Timeline, TimelineEvent},
    },
    command::{CheckReport, CommandReport},
    encoding::as_seconds,
    findings::{Coverage, Finding, Waiver},
    plan::Plan,
    report::transcript::RecordedRequest,
};

/// The note of a run that ended before all its mistakes could be judged.
pub const CUT_SHORT_NOTE: &str = "`--until-judged` was stopped by `--timeout`";

/// A fault or repair as it happened.
#[derive(Clone, Debug, Serialize)]
pub struct InjectedFault {
    /// The time since the cluster became ready.
    #[serde(rename = "at_seconds", serialize_with = "as_seconds")]
    pub(crate) at: Duration,
    /// The fault, and the server that it affected.
    pub(crate) text: String,
}

/// A guarantee that the servers broke.
#[derive(Clone, Debug, Serialize)]
pub struct Violation {
    /// The name of the simulator's check for the same guarantee.
    pub(crate) check: &'static str,
    /// The evidence.
    pub(crate) detail: String,
    /// The operations that show the violation, if any.
    #[serde(skip)]
    pub(crate) operations: Vec<OpName>,
}

impl Violation {
    /// Creates a violation that refers to no operations.
    #[must_use]
    pub fn new(check: Rule, detail: String) -> Self {
        Self { check: check.name(), detail, operations: Vec::new() }
    }
}

/// Counts of the operations and events that the built-in test checked.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct TestCounts {
    /// Operations with a result.
    pub(crate) succeeded: usize,
    /// Operations that were reported to have no effect.
    pub(crate) failed: usize,
    /// Operations with an unknown outcome.
    pub(crate) unknown: usize,
    /// Events that the watchers received.
    pub(crate) watch_events: usize,
    /// Leases whose expiry was observed.
    pub(crate) leases: usize,
}

/// The overall result, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// Nothing was found.
    Clean,
    /// The command's requests suggest a mistake, but do not prove it.
    Suspicious,
    /// The command failed, timed out or never connected.
    CommandFailed,
    /// The command's requests prove a mistake, or the user's check failed.
    Mistake,
    /// The servers broke a guarantee.
    Violation,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The plan that was run. It is serialized as text.
    #[serde(serialize_with = "as_text")]
    pub plan: Plan,
    /// The name and version of the server program.
    pub server_program: String,
    /// The time that the cluster took to start.
    #[serde(rename = "startup_seconds", serialize_with = "as_seconds")]
    pub startup: Duration,
    /// The duration of the run, excluding the cluster's startup.
    #[serde(rename = "elapsed_seconds", serialize_with = "as_seconds")]
    pub elapsed: Duration,
    /// The faults and repairs that were injected.
    pub faults: Vec<InjectedFault>,
    /// The result of the user's command, if there was one.
    pub command: Option<CommandReport>,
    /// The result of the user's check, if it ran.
    pub check: Option<CheckReport>,
    /// Counts of the operations and events that the built-in test checked, if it ran.
    pub test: Option<TestCounts>,
    /// The guarantees that the servers broke.
    pub violations: Vec<Violation>,
    /// The mistakes of the user's command.
    pub(crate) findings: Vec<Finding>,
    /// The extent to which each mistake was tested. It is empty for the built-in test.
    pub coverage: Vec<Coverage>,
    /// Limitations of the analysis of the command's requests.
    pub notes: Vec<String>,
    /// Whether the times are simulated, which the page then states.
    #[serde(skip)]
    pub has_virtual_time: bool,
    #[serde(skip)]
    pub(crate) requests: Vec<RecordedRequest>,
    /// The reason why `requests` lacks some of the command's requests.
    #[serde(skip)]
    pub(crate) omission: Option<String>,
    #[serde(skip)]
    pub(crate) used_waivers: Vec<Waiver>,
    #[serde(skip)]
    pub(crate) rewritten_keys: BTreeSet<Bytes>,
    #[serde(skip)]
    pub(crate) history: History,
    #[serde(skip)]
    pub(crate) events: Vec<(Duration, TimelineEvent)>,
}

impl Report {
    pub(crate) fn new(plan: &Plan, program: &ServerProgram, startup: Duration) -> Self {
        Self {
            plan: plan.clone(),
            server_program: program.version().to_owned(),
            startup,
            elapsed: Duration::ZERO,
            faults: Vec::new(),
            command: None,
            check: None,
            test: None,
            violations: Vec::new(),
            findings: Vec::new(),
            coverage: Vec::new(),
            notes: Vec::new(),
            has_virtual_time: false,
            requests: Vec::new(),
            omission: None,
            used_waivers: Vec::new(),
            rewritten_keys: BTreeSet::new(),
            history: History::new(),
            events: Vec::new(),
        }
    }

    pub(crate) fn finish(&mut self, timeline: &Timeline) {
        self.events = timeline.events();
        self.elapsed = timeline.now();
        for (at, event) in &self.events {
            if let TimelineEvent::Fault(text) = event {
                self.faults.push(InjectedFault { at: *at, text: text.clone() });
            }
        }
    }

    /// Adds a change of a server's role to the page, for a run that did not poll the roles.
    pub fn add_role(&mut self, at: Duration, server: u64, term: u64, is_leader: bool) {
        let index = self.events.partition_point(|(time, _)| *time <= at);
        self.events.insert(index, (at, TimelineEvent::Role { server, term, is_leader }));
    }

    /// The overall result.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        self.failure().map_or(Verdict::Clean, |(verdict, _)| verdict)
    }

    /// The kind and stable name of the worst failure; `None` if the run is clean.
    #[must_use]
    pub fn failure(&self) -> Option<(Verdict, &'static str)> {
        // Among equally severe failures, the first is the cause. Reverse the order, because
        // `max_by_key` returns the last of equal elements.
        self.failures().rev().max_by_key(|(verdict, _)| *verdict)
    }

    /// The kind and stable name of each failure.
    pub fn failures(&self) -> impl DoubleEndedIterator<Item = (Verdict, &'static str)> {
        let violations = self.violations.iter().map(|it| (Verdict::Violation, it.check));
        let findings = self.findings.iter().map(|it| {
            (if it.is_proven { Verdict::Mistake } else { Verdict::Suspicious }, it.mistake)
        });
        let command = self.command.as_ref().and_then(CommandReport::failure);
        let check = self.check.iter().filter(|check| !check.has_passed);
        let check = check.map(|_| (Verdict::Mistake, "check-failed"));
        let command = command.map(|name| (Verdict::CommandFailed, name));
        violations.chain(findings).chain(check).chain(command)
    }

    /// The last lines of a failed command's captured output, indented.
    #[must_use]
    fn output_tail(&self) -> Option<String> {
        let failed = self.command.as_ref().filter(|it| it.failure().is_some())?;
        Some(last_lines(&failed.output)).filter(|tail| !tail.is_empty())
    }
}

fn as_text<S: Serializer>(plan: &Plan, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(plan)
}
