//! Each test judges the requests of faulty programs, and of correct ones that resemble them.

mod guide;
mod liveness;
mod reads;
mod script;

use super::{Judgement, Waiver};

fn judge(script: &str, waivers: &[Waiver]) -> Judgement {
    super::judge(&script::record(script), waivers)
}

/// Runs `start` followed by each ending, and compares the findings. `?` marks a suspicious one.
#[track_caller]
fn check(start: &str, endings: &[(&str, &str)]) {
    for (ending, expected) in endings {
        let log = script::record(&format!("{start}; {ending}"));
        let findings = super::judge(&log, &[]).findings;
        // A page opens at the last evidence, which must be a request.
        let requests = script::requests(&log);
        for finding in &findings {
            let culprit = requests.iter().find(|it| Some(&it.evidence) == finding.evidence.last());
            assert!(culprit.is_some(), "{ending}: {finding:#?}");
        }
        let mut names: Vec<_> = (findings.iter())
            .map(|it| format!("{}{}", it.mistake, if it.is_proven { "" } else { "?" }))
            .collect();
        names.dedup();
        assert_eq!(names.join(" "), *expected, "{ending}: {findings:#?}");
    }
}

fn repeat(count: usize, step: impl Fn(usize) -> String) -> String {
    (1..=count).map(step).collect::<Vec<_>>().join("; ")
}

#[test]
fn change_between_list_and_watch_is_a_gap_unless_the_client_learns_of_it() {
    check(
        "a get k/; change k/1",
        &[
            ("a watch k/", "watch-gap"),
            ("a watch k/ 3", "watch-gap"),
            ("wait 3000; a watch k/", "watch-gap"),
            ("a watch k/; b get k/", "watch-gap"),
            ("a watch k/; wait 5000; a get k/", "watch-gap?"),
            ("a watch k/; wait 5000; change k/2; a get k/", "watch-gap"),
            ("a watch k/ 2", ""),
            ("a watch k/; a get k/", ""),
            ("a watch k/; outage 5000; a get k/", ""),
            ("a watch k/; wait 1000; stop", ""),
            ("a watch k/; a exit", ""),
            ("a put k/1 x; a watch k/", ""),
            ("wait 6000; a watch k/", ""),
            ("a watch other/", ""),
            ("b watch k/", ""),
        ],
    );
}

#[test]
fn watch_of_another_consumer_hides_no_gap() {
    let gap = "a get k/; change k/1; a watch k/";
    check("b watch k/", &[(gap, "watch-gap")]);
    check("a@2 watch k/", &[(gap, "watch-gap"), (&format!("{gap}; a@2 cancel"), "")]);
    check("a watch k/", &[(gap, "")]);
}

#[test]
fn partial_read_covers_only_its_keys_if_the_client_needs_all() {
    let resume = "a watch k/ 4; a broken; change k/2; a get k/ 1; a watch k/ 5";
    check(
        "change k/1; change k/2",
        &[(&format!("a get k/; {resume}"), "watch-gap"), (&format!("a get k/ 1; {resume}"), "")],
    );
}

#[test]
fn watch_must_resume_where_it_ended() {
    check(
        "a watch k/; change k/1",
        &[
            ("a broken; a put k/2 x; a watch k/", "watch-gap"),
            ("a broken; change k/2; wait 20000; a watch k/", "watch-gap"),
            ("a cancel; change k/2; a watch k/", "watch-gap"),
            ("a broken; change k/2", "watch-gap"),
            ("a broken; change k/2; a watch k/ 3", ""),
            ("a broken; a watch k/", ""),
            ("a broken; change k/2; a get k/; a watch k/", ""),
            ("a broken; change k/2; a close; a@2 get other", "watch-gap"),
            ("a broken; change k/2; a get k/1", "watch-gap"),
            ("change k/1; change k/1; change k/1; a broken; a get k/; change k/2", "watch-gap"),
            ("a broken; a get k/; change k/2", ""),
            ("a broken; change k/2; a exit", ""),
            ("a broken; change k/2; a close", ""),
            ("a broken", ""),
            ("a cancel; change k/2", ""),
            ("a cancel; a put k/2 x; a watch k/", ""),
        ],
    );
}

