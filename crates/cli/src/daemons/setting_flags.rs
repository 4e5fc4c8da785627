//! Flags that set the key of the same name. Their types, help and defaults come from the key's
//! declaration.

use std::marker::PhantomData;

use anyhow::{Context as _, Result};
use clap::{
    Arg, ArgAction, ArgMatches, Command,
    builder::{BoolValueParser, TypedValueParser as _},
};
use kvraft_server::{ConfigFile, Fallback, LISTEN_OFF, Setting, SettingKind};
use toml::Value;

/// Selects the flags of a [`SettingFlags`].
pub(super) trait FlagList {
    /// Each key, and the name of its value in the help.
    const FLAGS: &[(&str, &str)];
}

/// The flags of `L` that were given.
#[derive(Debug)]
pub(super) struct SettingFlags<L>(Vec<(&'static str, Value)>, PhantomData<L>);

impl<L> SettingFlags<L> {
    pub(super) fn apply(&self, file: &mut ConfigFile) -> Result<()> {
        for (key, value) in &self.0 {
            file.set_value(key, value.clone()).with_context(|| format!("--{key}"))?;
        }
        Ok(())
    }
}

impl<L: FlagList> clap::Args for SettingFlags<L> {
    fn augment_args(command: Command) -> Command {
        command.args(L::FLAGS.iter().map(|(key, name)| flag(declaration(key)).value_name(name)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<L: FlagList> clap::FromArgMatches for SettingFlags<L> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let value = |key| match is_list(declaration(key)) {
            true => Some(Vec::from_iter(matches.get_many::<String>(key)?.cloned()).into()),
            false => matches.get_one::<Value>(key).cloned(),
        };
        let given = L::FLAGS.iter().filter_map(|(key, _)| Some((*key, value(key)?)));
        Ok(Self(given.collect(), PhantomData))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

fn declaration(key: &str) -> &'static Setting {
    Setting::find(key).expect("only declared keys are listed")
}

fn is_list(setting: &Setting) -> bool {
    setting.value.starts_with('[')
}

fn flag(setting: &'static Setting) -> Arg {
    let flag = Arg::new(setting.key).long(setting.key).help(help(setting));
    if is_list(setting) {
        return flag.action(ArgAction::Append).value_delimiter(',');
    }
    match setting.kind {
        SettingKind::Switch => flag
            .value_parser(BoolValueParser::new().map(Value::Boolean))
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true"),
        _ => flag.value_parser(move |text: &str| parse(setting, text)),
    }
}

fn parse(setting: &Setting, text: &str) -> Result<Value, String> {
    if text.is_empty() && setting.key.ends_with("-file") {
        return Err("expected the path of a file".to_owned());
    }
    // A file's name may resemble a number.
    let is_text = setting.value.starts_with('"');
    let value = if is_text { text.into() } else { setting.parse_value(text) };
    let mut trial = ConfigFile::alone(".".into(), LISTEN_OFF, LISTEN_OFF);
    trial.set_value(setting.key, value.clone()).map_err(|error| error.message().to_owned())?;
    Ok(value)
}

/// The setting's help without the targets of its links, and with its default.
fn help(setting: &Setting) -> String {
    let mut text = String::new();
    let mut rest = setting.help;
    while let Some((before, link)) = rest.split_once("](") {
        text.push_str(&before.replace('[', ""));
        rest = link.split_once(')').map_or("", |(_, after)| after);
    }
    text.push_str(rest);
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    match (setting.fallback, setting.kind) {
        (Fallback::Unset("none") | Fallback::Required, _) | (_, SettingKind::Switch) => text,
        (Fallback::Unset(effect), _) => format!("{text} [default: {effect}]"),
        (Fallback::Value, _) => format!("{text} [default: {}]", setting.value.trim_matches('"')),
    }
}
