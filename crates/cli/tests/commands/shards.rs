//! Tests `kvraft sim --shard` and `--merge`, and the Kubernetes Job that uses them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::LazyLock,
};

use serde_json::{Value, json};

use crate::nodes::{KVRAFT, folder, run, stdout};

const SEEDS: &str = "3..8";
const OPTIONS: &str = "--seconds 1 --ops-max 3 --clients 1 -n 3";

/// The summaries of three shards, from the command line of the Kubernetes Job.
static SHARDS: LazyLock<[Value; 3]> = LazyLock::new(|| {
    let job = include_str!("../../../../packaging/simulation-job.yml");
    let job: Value = serde_saphyr::from_str(job).unwrap();
    let container = &job["spec"]["template"]["spec"]["containers"][0];
    let shards = json!({"name": "SHARDS", "value": job["spec"]["completions"].to_string()});
    assert!(container["env"].as_array().unwrap().contains(&shards));
    let words: Vec<String> = serde_json::from_value(container["command"].clone()).unwrap();
    let path = format!("{}:/usr/bin:/bin", Path::new(KVRAFT).parent().unwrap().display());
    ["0", "1", "2"].map(|index| {
        let mut pod = Command::new(&words[0]);
        pod.args(&words[1..]).env("PATH", &path).env("JOB_COMPLETION_INDEX", index);
        pod.envs([("SEEDS", SEEDS), ("SHARDS", "3"), ("OPTIONS", OPTIONS)]);
        json_of(&pod.output().unwrap(), 0)
    })
});

fn json_of(output: &Output, code: i32) -> Value {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Writes the summaries to one file, one per line.
fn write(name: &str, summaries: &[Value]) -> PathBuf {
    let path = folder(&format!("shards-{name}")).join("shards.json");
    let lines: Vec<_> = summaries.iter().map(Value::to_string).collect();
    fs::write(&path, lines.join("\n")).unwrap();
    path
}

fn merge(name: &str, summaries: &[Value]) -> Output {
    run(&["sim", "--json", "--merge", write(name, summaries).to_str().unwrap()])
}

fn assert_fails(output: &Output, code: i32, message: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{message}: {output:?}");
}

#[test]
fn merged_shards_equal_the_unsharded_sweep() {
    let command = format!("sim --seeds {SEEDS} --jobs 1 --stats --json {OPTIONS}");
    let mut whole = json_of(&run(&command.split(' ').collect::<Vec<_>>()), 0);
    let files = [write("last", &SHARDS[2..]), write("first", &SHARDS[..2])];
    let [last, first] = files.each_ref().map(|path| path.to_str().unwrap());
    let mut merged = json_of(&run(&["sim", "--json", "--merge", last, first]), 0);
    for summary in [&mut whole, &mut merged] {
        let number = |pointer| summary.pointer(pointer).unwrap().as_f64().unwrap();
        let events = number("/stats/events_per_core_second") * number("/cpu_seconds");
        assert!((events - number("/events")).abs() < 1.0, "{summary}");
        for key in ["seconds", "cpu_seconds", "stats"] {
            summary[key] = Value::Null;
        }
    }
    assert_eq!(merged, whole);

    let text = stdout(&run(&["sim", "--merge", first, last]));
    assert!(text.starts_with("clean: no rule was broken in 5 seeds\n"), "{text}");
    assert!(text.contains(whole["trace_hash"].as_str().unwrap()), "{text}");
}

#[test]
fn unknown_objects_of_counts_are_summed() {
    let mut shards = SHARDS.clone();
    shards[0]["histogram"] = json!({"0": 1, "7": 2});
    shards[2]["histogram"] = json!({"7": 3, "9": 4});
    assert_eq!(json_of(&merge("sums", &shards), 0)["histogram"], json!({"0": 1, "7": 5, "9": 4}));
}

#[test]
fn incomplete_sweep_fails_and_a_violation_takes_precedence() {
    let mut shards = SHARDS.clone();
    assert_fails(&merge("incomplete", &shards[1..]), 2, "missing shards: 1/3;");
    shards[1]["interrupted"] = json!(true);
    shards[1]["seeds"] = json!(1);
    assert_fails(&merge("incomplete", &shards), 130, "interrupted shards: 2/3;");
    shards[2]["differing"] = json!([{"seed": 5, "first": "event"}]);
    assert_eq!(json_of(&merge("incomplete", &shards), 101)["interrupted"], true);
    shards[2]["failures"] = json!([{"seed": 5, "check": "progress", "replay": "kvraft sim"}]);
    let output = run(&["sim", "--merge", write("incomplete", &shards[1..]).to_str().unwrap()]);
    assert_fails(&output, 100, "missing shards: 1/3;");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.starts_with("INCOMPLETE") && text.contains("BROKEN: 1 of 2 seeds"), "{text}");
}

#[test]
fn duplicate_foreign_and_invalid_summaries_are_rejected() {
    for (pointer, value, message) in [
        ("/shard", json!("1/3"), "summary 2: shard 1/3 is a duplicate of"),
        ("/shard", json!("2/2"), "another sweep"),
        ("/sweep/seeds", json!("13..18"), "another sweep"),
        ("/sweep/servers", json!(5), "another sweep"),
        ("/sweep/replay", json!("kvraft sim --profile disk"), "another sweep"),
        ("/sweep/version", json!("0.0.1"), "another sweep"),
        ("/shard", json!("0/0"), "expected I/N"),
        ("/seeds", json!(1), "reports 1 seeds instead of 2"),
        ("/events", json!(u64::MAX), "exceeds 64 bits"),
        ("/virtual_seconds", json!(-1), "negative"),
        ("/trace_hash", json!("xyz"), "trace_hash"),
        ("/faults", json!([]), "\"faults\" is not a count"),
        ("", json!({"seed": 1}), "not the summary of a sweep"),
    ] {
        let mut shards = SHARDS.clone();
        *shards[1].pointer_mut(pointer).unwrap() = value;
        assert_fails(&merge("invalid", &shards), 2, message);
    }
    assert_fails(&merge("invalid", &[]), 2, "no summary");
    let path = write("invalid", &[]);
    fs::write(&path, format!("{}\nFAIL seed 4: run-ends\n", SHARDS[0])).unwrap();
    assert_fails(&run(&["sim", "--merge", path.to_str().unwrap()]), 2, "\"FAIL seed 4: run-ends\"");
}
