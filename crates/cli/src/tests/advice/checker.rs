//! Compares what a message mentions with the program's parsers and its table of settings.

use std::{collections::BTreeSet, fs};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{
    Command, CommandFactory as _,
    error::{ContextKind, ErrorKind},
};
use kvraft_bootstrap::etcd_args::translate;
use kvraft_server::Setting;

use super::{
    mentions::{ARGUMENT, Mentions, anchor, is_name, split_etcd_clauses},
    printers::{self, SERVERS},
    sources::{Message, repository_path},
};
use crate::arguments::Arguments;

/// Replaces each placeholder in a command.
const SAMPLE: &str = "7";

pub(super) struct Checker {
    program: Command,
    /// The keys as `--set` takes them.
    settings: BTreeSet<String>,
    /// The literals that are one word, which include the variables that the code reads.
    names: BTreeSet<String>,
}

impl Checker {
    pub(super) fn new(messages: &[Message]) -> Self {
        let mut program = Arguments::command();
        program.build();
        let settings = Setting::all().map(|setting| setting.path.clone()).collect();
        let texts = messages.iter().map(|message| &message.text);
        let names = texts.filter(|text| !text.contains(' ')).cloned().collect();
        Self { program, settings, names }
    }

    pub(super) fn has_advice(&self, message: &Message) -> bool {
        !self.names.contains(&message.text) && Mentions::find(&message.text) != Mentions::default()
    }

    /// Returns the problems of a message.
    pub(super) fn check(&self, message: &Message) -> Vec<String> {
        let mentions = Mentions::find(&message.text);
        let mut results = Vec::new();
        // Only kvraft's own parser is available.
        let commands = mentions.commands.iter().filter(|words| words[0] == "kvraft");
        results.extend(commands.map(|words| self.check_command(words)));
        results.extend(mentions.assignments.iter().map(|key| self.check_assignment(key)));
        results.extend(mentions.variables.iter().map(|name| self.check_variable(name)));
        results.extend(mentions.documents.iter().map(|(path, it)| check_document(path, it)));
        let (etcd_clauses, rest) = split_etcd_clauses(&message.text);
        results.push(self.check_printed(&etcd_clauses, Some("etcd")));
        let mut printers = printers::of(&message.path, &self.program);
        if message.text.contains("etcd's flags") || message.text.contains("(etcd's ") {
            // The rest is the other form.
            printers.retain(|name| *name != "etcd");
        } else if rest.contains("etcd's data") && message.path.contains("startup") {
            // Servers adopt that data only with etcd's flags.
            printers.retain(|name| *name != "server");
        }
        if printers.is_empty() {
            results.push(self.check_printed(&rest, None));
        }
        for printer in printers {
            results.push(self.check_printed(&rest, Some(printer)));
        }
        results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect()
    }

    /// Checks the flags and settings that the reader would add to the command `printer`.
    fn check_printed(&self, text: &str, printer: Option<&str>) -> Result<()> {
        let mentions = Mentions::find(text);
        let name = printer.unwrap_or("COMMAND");
        let mut owners = vec![printer];
        let named = mentions.commands.iter().filter(|words| words[0] == "kvraft");
        owners.extend(named.filter_map(|words| words.get(1)).map(|name| Some(name.as_str())));
        for flag in &mentions.flags {
            let exists = owners.iter().any(|owner| self.accepts(*owner, flag));
            ensure!(exists, "`kvraft {name}` prints this, but has no --{flag}");
        }
        for flag in &mentions.omitted_flags {
            ensure!(self.accepts(None, flag), "no command has --{flag}");
        }
        for (verb, key) in &mentions.settings {
            if self.accepts(printer, key) || !SERVERS.contains(&name) && is_plan_setting(key) {
                continue;
            }
            let is_limit = self.settings.contains(&format!("limits.{key}"));
            ensure!(is_limit || self.settings.contains(key), "there is no setting {key}");
            // A setting that the reader must remove has evidently been set.
            let is_possible = name != "etcd" || verb == "remove";
            ensure!(is_possible, "`kvraft etcd` prints this, but cannot set {key}");
        }
        Ok(())
    }

