//! Groups the commands of `kvraft --help` under headings, which clap supports only for flags.

use clap::{Command, builder::StyledStr};

const GROUPS: [(&str, &[&str]); 7] = [
    ("Server", &["cluster", "init", "server", "etcd", "coord", "tracing-server"]),
    ("Key", &["put", "get", "del", "txn", "watch", "lease", "lock", "elect", "client"]),
    ("Monitoring", &["status", "ui", "top", "who", "usage", "log"]),
    ("Administration", &["member", "move-leader", "compact", "quota", "auth", "user", "role"]),
    (
        "Backup and recovery",
        &[
            "backup", "rehearse", "restore", "revert", "export", "import", "follow", "compare",
            "recover",
        ],
    ),
    ("Testing", &["bench", "replication-test", "sim", "chaos", "check", "trace", "replay"]),
    ("Other", &["tour", "completion"]),
];

/// Replaces the list of commands in the help of `program`.
pub(super) fn group_commands(program: Command) -> Command {
    let styles = program.get_styles();
    let header = styles.get_header();
    let literal = styles.get_literal();
    let line = |name: &str, about: &str| format!("  {literal}{name:<16}{literal:#}  {about}\n");
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title} commands:{header:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let about = command.get_about().map(StyledStr::to_string).unwrap_or_default();
            template += &line(command.get_name(), &about);
        }
    }
    template += &line("help", "Print this message or the help of a command");
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::GROUPS;
    use crate::arguments::Arguments;

    #[test]
    fn each_visible_command_is_in_exactly_one_group() {
        let program = Arguments::command();
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<_> = visible.map(clap::Command::get_name).collect();
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
