//! Tests that the plan of a live run reproduces its interventions.

use std::time::Duration;

use kvraft_base::MemberId;

use kvraft_sim::{
    Choices, ClusterConfig, Fault, FaultChoice, Profile, Scenario, Target, record_scenario,
};
use kvraft_sim::{
    Ending, Live,
    live::{Link, Session},
};
use kvraft_trace::run::{Event, Run};
use serde_json::{Value, json};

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
    let saved: Scenario = live.scenario_so_far().to_string().parse().unwrap();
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

fn execute(session: &mut Session, command: &Value) -> Value {
    serde_json::from_str(&session.execute(&command.to_string(), Duration::ZERO).status)
        .expect("the status is JSON")
}

fn run_until_ms(session: &mut Session, time_ms: u64) -> Value {
    execute(session, &json!({ "do": "until", "at": time_ms * 1_000_000 }))
}

/// Sends a put, or a get without `value`. Returns the error, or null.
fn request(session: &mut Session, server: u64, key: &str, value: Option<&str>) -> Value {
    let command = json!({ "do": "request", "server": server, "key": key, "value": value });
    execute(session, &command)["error"].take()
}

/// The client, request and response of each operation on the key `mine`.
fn own_operations(run: &Run) -> Vec<String> {
    let own = run.operations.iter().filter(|operation| operation.keys == ["mine".into()]);
    own.map(|operation| {
        let client = &run.nodes[usize::from(operation.client.0)].name;
        let answer = operation.answer.split(" at ").next().expect("a split has a first part");
        format!("{client} {}: {answer}", operation.text)
    })
    .collect()
}

fn timeline(run: &Run) -> Vec<String> {
    let name = |event: &Event| &run.nodes[usize::from(event.node.0)].name;
    run.events.iter().map(|event| format!("{} {} {}", event.at, name(event), event.kind)).collect()
}

#[test]
fn own_requests_are_answered_saved_linked_and_undone() {
    let link = Link { seed: "7", servers: "3", faults: "", until: "3000000000" };
    let mut session = link.open().unwrap();
    for (key, value) in [("", "v"), ("a b", "v"), ("a..b", "v"), ("k", ""), ("k", "a#b")] {
        assert!(request(&mut session, 1, key, Some(value)).is_string(), "{key} {value}");
    }
    assert!(request(&mut session, 4, "k", None).is_string());
    // The second put repeats the value, and cannot use the first put's busy client.
    assert_eq!(request(&mut session, 1, "mine", Some("é")), Value::Null);
    assert_eq!(request(&mut session, 1, "mine", Some("é")), Value::Null);
    run_until_ms(&mut session, 4_000);
    assert_eq!(request(&mut session, 1, "mine", None), Value::Null);
    let status = run_until_ms(&mut session, 5_000);
    let seen = session.recorded();
    let operations = own_operations(&seen);
    assert_eq!(operations[0], "client4 put mine = é: done");
    assert_eq!(operations[1..], ["client5 put mine = é: done", "client4 get mine: mine=é"]);

    let saved = execute(&mut session, &json!({ "do": "plan" }));
    let saved: Scenario = saved["plan"].as_str().unwrap().parse().unwrap();
    assert_eq!(saved.plan.operation_count(), seen.operations.len());
    let (report, replayed) = record_scenario(saved);
    assert_eq!(report.violation, None);
    assert!(report.virtual_time < Duration::from_secs(60), "{:?}", report.virtual_time);
    assert!(timeline(&replayed.unwrap()).starts_with(&timeline(&seen)));

    let faults = status["requests"].as_str().unwrap();
    let mut linked = Link { faults, until: "5000000000", ..link }.open().unwrap();
    assert!(linked.recorded() == seen);
    execute(&mut linked, &json!({ "do": "back", "at": 3_500_000_000_u64 }));
    run_until_ms(&mut linked, 5_000);
    assert_eq!(own_operations(&linked.recorded()), operations[..2]);
}

/// A drawn run has workloads and faults that depend on its clients and on its length.
#[test]
fn request_and_saved_plan_keep_the_past_of_a_drawn_run() {
    let mut accepted_count = 0;
    for seed in 0..4 {
        let scenario = Scenario::draw(seed, Choices { servers: Some(3), ..Choices::default() });
        let mut session = Session::new(Live::new(scenario).unwrap(), "origin".to_owned(), false);
        run_until_ms(&mut session, 1_000);
        let past = timeline(&session.recorded());
        let is_accepted = request(&mut session, 1, "mine", Some("v")).is_null();
        accepted_count += usize::from(is_accepted);
        let seen = session.recorded();
        assert!(timeline(&seen).starts_with(&past), "seed {seed}");
        assert_eq!(seen.command.is_empty(), is_accepted, "seed {seed}");

        let saved = execute(&mut session, &json!({ "do": "plan" }));
        let mut replayed = Live::new(saved["plan"].as_str().unwrap().parse().unwrap()).unwrap();
        replayed.run_until(Duration::from_millis(1_001), u64::MAX);
        assert!(timeline(&replayed.recorded()).starts_with(&timeline(&seen)), "seed {seed}");
    }
    assert!(accepted_count > 0);
}
