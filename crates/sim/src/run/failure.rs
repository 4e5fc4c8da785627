//! Runs a candidate of the shrinker only as far as its violation can be expected.

use std::{any::Any, collections::BTreeMap, time::Duration};

use kvraft_base::Instant;

use super::{EVENTS_BETWEEN_POLLS, scenario::Scenario, simulation::Simulation};
use crate::{plan::TimedFault, types::Violation, workloads::Clients, world::Stage};

/// The point at which a run without a violation is abandoned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Horizon {
    /// The last stage to run.
    stage: Stage,
    time: Duration,
    event_count: u64,
}

impl Horizon {
    pub(crate) fn of_events(event_count: u64) -> Self {
        Self { stage: Stage::Done, time: Duration::MAX, event_count }
    }
}

/// A failing run, and how far it got.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) scenario: Scenario,
    pub(crate) violation: Violation,
    pub(crate) stage: Stage,
    pub(crate) time: Duration,
    pub(crate) event_count: u64,
    /// The number of operations that each client has not started.
    pub(crate) unstarted_counts: BTreeMap<u64, usize>,
    /// The indexes of the timed faults that were not carried out as written.
    pub(crate) ineffective_faults: Vec<usize>,
    /// The faults that `on` lines have injected.
    pub(crate) triggered_faults: Vec<TimedFault>,
}

impl Failure {
    /// Runs a scenario. Returns `None` if it is invalid, has no violation within the horizon, or
    /// is stopped by `may_continue`.
    pub(crate) fn find(
        scenario: &Scenario,
        horizon: Horizon,
        may_continue: &dyn Fn() -> bool,
    ) -> Option<Self> {
        let mut simulation = Simulation::new(scenario, false).ok()?;
        simulation.last_stage = horizon.stage;
        let violation = loop {
            let is_running = match simulation.step() {
                Ok(is_running) => is_running,
                Err(violation) => break violation,
            };
            let world = &simulation.world;
            let is_beyond = world.now.since(Instant::ZERO) > horizon.time
                || world.event_count > horizon.event_count;
            let is_polled = world.event_count.is_multiple_of(EVENTS_BETWEEN_POLLS);
            if !is_running || is_beyond || (is_polled && !may_continue()) {
                return None;
            }
        };
        let world = &simulation.world;
        // An actor that has panicked is no longer in the world.
        let clients = world.actors().find_map(|it| <dyn Any>::downcast_ref(it));
        Some(Self {
            scenario: scenario.clone(),
            violation,
            stage: world.stage,
            time: world.now.since(Instant::ZERO),
            event_count: world.event_count,
            unstarted_counts: clients.map(Clients::unstarted_counts).unwrap_or_default(),
            ineffective_faults: world.notes.noted_faults().collect(),
            triggered_faults: world.notes.unplanned.clone(),
        })
    }

    /// The horizon for smaller variants of this run. They may need another election, and fewer
    /// faults may mean more traffic.
    pub(crate) fn horizon(&self) -> Horizon {
        let time = match self.stage {
            Stage::Faults => self.time + self.scenario.config.election_timeout * 3,
            _ => Duration::MAX,
        };
        let event_count = (self.event_count + EVENTS_BETWEEN_POLLS) * 2;
        Horizon { stage: self.stage, time, event_count }
    }
}
