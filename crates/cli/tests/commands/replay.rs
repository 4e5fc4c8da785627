//! Kills three real servers under load and replays their flight recordings. The originals and
//! redacted copies yield the same digests, and damage is reported.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use kvraft_replica::{
    MachineIn, NodeIn,
    flight::{Segment, Step},
};

use crate::nodes::{KVRAFT, Node, assert_succeeds, found, nodes, run, stderr, success, text};

/// Flags that size the flight recorder. The test's load fills more than one of its 4 MiB segments,
/// but not all 16 MiB.
const RECORDER: [&str; 2] = ["--flight-recorder", "16MiB"];

/// Marker strings that the test writes into values (`SECRET`) and keys (`KEY`), and later searches
/// for in the recordings.
const SECRET: &str = "nobody-else-may-read-this";
const KEY: &str = "not-everybody-may-read-this";

fn files(folder: &Path) -> Vec<PathBuf> {
    kvraft_harness::files_below(folder).unwrap()
}

/// Returns every step in the server's flight recording so far.
fn steps(node: &Node) -> impl Iterator<Item = Step> {
    // Skip unreadable files: the newest may be incomplete, and the oldest may be deleted.
    let read = |path: PathBuf| Segment::read(&fs::read(path).ok()?.into()).ok();
    let segments = files(&node.data.join("flight")).into_iter().filter_map(read);
    segments.flat_map(|segment| segment.steps().filter_map(Result::ok))
}

/// Waits until a step in the server's flight recording satisfies `predicate`.
fn wait_recorded(node: &Node, what: &str, predicate: impl Fn(&Step) -> bool) {
    node.wait_for(|| match steps(node).any(|step| predicate(&step)) {
        true => Ok(()),
        false => Err(format!("{what} is not recorded")),
    });
}

/// Waits until the server has checkpointed everything up to `index`.
fn wait_checkpointed(node: &Node, index: u64) {
    let settles = |input: &MachineIn| matches!(input, MachineIn::Checkpointed(position) if index <= position.index.0);
    wait_recorded(node, "a checkpoint", |step| step.turn.machine.iter().any(settles));
}

/// Waits until the recording shows `index` as applied.
fn wait_applied(node: &Node, index: u64) {
    let applies =
        |input: &NodeIn| matches!(input, NodeIn::Applied { index: at, .. } if index <= at.0);
    wait_recorded(node, "the last entry", |step| step.turn.node.iter().any(applies));
}

/// The last entry that the server has applied.
fn applied(node: &Node) -> u64 {
    node.status()["raftAppliedIndex"].as_u64().unwrap()
}

/// Overwrites a key with `--prev-kv`, which reads the old value from the on-disk table. Then runs a
/// compare-and-swap on the key.
fn swap(node: &Node, key: &str, value: &str) {
    node.wait(&["put", key, &format!("{value}-2"), "--prev-kv"], |printed| printed.contains(value));
    let script = format!("value(\"{key}\") = \"{value}-2\"\n\nput {key} {value}-3\n\n\n");
    assert_succeeds(&node.execute_with_input(&["txn"], script), &["SUCCESS"]);
}

/// Writes a key through each server, kills and restarts one server under load, and reads
/// checkpointed values back from the on-disk table. Then kills all servers.
fn incident(nodes: &mut [Node]) {
    found(nodes, &RECORDER);
    let endpoints: Vec<_> = nodes.iter().map(|node| node.client.clone()).collect();
    let endpoints = endpoints.join(",");
    for (at, node) in nodes.iter().enumerate() {
        node.put(&format!("{KEY}-{at}"), &format!("{SECRET}-{at}"));
    }
    let first = applied(&nodes[2]);
    let mut load = Command::new(KVRAFT);
    load.args(["bench", "put", "--duration", "4s", "--rate", "1500", "--value-size", "1024"]);
    load.args(["--endpoints", &endpoints]).stdout(Stdio::null());
    let mut load = load.spawn().unwrap();
    let is_under_way = |line: &str| line.parse().is_ok_and(|count: u32| count > 200);
    let count = ["get", "", "--prefix", "--count-only"];
    nodes[1].wait(&count, |printed| printed.lines().any(is_under_way));
    nodes[0].kill();
    // Ignore the exit status: some requests must fail when a server is killed.
    let _ = load.wait().unwrap();
    nodes[0].start(&RECORDER);
    nodes.iter().for_each(|node| wait_checkpointed(node, first));
    for (at, node) in nodes.iter().enumerate() {
        swap(node, &format!("{KEY}-{at}"), &format!("{SECRET}-{at}"));
    }
    let last = applied(&nodes[2]);
    nodes.iter().for_each(|node| wait_applied(node, last));
    nodes.iter_mut().for_each(|node| node.kill());
}

