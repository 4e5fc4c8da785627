//! An interactive run, which a user observes and injects faults into.
//!
//! Each intervention becomes a plan item, and the run is replayed with that item up to the current
//! point. The display therefore always matches the plan, and every intervention is reproducible.
//!
//! Invariant: the replay reaches the same moment, because an item takes effect after all events
//! shown so far.
//!
//! Limitation: the duration of a replay is bounded only by the run's event limit.

mod requests;

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use kvraft_base::Instant;
use kvraft_trace::run::Run;

use super::{scenario::Scenario, simulation::Simulation};
use crate::{
    plan::{Fault, Plan, TimedFault},
    types::Violation,
    world::{Stage, World},
};

/// The delay before an injected item takes effect, which orders it after all events shown so far.
const ITEM_DELAY: Duration = Duration::from_nanos(1);

/// The run stops at this many recorded events, because regenerating the viewer's page would then be
/// too slow.
const RECORDED_COUNT_MAX: usize = 300_000;

/// A run that advances on request.
pub struct Live {
    scenario: Scenario,
    /// The injected faults, in time order.
    done: Vec<TimedFault>,
    /// The highest client number of the original plan. Later clients send the user's requests.
    planned_client_max: u64,
    /// The mutex makes this type `Sync`, which the world is not.
    simulation: Mutex<Simulation>,
    ending: Option<Ending>,
}

/// The reason why a run has stopped.
#[derive(Clone, Debug)]
pub enum Ending {
    /// The run finished without a violation.
    Clean,
    /// A check failed.
    Broken(Violation),
    /// The run reached the maximum length that can be displayed.
    Long,
}

impl Live {
    /// Creates a run and starts its cluster.
    ///
    /// # Errors
    /// Returns a description if the scenario cannot be run.
    pub fn new(scenario: Scenario) -> Result<Self, String> {
        let simulation =
            Simulation::new(&scenario, true).map_err(|violation| violation.to_string())?;
        let mut live = Self {
            planned_client_max: scenario.plan.clients().last().map_or(0, |client| client.id),
            scenario,
            done: Vec::new(),
            simulation: Mutex::new(simulation),
            ending: None,
        };
        live.go();
        Ok(live)
    }

    /// Creates a run whose plan also has `faults`, such as those that [`Self::done`] returned for
    /// an earlier run. [`Self::go_back`] removes them like injected faults.
    ///
    /// # Errors
    /// Returns a description if the scenario cannot be run with these faults.
    pub fn with_injected(scenario: Scenario, mut faults: Vec<TimedFault>) -> Result<Self, String> {
        faults.sort_by_key(|timed| timed.at);
        let all = [scenario.plan.faults(), &faults].concat();
        let scenario = Scenario { plan: scenario.plan.with_faults(all), ..scenario };
        scenario.validate()?;
        Ok(Self { done: faults, ..Self::new(scenario)? })
    }

