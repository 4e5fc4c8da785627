//! Tests the stories and the wording of `kvraft sim`, and its flag `--only-faults`.

use std::{fs, path::Path};

use kvraft_sim::{Choices, FaultChoice, FaultKind, Scenario};
use serde_json::Value;

use crate::nodes::{folder, run, stdout};

fn sim(args: &str) -> String {
    let args: Vec<_> = ["sim"].into_iter().chain(args.split(' ')).collect();
    stdout(&run(&args))
}

/// Whether a line has `Name(`, `Name {`, `None` or a byte string outside of quotes.
fn has_debug_syntax(line: &str) -> bool {
    let line = line.replace("\\\\", "").replace("\\\"", "");
    let unquoted = line.split('"').step_by(2).collect::<Vec<_>>().join("\"");
    let is_constructor = |word: &str| word.starts_with(char::is_uppercase) && word.contains('(');
    [" { ", " None", " b\""].iter().any(|it| unquoted.contains(it))
        || unquoted.split(' ').any(is_constructor)
}

#[test]
fn story_is_short_and_leaves_the_run_unchanged() {
    let args = "-n 3 --seed 1 --seconds 120 --only-faults crash,disconnect,partition";
    let text = sim(&format!("{args} --story"));
    assert!(text.lines().count() <= 24, "{text}");
    for part in ["crashes", "is disconnected", "a partition", "and commits entries", "clients: "] {
        assert!(text.contains(part), "{part} is missing from\n{text}");
    }
    assert_eq!(text.lines().last(), sim(args).lines().last());
}

#[test]
fn summary_counts_the_faults_of_the_story() {
    let args = "-n 3 --clients 1 --seed 10 --seconds 3 --only-faults crash,disconnect";
    let text = sim(&format!("{args} --story"));
    let kinds = text.lines().find_map(|line| line.strip_prefix("faults:")).unwrap();
    let count: u64 = kinds.split(' ').filter_map(|word| word.parse::<u64>().ok()).sum();
    assert!(text.contains(&format!("\n3 servers, 1 client, {count} faults: ")), "{text}");
}

/// The first run has only faults that events trigger. The second has none that a story tells.
#[test]
fn summary_counts_the_injected_faults() {
    for args in ["-n 3 --seed 3995423834", "--seed 1 --ops-max 5 --only-faults loss --story"] {
        let text = sim(args);
        let kinds = text.lines().find_map(|line| line.strip_prefix("injected:")).unwrap();
        let count: u64 = kinds.split([' ', ',']).filter_map(|word| word.parse::<u64>().ok()).sum();
        assert!(count > 1 && text.contains(&format!(", {count} faults: ")), "{text}");
    }
}

#[test]
fn story_names_random_network_faults() {
    let text = sim("--seed 1 --ops-max 5 --only-faults loss,reorder --story");
    assert!(text.contains("\nnetwork:  loses ") && text.contains("reorders messages"), "{text}");
}

#[test]
fn violation_prints_its_steps_and_its_rule() {
    let text = sim("--example stale-read");
    let mut rest = text.as_str();
    for part in [
        "steps that led to the violation:",
        "server1 has a clock fault",
        "a partition cuts server1 off",
        "client2 sends `put color = green`",
        "server1 answers client1",
        "\nVIOLATION linearizable",
        "\nrule:     ",
    ] {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("no {part} in\n{text}")).1;
    }
    assert_eq!(text.lines().find(|line| has_debug_syntax(line)), None);
}

#[test]
fn traces_and_stories_have_no_debug_syntax() {
    for sample in ["VoteRequest { transfer: false }", "on Term(1)", "key b\"a\""] {
        assert!(has_debug_syntax(sample), "{sample}");
    }
    for seed in 0..4 {
        let text = sim(&format!("--seed {seed} --ops-max 10 --seconds 4 --trace --story"));
        assert!(text.contains("for its vote in term"), "seed {seed}");
        assert_eq!(text.lines().find(|line| has_debug_syntax(line)), None, "seed {seed}");
        let is_internal = |word: &str| word.len() > 15 && !word.starts_with('0');
        let events = text.rsplit_once("trace hash").unwrap().0;
        let mut numbers = events.split(|it: char| !it.is_alphanumeric());
        assert_eq!(numbers.find(|it| it.parse::<u64>().is_ok() && is_internal(it)), None);
    }
}

