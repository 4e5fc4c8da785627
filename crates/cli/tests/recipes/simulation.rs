//! Acceptance tests of the commands that run or simulate `N` servers.

use crate::nodes::{assert_fails, run, success};

fn simulate(seed: &str) -> Vec<String> {
    let line = format!("sim -n 3 --seed {seed} --only-faults crash,disconnect --story");
    let story = success(&run(&line.split(' ').collect::<Vec<_>>()));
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

#[test]
fn arguments_without_a_command_name_the_command_to_use() {
    for (typed, advised) in [
        ("-n 3", "`kvraft cluster -n 3`"),
        ("-n5", "`kvraft cluster -n 5`"),
        ("-n 3 -t", "`kvraft sim -n 3`"),
        ("-t -n 7", "`kvraft sim -n 7`"),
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
