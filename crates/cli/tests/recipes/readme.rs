//! Runs the README's recipes on free ports, and compares its samples with the real output.

use std::fs;

use kvraft_ports::free_ports;

use crate::{
    nodes::{folder, run, success, text},
    shell::{code_blocks, repository_path, run_script, substitute},
    system::entries_in,
    traces::assert_page_has_the_logs,
};

/// A part of each shell block of the README, in order.
const RECIPES: [&str; 8] = [START, "cargo test", RUN, FAIL, SIMULATION, SWEEP, TRACE, CHAOS];
const START: &str = "cargo run --";
const RUN: &str = "kvraft put greeting";
const FAIL: &str = "kvraft cluster kill";
const SIMULATION: &str = "-n 5 -t";
const SWEEP: &str = "--seeds ";
const TRACE: &str = "kvraft cluster partition";
const CHAOS: &str = "kvraft chaos";

fn recipe(name: &str) -> String {
    let position = RECIPES.iter().position(|it| *it == name).unwrap();
    code_blocks("README.md", "sh").swap_remove(position)
}

/// Returns the sample output that contains `part`.
fn sample(part: &str) -> String {
    code_blocks("README.md", "text").into_iter().find(|block| block.contains(part)).unwrap()
}

/// Moves a script's `kvraft cluster`, its services and its clients to the 12 ports from `port` up.
pub(crate) fn on_ports(script: &str, port: u16) -> String {
    let mut moved = String::new();
    for line in script.lines() {
        let mut line = line.replace("--local", &format!("--local={port}"));
        for (flag, offset) in [("--coord", 10), ("--trace", 11)] {
            line = line.replace(flag, &format!("{flag} 127.0.0.1:{}", port + offset));
        }
        if line.trim_start().starts_with("kvraft cluster") {
            let end = line.find(['>', '&']).unwrap_or(line.len());
            line.insert_str(end, &format!(" --base-port {port} "));
        }
        moved += &(line + "\n");
    }
    moved
}

#[test]
fn every_recipe_is_known_to_these_tests() {
    let blocks = code_blocks("README.md", "sh");
    assert_eq!(blocks.len(), RECIPES.len(), "add a test for the new recipe");
    for (block, part) in blocks.iter().zip(RECIPES) {
        assert!(block.contains(part), "{part:?} is not in:\n{block}");
        assert!(block.lines().count() <= 6, "a recipe has at most six commands:\n{block}");
        for unwanted in ["sleep", "()", "127.0.0.1"] {
            assert!(!block.contains(unwanted), "{unwanted:?} is in:\n{block}");
        }
    }
}

#[test]
fn run_and_fail_recipes_keep_the_value_through_a_second_term() {
    let start = substitute(&recipe(START), &[(START, "kvraft"), ("\n", " >cluster.log 2>&1 &\n")]);
    let script = format!("{start}{}{}wait $!", recipe(RUN), recipe(FAIL));
    let output = run_script(&folder("readme-run"), &on_ports(&script, free_ports(12).unwrap()));
    let failed = output.strip_prefix(&sample("hello")).unwrap_or_else(|| panic!("{output}"));
    assert!(failed.starts_with("kill ") && failed.contains("\ngreeting\nhello\n"), "{output}");
    let entries = entries_in(failed);
    let put = entries.iter().position(|entry| entry.ends_with("Put(greeting,hello)")).unwrap();
    for part in [&entries[..put], &entries[put..]] {
        assert!(part.iter().any(|entry| entry.ends_with("No-Op")), "{output}");
    }
}

/// The proof of the mistake depends on the timing of real processes, so this test requires only the
/// fault that provokes it. `cargo xtask mistakes` requires the finding, for a program in Go.
#[cfg(target_os = "linux")]
#[test]
fn chaos_recipe_expires_a_lock_of_its_program() {
    let root = folder("readme-chaos");
    std::os::unix::fs::symlink(repository_path("crates"), root.join("crates")).unwrap();
    let recipe = substitute(&recipe(CHAOS), &[(" -- ", " --json -- ")]);
    let output = run_script(&root, &format!("{} || [ $? = 100 ]", recipe.trim_end()));
    let report: serde_json::Value = serde_json::from_str(&output).unwrap();
    assert!(report["faults"].to_string().contains("expire-lease"), "{report}");
    let sample = sample("unfenced-lock");
    for finding in report["findings"].as_array().unwrap() {
        assert!(sample.contains(finding["fix"].as_str().unwrap()), "{finding}");
    }
}

