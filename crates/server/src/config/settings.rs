//! Describes every key of the configuration file.
//!
//! The reference, the manual page and `config/server.toml` are generated from [`SettingGroup::all`].
//! Tests compare its keys and defaults with the parser's.

mod table;

use super::{ConfigFile, ServerOptions};

/// The description of a key of the configuration file.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Setting {
    /// The key, within its group's table.
    pub key: &'static str,
    /// The default in TOML, or an example if the key has no fixed default.
    pub value: String,
    /// The effect of omitting the key.
    pub fallback: Fallback,
    /// The meaning, in Markdown with links relative to the reference.
    pub help: &'static str,
}

/// The effect of omitting a [`Setting`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fallback {
    /// [`Setting::value`] applies.
    Value,
    /// A new cluster does not start.
    Required,
    /// The key is unset, with the described effect.
    Unset(&'static str),
}

/// Settings that are documented together.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SettingGroup {
    /// The heading.
    pub title: &'static str,
    /// The TOML table that holds the keys, unless they are at the top level.
    pub table: Option<&'static str>,
    /// The settings.
    pub settings: Vec<Setting>,
}

impl SettingGroup {
    /// Returns the keys of [`ConfigFile`] and of [`ServerOptions`], with top-level keys first.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let group = |title, table, rows: &[table::Row]| {
            let settings = rows.iter().map(table::Row::to_setting).collect();
            Self { title, table, settings }
        };
        vec![
            group("Server", None, table::SERVER),
            group("TLS", None, table::TLS),
            group("Authentication", None, table::AUTHENTICATION),
            Self { title: "Further options", table: None, settings: ServerOptions::settings() },
            group("Limits", Some("limits"), table::LIMITS),
        ]
    }
}

impl ConfigFile {
    /// Formats a file with every key. Unset keys are comments, so that an older build can read it.
    ///
    /// # Panics
    /// As [`Self::to_toml`].
    #[must_use]
    pub fn to_toml_with_options(&self, options: &ServerOptions) -> String {
        let present = toml::Table::try_from(self).expect("paths are checked to be UTF-8");
        let mut unset = String::new();
        let top_level = SettingGroup::all().into_iter().filter(|group| group.table.is_none());
        for Setting { key, value, fallback, .. } in top_level.flat_map(|group| group.settings) {
            if !present.contains_key(key) && options.get(key).is_none() {
                let note = match fallback {
                    Fallback::Unset(effect) => format!("  # an example; default: {effect}"),
                    Fallback::Value | Fallback::Required => String::new(),
                };
                unset.push_str(&format!("# {key} = {value}{note}\n"));
            }
        }
        unset + &options.to_toml() + &self.to_toml()
    }
}
