//! Tests the human-readable output of `kvraft sim` and `kvraft check`.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _},
    path::PathBuf,
    process::{Command, Stdio},
};

use crate::nodes::{KVRAFT, folder, run, signal, stdout};

/// Returns a file path in a fresh test directory.
fn file(name: &str) -> PathBuf {
    folder(&format!("sim-{name}")).join(name)
}

/// A sweep's report starts with the verdict. Each line that counts a kind of event also names a
/// seed in which that event occurred.
#[test]
fn a_sweep_begins_with_its_verdict() {
    let text = stdout(&run(&["sim", "--seeds=0..4", "--jobs=1", "--slow-seconds=3600", "--stats"]));
    assert!(text.starts_with("clean: no rule was broken in 4 seeds\n"), "{text}");
    assert!(
        text.contains("seeds\ninjected: ") && text.contains("\njudged:   responses "),
        "{text}"
    );
    let elected = text.lines().find(|line| line.contains("a leader was elected")).unwrap();
    assert!(elected.contains("in 4 of 4 seeds") && elected.contains("--seed "), "{elected}");
    assert!(text.contains("the median seed had ") && text.contains(" leaders\n"), "{text}");
}

#[test]
fn interrupted_sweep_reports_partial_results() {
    let mut command = Command::new(KVRAFT);
    command.args(["sim", "--seeds", "0..100000000", "--jobs", "1", "--slow-seconds", "0"]);
    let mut sweep = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdout = BufReader::new(sweep.stdout.take().unwrap());
    let mut text = String::new();
    // With `--slow-seconds 0` every seed is reported, so the first line of output shows that a seed
    // has finished.
    stdout.read_line(&mut text).unwrap();
    signal(&sweep, "INT");
    stdout.read_to_string(&mut text).unwrap();
    assert!(text.contains("interrupted after ") && text.contains("clean: "), "{text}");
    assert_eq!(sweep.wait().unwrap().code(), Some(130));
}

/// Both loads far exceed the time limit. The smaller run usually detects the timeout itself, and the
/// monitor thread usually stops the larger one. That depends on speed, so either report passes.
#[test]
fn seed_over_the_time_limit_fails_with_its_replay_command() {
    for load in ["--clients 8 --ops-max 5000", "--clients 16 --ops-max 100000"] {
        let options = format!("-n 7 {load} --seconds 600 --profile quiet");
        let command = format!("sim --seeds 0..1 --seed-seconds-max 1 {options}");
        let output = run(&command.split(' ').collect::<Vec<_>>());
        let text = stdout(&output);
        assert_eq!(output.status.code(), Some(100), "{text}");
        assert!(text.starts_with("FAIL seed 0: run-ends: "), "{text}");
        assert!(!text.contains("includes the fault"), "{text}");
        let (before_story, _) = text.split_once("replay:   ").unwrap();
        assert!(!before_story.contains("BROKEN"), "the story precedes the totals: {text}");
        assert!(text.contains(&format!("replay:   kvraft sim --seed 0 {options}\n")), "{text}");
    }
}

#[test]
fn clean_run_lists_effective_faults_and_judged_responses() {
    let plan = file("activity.plan");
    fs::write(&plan, "set first-phase 2s\nat 1s kill 1\nat 1s partition isolate 9\n").unwrap();
    let text = stdout(&run(&["sim", "--plan", plan.to_str().unwrap()]));
    assert!(text.contains("\ninjected: kills 1\njudged:   responses "), "{text}");
}

