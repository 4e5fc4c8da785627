//! Continues a run after its first violation, to show whether the mistake reaches a client.

use kvraft_history::{History, Searched, search};
use kvraft_trace::run::Run;

use super::{scenario::Scenario, simulation::Simulation};
use crate::{
    types::{Rule, Violation},
    world::Stage,
};

/// Enough for the few operations of a plan that is written by hand.
const SEARCH_STEP_COUNT_MAX: u64 = 10_000;

/// Records a scenario like [`record_scenario`](crate::record_scenario), but a violation in the first
/// phase does not end the run. The rest of that phase runs without checks. The recording gets a
/// second violation if a server then panics, or if the clients' history is not linearizable.
///
/// Returns `None` if the world could not be created.
#[must_use]
pub fn record_past_violation(scenario: &Scenario) -> Option<Run> {
    play_on(Simulation::new(scenario, true).ok()?, scenario.seed)
}

fn play_on(mut simulation: Simulation, seed: u64) -> Option<Run> {
    let mut violation = run_to_violation(&mut simulation);
    let world = &mut simulation.world;
    if let Some(first) = &violation
        && first.check != Rule::NoPanic
        && world.stage == Stage::Faults
    {
        let broken = world.recording.as_ref()?.broken(world, first);
        world.recording.as_mut()?.run.violations.push(broken);
        // Each check relies on the properties that the others verify.
        world.mute_observers();
        simulation.last_stage = Stage::Faults;
        violation = run_to_violation(&mut simulation);
        violation = violation.or_else(|| check_history(&simulation.world.history));
    }
    let recording = simulation.world.recording.take()?;
    Some(recording.finish(&simulation.world, seed, violation.as_ref()))
}

fn run_to_violation(simulation: &mut Simulation) -> Option<Violation> {
    loop {
        match simulation.step() {
            Ok(true) => {}
            Ok(false) => return None,
            Err(violation) => return Some(violation),
        }
    }
}

/// Uses only the clients' observations, because the servers may no longer agree on one log.
fn check_history(history: &History) -> Option<Violation> {
    let Searched::Violation(detail) = search(history, SEARCH_STEP_COUNT_MAX) else { return None };
    Some(Violation::new(Rule::LinearizableSearch, detail))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// The leader's clock is far too slow for its read lease, so the read is stale without a bug.
    const STALE_READ: &str = "set first-phase 5s
set lease-drift 10000
at 1.5s transfer 1
at 2.4s drift 1 50000
at 2.5s isolate 1
client 1 home 2 pinned
client 1 after 4s put color green
client 2 home 1 pinned
client 2 after 4.5s get color";

    /// Runs a plan in which a check fails after one second.
    fn violated_checks(plan: &str) -> Vec<String> {
        let mut simulation = Simulation::new(&plan.parse().unwrap(), true).unwrap();
        let second = Duration::from_secs(1);
        simulation.world.after(second, |world| world.findings().fail(Rule::Progress, "planted"));
        let run = play_on(simulation, 0).unwrap();
        assert_eq!(run.check(), Ok(()));
        assert_eq!(run.operations.len(), 2);
        run.violations.iter().map(|violation| violation.check.to_string()).collect()
    }

    #[test]
    fn second_violation_is_recorded_only_if_a_client_is_harmed() {
        assert_eq!(violated_checks(STALE_READ), ["progress", "linearizable-search"]);
        assert_eq!(violated_checks(&STALE_READ.replace("isolate 1", "heal")), ["progress"]);
    }
}