#[test]
fn replay_of_killed_cluster_yields_the_same_digests() {
    let mut nodes = nodes("replay", 3);
    incident(&mut nodes);
    let root = nodes[0].data.parent().unwrap().to_owned();
    let has_rows = |step: Step| format!("{:?}", step.end).contains("rows: [Some(");
    assert!(nodes.iter().all(|node| steps(node).any(has_rows)), "the table was read");
    for marker in [SECRET, KEY] {
        let has_marker = |step: Step| format!("{:?}", step.turn.node).contains(marker);
        assert!(nodes.iter().all(|node| steps(node).any(has_marker)), "{marker}");
    }

    let page = root.join("run.html");
    let data: Vec<&str> = nodes.iter().map(|node| text(&node.data)).collect();
    let replayed = run(&[&["replay", "--html", text(&page), "--to", "text"], &data[..]].concat());
    let printed = assert_replay_matches(&replayed);
    assert!(printed.contains("the server was killed"), "{printed}");
    assert!(!printed.contains(" 0 digests"), "{printed}");
    let shown = String::from_utf8_lossy(&replayed.stdout);
    for what in ["BecameLeader", "AppendAnswer", "Start", "Kill", SECRET, KEY] {
        assert!(shown.contains(what), "{what} is not shown: {printed}");
    }
    assert!(fs::read_to_string(&page).unwrap().contains("application/x-kvraft-run"));
    assert_states_match(&printed);
    assert_redaction(&root, &data);
    assert_damage_is_reported(&nodes[1].data);
}

/// Asserts that the replay matches the recordings of all three servers.
fn assert_replay_matches(replayed: &Output) -> String {
    let printed = String::from_utf8(replayed.stderr.clone()).unwrap();
    assert!(replayed.status.success(), "{printed}");
    assert_eq!(printed.matches(": equal").count(), 3, "{printed}");
    printed
}

/// Asserts that servers at the same applied index have the same state.
fn assert_states_match(printed: &str) {
    let states = printed.lines().filter_map(|line| line.split_once(": at index "));
    let mut states: Vec<&str> = states.map(|(_, state)| state).collect();
    assert!(!states.is_empty(), "{printed}");
    states.sort_unstable();
    let indexes: BTreeSet<_> = states.iter().filter_map(|state| state.split(' ').next()).collect();
    states.dedup();
    assert_eq!(states.len(), indexes.len(), "{printed}");
}

/// Counts the files under `folder` that contain `what`. Redacted copies are not compressed.
fn count(folder: &Path, what: &str) -> usize {
    let holds = |path: PathBuf| {
        let bytes = fs::read(path).unwrap();
        usize::from(bytes.windows(what.len()).any(|part| part == what.as_bytes()))
    };
    files(folder).into_iter().map(holds).sum()
}

fn assert_redaction(root: &Path, data: &[&str]) {
    for (name, more, keys_stay) in [("copy", None, true), ("bare", Some("--redact-keys"), false)] {
        let folder = root.join(name);
        let copy = folder.join("flights");
        let page = folder.join("run.html");
        fs::create_dir(&folder).unwrap();
        let mut arguments = vec!["replay", "--redact", text(&copy), "--html", text(&page)];
        arguments.extend(more);
        let redacted = run(&[&arguments, data].concat());
        let printed = assert_replay_matches(&redacted);
        assert!(printed.contains("it is redacted"), "{printed}");
        assert_eq!(count(&folder, SECRET), 0, "{printed}");
        assert_eq!(count(&folder, KEY) > 0, keys_stay, "{printed}");
        let refused = run(&[&arguments, data].concat());
        assert_eq!(refused.status.code(), Some(2), "an existing copy is not overwritten");

        // The recipient of a redacted copy can replay it and see what happened.
        let segments = files(&copy);
        let mut copies: Vec<&str> = segments.iter().map(|it| text(it.parent().unwrap())).collect();
        copies.dedup();
        let replayed = run(&[&["replay", "--to", "text"], &copies[..]].concat());
        assert_replay_matches(&replayed);
        let shown = String::from_utf8_lossy(&replayed.stdout);
        for what in ["BecameLeader", "AppendAnswer", "Start", "Put("] {
            assert!(shown.contains(what), "{what} is not shown: {printed}");
        }
        assert!(!shown.contains(SECRET) && shown.contains(KEY) == keys_stay);
    }
}

fn assert_damage_is_reported(data: &Path) {
    let last = files(&data.join("flight")).pop().unwrap();
    let mut bytes = fs::read(&last).unwrap();
    let at = bytes.len() - 5;
    bytes[at] ^= 1;
    fs::write(last, bytes).unwrap();
    let warned = run(&["replay", text(data)]);
    success(&warned);
    assert!(
        stderr(&warned).contains("at offset") && stderr(&warned).contains("does not match"),
        "{warned:?}"
    );

    let nothing = run(&["replay", text(&data.join("journal"))]);
    let printed = String::from_utf8_lossy(&nothing.stderr);
    assert_eq!(nothing.status.code(), Some(2), "{printed}");
    assert!(printed.contains("no recording"), "{printed}");
}
