//! Advances a run through its stages, one event at a time, so that batch runs and interactive runs
//! take the same path.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use kvraft_base::Instant;

use super::{registry::registrations, scenario::Scenario};
use crate::{
    checks::{self, explain_stall, time_limit},
    faults::triggered_faults,
    plan::{Fault, Plan},
    types::{Rule, Violation},
    workloads::validate_client,
    world::{Actor, Stage, TICK, World},
};

/// A run that exceeds this many events, plus `EVENTS_PER_OPERATION` per planned operation, is
/// considered non-terminating.
const EVENT_COUNT_MAX: u64 = 5_000_000;
const EVENTS_PER_OPERATION: u64 = 500;

/// The further events allowed per server and heartbeat during a planned wait.
const EVENTS_PER_HEARTBEAT: u64 = 32;

/// The number of events between two tests of whether a stage is over.
const EVENTS_BETWEEN_TESTS: u64 = 8;

/// The stages that follow the fault phase.
const STAGES: [Stage; 10] = [
    Stage::Quorum,
    Stage::QuorumIdle,
    Stage::Recovery,
    Stage::Cleanup,
    Stage::Service,
    Stage::Idle,
    Stage::Drain,
    Stage::Verdict,
    Stage::Divergence,
    Stage::Done,
];

pub(super) struct Simulation {
    pub(super) world: World,
    /// The run ends after this stage.
    pub(super) last_stage: Stage,
    has_begun: bool,
    event_count_max: u64,
    /// The start of the current stage, and its time limit.
    stage_began: Instant,
    limit: Duration,
}

impl Simulation {
    /// Assembles a run. Fails if one of its clients is invalid.
    pub(super) fn new(scenario: &Scenario, is_recorded: bool) -> Result<Self, Violation> {
        let Scenario { seed, config, plan, .. } = scenario.clone();
        let validated = plan.clients().iter().try_for_each(|it| validate_client(it, &config));
        validated.map_err(|error| Violation::new(Rule::PlanIsSound, error))?;
        let mut world = World::new(seed, config, plan);
        checks::all(&world).into_iter().for_each(|check| world.add_observer(check));
        for registration in registrations() {
            if let Some(actor) = (registration.create)(&mut world) {
                world.add_actor(actor);
            }
        }
        if is_recorded {
            world.start_recording();
        }
        Ok(Self {
            world,
            last_stage: Stage::Done,
            has_begun: false,
            event_count_max: event_count_max(&scenario.plan) + idle_event_count_max(scenario),
            stage_began: Instant::ZERO,
            limit: Duration::ZERO,
        })
    }

    /// Starts the run, or handles one event. Returns false if the run is over, and fails with the
    /// first violation. A panic counts as one, so that a sweep continues after its first finding.
    pub(super) fn step(&mut self) -> Result<bool, Violation> {
        let stepped = catch_unwind(AssertUnwindSafe(|| self.advance()));
        let stepped = stepped.unwrap_or_else(|panic| Err(self.world.on_panic(panic.as_ref())));
        // A check may have failed before a panic, and is then its cause.
        let violation = self.world.findings().violation.take().or_else(|| stepped.err());
        match violation {
            Some(violation) => Err(explain_stall(&self.world, violation)),
            None => Ok(self.world.stage != Stage::Done),
        }
    }

