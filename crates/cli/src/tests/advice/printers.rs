//! Determines which commands print the messages of a source file.

use clap::Command;

pub(super) const SERVERS: &[&str] = &["server", "etcd"];
const RESTORES: &[&str] = &["restore", "server", "etcd"];
const READERS: &[&str] = &["restore", "server", "etcd", "revert", "usage"];
const CLIENTS: &[&str] = &["get", "status", "backup", "ui"];

/// Path prefixes below `crates`, and the commands that print their messages. The first match
/// applies.
const PRINTERS: &[(&str, &[&str])] = &[
    ("backup/src/force_new_cluster", &["recover", "server", "etcd"]),
    ("backup/", READERS),
    ("bootstrap/src/etcd_args", &["etcd"]),
    ("bootstrap/src/successor", &["restore"]),
    ("bootstrap/", SERVERS),
    ("chaos/src/cluster/local", &["cluster"]),
    ("chaos/", &["chaos"]),
    ("cli/src/common/diagnosis", CLIENTS),
    ("cli/src/daemons/cluster/page", CLIENTS),
    ("cli/src/daemons/tuning", &["server", "cluster"]),
    // Holds the flags of the commands that repeat writes.
    ("cli/src/data/compare", &[]),
    // Holds parts of several commands, which the tests of `revert` run.
    ("cli/src/data/revert/commands", &[]),
    ("client/", CLIENTS),
    ("coord/", &["coord"]),
    ("keyspace/src/revert", &["revert"]),
    ("keyspace/src/usage", &["usage"]),
    ("loadgen/", &["bench"]),
    // Chooses its words by command, and `tests/commands/refusals` follows them.
    ("migrate/src/advice", &[]),
    ("migrate/src/follow", &["follow"]),
    ("migrate/src/location", READERS),
    ("migrate/src/records", &["revert", "usage"]),
    // Checks the arguments of that command.
    ("migrate/src/restore.rs", &["restore"]),
    ("migrate/src/restore/point", READERS),
    ("migrate/src/restore/source", READERS),
    ("migrate/src/restore_from", SERVERS),
    ("migrate/src/restore", RESTORES),
    ("migrate/src/revert", &["revert"]),
    ("migrate/src/usage", &["usage"]),
    ("migrate/", &["backup"]),
    ("net/src/control", &["cluster"]),
    ("replica/", SERVERS),
    // Describes and validates settings, in whichever form they were given.
    ("server/src/config", &[]),
    ("server/", SERVERS),
    ("sim/", &["sim"]),
    ("store/", SERVERS),
    ("ui/src/health/local", &["cluster"]),
    ("ui/src/health", &["status", "ui"]),
    ("ui/", &["ui"]),
];

/// The commands that print a file's messages. If the list is empty, the file is shared, and its
/// flags may belong to any command.
pub(super) fn of<'a>(path: &str, program: &'a Command) -> Vec<&'a str> {
    let path = path.trim_start_matches("crates/");
    if let Some((_, commands)) = PRINTERS.iter().find(|(prefix, _)| path.starts_with(prefix)) {
        return commands.to_vec();
    }
    // A command's module is `cli/src/GROUP/COMMAND`.
    let module = path.strip_prefix("cli/src/").and_then(|it| it.split('/').nth(1));
    let command =
        module.and_then(|it| program.find_subcommand(it.trim_end_matches(".rs").replace('_', "-")));
    command.map(Command::get_name).into_iter().collect()
}
