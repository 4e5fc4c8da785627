//! Plans that hold a server in a transient state.

use kvraft_sim::run_plan;

const PLAN: &str = "set servers 1
set first-phase 2s
client 1 home 1
client 1 after 1s put a 1
prolong syncing 0.9s 0.2s
burst 1 0.1s root put a 2
client 1 after 0s get a
";

#[test]
fn burst_arrives_before_the_held_write_is_acknowledged() {
    let run = run_plan(PLAN.parse().unwrap(), true);
    run.report.assert_clean();
    assert_eq!(run.notes, [""; 0]);
    let history = run.report.history.to_jsonl();
    assert!(history.contains(r#"{"range":[{"key":"a","value":"2""#), "{history}");
    let story = kvraft_trace::story::overview(&run.recording.unwrap()).join("\n");
    assert!(story.contains("server1 is held in the state syncing"), "{story}");
}

#[test]
fn state_that_does_not_occur_gets_notes() {
    let run = run_plan(PLAN.replace("syncing", "loading").parse().unwrap(), false);
    let notes = run.notes.join("\n");
    assert!(notes.contains("1 `prolong` lines had no effect"), "{notes}");
    assert!(notes.contains("1 `burst` requests were not sent"), "{notes}");
}
