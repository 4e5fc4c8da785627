//! Requests and crashes while servers expand large deletions.

use kvraft_base::Prng;
use kvraft_fuzzing::seed_count;
use kvraft_sim::{Counter, run_plan};

/// Small slices with pauses make an expansion last for many requests.
const SETTINGS: &str = "set servers 3
set index-run-changes 16
set watchers 2
size slice-bytes 8192
slow-reads 20ms
audit 3
backup snapshot 3s 1s";

const REQUESTS: [&str; 10] = [
    "fill /a/ 20 10 again",
    "put /b other",
    "get /../c count-only",
    "get /../c back=2 limit=3",
    "list /../c limit=9",
    "delete /a/../a0",
    "delete /../c prev-kv",
    "txn if /a/../a0 version = 0 then put /a/x empty else get /a/../a0 end",
    "compact 0",
    "hash 0",
];

fn plan(seed: u64) -> String {
    let mut prng = Prng::new(seed);
    let mut lines = vec![format!("seed {seed}"), SETTINGS.to_owned()];
    for start_ms in (1_000..7_000).step_by(750) {
        lines.push(format!("api {start_ms}ms root fill /a/ 0 60 value"));
        let mut at_ms: u64 = start_ms + 300;
        lines.push(format!("api {at_ms}ms root delete /a/../a0"));
        for _ in 0..6 {
            at_ms += prng.between(1, 40);
            lines.push(format!("api {at_ms}ms root {}", prng.one_of(&REQUESTS)));
        }
        if prng.chance(1, 3) {
            let server = prng.between(1, 3);
            lines.push(format!("at {at_ms}ms crash {server}"));
            lines.push(format!("at {}ms restart {server}", at_ms + 100));
        }
    }
    lines.join("\n")
}

#[test]
fn requests_and_crashes_during_an_expansion_agree_with_the_model() {
    let mut step_count = 0;
    for seed in 0..seed_count(40) {
        let run = run_plan(plan(seed).parse().unwrap(), false);
        run.report.assert_clean();
        step_count += run.report.counts[Counter::TombstoneUnexpanded];
    }
    assert!(step_count > 100, "only {step_count} steps were within an expansion");
}