    /// The current virtual time.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.progress().1.since(Instant::ZERO)
    }

    /// The reason why the run has stopped, or `None` if it can continue.
    #[must_use]
    pub fn ending(&self) -> Option<&Ending> {
        self.ending.as_ref()
    }

    /// The injected faults, in time order.
    #[must_use]
    pub fn done(&self) -> &[TimedFault] {
        &self.done
    }

    /// Advances by one recorded event.
    pub fn step(&mut self) {
        let before = self.recorded_count();
        while self.ending.is_none() && self.recorded_count() == before {
            self.go();
        }
    }

    /// Advances to `time`, by at most `event_count_max` events. Returns true if the run reached
    /// that time or ended.
    pub fn run_until(&mut self, time: Duration, event_count_max: u64) -> bool {
        let until = Instant::ZERO + time;
        let count = self.progress().0;
        while self.ending.is_none() && has_event_until(&self.simulation().world, until) {
            if event_count_max <= self.progress().0 - count {
                return false;
            }
            self.go();
        }
        true
    }

    /// Injects a fault or a repair now.
    ///
    /// # Errors
    /// Returns a description if the fault is invalid in this run, or comes too late.
    pub fn inject(&mut self, fault: Fault) -> Result<(), String> {
        self.check_not_ended()?;
        let timed = TimedFault { at: self.progress().1 + ITEM_DELAY, fault };
        let mut faults = self.scenario.plan.faults().to_vec();
        faults.push(timed.clone());
        let (count, now) = self.progress();
        let mut done = self.done.clone();
        done.push(timed);
        let plan = self.scenario.plan.clone().with_faults(faults);
        *self = self.replay(plan, done, |world| world.event_count < count)?;
        assert!(self.progress().1 == now, "the replay must reach the same time");
        Ok(())
    }

    /// Rewinds to `time` and removes the later faults and requests of the user.
    ///
    /// # Errors
    /// Returns a description if the resulting scenario cannot be run.
    pub fn go_back(&mut self, time: Duration) -> Result<(), String> {
        let until = Instant::ZERO + time;
        let (kept, undone): (Vec<_>, Vec<_>) =
            self.done.iter().cloned().partition(|timed| timed.at <= until);
        let mut faults = self.scenario.plan.faults().to_vec();
        for timed in undone {
            let place = faults.iter().rposition(|one| *one == timed);
            faults.remove(place.expect("injected faults are in the plan"));
        }
        let clients = self.clients_without_requests_after(until);
        let plan = self.scenario.plan.clone().with_faults(faults).with_clients(clients);
        *self = self.replay(plan, kept, |world| has_event_until(world, until))?;
        Ok(())
    }

    fn check_not_ended(&self) -> Result<(), String> {
        if self.ending.is_some() {
            return Err("the run has ended: rewind to an earlier moment".to_owned());
        }
        Ok(())
    }

    fn replay(
        &self,
        plan: Plan,
        done: Vec<TimedFault>,
        is_before: impl Fn(&World) -> bool,
    ) -> Result<Self, String> {
        let scenario = Scenario { plan, ..self.scenario.clone() };
        scenario.validate()?;
        let mut again = Self::new(scenario)?;
        while again.ending.is_none() && is_before(&again.simulation().world) {
            again.go();
        }
        Ok(Self { done, planned_client_max: self.planned_client_max, ..again })
    }

    /// Whether this run begins with all events that `other` has recorded.
    fn continues(&self, other: &Self) -> bool {
        let timeline = |live: &Self| -> Vec<_> {
            let world = &live.simulation().world;
            let events = world.recording.iter().flat_map(|recording| &recording.run.events);
            events.map(|event| (event.at, event.kind.clone())).collect()
        };
        timeline(self).starts_with(&timeline(other))
    }

    fn simulation(&self) -> MutexGuard<'_, Simulation> {
        self.simulation.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn go(&mut self) {
        let result = self.simulation().step();
        self.ending = match result {
            Ok(true) if self.recorded_count() >= RECORDED_COUNT_MAX => Some(Ending::Long),
            Ok(true) => None,
            Ok(false) => Some(Ending::Clean),
            Err(violation) => Some(Ending::Broken(violation)),
        };
    }

    /// The number of events handled, and the time of the last one.
    fn progress(&self) -> (u64, Instant) {
        let world = &self.simulation().world;
        (world.event_count, world.now)
    }

    fn recorded_count(&self) -> usize {
        self.simulation().world.recording.as_ref().map_or(0, |it| it.run.events.len())
    }

    /// The recording of the run so far, for the viewer.
    #[must_use]
    pub fn recorded(&self) -> Run {
        let world = &self.simulation().world;
        let recording = world.recording.as_deref().expect("a live run is recorded");
        let violation = match &self.ending {
            Some(Ending::Broken(violation)) => Some(violation),
            Some(Ending::Clean | Ending::Long) | None => None,
        };
        let mut recording = recording.clone();
        // Faults that are still active must differ from those that were repaired just now.
        recording.close_bands(world.now + ITEM_DELAY);
        recording.finish(world, self.scenario.seed, violation)
    }

    /// The whole scenario, including the user's faults and requests.
    #[must_use]
    pub fn scenario(&self) -> Scenario {
        self.scenario.clone()
    }

    /// The run so far as a reproducible scenario, without later operations and faults. Its fault
    /// phase ends now, and it then finishes like any other run.
    ///
    /// Some workloads depend on later operations, or on the length of the fault phase. The result
    /// is therefore the shortest form whose replay has the same events.
    #[must_use]
    pub fn scenario_so_far(&self) -> Scenario {
        if self.simulation().world.stage != Stage::Faults {
            return self.scenario();
        }
        let now = self.progress().1;
        let due = now + ITEM_DELAY;
        let mut short = self.scenario();
        let faults = short.plan.faults().iter().filter(|timed| timed.at <= due).cloned().collect();
        short.plan = short.plan.with_faults(faults);
        short.config.faults_until =
            short.config.faults_until.min((due + ITEM_DELAY).since(Instant::ZERO));
        let plan = short.plan.clone().with_clients(self.clients_until(now));
        let shortest = Scenario { plan, ..short.clone() };
        let is_same_run = |candidate: &Scenario| {
            Self::new(candidate.clone()).is_ok_and(|mut replayed| {
                replayed.run_until(self.now(), u64::MAX);
                replayed.continues(self)
            })
        };
        [shortest, short].into_iter().find(is_same_run).unwrap_or_else(|| self.scenario())
    }
}

fn has_event_until(world: &World, until: Instant) -> bool {
    world.next_at().is_some_and(|at| at <= until)
}
