//! Runs the README's recipes on free ports, and compares its samples with the real output.

use std::{fs, path::Path};

use kvraft_ports::free_ports;

use crate::{
    nodes::{folder, run, success, text},
    shell::{code_blocks, repository_path, run_script, substitute},
};

/// A part of each shell block of the README, in order.
const RECIPES: [&str; 8] =
    [START, "cargo test", FIRST_STEPS, CHAOS, SIMULATION, SWEEP, FAILOVER, PARTITION];
const START: &str = "cargo run --";
const FIRST_STEPS: &str = "kvraft put greeting";
const CHAOS: &str = "kvraft chaos";
const SIMULATION: &str = "--seed ";
const SWEEP: &str = "--seeds ";
const FAILOVER: &str = "kvraft cluster --coord";
const PARTITION: &str = "kvraft cluster partition";

fn recipe(name: &str) -> String {
    let position = RECIPES.iter().position(|it| *it == name).unwrap();
    code_blocks("README.md", "sh").swap_remove(position)
}

/// Returns the sample output that contains `part`.
fn sample(part: &str) -> String {
    code_blocks("README.md", "text").into_iter().find(|block| block.contains(part)).unwrap()
}

/// Returns the client addresses of a `kvraft cluster`.
fn endpoints(base_port: u16, count: u16) -> String {
    let addresses = (0..count).map(|at| format!("127.0.0.1:{}", base_port + 2 * at));
    addresses.collect::<Vec<_>>().join(",")
}

/// Moves a recipe's tracing server, which `start` starts, to a free port. `flag` sets its address.
fn with_free_tracing_port(recipe: &str, start: &str, flag: &str) -> String {
    let address = kvraft_ports::free_address().to_string();
    substitute(
        recipe,
        &[("127.0.0.1:23000", &address), (start, &format!("{start} {flag}{address}"))],
    )
}

/// Checks the trace in `directory`, and returns it in ShiViz's format.
fn checked_trace(directory: &Path) -> String {
    success(&run(&["trace", "check", text(&directory.join("trace_output.log"))]));
    fs::read_to_string(directory.join("shiviz_output.log")).unwrap()
}

#[test]
fn every_recipe_is_known_to_these_tests() {
    let blocks = code_blocks("README.md", "sh");
    assert_eq!(blocks.len(), RECIPES.len(), "add a test for the new recipe");
    for (block, part) in blocks.iter().zip(RECIPES) {
        assert!(block.contains(part), "{part:?} is not in:\n{block}");
    }
}

#[test]
fn first_steps_match_their_sample() {
    let port = free_ports(6).unwrap();
    let start = substitute(&recipe(START), &[(START, "kvraft")]);
    let steps = substitute(&recipe(FIRST_STEPS), &[(&endpoints(2379, 3), &endpoints(port, 3))]);
    let script = format!(
        "{} --base-port {port} >cluster.log 2>&1 & cluster=$!\n{steps}kill $cluster\nwait $cluster",
        start.trim_end()
    );
    assert_eq!(run_script(&folder("readme-first-steps"), &script), sample("hello"));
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
    let fault = report["faults"][0]["text"].as_str().unwrap();
    assert!(fault.contains("expire-lease"), "{report}");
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
    let printed = run_script(&folder("readme-simulation"), &recipe(SIMULATION));
    let (_, totals) = printed.rsplit_once(" clients, ").unwrap();
    let faults = totals.split(' ').next();
    let fault_count: u64 = faults.unwrap().parse().unwrap();
    assert!(fault_count <= 40, "{fault_count} faults make an unreadable page: choose another seed");
    let shown = sample("trace hash");
    let mut lines = printed.lines().map(without_duration);
    for line in shown.lines().filter(|line| *line != "...").map(without_duration) {
        assert!(lines.any(|it| it == line), "copy the new sample into README.md:\n{printed}");
    }
    for fault in ["crashes", "is disconnected", "partition"] {
        assert!(shown.contains(fault), "the sample lacks {fault:?}: choose another seed");
    }
}

