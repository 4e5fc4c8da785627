//! Acceptance tests of the commands that run or simulate `N` servers.

use std::{collections::BTreeSet, fs};

use kvraft_sim::{Choices, Fault, Intent, Scenario, history::Action};
use kvraft_trace::run::{NodeKind, Outcome, runs_of};

use crate::nodes::{assert_fails, folder, run, success, text};

fn kvraft(line: &str) -> String {
    success(&run(&line.split(' ').collect::<Vec<_>>()))
}

fn simulate(seed: &str) -> Vec<String> {
    without_duration(&kvraft(&format!(
        "sim -n 3 --seed {seed} --only-faults crash,disconnect --story"
    )))
}

fn without_duration(story: &str) -> Vec<String> {
    // Only the elapsed time depends on the machine.
    story.lines().filter(|line| !line.ends_with(" s)")).map(str::to_owned).collect()
}

#[test]
fn seed_replays_crashes_and_disconnections() {
    let story = simulate("1");
    assert_eq!(simulate("1"), story);
    let text = story.join("\n");
    for event in ["crashes (until", "is disconnected", "leads term", ", clean"] {
        assert!(text.contains(event), "{event:?} is not in:\n{text}");
    }
    for unwanted in ["partition", "FAIL"] {
        assert!(!text.contains(unwanted), "{unwanted:?} is in:\n{text}");
    }
}

/// The seed is random here, so only what holds for every seed is asserted.
#[test]
fn size_and_test_flag_print_a_seed_that_repeats_the_story() {
    let story = kvraft("-n 3 -t --seconds 2 --ops-max 6");
    let seed = story.lines().next().unwrap().strip_prefix("seed ").unwrap();
    let by_name = kvraft(&format!("sim --plain -n 3 --seconds 2 --ops-max 6 --seed {seed}"));
    assert_eq!(without_duration(&by_name), without_duration(&story));
    assert!(story.contains("leads term") && story.contains("\n3 servers, 3 clients, "), "{story}");
}

#[test]
fn plain_plans_have_only_pinned_clients_crashes_and_disconnections() {
    for seed in 0..200 {
        let scenario = Scenario::draw(seed, Choices { is_plain: true, ..Choices::default() });
        assert_eq!(scenario.to_string().parse::<Scenario>().unwrap(), scenario);
        let Scenario { config, plan, .. } = scenario;
        let homes: Vec<_> = plan.clients().iter().map(|it| (it.home.0, it.is_pinned)).collect();
        assert_eq!(homes, (1..=config.servers).map(|id| (id, true)).collect::<Vec<_>>());
        for operation in plan.clients().iter().flat_map(|client| &client.operations) {
            let Intent::One(Action::Put { .. } | Action::Range { end: None, .. }) =
                operation.intent
            else {
                panic!("seed {seed}: {operation:?}");
            };
        }
        let kinds = plan.faults().iter().filter_map(|timed| match &timed.fault {
            Fault::Crash(_) => Some("crash"),
            Fault::Disconnect(_) => Some("disconnect"),
            Fault::Restart(_) | Fault::Reconnect(_) => None,
            other => panic!("seed {seed}: {other}"),
        });
        assert_eq!(kinds.collect::<BTreeSet<_>>(), ["crash", "disconnect"].into(), "seed {seed}");
        assert_eq!(plan.other_line_count(), 0);
    }
}

#[test]
fn page_of_a_plain_run_shows_each_client_return_to_its_server() {
    let page = folder("plain-page").join("run.html");
    success(&run(&["-n", "5", "-t", "--seed", "1", "--html", text(&page)]));
    let recorded = runs_of(&fs::read_to_string(page).unwrap()).unwrap().remove(0);
    assert_eq!(recorded.command, "kvraft sim --seed 1 -n 5 --plain");
    let nodes = (0..).zip(&recorded.nodes);
    let clients: Vec<_> = nodes.filter(|(_, node)| node.kind == NodeKind::Client).collect();
    assert_eq!(clients.len(), 5);
    for (id, client) in clients {
        let events = recorded.events.iter().filter(|event| event.node.0 == id);
        let targets = events.flat_map(|event| &event.fields).filter(|field| field.name == "to");
        let servers = targets.map(|field| field.value.to_string());
        let home = client.name.replace("client", "server");
        assert_eq!(servers.collect::<BTreeSet<_>>(), [home].into());
        let last = recorded.operations.iter().rfind(|operation| operation.client.0 == id);
        assert_eq!(last.unwrap().outcome, Outcome::Ok, "{}", client.name);
    }
}

#[test]
fn trace_of_a_plain_run_shows_results_without_internal_fields() {
    let trace = kvraft("-n 3 -t --seed 1 --seconds 1 --ops-max 10 --trace");
    for result in ["put done (revision 2)", "get finds nothing", "get finds \"k"] {
        assert!(trace.contains(result), "{result} is not in:\n{trace}");
    }
    for internal in ["deferred", "instant", "permission"] {
        assert_eq!(trace.lines().find(|line| line.contains(internal)), None);
    }
}

#[test]
fn plain_runs_can_be_swept() {
    let summary = kvraft("-n 3 -t --seeds 0..3 --seconds 3 --ops-max 10");
    assert!(summary.contains("clean: no rule was broken in 3 seeds"), "{summary}");
    assert!(summary.contains("--seed SEED -n SERVERS --plain"), "{summary}");
}

#[test]
fn arguments_without_a_command_name_the_command_to_use() {
    for (typed, advised) in [
        ("-n 8", "1..=7"),
        ("-t -n0", "1..=7"),
        ("server 2", "`kvraft server 2 --config-dir samples`"),
        ("client 1", "`kvraft client 1 --config-dir samples`"),
        ("start", "`kvraft cluster`"),
        ("ls", "`kvraft get PREFIX --prefix --keys-only`"),
    ] {
        let output = run(&typed.split(' ').collect::<Vec<_>>());
        assert_fails(&output, &[advised]);
        assert_eq!(output.status.code(), Some(2), "{typed}");
    }
}
