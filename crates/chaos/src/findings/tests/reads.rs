//! Tests `lost-update` and `stale-read`.

use super::{check, judge, repeat};

/// Lets `a` and `b` take turns at reading `k` and writing the next value.
fn take_turns(count: usize, value: impl Fn(usize) -> String) -> String {
    repeat(count, |it| format!("{0} get k; {0} put k {1}", ["b", "a"][it % 2], value(it)))
}

#[test]
fn increment_that_overwrites_an_unread_one_is_a_lost_update() {
    let rival = "b get k; b put k 7";
    check(
        &take_turns(6, |it| it.to_string()),
        &[
            (&format!("a get k; {rival}; a put k 7"), "lost-update"),
            (&format!("a get k; {rival}; a if-exists k k 7"), "lost-update"),
            (&format!("a get k; {rival}; a lock 1; a put k 7"), "lost-update"),
            (&format!("a get k; {rival}; a swap k 8"), ""),
            (&format!("a get k; {rival}; a get k; a put k 8"), ""),
            (&format!("a watch k; a get k; {rival}; a put k 8"), ""),
            ("a get k; b put k 6; a put k 7", ""),
        ],
    );
}

#[test]
fn varying_amounts_are_proven_only_if_a_writer_follows_a_setback() {
    let race = "a get k; b get k; b put k 130; b get k; b put k 150; a put k 107; b get k";
    check(
        &format!("{}; {race}", take_turns(10, |it| (it * it).to_string())),
        &[("b put k 111", "lost-update"), ("b put k 160", "lost-update?")],
    );
}

#[test]
fn dropped_entry_is_a_lost_update_but_a_repeated_one_is_not() {
    let list = take_turns(5, |it| "p,q,r,s,t"[..2 * it - 1].to_owned());
    check(
        &format!("{list}; a get k; b get k; b put k p,q,r,s,t,u"),
        &[("a put k p,q,r,s,t,v", "lost-update"), ("a put k p,q,r,s,t,u", "")],
    );
}

#[test]
fn heartbeat_may_overwrite_unless_the_run_fails() {
    let beats = take_turns(6, |it| format!("{},{}", ["b", "a"][it % 2], it.div_ceil(2)));
    let race = format!("{beats}; a get k; b get k; b put k b,4; a put k a,4");
    check(&race, &[("", ""), ("fail", "lost-update?")]);
    assert_eq!(judge(&race, &[]).coverage[5].flag.as_deref(), Some("--check COMMAND"));
}

#[test]
fn racing_creation_is_suspicious_if_the_values_differ() {
    check("a get k; b get k; b put k x", &[("a put k y", "lost-update?"), ("a put k x", "")]);
}

#[test]
fn list_or_cache_does_not_make_a_later_put_suspicious() {
    let race = "a stall put k/1 z; b put k/1 y; land";
    check(
        "b put k/1 x",
        &[
            (&format!("a get k/1; {race}"), "lost-update?"),
            (&format!("a get k/; {race}"), ""),
            (&format!("a get k/1; a watch k/1; {race}"), ""),
        ],
    );
}

#[test]
fn increment_of_a_stale_value_is_proven() {
    check(
        &format!("{}; a stale k 6", take_turns(6, |it| it.to_string())),
        &[("a put k 6", "stale-read"), ("a swap k 6", ""), ("a get k; a put k 7", "")],
    );
}

#[test]
fn client_that_misses_its_own_write_must_read_again() {
    check(
        "a put k/1 x; a stale k/1 1",
        &[
            ("", "stale-read?"),
            ("a put k/2 x", "stale-read?"),
            ("a get k/1", ""),
            ("wait 2000; a stale k/1 2", ""),
            ("a watch k/ 2", ""),
            ("stop", ""),
        ],
    );
}

#[test]
fn cache_may_be_stale_unless_that_has_consequences() {
    check(
        "a put alive 1; b put disks/1 x; b put owners/1 x; a stale owners/ 2",
        &[
            ("", ""),
            ("a put alive 2", ""),
            ("a exit; succeed", ""),
            ("a get owners/1; fail", ""),
            ("a delete disks/1", "stale-read?"),
            ("a exit", "stale-read?"),
            ("fail", "stale-read?"),
        ],
    );
}