#[test]
fn tools_act_for_the_script_that_started_them() {
    check(
        "sh forks one; sh forks two; one forks pipe; pipe runs get; get get k/; get exit",
        &[
            ("pipe exit; change k/1; one runs watch; watch watch k/", "watch-gap"),
            ("pipe exit; change k/1; two runs watch; watch watch k/", ""),
            ("pipe exit; change k/1; one runs w; w watch k/; one runs again; again get k/", ""),
        ],
    );
    check(
        "sh runs grant; grant grant 1 2; sh runs put; put put web/a up 1; sh runs renew",
        &[
            ("expire 1; renew renew 1; renew exit", "lost-registration"),
            ("expire 1; renew renew 1; renew exit; sh exit", ""),
        ],
    );
}

#[test]
fn compaction_error_needs_a_new_list() {
    let start = "a get k/; a watch k/ 2; a broken";
    let retries = |step: &str| repeat(4, |_| format!("{step}; a watch k/ 2"));
    check(
        &format!("{start}; change k/1; change x; compact; a watch k/ 2"),
        &[
            (&format!("{}; stop", retries("")), "unhandled-compaction"),
            (&retries("a get k/"), "unhandled-compaction"),
            ("a watch k/ 3", "unhandled-compaction"),
            ("a watch k/", "unhandled-compaction"),
            ("b get k/; b watch k/ 4", "unhandled-compaction"),
            ("", "unhandled-compaction"),
            ("a get k/; a watch k/ 4", ""),
            ("a watch k/; a get k/", ""),
            ("wait 5000; stop", ""),
            ("a exit", ""),
        ],
    );
    check(
        &format!("{start}; change x; change x; compact; a watch k/ 2"),
        &[("", "unhandled-compaction?"), ("a watch k/", "")],
    );
}

#[test]
fn key_must_return_after_its_lease_is_lost() {
    let start = "a grant 1 2; a put web/1 up 1; a grant 9 600; a put web/9 up 9; a renew 1";
    check(
        &format!("{start}; wait 2000; expire 1; a renew 1"),
        &[
            ("", "lost-registration"),
            ("a revoke 1", "lost-registration"),
            ("b grant 2 2; b put web/2 up 2; b renew 2", "lost-registration"),
            ("a put web/9 up 9", "lost-registration"),
            ("a grant 2 2; a put web/1 up 2; wait 2000; expire 2", "lost-registration"),
            ("a grant 2 2; a put web/1 up 2; a renew 2", ""),
            ("a grant 2 2; a put web/2 new 2; a renew 2", ""),
            ("wait 2000; a delete web/1", ""),
            ("a exit", ""),
            ("a close", ""),
            ("outage 9000; wait 5000; stop", ""),
        ],
    );
    check(start, &[("a unanswered-renew 1; expire 1", "lost-registration"), ("expire 1", "")]);
}

#[test]
fn failed_keep_alive_is_pending_until_the_lease_is_renewed() {
    let start = "a grant 1 10; a put web/1 up 1; a renew 1; a unanswered-renew 1; wait 3000";
    for (ending, is_pending) in [("wait 1", true), ("a renew 1", false), ("a exit", false)] {
        let judgement = judge(&format!("{start}; {ending}; stop"), &[]);
        assert_eq!(judgement.is_pending, is_pending, "{ending}");
    }
}

#[test]
fn each_key_of_a_lost_lease_must_return_except_those_of_a_lock() {
    let loss = "expire 1; a renew 1";
    check(
        "a grant 1 2",
        &[
            (&format!("a put s/a x 1; a put s/b x 1; {loss}; a put s/a x 2"), "lost-registration"),
            (&format!("a claim s/a 1; {loss}"), "lost-registration"),
            (&format!("a put s/a x 1; a lock 1; {loss}"), "lost-registration"),
            (&format!("a lock 1; a put leader/a x 1; {loss}"), ""),
            (&format!("a claim leader 1; b claim leader 2; {loss}"), ""),
        ],
    );
}

