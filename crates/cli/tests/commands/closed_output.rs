//! A closed standard output, as with `| head`, ends a stream but changes no verdict.

use std::{fs, io, process::Command};

use kvraft_launcher::Guard;
use kvraft_wait::TEST_TIME_MAX;

use crate::nodes::{KVRAFT, cluster, folder, text};

fn exit_code(arguments: &[&str]) -> Option<i32> {
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(KVRAFT);
    let mut process = Guard::spawn(command.args(arguments).stdout(writer)).unwrap();
    process.wait_for_end(TEST_TIME_MAX).unwrap().code()
}

#[test]
fn violations_keep_their_exit_code() {
    assert_eq!(exit_code(&["sim", "--example", "stale-read"]), Some(100));
    let trace = folder("closed-output-trace").join("trace.log");
    let event = r#"{"TracerIdentity":"a","TraceID":1,"Tag":"T","Body":{},"VectorClock":{"a":1}}"#;
    fs::write(&trace, format!("{event}\n{event}\n")).unwrap();
    assert_eq!(exit_code(&["trace", "verify", text(&trace)]), Some(100));
}

#[test]
fn script_runs_to_its_end() {
    let node = &cluster("closed-output-script", 1)[0];
    let script = node.data.with_extension("script");
    fs::write(&script, "put a 1\nput b 2\nput c 3\n").unwrap();
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(KVRAFT);
    command.args(["client", "--ch-capacity=1", "--endpoints", &node.client]).stdout(writer);
    assert!(command.stdin(fs::File::open(script).unwrap()).status().unwrap().success());
    assert_eq!(node.wait(&["get", "c"], |_| true), "c\n3\n");
}

#[test]
fn streams_end_and_other_commands_finish() {
    let node = &cluster("closed-output", 1)[0];
    let run = |line: &str| {
        let connection = ["--endpoints", &node.client, "--command-timeout", "2m30s"];
        exit_code(&line.split(' ').chain(connection).collect::<Vec<_>>())
    };
    let put = node.wait(&["put", "a", "old", "-w", "json"], |_| true);
    let put: serde_json::Value = serde_json::from_str(&put).unwrap();
    let revision = &put["header"]["revision"];
    node.put("a", &"x".repeat(900));
    assert_eq!(run("watch a --rev 1"), Some(0));
    assert_eq!(run("quota set a 1kB"), Some(0));
    node.wait_for(|| match run("status --check") {
        Some(100) => Ok(()),
        code => Err(format!("a nearly full quota gives {code:?}")),
    });
    assert_eq!(run(&format!("revert a --to {revision} --overwrite --yes")), Some(0));
    node.wait(&["get", "a"], |value| value.contains("old"));
}