    /// Whether this command or, without one, any command has the flag.
    fn accepts(&self, command: Option<&str>, flag: &str) -> bool {
        match command {
            Some("etcd") => is_etcd_flag(flag),
            Some(name) => self.program.find_subcommand(name).is_some_and(|it| offers(it, flag)),
            None => offers(&self.program, flag) || is_etcd_flag(flag),
        }
    }

    fn check_command(&self, words: &[String]) -> Result<()> {
        let mut command = &self.program;
        let mut line = vec!["kvraft".to_owned()];
        let mut has_values = false;
        for word in &words[1..] {
            // A trailing format argument holds further flags.
            let word = word.trim_end_matches(ARGUMENT);
            if let Some(inner) = command.find_subcommand(word) {
                command = inner;
                line.push(word.to_owned());
            } else if let Some(flag) = word.strip_prefix("--") {
                // The parser stops at the first invalid sample, and would miss later flags.
                let name = flag.split('=').next().unwrap();
                let is_etcd = command.get_name() == "etcd" && is_etcd_flag(name);
                ensure!(
                    !is_name(name) || is_etcd || has_flag(command, name),
                    "`{command}` has no --{name}"
                );
                line.extend(word.splitn(2, '=').map(fill_placeholder));
            } else if word != "FLAGS" {
                has_values = true;
                line.push(fill_placeholder(word));
            }
        }
        let Err(error) = self.program.clone().try_get_matches_from(line) else { return Ok(()) };
        let is_about = |kind| error.get(kind).is_some_and(|it| it.to_string() == SAMPLE);
        let lacks_value =
            error.get(ContextKind::InvalidValue).is_some_and(|it| it.to_string().is_empty());
        // A format argument may also stand for a subcommand or a flag.
        let has_arguments = words.iter().any(|word| word.starts_with(ARGUMENT));
        match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(()),
            _ if is_about(ContextKind::InvalidValue) => Ok(()),
            _ if has_arguments && is_about(ContextKind::InvalidSubcommand) => Ok(()),
            _ if has_arguments && is_about(ContextKind::InvalidArg) => Ok(()),
            // Without any value, the message only names the command.
            ErrorKind::MissingRequiredArgument if !has_values => Ok(()),
            ErrorKind::InvalidValue if lacks_value && !has_values => Ok(()),
            _ => bail!("{error}"),
        }
    }

    fn check_assignment(&self, key: &str) -> Result<()> {
        ensure!(self.settings.contains(key), "--set has no key {key}");
        Ok(())
    }

    fn check_variable(&self, name: &str) -> Result<()> {
        let flag = name.strip_prefix("ETCD_").map(|it| it.to_lowercase().replace('_', "-"));
        let is_read = self.names.contains(name) || flag.is_some_and(|it| is_etcd_flag(&it));
        ensure!(is_read, "nothing reads the variable {name}");
        Ok(())
    }
}

fn fill_placeholder(word: &str) -> String {
    let is_literal = word.contains(|it: char| it.is_lowercase() || it.is_numeric() || it == '-');
    if is_literal { word.replace(ARGUMENT, SAMPLE) } else { SAMPLE.to_owned() }
}

fn has_flag(command: &Command, flag: &str) -> bool {
    command.get_arguments().any(|argument| argument.get_long() == Some(flag))
}

/// Whether the command or one of its subcommands has the flag.
fn offers(command: &Command, flag: &str) -> bool {
    has_flag(command, flag) || command.get_subcommands().any(|inner| offers(inner, flag))
}

fn is_etcd_flag(flag: &str) -> bool {
    let translated = translate([format!("--{flag}=")], []).unwrap();
    !translated.problems.iter().any(|problem| problem.contains("has no flag"))
}

fn is_plan_setting(key: &str) -> bool {
    let cluster = kvraft_sim::ClusterConfig::plain().settings();
    let stage = kvraft_sim::stage::StageConfig::plain().settings();
    cluster.into_iter().chain(stage).any(|(name, _)| name == key)
}

fn check_document(path: &str, wanted: &str) -> Result<()> {
    let text = fs::read_to_string(repository_path(path)).context(path.to_owned())?;
    let mut headings = text.lines().filter(|line| line.starts_with('#'));
    let exists = headings.any(|line| anchor(line.trim_start_matches('#')) == wanted);
    ensure!(wanted.is_empty() || exists, "{path} has no heading {wanted}");
    Ok(())
}
