//! Tests that run seeds and plans in the simulated world.

mod cluster;
mod fairness;
mod former_names;
mod live;
mod membership;
mod notes;
mod recording;
mod regress;
mod rejoin;
mod room;
mod rot;
mod scenario_text;
mod scenarios;
mod upgrade;

use std::{fs, path::Path};

use kvraft_fuzzing::seed_count;
use kvraft_sim::{Choices, Sometimes, run};

/// Runs [`seed_count`] seeds, and further ones below `count` until each of the `events` has
/// occurred. Asserts that each run is clean, and sums the coverage counters.
fn run_clean<const N: usize>(
    count: u32,
    choices_of: impl Fn(u64) -> Choices,
    events: impl Fn(&Sometimes) -> [(&'static str, u64); N],
) -> Sometimes {
    let missing = |seen: &Sometimes| events(seen).into_iter().find(|(_, count)| *count == 0);
    let mut seen = Sometimes::default();
    for seed in 0..u64::from(count) {
        if seed >= seed_count(count) && missing(&seen).is_none() {
            break;
        }
        let report = run(seed, Choices { trace_line_count: 40, ..choices_of(seed) });
        report.assert_clean();
        seen += report.sometimes;
    }
    if let Some((name, _)) = missing(&seen) {
        panic!("{name} never occurred in {count} seeds");
    }
    seen
}

/// Returns the path and the text of each plan in a folder of `testdata`. A missing folder has none,
/// because Git stores no empty folders.
fn plans_in(folder: &str) -> Vec<(String, String)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata").join(folder);
    let mut plans = Vec::new();
    if !folder.try_exists().expect("`testdata` is readable") {
        return plans;
    }
    for file in fs::read_dir(folder).expect("the folder is readable") {
        let path = file.expect("the folder is readable").path();
        assert!(path.extension().is_some_and(|it| it == "plan"), "{}", path.display());
        let text = fs::read_to_string(&path).expect("the plan is readable");
        plans.push((path.display().to_string(), text));
    }
    plans.sort();
    plans
}

/// Returns the value of `key` in a plan's header.
fn head<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let comments = text.lines().map_while(|line| line.strip_prefix('#'));
    let mut values = comments.filter_map(|line| line.trim().strip_prefix(key)?.strip_prefix(':'));
    values.next().map(str::trim).filter(|value| !value.is_empty())
}