/// Most messages appear only with a bug, so this test reads their source.
#[test]
fn checks_and_trials_format_no_value_with_debug() {
    let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("../sim/src")];
    while let Some(path) = paths.pop() {
        // `stage` prints the types of its caller's own system.
        if ["tests", "stage", "wording"].iter().any(|it| path.file_stem().unwrap() == *it) {
            continue;
        }
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let source = fs::read_to_string(&path).unwrap();
        let mut code = source.lines().take_while(|line| *line != "mod tests {");
        // A precision rounds a duration, as in `1.5s`.
        let found = code.find(|line| line.replace(":.1?}", "").replace(":.2?}", "").contains("?}"));
        assert_eq!(found, None, "use `wording::plain` in {}", path.display());
    }
}

#[test]
fn only_the_named_faults_are_drawn() {
    let cases: [(FaultKind, &[&str]); 3] = [
        (FaultKind::Crash, &["crash", "restart"]),
        (FaultKind::Disconnect, &["disconnect", "reconnect"]),
        (FaultKind::Partition, &["partition", "isolate", "heal"]),
    ];
    for (kind, allowed) in cases {
        let faults = FaultChoice::only([kind].into_iter().collect());
        for seed in 0..200 {
            let Scenario { config, plan, .. } =
                Scenario::draw(seed, Choices { faults, ..Choices::default() });
            assert!(!config.leave_broken && !config.diverges && config.network.loss_ppm == 0);
            let plan = plan.to_string();
            for line in plan.lines().filter(|it| it.starts_with("at ") || it.starts_with("on ")) {
                let words: Vec<_> = line.split(' ').collect();
                // Each fault follows its time.
                let is_time = |it: &str| it.starts_with(char::is_numeric) && it.ends_with('s');
                for pair in words.windows(2).filter(|pair| is_time(pair[0])) {
                    assert!(allowed.contains(&pair[1]), "{kind}, seed {seed}: {line}");
                }
            }
        }
    }
}

#[test]
fn only_faults_is_part_of_replay_commands_and_shards() {
    let json = |args: &str| serde_json::from_str::<Value>(&sim(&format!("{args} --json"))).unwrap();
    let first = json("--seed 3 --ops-max 5 --only-faults partition,crash");
    let replay = first["replay"].as_str().unwrap();
    assert!(replay.ends_with(" --only-faults crash,partition"), "{replay}");
    assert_eq!(json(replay.trim_start_matches("kvraft sim ")), first);

    let path = folder("sim-only-faults").join("shards.json");
    let shard = |number: u8, faults: &str| {
        sim(&format!("--seeds 0..2 --ops-max 5 --shard {number}/2 --json --only-faults {faults}"))
    };
    for (faults, code) in [("crash", 0), ("partition", 2)] {
        fs::write(&path, shard(1, "crash") + &shard(2, faults)).unwrap();
        assert_eq!(run(&["sim", "--merge", path.to_str().unwrap()]).status.code(), Some(code));
    }
}

#[test]
fn invalid_only_faults_is_refused() {
    let cases: [(&[&str], &str); 4] = [
        (&["crsh"], "crash, power"),
        (&[""], "--profile quiet"),
        (&["wipe,members"], "wipe cannot be combined"),
        (&["crash", "--faults", "kill"], "cannot be used with"),
    ];
    for (args, advice) in cases {
        let output = run(&[&["sim", "--only-faults"], args].concat());
        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8_lossy(&output.stderr).contains(advice), "{output:?}");
    }
}