    fn advance(&mut self) -> Result<(), Violation> {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.world.begin();
            return Ok(());
        }
        if self.is_stage_over()? {
            if self.world.stage == self.last_stage {
                self.world.stage = Stage::Done;
                return Ok(());
            }
            // Begin a new step in the recording, so that a violation at the start of a stage is not
            // attributed to the last event.
            self.world.record_step();
            let next = STAGES.into_iter().find(|stage| *stage > self.world.stage);
            self.world.enter(next.unwrap_or(Stage::Done));
            self.stage_began = self.world.now;
            self.limit = self.time_limit();
            return Ok(());
        }
        self.world.step();
        if self.world.event_count > self.event_count_max {
            let detail = format!("too many events: {}", self.world.describe());
            return Err(Violation::new(Rule::RunEnds, detail));
        }
        Ok(())
    }

    fn time_limit(&self) -> Duration {
        let world = &self.world;
        let of_checks = world.observers().map(|it| it.time_needed(world));
        time_limit(world) + of_checks.chain(world.actors().map(|it| it.time_needed(world))).sum()
    }

    /// Fails if the stage has not reached its goal within its time limit.
    fn is_stage_over(&mut self) -> Result<bool, Violation> {
        let world = &self.world;
        let passed = self.world.now.since(self.stage_began);
        if world.stage == Stage::Faults {
            return Ok(world.config.faults_until <= passed);
        }
        if !passed.is_zero() && !world.event_count.is_multiple_of(EVENTS_BETWEEN_TESTS) {
            return Ok(false);
        }
        let otherwise =
            if world.stage == Stage::Quorum { Rule::Progress } else { Rule::Convergence };
        let of_check = world.observers().find_map(|check| Some((check.awaits(world)?, None)));
        let of_actor = || {
            world.actors().find_map(|actor| {
                let text = actor.awaits(world)?;
                Some(((actor.awaited_rule().unwrap_or(otherwise), text), Some(actor)))
            })
        };
        let Some(((rule, text), actor)) = of_check.or_else(of_actor) else {
            return Ok(true);
        };
        // The data may have grown since the stage began.
        if passed <= self.limit || passed <= self.time_limit() {
            return Ok(false);
        }
        let state = world.describe();
        let work = actor.map(Actor::describe).unwrap_or_default();
        let detail = format!("{text} within {passed:.1?}: {state} {work}");
        self.world.record_step();
        Err(Violation::new(rule, detail.trim_end()))
    }
}

fn event_count_max(plan: &Plan) -> u64 {
    EVENT_COUNT_MAX + (plan.operation_count() + plan.directives.len()) as u64 * EVENTS_PER_OPERATION
}

/// The events that the cluster may use during planned waits that outlast the fault phase.
fn idle_event_count_max(Scenario { config, plan, .. }: &Scenario) -> u64 {
    let operations = plan.clients().iter().flat_map(|it| &it.operations);
    let timed = plan.faults().iter().map(|timed| timed.fault.clone());
    let pauses = timed.chain(triggered_faults(plan)).filter_map(|fault| match fault {
        Fault::Stall { lasts, .. }
        | Fault::ClientPause { lasts, .. }
        | Fault::ClientCrash { down: lasts, .. } => Some(lasts),
        _ => None,
    });
    let timeouts = plan.clients().iter().map(|it| it.operation_timeout);
    let waits = operations.map(|it| it.after).chain(pauses).chain(timeouts);
    let long_waits = waits.filter(|wait| *wait > config.faults_until);
    let idle_time = long_waits.fold(Duration::ZERO, Duration::saturating_add);
    let interval_ms = config.heartbeat_interval.min(TICK).as_millis().max(1);
    let heartbeat_count = u32::try_from(idle_time.as_millis() / interval_ms).unwrap_or(u32::MAX);
    u64::from(heartbeat_count) * config.servers * EVENTS_PER_HEARTBEAT
}

/// Detaches the disks, because dropping a table writes to its disk. A crashed server must not
/// write, and for a running server the write is wasted work.
impl Drop for Simulation {
    fn drop(&mut self) {
        self.world.sever_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{ClientPlan, Intent, PlannedOperation};

    /// An operation takes dozens of events, so a large workload alone can exceed any fixed limit.
    #[test]
    fn event_limit_grows_with_the_workload() {
        let get = PlannedOperation::new(Duration::ZERO, Intent::get("k".into()));
        let client = ClientPlan { operations: vec![get; 1_000], ..ClientPlan::plain(1) };
        let most = event_count_max(&Plan::new(vec![client], Vec::new()));
        assert!(EVENT_COUNT_MAX + 1_000 * 100 < most);
    }

    #[test]
    fn event_limit_covers_a_long_wait() {
        let text = "set first-phase 0s\nclient 1 home 1\nclient 1 after 10s get a";
        let scenario: Scenario = text.parse().unwrap();
        let most = idle_event_count_max(&scenario);
        assert!(crate::run::run_scenario(scenario, &|| true).event_count < most);
    }
}
