//! Plans that damage a journal.

use kvraft_sim::{Counter, Counts, run_scenario};

/// Runs some writes and these lines, with several numbers in place of `SEED`.
fn count_clean_runs(lines: &str) -> Counts {
    let writes = "client 1 after 0.1s put a 1\n".repeat(12);
    let text =
        format!("set first-phase 2s\nset segment-bytes 4096\nclient 1 home 1\n{writes}{lines}");
    let mut counts = Counts::default();
    for seed in 0..12 {
        let scenario = text.replace("SEED", &seed.to_string()).parse().expect("the plan is valid");
        let report = run_scenario(scenario, &|| true);
        report.assert_clean();
        counts.add_all(&report.counts);
    }
    counts
}

#[test]
fn single_server_refuses_a_truncated_journal_and_starts_once_it_is_put_back() {
    let counts = count_clean_runs("set servers 1\nat 1.5s truncate-journal 1 SEED");
    assert_eq!(counts[Counter::JournalTruncated], 12);
    assert!(counts[Counter::TruncatedJournalRefused] > 0);
    assert_eq!(counts[Counter::StartWithIncompleteLog], 0);
}

#[test]
fn loss_event_restarts_a_server_before_its_log_is_repaired() {
    let counts = count_clean_runs(
        "at 1.5s truncate-journal 3 SEED\non loss 1 0s crash it then 0.01s restart it",
    );
    assert!(counts[Counter::RestartBeforeLogRepair] > 0);
}
