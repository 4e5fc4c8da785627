//! Tests `silent-watch` and `abandoned-campaign`.

use super::{check, judge, repeat};

#[test]
fn watch_must_leave_a_server_that_is_cut_off() {
    check(
        "a watch k/; cut-off; change k/1; wait 5000",
        &[
            ("", "silent-watch?"),
            ("a stale k/ 1", "silent-watch?"),
            ("a cancel; a exit", "silent-watch?"),
            ("fail; stop", "silent-watch?"),
            ("a cancel", ""),
            ("a get k/", ""),
            ("a failed get k/", ""),
            ("reconnect", ""),
            ("stop", ""),
        ],
    );
}

#[test]
fn silence_is_no_finding_for_locks_idle_keys_or_a_watch_that_requires_a_leader() {
    check(
        "",
        &[
            ("a watch k/; change k/1; cut-off", "silent-watch?"),
            ("a watch k/; cut-off", ""),
            ("a watch k/; require-leader; cut-off; change k/1", ""),
            ("b lock 1; a lock 2; a watch lock/1; cut-off; expire 1", ""),
        ],
    );
}

const LEASES: &str = "a grant 1 2; b grant 2 2";
const ELECTION: &str = "a claim e/1 1; a get e/; b claim e/2 2; b get e/";
const CANDIDATE_LOSS: &str = "expire 2; b renew 2";
const LEADER_LOSS: &str = "expire 1; a renew 1";

#[test]
fn candidate_must_campaign_again_after_losing_its_lease() {
    check(
        &format!("{LEASES}; {ELECTION}; {CANDIDATE_LOSS}"),
        &[
            (LEADER_LOSS, "abandoned-campaign"),
            ("b revoke 2; a delete e/1", "abandoned-campaign"),
            ("", "abandoned-campaign?"),
            (&format!("{LEADER_LOSS}; a claim e/3 3"), "abandoned-campaign?"),
            (&format!("wait 8000; {LEADER_LOSS}; b claim e/3 3"), "abandoned-campaign?"),
            ("wait 5000; b claim e/3 3", ""),
            ("outage 9000; b claim e/3 3", ""),
            (&format!("b exit; {LEADER_LOSS}"), ""),
        ],
    );
}

#[test]
fn former_leader_and_withdrawn_candidate_need_not_campaign() {
    check(
        &format!("{LEASES}; {ELECTION}"),
        &[
            (&format!("{LEADER_LOSS}; {CANDIDATE_LOSS}"), ""),
            (&format!("b delete e/2; {CANDIDATE_LOSS}; {LEADER_LOSS}"), ""),
        ],
    );
}

#[test]
fn waiter_for_a_mutex_may_notice_its_loss_when_its_turn_comes() {
    check(
        &format!("{LEASES}; a lock 1; b lock 2; {CANDIDATE_LOSS}; wait 8000"),
        &[
            ("", ""),
            ("a delete lock/1; b lock 3", ""),
            ("a delete lock/1", "abandoned-campaign?"),
            (LEADER_LOSS, "abandoned-campaign?"),
        ],
    );
}

#[test]
fn candidate_for_a_fixed_key_is_judged_once_the_key_is_gone() {
    let losses = format!("{CANDIDATE_LOSS}; {LEADER_LOSS}");
    let retries = repeat(3, |_| "b failed claim leader 2".to_owned());
    check(
        &format!("{LEASES}; a claim leader 1; b claim leader 2"),
        &[
            (&format!("b claim leader 2; {losses}"), "abandoned-campaign"),
            (&format!("b watch leader; {losses}"), "abandoned-campaign"),
            (&format!("{losses}; {retries}; wait 7000; {retries}"), "abandoned-campaign"),
            (&format!("{losses}; {retries}; b grant 3 2"), "abandoned-campaign?"),
            (&format!("b watch leader; {losses}; a revoke 1"), "abandoned-campaign?"),
            (&format!("b watch leader; {losses}; b grant 3 2"), "abandoned-campaign?"),
            (&format!("b watch leader; {losses}; b claim leader 3"), ""),
            (&format!("b watch leader; {CANDIDATE_LOSS}"), ""),
            (&losses, ""),
        ],
    );
}

#[test]
fn run_waits_for_the_reaction_of_a_watcher_or_candidate() {
    let election = format!("{LEASES}; {ELECTION}; {CANDIDATE_LOSS}");
    for (index, start, reaction) in
        [(7, "a watch k/; cut-off", "a cancel"), (8, &election, "b claim e/3 3")]
    {
        assert!(judge(&format!("{start}; stop"), &[]).is_pending, "{start}");
        let judgement = judge(&format!("{start}; {reaction}; stop"), &[]);
        assert!(judgement.coverage[index].is_judged, "{start}");
    }
}
