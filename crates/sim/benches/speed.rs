//! Measures the simulator with all checks on: events, checked operations and virtual time per
//! core-second, and peak memory.
//!
//! `cargo bench -p kvraft-sim --bench speed [SEEDS]`. The seeds are fixed, so that two versions of
//! the simulator can be compared. Where timings are noisy, count instructions with `valgrind
//! --tool=callgrind`.

#![expect(clippy::disallowed_types, reason = "a benchmark has a clock")]

use std::time::Instant;

use kvraft_sim::{Choices, FaultChoice, Profile, Report, run};

/// The allocator that `kvraft sim` uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The default number of seeds for each kind of run that is measured.
const SEED_COUNT: u64 = 40;

struct Shape {
    name: &'static str,
    choices: Choices,
}

fn shapes() -> [Shape; 3] {
    let of = |profile| FaultChoice { profile, ..FaultChoice::default() };
    let quiet = Choices { faults: of(Profile::Quiet), ..Choices::default() };
    let everything = Choices { faults: of(Profile::Everything), ..Choices::default() };
    // Each run has five servers and about a hundred operations. It injects faults, repairs them,
    // and waits until the servers converge.
    let vopr = Choices { servers: Some(5), clients: Some(4), ops_max: 40, ..everything };
    [
        Shape { name: "quiet", choices: quiet },
        Shape { name: "everything", choices: everything },
        Shape { name: "VOPR-shaped", choices: vopr },
    ]
}

fn main() {
    let words = std::env::args().skip(1);
    let seed_count = words.filter_map(|word| word.parse().ok()).next().unwrap_or(SEED_COUNT);
    println!("| shape | seeds | events/s | operations/s | times real time, median | peak MB |");
    println!("| --- | --- | --- | --- | --- | --- |");
    for Shape { name, choices } in shapes() {
        let mut speeds = Vec::new();
        let mut events = 0;
        let mut operations = 0;
        let mut seconds = 0.0;
        for seed in 0..seed_count {
            let began = Instant::now();
            let report = run(seed, choices);
            let took = began.elapsed().as_secs_f64();
            assert_clean(name, &report);
            events += report.event_count;
            operations += report.operation_count;
            seconds += took;
            speeds.push(report.virtual_time.as_secs_f64() / took);
        }
        speeds.sort_by(f64::total_cmp);
        println!(
            "| {name} | {seed_count} | {:.0} | {:.0} | {:.0} | {:.0} |",
            events as f64 / seconds,
            operations as f64 / seconds,
            speeds[speeds.len() / 2],
            peak_megabytes().unwrap_or_default(),
        );
    }
}

fn assert_clean(name: &str, report: &Report) {
    let seed = report.scenario.seed;
    assert_eq!(
        report.violation, None,
        "seed {seed} of {name} failed, so its timing is meaningless"
    );
}

/// The peak resident memory of this process, if available.
fn peak_megabytes() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: f64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1_024.0 / 1e6)
}
