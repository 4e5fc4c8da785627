//! Checks every command, flag, setting, variable and document that a message names.
//!
//! The messages are the string literals of all crates and the lines of the alert rules, so a new
//! one needs no registration. `--nocapture` lists them. Text that is assembled at run time is
//! checked only in its parts; `tests/commands/advice` follows whole messages with real servers.
//! The commands of other programs, such as etcdctl, are listed but not parsed.

mod checker;
mod mentions;
mod printers;
mod sources;

use self::{checker::Checker, sources::Message};

#[test]
fn all_advice_is_valid_for_the_commands_that_print_it() {
    let messages = sources::all();
    let checker = Checker::new(&messages);
    let mut count = 0;
    let mut problems = Vec::new();
    for message in messages.iter().filter(|it| checker.has_advice(it)) {
        count += 1;
        std::println!("{message}");
        problems.extend(checker.check(message).iter().map(|it| format!("{message}\n  => {it}")));
    }
    std::println!("{count} messages");
    assert!(count > 250, "only {count} messages were found");
    assert!(problems.is_empty(), "wrong advice:\n{}", problems.join("\n"));
}

/// Asserts that the checker accepts a message of the crate's file with `right` in place of `@`, and
/// rejects it with `wrong`.
#[track_caller]
fn assert_detects(checker: &Checker, file: &str, text: &str, [right, wrong]: [&str; 2]) {
    let check = |word| {
        let path = format!("crates/{file}");
        checker.check(&Message { path, line: 1, text: text.replace('@', word) })
    };
    assert_eq!(check(right), [""; 0], "{text}");
    assert!(!check(wrong).is_empty(), "{wrong} is accepted in {text}");
}

#[test]
fn each_kind_of_wrong_advice_is_detected() {
    let checker = Checker::new(&[]);
    for (text, words) in [
        ("run 'kvraft @'", ["status", "state"]),
        ("kvraft @", ["top", "tpo"]),
        ("run `kvraft member @ {id:x}`", ["remove", "delete"]),
        ("run `kvraft compact {at} @`", ["--physical", "--prefix"]),
        ("run `kvraft status -w @`", ["json", "xml"]),
        ("run 'kvraft export @ --data-dir DIR'", ["a.db", ""]),
        ("run 'kvraft server --join a:1 @'", ["--learner", "--initial-cluster 1=a:2"]),
        ("run 'kvraft etcd @'", ["--force-new-cluster", "--learner"]),
        ("run 'kvraft server --set @=1'", ["limits.quota", "quota"]),
        ("add @", ["--auto-rejoin", "--skip-hash-check"]),
        ("add --join@", [" (with etcd's flags: --initial-cluster-state=existing)", ""]),
        ("remove it, and start @ --learner", ["without", "with"]),
        ("add --join (with etcd's flags: @)", ["--initial-cluster-state", "--join"]),
        (
            "add @ (with etcd's flags: --initial-cluster-state)",
            ["--join", "--initial-cluster-state"],
        ),
        ("run 'etcdctl member add', and add @", ["--name", "--initial-cluster-state"]),
        ("raise @.", ["memory-limit", "memory-max"]),
        ("set `@`", ["auto-rejoin", "join-peers"]),
        ("set @", ["ETCD_DATA_DIR", "KVRAFT_DATA_DIR"]),
        ("see docs/architecture.md#@", ["one-server", "two-servers"]),
        ("see \"@\" in docs/architecture.md.", ["Glossary", "Words"]),
    ] {
        assert_detects(&checker, "server/src/new.rs", text, words);
    }
    assert_detects(&checker, "cli/src/data/export.rs", "add @", ["--salvage", "--yes"]);
    // Servers print the errors of a restore too.
    let words = [" to 'kvraft restore'", ""];
    assert_detects(&checker, "migrate/src/restore/new.rs", "add --skip-hash-check@", words);
}
