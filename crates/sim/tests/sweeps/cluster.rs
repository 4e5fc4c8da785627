//! Seeds of the simulated cluster that every test run executes.

use kvraft_replica::policy::Retention;
use kvraft_sim::{Choices, Scenario, run, run_scenario};

/// Clusters of one to seven servers pass all checks under random faults.
#[test]
fn seeds_of_every_size_are_clean() {
    for servers in 1..=7 {
        crate::run_clean(20, |_| Choices { servers: Some(servers), ..Choices::default() }, &[]);
    }
}

/// A seed determines every event of a run, even with other runs in parallel.
#[test]
fn one_seed_gives_one_run() {
    let fingerprint = |seed, trace_line_count| {
        let report = run(seed, Choices { trace_line_count, ..Choices::default() });
        (report.trace_hash, report.event_count)
    };
    let alone: Vec<_> = (100..106).map(|seed| fingerprint(seed, 0)).collect();
    let beside: Vec<_> = std::thread::scope(|scope| {
        let start = |seed| scope.spawn(move || fingerprint(seed, 10));
        let threads: Vec<_> = (100..106).map(start).collect();
        threads.into_iter().map(|thread| thread.join().expect("the run does not panic")).collect()
    });
    assert_eq!(alone, beside);
    assert!(alone.windows(2).all(|pair| pair[0] != pair[1]), "seeds differ");
}

fn is_enabled(scenario: &Scenario, policy: &str) -> bool {
    match (policy, scenario.config.retention) {
        ("retain-time", retention) => matches!(retention, Some(Retention::Time(_))),
        ("retain-revisions", retention) => matches!(retention, Some(Retention::Revisions(_))),
        _ => scenario.to_string().contains(&format!("set {policy} yes")),
    }
}

/// Each server policy, such as `retain-time`, triggers in at least one randomly generated run, and
/// that run passes all checks.
#[test]
fn sweeps_exercise_every_policy() {
    for name in
        ["announce", "catch-up", "pace-upkeep", "check-members", "retain-time", "retain-revisions"]
    {
        let choices = Choices { trace_line_count: usize::MAX, ..Choices::default() };
        let scenarios = (0..400).map(|seed| Scenario::draw(seed, choices));
        let mut enabled = scenarios.filter(|it| is_enabled(it, name));
        let decides = |scenario| {
            let report = run_scenario(scenario, &|| true);
            assert_eq!(report.violation, None, "seed {}", report.scenario.seed);
            report.last_events.iter().any(|line| line.split_whitespace().nth(3) == Some(name))
        };
        assert!(enabled.any(decides), "{name} never makes a decision");
    }
}
