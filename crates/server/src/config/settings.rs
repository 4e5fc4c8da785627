//! Describes every key of the configuration file. The reference, the manual page,
//! `config/server.toml` and the translation of etcd's flags follow from these descriptions.

use std::sync::LazyLock;

use super::{ConfigFile, format::Format};

/// The name of the only table of a configuration file.
pub(super) const LIMITS: &str = "limits";

/// The description of a key of the configuration file.
#[derive(Debug)]
pub struct Setting {
    /// The key, within its group's table.
    pub key: &'static str,
    /// The key with its table, as `--set` takes it.
    pub path: String,
    /// The type of the value.
    pub kind: SettingKind,
    /// The default in TOML, or an example if the key has no fixed default.
    pub value: String,
    /// The effect of omitting the key.
    pub fallback: Fallback,
    /// The flags of `kvraft etcd` that set it, without dashes. A flag that needs a dedicated
    /// translation, such as a list of URLs, is not listed.
    pub etcd_flags: &'static [&'static str],
    /// The meaning, in Markdown with links relative to the reference.
    pub help: &'static str,
    /// The default, if a printed configuration has it only as a comment.
    pub(super) hidden_default: Option<toml::Value>,
    pub(super) owner: Owner,
}

/// The type of a setting's value, as far as the syntax of flags depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingKind {
    /// A duration, such as `30s`.
    Time,
    /// A count, or a size such as `64MiB`.
    Number,
    /// `true` or `false`.
    Switch,
    /// Any text, even if it resembles a number.
    Text,
    /// Items of text, separated by commas. Repeated flags accumulate.
    TextList,
    /// Any other TOML value.
    Other,
}

/// The effect of omitting a [`Setting`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// [`Setting::value`] applies.
    Value,
    /// A new cluster does not start.
    Required,
    /// The key is unset, with the described effect.
    Unset(&'static str),
}

/// The part of a [`ConfigFile`] that holds a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    File,
    Options,
    Limits,
}

/// Settings that are documented together.
#[derive(Debug)]
pub struct SettingGroup {
    /// The heading.
    pub title: &'static str,
    /// The TOML table that holds the keys, unless they are at the top level.
    pub table: Option<&'static str>,
    /// The settings.
    pub settings: Vec<Setting>,
}

impl Setting {
    /// Returns every setting, in the order of the reference.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        SettingGroup::all().iter().flat_map(|group| &group.settings)
    }

    /// Returns the setting with this [`Self::path`].
    #[must_use]
    pub fn find(path: &str) -> Option<&'static Self> {
        Self::all().find(|setting| setting.path == path)
    }

    /// Returns the setting that a flag of `kvraft etcd` sets.
    #[must_use]
    pub fn for_etcd_flag(flag: &str) -> Option<&'static Self> {
        Self::all().find(|setting| setting.etcd_flags.contains(&flag))
    }

    pub(super) fn new<F: Format<T>, T>(key: &'static str, default: &T, help: &'static str) -> Self {
        let default = F::write(default);
        Self {
            key,
            path: key.to_owned(),
            kind: F::KIND,
            value: default.as_ref().map(toml::Value::to_string).unwrap_or_default(),
            fallback: Fallback::Value,
            etcd_flags: &[],
            help,
            hidden_default: if F::PRINTS_DEFAULT { None } else { default },
            owner: Owner::File,
        }
    }

    pub(super) fn with_example(self, example: &str, fallback: Fallback) -> Self {
        Self { value: example.to_owned(), fallback, ..self }
    }

    pub(super) fn with_etcd_flags(self, etcd_flags: &'static [&'static str]) -> Self {
        Self { etcd_flags, ..self }
    }

    pub(super) fn takes_any_text(&self) -> bool {
        matches!(self.kind, SettingKind::Text | SettingKind::TextList)
    }
}

impl SettingGroup {
    /// Returns all groups, with those of top-level keys first.
    #[must_use]
    pub fn all() -> &'static [Self] {
        static ALL: LazyLock<Vec<SettingGroup>> = LazyLock::new(describe_all);
        &ALL
    }
}

fn describe_all() -> Vec<SettingGroup> {
    let defaults = ConfigFile::with_defaults();
    let mut all = Vec::new();
    for (owner, table, groups) in [
        (Owner::File, None, defaults.describe()),
        (Owner::Options, None, defaults.options.describe()),
        (Owner::Limits, Some(LIMITS), defaults.limits.describe()),
    ] {
        for (title, mut settings) in groups {
            for setting in &mut settings {
                setting.owner = owner;
                if let Some(table) = table {
                    setting.path = format!("{table}.{}", setting.key);
                }
            }
            all.push(SettingGroup { title, table, settings });
        }
    }
    all
}