#[test]
fn ineffective_options_cause_warnings() {
    let warnings = |options: &str| {
        let command = format!("sim -n 1 --seconds 1 --ops-max 1 --profile quiet {options}");
        let output = run(&command.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let text = warnings("--seed 0 --jobs 1 --max-fail 1 --faults partition,-crash");
    for subject in ["--jobs has", "--max-fail has", "excluding crash has", "fault partition had"] {
        assert!(text.contains(&format!("{subject} no effect")), "{text}");
    }
    let text = warnings("--seeds 0..1 --jobs 1 --max-fail 1 --faults loss");
    assert!(text.starts_with("warning: the fault loss had no effect"), "{text}");
    assert_eq!(warnings("--seeds 0..1 --shard 1/1 --json --faults loss"), "");
}

#[test]
fn there_is_nothing_to_shrink_in_a_clean_run() {
    let output = run(&["sim", "--seed", "42", "--profile", "quiet", "--shrink"]);
    assert!(stdout(&output).ends_with("nothing to shrink: the run broke no rule\n"), "{output:?}");
}

/// In the files that `--shrink` writes, the event list marks lost messages, and the plan has
/// comments with the units of its settings.
#[test]
fn shrunk_run_writes_annotated_files() {
    let plan = file("loss.plan");
    let folder = plan.with_file_name("shrunk");
    let text = "set servers 3\nset network-loss 950000\n";
    fs::write(&plan, text).unwrap();
    let plan = plan.to_str().unwrap();
    let out = folder.to_str().unwrap();
    let output = run(&["sim", "--plan", plan, "--shrink", "--out", out]);
    assert_eq!(output.status.code(), Some(100));
    assert!(stdout(&output).ends_with(&format!("page:     {out}/run.html\n")), "{output:?}");
    let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap();
    assert!(read("run.plan").contains("network-loss 950000  # of a million frames"));
    assert!(read("run.html").contains(&format!("<title>{out}/run.plan</title>")));
    assert!(read("events.txt").contains("(lost)"));
}

#[test]
fn unknown_names_list_the_valid_ones() {
    let plan = file("wrong.plan");
    let name = plan.to_str().unwrap();
    let errors = |text: &str| {
        fs::write(&plan, format!("set servers 3\n{text}\n")).unwrap();
        String::from_utf8(run(&["sim", "--plan", name]).stderr).unwrap()
    };
    let absent = errors("at 1.000s crash 9");
    assert!(absent.contains("there is no server 9, only servers 1 to 3"), "{absent}");
    let unknown = errors("at 1.000s crsh 1");
    assert!(
        unknown.contains("no such fault: crsh") && unknown.contains("crash, kill"),
        "{unknown}"
    );
    let faults = String::from_utf8(run(&["sim", "--faults", "crsh"]).stderr).unwrap();
    assert!(faults.contains("crsh") && faults.contains("crash, power"), "{faults}");
}

#[test]
fn an_empty_plan_is_an_error() {
    let plan = file("empty.plan");
    for text in ["", "\u{feff}\n# nothing\n"] {
        fs::write(&plan, text).unwrap();
        let output = run(&["sim", "--plan", plan.to_str().unwrap()]);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("the plan is empty"));
    }
}

#[test]
fn the_plan_reference_lists_every_form() {
    let page = include_str!("../../../../docs/reference/plans.md").replace("\\|", "|");
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split(" | ").next());
    let mut listed: Vec<&str> =
        rows.flat_map(|cell| cell.trim_end_matches('`').split("`, `")).collect();
    let mut forms = kvraft_sim::Plan::forms();
    listed.sort_unstable();
    forms.sort_unstable();
    assert_eq!(listed, forms);
}

#[test]
fn example_is_written_as_html() {
    let page = file("example.html");
    let output = run(&["sim", "--example", "--html", page.to_str().unwrap()]);
    assert!(stdout(&output).contains("Two servers lead in one term"), "{output:?}");
    assert!(fs::read_to_string(&page).unwrap().contains("Two leaders in one term"));
}

/// Runs the tutorial's `--shrink` command. It must reduce the bundled plan from 14 operations and
/// faults to at most 6.
#[test]
fn stale_read_example_shrinks() {
    let out = file("stale-read");
    let output =
        run(&["sim", "--example", "stale-read", "--shrink", "--out", out.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(100), "{output:?}");
    let read = |name: &str| fs::read_to_string(out.join(name)).unwrap();
    let shrunk: kvraft_sim::Scenario = read("run.plan").parse().unwrap();
    assert!(shrunk.plan.len() <= 6, "{shrunk}");

    let page = kvraft_trace::run::runs_of(&read("run.html")).unwrap().remove(0);
    let violation = &page.violations[0];
    let summary = violation.summary.as_deref().unwrap();
    assert!(stdout(&output).contains(&format!("summary:  {summary}\n")), "{output:?}");
    let involved = violation.operations.iter().map(|index| &*page.operations[*index].text);
    assert_eq!(involved.collect::<Vec<_>>(), ["put color = green", "get color"]);

    let recording = run(&["sim", "--example", "--shrink"]);
    assert_eq!(recording.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&recording.stderr).contains("use --example stale-read"));
}

/// The example history in the simulation guide must pass, because users copy it as a template.
#[test]
fn the_documented_history_is_linearizable() {
    let history = file("documented.jsonl");
    let check = |text: &str| {
        fs::write(&history, text).unwrap();
        run(&["check", history.to_str().unwrap()])
    };
    let document = include_str!("../../../../docs/guides/simulation.md");
    let lines: Vec<&str> = document.lines().filter(|line| line.starts_with("{\"at\"")).collect();
    let output = check(&lines.join("\n"));
    assert!(output.status.success() && stdout(&output).starts_with("5 operations"), "{output:?}");
    assert_eq!(check("").status.code(), Some(1), "nothing was recorded");
}

#[test]
fn stale_read_is_explained() {
    let history = file("stale.jsonl");
    let text = r#"{"at":1,"client":1,"op":1,"invoke":{"put":{"key":"a","value":"1"}}}
{"at":2,"client":1,"op":1,"ok":{"revision":2,"answers":["put"]}}
{"at":3,"client":2,"op":1,"invoke":{"range":{"key":"a"}}}
{"at":4,"client":2,"op":1,"ok":{"revision":2,"answers":[{"range":[]}]}}
"#;
    fs::write(&history, text).unwrap();
    let output = run(&["check", history.to_str().unwrap()]);
    let expected = "client 2 read nothing, although a=1 had been acknowledged before";
    assert!(stdout(&output).contains(expected), "{output:?}");
    assert_eq!(output.status.code(), Some(100));
}
