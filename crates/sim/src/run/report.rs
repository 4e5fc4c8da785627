//! Runs a scenario to its end, and reports the outcome.

use std::time::Duration;

use kvraft_base::{Instant, Members};
use kvraft_history::{History, OpName, Searched};
use kvraft_trace::run::Run;

use super::{prerequisites, scenario::Scenario, simulation::Simulation};
use crate::{
    types::{Counter, Counts, Rule, Violation},
    world::{Findings, initial_members},
};

/// The number of events between calls of the caller's `may_continue`.
pub(crate) const EVENTS_BETWEEN_POLLS: u64 = 4_096;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The scenario that determined the run.
    pub scenario: Scenario,
    /// The first violation.
    pub violation: Option<Violation>,
    /// The hash of all events. Identical runs have the same hash.
    pub trace_hash: u64,
    /// Events handled.
    pub event_count: u64,
    /// Virtual time passed.
    pub virtual_time: Duration,
    /// The number of operations that the plan's clients invoked.
    pub operation_count: u64,
    /// The number of committed entries.
    pub entry_count: u64,
    /// Elections won.
    pub leader_count: u64,
    /// The last committed configuration.
    pub members: Members,
    /// The result of the black-box linearizability search, if it ran on this history.
    pub searched: Option<Searched>,
    /// The clients' requests and responses.
    pub history: History,
    /// The operations that demonstrate the violation, if it concerns their responses.
    pub blamed: Vec<OpName>,
    /// Coverage counters.
    pub counts: Counts,
    /// The last events, formatted in columns, if text was requested.
    pub last_events: Vec<String>,
}

impl Report {
    /// Asserts that the run has no violation, for tests.
    ///
    /// # Panics
    /// Panics on a violation, and prints it with the last events and the plan that reproduces the
    /// run.
    #[track_caller]
    pub fn assert_clean(&self) {
        let Some(violation) = &self.violation else { return };
        let seed = self.scenario.seed;
        let plan = &self.scenario.plan;
        panic!("seed {seed}: {violation}\n{}\nplan: {plan}", self.last_events.join("\n"));
    }
}

/// Runs a drawn or edited scenario, and periodically calls `may_continue`.
#[must_use]
pub fn run_scenario(scenario: Scenario, may_continue: &dyn Fn() -> bool) -> Report {
    run_and_record(scenario, may_continue, false).report
}

/// Runs a scenario like [`run_scenario`], and records it for the viewer. The recording is `None` if
/// the world could not be created.
#[must_use]
pub fn record_scenario(scenario: Scenario) -> (Report, Option<Run>) {
    let PlanRun { report, recording, .. } = run_plan(scenario, true);
    (report, recording)
}

/// Repeats a report's run, and records it without the messages between servers. That is enough for
/// a summary, and lets much longer runs fit. Returns `None` if the world could not be created.
#[must_use]
pub fn record_outline(report: &Report) -> Option<Run> {
    let mut simulation = Simulation::new(&report.scenario, true).ok()?;
    simulation.world.recording.as_mut()?.is_outline = true;
    // A run that was stopped at a time limit may never end by itself.
    while simulation.world.event_count <= report.event_count && simulation.step() == Ok(true) {}
    let recording = simulation.world.recording.take()?;
    Some(recording.finish(&simulation.world, report.scenario.seed, report.violation.as_ref()))
}

/// The result of [`run_plan`].
#[derive(Debug)]
#[non_exhaustive]
pub struct PlanRun {
    /// The verdict and the history.
    pub report: Report,
    /// The recording, if one was requested and the cluster could be set up.
    pub recording: Option<Run>,
    /// One message for each item of the plan that was not carried out as written, and for a
    /// violation that differs from the `rule` line.
    pub notes: Vec<String>,
}

/// Runs a scenario as [`run_scenario`] does, and also reports the items that had no effect.
#[must_use]
pub fn run_plan(scenario: Scenario, is_recorded: bool) -> PlanRun {
    run_and_record(scenario, &|| true, is_recorded)
}

fn run_and_record(
    scenario: Scenario,
    may_continue: &dyn Fn() -> bool,
    is_recorded: bool,
) -> PlanRun {
    let mut simulation = match Simulation::new(&scenario, is_recorded) {
        Ok(simulation) => simulation,
        Err(violation) => {
            let report = Report::of_failed_setup(scenario, violation);
            return PlanRun { report, recording: None, notes: Vec::new() };
        }
    };
    let violation = finish(&mut simulation, may_continue).err();
    let world = &mut simulation.world;
    let recording =
        world.recording.take().map(|it| it.finish(world, scenario.seed, violation.as_ref()));
    let Findings { blamed, searched, mut counts, .. } = std::mem::take(world.findings());
    // Client 0 stands for everything but the plan's clients.
    let asked = world.history.of_clients(1..u64::MAX);
    counts.add_all(&world.counts);
    counts.add(Counter::Overflows, world.network.stats().overflowed_count);
    counts.on_history(&asked);
    let report = Report {
        scenario,
        violation,
        trace_hash: world.trace.hash(),
        event_count: world.event_count,
        virtual_time: world.now.since(Instant::ZERO),
        operation_count: asked.operation_count(),
        entry_count: world.ledger.end().0,
        leader_count: counts[Counter::LeaderElected],
        members: Members::clone(&world.ledger.committed_members().1),
        searched,
        history: std::mem::take(&mut world.history),
        blamed,
        counts,
        last_events: world.trace.lines().map(ToString::to_string).collect(),
    };
    let mut notes = Vec::from_iter(rule_note(&report));
    notes.extend(world.notes.finish(&world.plan));
    notes.extend(prerequisites::notes(&report.scenario));
    PlanRun { report, recording, notes }
}

/// Returns a note if the run's violation does not match the plan's `rule` line.
fn rule_note(report: &Report) -> Option<String> {
    let rule = report.scenario.rule?;
    let is_different = report.violation.as_ref()?.rule != rule;
    is_different
        .then(|| format!("the plan names {rule}, but the run ends with a different violation"))
}

fn finish(simulation: &mut Simulation, may_continue: &dyn Fn() -> bool) -> Result<(), Violation> {
    let mut next_poll = EVENTS_BETWEEN_POLLS;
    while simulation.step()? {
        if simulation.world.event_count >= next_poll {
            next_poll += EVENTS_BETWEEN_POLLS;
            if !may_continue() {
                return Err(Violation::new(Rule::RunEnds, "the time limit per seed was exceeded"));
            }
        }
    }
    Ok(())
}

impl Report {
    fn of_failed_setup(scenario: Scenario, violation: Violation) -> Self {
        Self {
            violation: Some(violation),
            trace_hash: 0,
            event_count: 0,
            virtual_time: Duration::ZERO,
            operation_count: 0,
            entry_count: 0,
            leader_count: 0,
            members: initial_members(scenario.config.servers),
            searched: None,
            history: History::new(),
            blamed: Vec::new(),
            counts: Counts::default(),
            scenario,
            last_events: Vec::new(),
        }
    }
}
