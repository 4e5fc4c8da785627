//! Runs with greedy clients.

use kvraft_sim::{Choices, Counter, Counts, Scenario, run_scenario};

/// Runs with greedy clients must queue some of their requests while a light client is active. If no
/// request were queued, the fairness checks would pass without testing anything.
#[test]
fn greedy_clients_are_queued_and_held_back() {
    let scenarios = (0..).map(|seed| Scenario::draw(seed, Choices::default()));
    let mut seen = Counts::default();
    for scenario in scenarios.filter(|it| it.config.greedy_clients > 0).take(4) {
        let report = run_scenario(scenario, &|| true);
        report.assert_clean();
        seen.add_all(&report.counts);
    }
    assert!(seen[Counter::QueuedFairly] > 0 && seen[Counter::HeavyClientThrottled] > 0, "{seen:?}");
}
