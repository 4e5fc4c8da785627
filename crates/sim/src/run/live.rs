//! An interactive run, which a user observes and injects faults into.
//!
//! Each intervention becomes a plan item, and the run is replayed with that item up to the current
//! point. The display therefore always matches the plan, and every intervention is reproducible.
//!
//! Invariant: the replay reaches the same moment, because an item takes effect after all events
//! shown so far.
//!
//! Limitation: the duration of a replay is bounded only by the run's event limit.

#[cfg(test)]
mod tests;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use kvraft_base::Instant;
use kvraft_trace::run::Run;

use crate::{run::simulation::Phase, types::violation::Violation, world::World};

use super::scenario::Scenario;
use crate::plan::{Fault, TimedFault};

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
    world: World,
    phase: Phase,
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
        let mut world = World::new(&scenario).map_err(|violation| violation.to_string())?;
        world.start_recording();
        let phase = Phase::begin(&mut world);
        Ok(Self { scenario, done: Vec::new(), world, phase, ending: None })
    }

    /// The current virtual time.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.world.now.since(Instant::ZERO)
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
        let count = self.world.event_count;
        while self.ending.is_none() && self.world.heap.next_at().is_some_and(|at| at <= until) {
            if event_count_max <= self.world.event_count - count {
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
        if self.ending.is_some() {
            return Err("the run has ended: branch from an earlier moment".to_owned());
        }
        let timed = TimedFault { at: self.world.now + ITEM_DELAY, fault };
        let mut faults = self.scenario.plan.faults().to_vec();
        faults.push(timed.clone());
        let (count, now) = (self.world.event_count, self.world.now);
        let mut done = self.done.clone();
        done.push(timed);
        self.replay(faults, done, |world| world.event_count < count)?;
        assert!(self.world.now == now, "the replay must reach the same time");
        Ok(())
    }

    /// Rewinds to `time` and removes the faults injected after it. The run continues from there.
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
        let is_before = |world: &World| world.heap.next_at().is_some_and(|at| at <= until);
        self.replay(faults, kept, is_before)
    }

    fn replay(
        &mut self,
        faults: Vec<TimedFault>,
        done: Vec<TimedFault>,
        is_before: impl Fn(&World) -> bool,
    ) -> Result<(), String> {
        let scenario = self.scenario.clone();
        let scenario = Scenario { plan: scenario.plan.with_faults(faults), ..scenario };
        scenario.validate()?;
        let mut again = Self::new(scenario)?;
        while again.ending.is_none() && is_before(&again.world) {
            again.go();
        }
        again.done = done;
        self.world.sever_all();
        *self = again;
        Ok(())
    }

    fn go(&mut self) {
        let (phase, world) = (&mut self.phase, &mut self.world);
        let result = catch_unwind(AssertUnwindSafe(|| phase.step(world)));
        let result = result.unwrap_or_else(|panic| Err(world.on_panic(panic.as_ref())));
        self.ending = match result {
            Ok(true) if self.recorded_count() >= RECORDED_COUNT_MAX => Some(Ending::Long),
            Ok(true) => None,
            Ok(false) => Some(Ending::Clean),
            Err(violation) => {
                self.world.sever_all();
                Some(Ending::Broken(violation))
            }
        };
    }

    fn recorded_count(&self) -> usize {
        self.world.recording.as_ref().map_or(0, |recording| recording.event_count())
    }

    /// The recording of the run so far, for the viewer.
    #[must_use]
    pub fn recorded(&self) -> Run {
        let recording = self.world.recording.as_deref().expect("a live run is recorded");
        let violation = match &self.ending {
            Some(Ending::Broken(violation)) => Some(violation),
            Some(Ending::Clean | Ending::Long) | None => None,
        };
        recording.clone().finish(&self.world, self.scenario.seed, violation)
    }

    /// The run so far as a reproducible scenario. Its fault phase ends now, and it then finishes
    /// like any other run.
    #[must_use]
    pub fn scenario(&self) -> Scenario {
        let mut scenario = self.scenario.clone();
        let faults = scenario.plan.faults().iter();
        let last = faults.map(|timed| timed.at + ITEM_DELAY).max().unwrap_or(Instant::ZERO);
        let end = last.max(self.world.now + ITEM_DELAY).since(Instant::ZERO);
        scenario.config.faults_until = end.min(scenario.config.faults_until);
        scenario
    }
}
