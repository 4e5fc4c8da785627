//! Prompt tests that need neither a terminal nor a server.

use std::time::Duration;

use clap::{CommandFactory as _, Parser as _};

use super::{Command, describe_parse_error, editor::Completions, parse};
use crate::common::{client_settings::Settings, config_file::ConfigArgs};

/// Tab completes commands, and options after their first character.
#[test]
fn tab_completes_commands_and_options() {
    let completions = Completions::default();
    assert_eq!(completions.of("pu"), (0, vec!["put ".to_owned()]));
    assert_eq!(completions.of("get k --li"), (6, vec!["--limit ".to_owned()]));
    assert_eq!(completions.of("help comp"), (5, vec!["compact ".to_owned()]));
    assert_eq!(completions.of("help\u{a0}comp"), (6, vec!["compact ".to_owned()]));
    assert_eq!(completions.of("get "), (4, Vec::new()));
    assert_eq!(completions.of("nothing --x"), (8, Vec::new()));
    let (_, all) = completions.of("");
    assert!(all.len() == 10 && all.contains(&"help ".to_owned()), "{all:?}");
}

#[test]
fn invalid_line_gets_a_one_line_error() {
    let program = clap::Command::new("kvraft").subcommand(clap::Command::new("watch"));
    let error = |line: &str| {
        describe_parse_error(&Command::try_parse_from(line.split(' ')).unwrap_err(), &program)
    };
    assert_eq!(error("fetch k"), "unknown command \"fetch\": help lists the commands");
    assert_eq!(
        error("set k v"),
        "unknown command \"set\": did you mean put? help lists the commands"
    );
    assert_eq!(
        error("watch k"),
        "watch is not available at this prompt: run `kvraft watch` in a shell"
    );
    assert_eq!(
        error("get"),
        "the following required arguments were not provided: <KEY>; \
         usage: get <KEY> [RANGE_END]"
    );
    assert_eq!(
        error("get k --limit x"),
        "invalid value 'x' for '--limit <COUNT>': invalid digit found in string"
    );
    assert!(matches!(Command::try_parse_from(["quit"]), Ok(Command::Exit)));
}

#[test]
fn earlier_lines_do_not_affect_the_parser() {
    let mut parser = Command::command();
    let lines = ["put k v --prev-kv", "put k", "get", "help", "help get", "get -h", "gte", "quit"];
    let describe = |parsed: Result<Command, clap::Error>| match parsed {
        Ok(command) => format!("{command:?}"),
        Err(error) => error.to_string(),
    };
    for line in lines.repeat(2) {
        let reused = parse(&mut parser, line.split(' ').map(Into::into));
        assert_eq!(describe(reused), describe(Command::try_parse_from(line.split(' '))));
    }
}

#[test]
fn shipped_file_parses_and_unknown_keys_are_rejected() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../config/client.toml");
    let args = ConfigArgs { config: Some(file.into()), config_dir: None };
    let settings = Settings::read(&args).unwrap();
    assert_eq!(settings.connection().endpoints().len(), 3);
    assert_eq!((settings.ch_capacity, settings.wait_for_all), (None, false));
    let all = "ch-capacity = 1\nwait-for-all = true\ncommand-timeout = \"2s\"";
    let settings: Settings = toml::from_str(all).unwrap();
    assert_eq!(settings.ch_capacity.map(|it| it.get()), Some(1));
    assert_eq!(settings.command_timeout, Some(Duration::from_secs(2)));
    for bad in ["ChCapacity = 1", "ch-capacity = 0", "dial-timeout = \"5\""] {
        assert!(toml::from_str::<Settings>(bad).is_err(), "{bad}");
    }
}
