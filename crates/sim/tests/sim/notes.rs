//! Tests the notes on items of a plan that have no effect.

use kvraft_sim::{PlanRun, run_plan};

fn run(text: &str) -> PlanRun {
    let run =
        run_plan(format!("set first-phase 3s\n{text}").parse().expect("the plan is valid"), false);
    run.report.assert_clean();
    run
}

#[test]
fn items_without_effect_get_a_note() {
    let items = [
        ("at 0.000s crash leader", "there is no leader"),
        ("at 1.000s crash 9", "there is no server 9, only servers 1 to 3"),
        ("at 1.000s restart 1", "server 1 is running"),
        ("at 1.000s resume 1", "server 1 is not paused"),
        ("at 1.000s reconnect 1", "server 1 is not disconnected"),
        ("at 1.000s partition ring", "cuts no link among 3 servers"),
        ("at 1.000s block s1 s1", "no such link"),
        ("at 1.000s unblock s1 s2", "not blocked"),
        ("at 1.000s client-crash 4 1.000s", "there is no client 4"),
        ("at 1.000s coordinator crash", "there is no coordinator"),
        ("at 1.000s write-error 1 900000", "a later fault replaced it"),
        ("at 1.000s write-error 1 800000", "the first phase ended before"),
        ("at 1.000s transfer 9", "no voter matches"),
        ("at 1.000s change promote:1", "no member matches"),
        ("at 1.000s transfer leader", "was rejected"),
        ("at 2.000s change add-learner,remove:9", "was reduced"),
        ("at 2.999999s transfer any", "was not finished"),
    ];
    let notes = run(&items.map(|(line, _)| line).join("\n")).notes;
    assert_eq!(notes.len(), items.len(), "{notes:#?}");
    for (note, (line, reason)) in notes.iter().zip(items) {
        assert!(note.starts_with(&format!("\"{line}\"")) && note.contains(reason), "{note}");
    }
}

#[test]
fn lines_that_lack_a_setting_get_a_note() {
    let text = "logins 1s\nroot-password\npolicy coord-chooses-leader\nset diverge yes\n\
        always slow-disk 1 2\nat 1s slow 2 2\nat 2.5s kill 1";
    let notes = run(&format!("{text}\nset first-phase 2s")).notes;
    assert_eq!(notes.len(), text.lines().count(), "{notes:#?}");
    assert!(notes.iter().all(|note| note.contains("had no effect: it needs ")), "{notes:#?}");
}

#[test]
fn damage_that_the_cluster_cannot_survive_gets_a_note() {
    let notes = run("set servers 1\nat 1s rot 1 journal 5\nat 1s replace 1").notes;
    assert_eq!(notes.len(), 2, "{notes:#?}");
    assert!(notes.iter().all(|note| note.contains("no quorum would be left")), "{notes:#?}");
}

#[test]
fn effective_items_get_no_note() {
    let text = "at 1s crash 1\nat 1.1s restart 1\nat 1.2s pause 2\nat 1.3s resume 2\n\
        at 1.4s partition split 1\nat 1.5s heal\nat 1.6s restart all\nat 2s change add-learner";
    assert_eq!(run(text).notes, [""; 0]);
}

/// The operator sends one request in three to a random server. A follower rejects a leadership
/// transfer, so the operator must retry until it reaches the leader.
#[test]
fn transfer_is_retried_until_it_reaches_the_leader() {
    for seed in 0..12 {
        let PlanRun { report, notes, .. } = run(&format!("seed {seed}\nat 1s transfer any"));
        assert_eq!((report.leader_count, notes), (2, Vec::new()), "seed {seed}");
    }
}

#[test]
fn lost_last_write_is_skipped_even_behind_a_misdirected_read() {
    for draw in 0..8 {
        let PlanRun { notes, .. } = run(&format!(
            "at 1s misread 3 journal {draw}\nat 1.1s lost-write 3 journal 1\nat 1.2s restart 3"
        ));
        assert!(notes.iter().any(|it| it.contains("would look like a torn write")), "{notes:?}");
    }
}