#[test]
fn client_of_a_long_lease_has_one_keep_alive_interval_to_react() {
    check(
        "a grant 1 60; a put web/1 up 1; a renew 1; wait 20000; expire 1; a renew 1",
        &[("wait 23000; stop", ""), ("wait 25000; stop", "lost-registration")],
    );
}

#[test]
fn retried_put_is_harmful_only_if_its_first_attempt_was_seen() {
    check(
        "b put k 1; b put k 2; b put k 3",
        &[
            ("a lost put k x; c get k; b put k 4; a put k x", "duplicate-write"),
            ("c watch k; a lost put k x; b put k 4; a put k x", "duplicate-write"),
            ("a lost put k x; b put k 4; a put k x; c get k", ""),
            ("c watch k; a lost put k x; a put k x; b put k 4", ""),
            ("c watch k; a lost put k x; b put k 4; c put k x", ""),
            ("c watch k; a put k x; a put k x; a lost put k x; b put k 4; a put k x", ""),
        ],
    );
}

#[test]
fn value_must_not_be_stored_again_under_a_second_key() {
    check(
        &repeat(4, |it| format!("a put q/{it} job{it}")),
        &[
            ("a lost put q/5 x; a put q/6 x", "duplicate-write"),
            ("a lost put q/5 x; a put q/6 y; a put q/7 x", "duplicate-write"),
            ("a put q/last 3; a put q/last 4; a lost put q/5 x; a put q/6 x", "duplicate-write"),
            ("a lost put q/5 x; a put q/5 x", ""),
            ("a lost put q/5 x; a put q/6 y", ""),
            ("a lost put q/5 x; b put q/6 x", ""),
            ("a lost put q/5 x; a delete q/5; a put q/6 x", ""),
            ("a put q/1 again; a lost put q/5 x; a put q/6 x", ""),
        ],
    );
    check(&repeat(4, |it| format!("a put q/{it} x")), &[("a lost put q/5 x; a put q/6 x", "")]);
}

#[test]
fn restarted_process_is_compared_with_its_earlier_runs() {
    let start = repeat(4, |it| format!("a put q/{it} job{it}"));
    check(
        &format!("{start}; a lost put q/5 x"),
        &[("a exit; a' put q/6 x", "duplicate-write"), ("a' put q/6 x", "")],
    );
}

#[test]
fn equal_amounts_are_retries_only_if_chance_cannot_explain_them() {
    check(
        &repeat(10, |it| format!("a swap sum {}", it * it)),
        &[
            ("a lost swap sum 150; a lost swap sum 200; a swap sum 250", "duplicate-write"),
            ("a lost swap sum 150; a swap sum 200", ""),
            ("a lost swap sum 150; a swap sum 200; fail", "duplicate-write?"),
            ("a lost swap sum 150; a lost swap sum 200; a lost swap sum 202; a swap sum 206", ""),
        ],
    );
}

#[test]
fn increments_are_retries_only_if_they_come_early() {
    let losses = |pause| repeat(3, |it| format!("a lost swap n {}; wait {pause}", 12 + it));
    check(
        &repeat(12, |it| format!("a swap n {it}; wait 500")),
        &[
            (&format!("{}; a swap n 16", losses(200)), "duplicate-write"),
            (&format!("{}; a swap n 16", losses(500)), ""),
            ("a lost swap n 13; a swap n 14", "duplicate-write?"),
            ("a lost swap n 13; a swap n 14; a put orders/14 x", ""),
            ("a lost put n 13; a put n 14", ""),
        ],
    );
}

