//! Tests that run many seeds, and the regression plans.

mod cluster;
mod membership;
#[path = "../support/plans.rs"]
mod plans;
mod range_tombstones;
mod regress;
mod room;
mod rot;
mod upgrade;

use kvraft_fuzzing::seed_count;
use kvraft_sim::{Choices, Counter, Counts, run};

/// Runs [`seed_count`] seeds, and further ones below `count` until each of the `events` has
/// occurred. Asserts that each run is clean, and sums the coverage counters.
fn run_clean(count: u32, choices_of: impl Fn(u64) -> Choices, events: &[Counter]) -> Counts {
    let missing = |seen: &Counts| events.iter().copied().find(|counter| seen[*counter] == 0);
    let mut seen = Counts::default();
    for seed in 0..u64::from(count) {
        if seed >= seed_count(count) && missing(&seen).is_none() {
            break;
        }
        let report = run(seed, Choices { trace_line_count: 40, ..choices_of(seed) });
        report.assert_clean();
        seen.add_all(&report.counts);
    }
    if let Some(counter) = missing(&seen) {
        panic!("{counter} never occurred in {count} seeds");
    }
    seen
}