/// Strips the elapsed time, which depends on the machine.
fn without_duration(line: &str) -> &str {
    line.rsplit_once(" (").filter(|(_, end)| end.ends_with(" s)")).map_or(line, |(start, _)| start)
}

#[test]
fn simulation_sample_matches_output() {
    let script = substitute(&recipe(SIMULATION), &[(START, "kvraft")]);
    let printed = run_script(&folder("readme-simulation"), &script);
    let (totals, _) = printed.rsplit_once(" faults: ").unwrap();
    let faults = totals.rsplit(' ').next();
    let fault_count: u64 = faults.unwrap().parse().unwrap();
    assert!(fault_count <= 40, "{fault_count} faults make an unreadable page: choose another seed");
    let shown = sample("trace hash");
    let mut lines = printed.lines().map(without_duration);
    for line in shown.lines().filter(|line| *line != "...").map(without_duration) {
        assert!(lines.any(|it| it == line), "copy the new sample into README.md:\n{printed}");
    }
    for fault in ["crashes", "is disconnected", "leads term"] {
        assert!(shown.contains(fault), "the sample lacks {fault:?}: choose another seed");
    }
}

#[test]
fn sweep_and_plan_are_clean() {
    let root = folder("readme-sweep");
    std::os::unix::fs::symlink(repository_path("testdata"), root.join("testdata")).unwrap();
    run_script(&root, &substitute(&recipe(SWEEP), &[("0..4", "1..2")]));
    assert!(root.join("run.html").exists());
}

/// The timers are longer than the README's, so that a busy machine causes no further failure.
#[cfg(target_os = "linux")]
#[test]
fn trace_recipe_shows_one_notification_that_elects_its_server() {
    let slow = "--quiet --data-dir data --heartbeat-interval 1s --election-timeout 5m";
    let script = substitute(&recipe(TRACE), &[("--quiet", slow)]) + "wait $!";
    let root = folder("readme-trace");
    let output = run_script(&root, &on_ports(&script, free_ports(12).unwrap()));
    let (_, chosen) = output.split_once("notifying server ").unwrap_or_else(|| panic!("{output}"));
    let chosen = &chosen[..1];
    assert!(["2", "3", "4"].contains(&chosen), "{output}");
    let shown = sample("notifying").replace(" 2\n", &format!(" {chosen}\n"));
    let mut rest = output.as_str();
    for part in shown.split("...\n") {
        (_, rest) = rest.split_once(part).unwrap_or_else(|| panic!("{part}is not in:\n{output}"));
    }
    for (text, count) in [("notifying", 1), ("New leader", 2), ("failure detected", 2), ("OK\n", 2)]
    {
        assert_eq!(output.matches(text).count(), count, "{text}:\n{output}");
    }
    assert!(!output.contains("ERROR") && !output.contains("quorum unavailable"), "{output}");

    success(&run(&["trace", "check", text(&root.join("trace_output.log"))]));
    success(&run(&["trace", "verify", text(&root.join("shiviz_output.log"))]));
    let log = fs::read_to_string(root.join("shiviz_output.log")).unwrap();
    assert_eq!(log.matches("BecameLeader").count(), 2);
    assert!(log.contains("PutCommitted") && log.contains("client2") && !log.contains("TokenTrace"));
    let directories =
        [1, 2, 3, 4, 5].map(|id| (format!("server{id}"), format!("data/server-{id}/data")));
    assert_page_has_the_logs(&root, &directories);
}

#[test]
fn every_mentioned_command_exists() {
    let readme = fs::read_to_string(repository_path("README.md")).unwrap();
    let spans = readme.split('`').skip(1).step_by(2);
    let mentions = spans.flat_map(|code| code.split("kvraft ").skip(1));
    let commands: Vec<_> = mentions.filter_map(|after| after.split_whitespace().next()).collect();
    assert!(commands.len() > 10, "found only {commands:?} in README.md");
    for command in commands {
        let output = run(&["help", command]);
        assert!(output.status.success(), "README.md mentions the unknown `kvraft {command}`");
    }
}