#[test]
fn sweep_and_plan_are_clean() {
    let root = folder("readme-sweep");
    std::os::unix::fs::symlink(repository_path("testdata"), root.join("testdata")).unwrap();
    run_script(&root, &substitute(&recipe(SWEEP), &[("0..20", "1..2")]));
    assert!(root.join("run.html").exists());
}

#[test]
fn failover_recipe_shows_the_coordinator_and_equal_logs() {
    let port = free_ports(7).unwrap();
    let coord = format!("127.0.0.1:{}", port + 6);
    // The reads replace the pause, which a busy machine could outlast.
    let reads = (0..3).map(|at| format!("kvraft get k --endpoints 127.0.0.1:{}", port + 2 * at));
    let replacements = [
        ("--base-port 4379", &*format!("--base-port {port}")),
        ("127.0.0.1:23009", &coord),
        ("cluster --coord", &format!("cluster --coord {coord}")),
        ("sleep 1", &reads.collect::<Vec<_>>().join(" && ")),
    ];
    let script = substitute(&recipe(FAILOVER), &replacements);
    let root = folder("readme-failover");
    let output = run_script(&root, &with_free_tracing_port(&script, "--trace", ""));
    assert!(output.contains("coord    | server failure detected"), "{output}");
    let puts: Vec<_> = output.lines().filter(|line| line.contains(". Term=")).collect();
    assert!(puts.last().is_some_and(|put| put.contains("Put(color,green)")), "{output}");
    // A retried put has several entries.
    assert_eq!(puts, puts[..puts.len() / 3].repeat(3), "{output}");
    assert!(checked_trace(&root).matches("BecameLeader").count() >= 2);
}

#[test]
fn separate_processes_of_the_guide_read_from_the_new_leader() {
    let mut blocks = code_blocks("docs/guides/debugging.md", "sh").into_iter();
    let recipe = blocks.find(|block| block.contains("kvraft coord")).unwrap();
    let port = free_ports(8).unwrap();
    let [servers, clients] = [port + 6, port + 7].map(|port| format!("127.0.0.1:{port}"));
    let coord = format!("kvraft coord --listen-servers {servers} --listen-clients {clients}");
    let replacements = [
        ("127.0.0.1:23002", &*servers),
        ("127.0.0.1:23009", &clients),
        ("kvraft coord", &coord),
        (":2310$n", &format!(":$(({port} + n - 1))")),
        (":2320$n", &format!(":$(({port} + n + 2))")),
    ];
    let script = with_free_tracing_port(
        &substitute(&recipe, &replacements),
        "kvraft tracing-server",
        "--listen ",
    );
    let root = folder("guide-failover");
    let output = run_script(&root, &script);
    assert!(output.contains("color\nblue\n"), "{output}");
    assert!(checked_trace(&root.join("traced")).contains("BecameLeader"));
}

#[cfg(target_os = "linux")]
#[test]
fn partition_recipe_commits_without_the_old_leader() {
    let port = free_ports(10).unwrap();
    let addresses = endpoints(port, 5);
    let flag = format!("--base-port {port}");
    let replacements = [(&*endpoints(3379, 5), &*addresses), ("--base-port 3379", &flag)];
    let script = substitute(&recipe(PARTITION), &replacements);
    let root = folder("readme-partition");
    let output = run_script(&root, &with_free_tracing_port(&script, "--trace", ""));
    assert!(output.contains("color\ngreen\n"), "{output}");
    assert!(checked_trace(&root).matches("BecameLeader").count() >= 2);
}

#[test]
fn every_mentioned_command_exists() {
    let readme = fs::read_to_string(repository_path("README.md")).unwrap();
    let mentions = readme.split("`kvraft ").skip(1);
    let commands: Vec<_> = mentions.filter_map(|after| after.split([' ', '`']).next()).collect();
    assert!(commands.len() > 10, "found only {commands:?} in README.md");
    for command in commands {
        let output = run(&["help", command]);
        assert!(output.status.success(), "README.md mentions the unknown `kvraft {command}`");
    }
}
