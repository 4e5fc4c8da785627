//! Tests that the plan of a live run reproduces its interventions.

use std::time::Duration;

use kvraft_base::MemberId;

use kvraft_sim::{
    Choices, ClusterConfig, Fault, FaultChoice, Profile, Scenario, Target, record_scenario,
};
use kvraft_sim::{Ending, Live};

fn quiet() -> Scenario {
    let faults = FaultChoice { profile: Profile::Quiet, ..FaultChoice::default() };
    let first_phase = Some(Duration::from_secs(60));
    let choices = Choices { servers: Some(3), faults, first_phase, ..Choices::default() };
    let config = ClusterConfig { faults_until: Duration::from_secs(60), ..ClusterConfig::plain() };
    Scenario { config, ..Scenario::draw(7, choices) }
}

fn crash(id: u64) -> Fault {
    Fault::Crash(Target::Server(MemberId(id)))
}

/// A run with injected faults and the replay of its saved plan match event by event.
#[test]
fn saved_plan_reproduces_the_live_run() {
    let mut live = Live::new(quiet()).unwrap();
    assert!(live.run_until(Duration::from_millis(900), u64::MAX));
    live.inject(crash(1)).unwrap();
    assert!(live.run_until(Duration::from_millis(1_500), u64::MAX));
    live.inject("partition isolate 2".parse().unwrap()).unwrap();
    live.inject(Fault::Restart(Target::All)).unwrap();
    assert!(live.run_until(Duration::from_millis(2_000), u64::MAX));
    assert_eq!(live.done().len(), 3);
    let saved: Scenario = live.scenario().to_string().parse().unwrap();
    let (report, replayed) = record_scenario(saved);
    assert_eq!(report.violation, None);
    let seen = live.recorded();
    let replayed = replayed.unwrap();
    assert!(seen.events.len() > 500, "{} events", seen.events.len());
    for (seen, replayed) in seen.events.iter().zip(&replayed.events) {
        // Compare only some fields, because messages that are still in flight in the live run have
        // arrived in the replay.
        assert_eq!((seen.at, seen.node, &seen.kind), (replayed.at, replayed.node, &replayed.kind));
        assert_eq!(seen.changes, replayed.changes);
    }
}

/// Rewinding removes later faults, and the run then repeats its original events.
#[test]
fn rewind_removes_later_faults() {
    let mut live = Live::new(quiet()).unwrap();
    assert!(live.run_until(Duration::from_millis(1_200), u64::MAX));
    let before = live.recorded();
    live.inject(crash(1)).unwrap();
    assert!(live.run_until(Duration::from_millis(1_500), u64::MAX));
    live.go_back(Duration::from_millis(1_000)).unwrap();
    assert!(live.done().is_empty());
    assert!(live.now() <= Duration::from_millis(1_000));
    assert!(live.run_until(Duration::from_millis(1_200), u64::MAX));
    assert_eq!(live.recorded().events, before.events);
}

/// A step advances by one visible event, and a finished run rejects further faults.
#[test]
fn finished_run_rejects_faults() {
    let text = "set first-phase 1s\nclient 1 home 1\nclient 1 after 0.1s put k v";
    let mut live = Live::new(text.parse().unwrap()).unwrap();
    let count = live.recorded().events.len();
    live.step();
    assert!(count < live.recorded().events.len());
    assert!(live.run_until(Duration::from_secs(300), u64::MAX));
    assert!(matches!(live.ending(), Some(Ending::Clean)), "{:?}", live.ending());
    live.inject(crash(1)).unwrap_err();
    live.go_back(Duration::from_millis(500)).unwrap();
    live.inject(crash(1)).unwrap();
}