#[test]
fn write_after_losing_a_lock_needs_a_fence() {
    let takeover = "expire 1; b lock 2; b put k b";
    check(
        "a lock 1; a put k a1",
        &[
            (&format!("a stall put k a2; {takeover}; land"), "unfenced-lock"),
            (&format!("{takeover}; a put k a2"), "unfenced-lock"),
            (&format!("{takeover}; a delete k"), "unfenced-lock"),
            ("b lock 2; expire 2; expire 1; b get k; b put k b; a put k a2", "unfenced-lock"),
            (&format!("{takeover}; a if-exists k k a2"), "unfenced-lock"),
            (&format!("{takeover}; a put log a2"), "unfenced-lock"),
            (&format!("a get k; {takeover}; a put k b"), "unfenced-lock"),
            ("a stall put k a2; expire 1; land; a delete lock/1", "unfenced-lock?"),
            (&format!("{takeover}; a if-exists lock/1 k a2"), ""),
            (&format!("{takeover}; a swap k a2"), ""),
            (&format!("{takeover}; a put k b"), ""),
            (&format!("{takeover}; c put k c"), ""),
            (&format!("{takeover}; b delete lock/2; a lock 3; a put k a2"), ""),
        ],
    );
}

#[test]
fn key_that_contenders_write_without_the_lock_needs_no_fence() {
    let stale = "a stall put k a; expire 1; b lock 2; b put k b; land";
    check(
        "a put k start; a lock 1",
        &[
            (stale, "unfenced-lock"),
            (&format!("{stale}; b delete lock/2; b put k later"), ""),
            (&format!("b put k 1; b put k 2; {stale}"), ""),
        ],
    );
}

#[test]
fn threads_of_one_process_are_blamed_only_for_a_write_sent_before_the_takeover() {
    check(
        "a lock 1",
        &[
            ("a stall put k 1; expire 1; a lock 2; a put k 2; land", "unfenced-lock"),
            ("a put k 1; expire 1; a lock 2; a put k 2; a put k 3", ""),
            ("a if-exists lock/1 x 1; a stall put k 1; expire 1; a lock 2; a put k 2; land", ""),
        ],
    );
}

#[test]
fn former_holder_must_not_delete_the_lock_of_the_next() {
    check(
        "a claim leader 1; b claim leader 2; expire 1",
        &[
            ("b claim leader 2; a delete leader", "unfenced-lock"),
            ("a delete leader; b claim leader 2", ""),
        ],
    );
}

#[test]
fn coverage_states_why_a_mistake_was_not_judged() {
    let start = "a grant 1 2; a put web/1 up 1; a renew 1";
    for (ending, is_provoked, flag) in [
        ("stop", false, Some("--faults expire-lease --seeds 0..10")),
        ("expire 1; a renew 1; stop", true, Some("--until-judged")),
        ("expire 1; a renew 1; a put web/1 up 2; stop", true, None),
        ("expire 1; a grant 2 2; a renew 1; a put web/1 up 2; stop", true, Some("--until-judged")),
    ] {
        let judgement = judge(&format!("{start}; {ending}"), &[]);
        let mut coverage = judgement.coverage[2].clone();
        assert_eq!((coverage.is_provoked, coverage.flag.as_deref()), (is_provoked, flag));
        assert_eq!(coverage.is_judged, flag.is_none());
        assert_eq!(judgement.is_pending, flag == Some("--until-judged"));
        assert_eq!(judgement.coverage[0].reason.as_deref(), Some("the program started no watch"));
        coverage.suggest_longer_timeout();
        assert_eq!(coverage.flag, flag.map(|it| it.replace("--until-judged", "--timeout TIME")));
    }
}

#[test]
fn waiver_suppresses_only_its_mistake_and_prefix() {
    let script = "a grant 1 2; a put web/a up 1; a put db/a up 1; expire 1; a renew 1";
    let keys = |waiver: &str| {
        let findings = judge(script, &[waiver.parse().unwrap()]).findings;
        findings.iter().map(|it| it.key.escape_ascii().to_string()).collect::<Vec<_>>()
    };
    assert_eq!(keys("watch-gap"), ["db/a", "web/a"]);
    assert_eq!(keys("lost-registration:db/"), ["web/a"]);
    assert_eq!(keys("lost-registration"), [""; 0]);
    assert!("gap:a".parse::<Waiver>().unwrap_err().contains("watch-gap"));
}

#[test]
fn release_before_the_client_can_know_of_the_loss_is_a_deregistration() {
    check(
        "a grant 1 60; a put busy/1 x 1; a renew 1; a unanswered-renew 1; expire 1; wait 5000",
        &[
            ("a delete busy/1; wait 90000", ""),
            ("a revoke 1; wait 90000", ""),
            ("a renew 1; a revoke 1; wait 90000", "lost-registration"),
        ],
    );
}

#[test]
fn waived_key_hides_no_other_key_of_the_same_case() {
    let changes = repeat(20, |it| format!("change k/a{it}"));
    let jobs = repeat(4, |it| format!("a put k/{it} job{it}"));
    let takeover = "a lock 1; expire 1; b lock 2; b put k/a b; b put k/b b";
    for (mistake, script) in [
        ("watch-gap", format!("a get k/; {changes}; change k/b; a watch k/")),
        ("watch-gap", format!("a watch k/; a broken; {changes}; change k/b")),
        ("unfenced-lock", format!("{takeover}; a put k/a a; a put k/b a")),
        (
            "duplicate-write",
            format!("{jobs}; a lost put k/a x; a put k/5 x; a lost put k/b y; a put k/6 y"),
        ),
    ] {
        let judgement = judge(&script, &[format!("{mistake}:k/a").parse().unwrap()]);
        let keys: Vec<_> = judgement.findings.iter().map(|it| &it.key).collect();
        assert_eq!(keys, ["k/b"], "{script}");
        assert_eq!(judgement.used_waivers.len(), 1, "{script}");
    }
}

#[test]
fn command_that_succeeds_before_its_time_to_react_is_not_judged() {
    for (index, script) in [
        (0, "a get k/; change k/1; a watch k/"),
        (0, "a watch k/; a broken; change k/1"),
        (2, "a grant 1 2; a put web/1 up 1; expire 1; a renew 1"),
    ] {
        for (ending, is_judged) in [("a exit", true), ("a exit; succeed", false)] {
            let coverage = &judge(&format!("{script}; {ending}"), &[]).coverage[index];
            assert_eq!((coverage.is_provoked, coverage.is_judged), (true, is_judged), "{script}");
        }
    }
}

#[test]
fn former_holder_may_record_that_it_has_stepped_down() {
    let takeover = "expire 1; b lock 2; b put status/b leader";
    check(
        "a lock 1; a put status/a leader",
        &[
            (&format!("{takeover}; a put status/a follower"), ""),
            (
                &format!("{takeover}; {}", repeat(3, |it| format!("a put status/a {it}"))),
                "unfenced-lock",
            ),
            (&format!("{takeover}; a put status/new x"), "unfenced-lock"),
            (&format!("a stall put status/a x; {takeover}; land"), "unfenced-lock"),
        ],
    );
}

#[test]
fn abandoned_wait_for_one_key_is_at_most_suspicious() {
    check(
        "a watch k",
        &[
            ("a broken; change k", "watch-gap?"),
            ("a broken; a put k x", ""),
            ("change k; a broken; change k", "watch-gap"),
        ],
    );
}

#[test]
fn only_a_contender_may_abandon_the_watch_of_a_lock() {
    check(
        "a watch lock/; b lock 1",
        &[("a broken; c lock 2", "watch-gap"), ("a lock 3; a broken; c lock 2", "")],
    );
}

#[test]
fn lost_locks_beyond_the_limit_are_not_reported_as_judged() {
    let losses = repeat(21, |it| format!("a lock {it}; a if-exists lock/{it:x} x 1; expire {it}"));
    let mut log = script::record(&format!(
        "{losses}; a lock 30; a put k a; expire 30; b lock 31; b put k b; a put k c"
    ));
    assert!(!super::judge(&log, &[]).coverage[4].is_judged);
    log.leases.entry(30).or_default().expired_at = Some(std::time::Duration::ZERO);
    assert_eq!(super::judge(&log, &[]).findings[0].mistake, "unfenced-lock");
}
