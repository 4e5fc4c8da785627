//! Reads a [`ConfigFile`] from a file, and applies overrides such as those of `--set`. Both go
//! through the same visitor, so they accept the same keys and values.

use std::{fmt, path::Path, sync::LazyLock};

use serde::de::{self, DeserializeSeed, Deserializer, Error as _, MapAccess, Visitor};
use strsim::levenshtein;
use toml::de::{DeTable, DeValue};

use super::{
    ConfigError, ConfigFile, Limits, ServerOptions, Setting, memory, problems,
    settings::{LIMITS, Owner},
    text::read_settings,
};

/// The keys that differ between servers. A file needs them, unless several servers share it.
pub(super) const OWN_KEYS: [&str; 3] = ["data-dir", "listen-client", "listen-peer"];

static TOP_LEVEL_KEYS: LazyLock<Vec<&str>> =
    LazyLock::new(|| [ConfigFile::KEYS, ServerOptions::KEYS, &[LIMITS]].concat());

impl ConfigFile {
    /// Parses the text of a file.
    ///
    /// # Errors
    /// The TOML parser's error, with line and column.
    pub fn parse(text: &str) -> Result<Self, toml::de::Error> {
        parse_text(text, &OWN_KEYS)
    }

    /// Reads a file. Its paths are relative to its folder, not to the working directory.
    ///
    /// # Errors
    /// [`ConfigError`], which names the file, the line and the key.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        read_file(path, false)
    }

    /// Reads a file that several servers share, as `kvraft server --config-dir` does. It has no
    /// `data-dir`, `listen-client` or `listen-peer`, so the caller must set those three fields.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_shared(path: &Path) -> Result<Self, ConfigError> {
        read_file(path, true)
    }

    /// Applies an override such as `limits.retained-entries=1000`. String values need no quotes.
    ///
    /// # Errors
    /// [`ConfigError::Set`], which names key and value.
    pub fn set(&mut self, key_and_value: &str) -> Result<(), ConfigError> {
        let failed = |why: &str| {
            let hint = hint(why);
            let why = why.trim_end().to_owned();
            ConfigError::Set { given: key_and_value.to_owned(), why, hint }
        };
        let (path, text) =
            key_and_value.split_once('=').ok_or_else(|| failed("expected KEY=VALUE"))?;
        let path = path.trim();
        if path.split_once('.').is_some_and(|(table, _)| Setting::find(table).is_some()) {
            return Err(failed("this key is not a table"));
        }
        let value = override_value(path, text.trim());
        self.set_value(path, value).map_err(|error| failed(error.message()))
    }

    /// Sets the key at `path`, such as `limits.quota`.
    ///
    /// # Errors
    /// If the key is unknown or the value is invalid.
    pub fn set_value(&mut self, path: &str, value: toml::Value) -> Result<(), toml::de::Error> {
        let nest = |value, key: &str| toml::Table::from_iter([(key.to_owned(), value)]).into();
        let document: toml::Value = path.rsplit('.').fold(value, nest);
        TableReader { file: self, table: None, required: &[] }.deserialize(document)
    }

    fn resolve_paths(&mut self, folder: &Path) {
        self.options.resolve_paths(folder);
        self.data_dir = folder.join(&self.data_dir);
        self.tls_files().for_each(|path| *path = folder.join(&path));
        self.auth_token.files().for_each(|path| *path = folder.join(&path));
        let sockets = self.listen_client_unix.iter_mut().chain(&mut self.listen_peer_unix);
        for url in sockets.chain(&mut self.listen_metrics_unix) {
            url.path = folder.join(&url.path);
        }
    }
}

impl Setting {
    /// Converts the text of a flag or a variable to a value for [`ConfigFile::set_value`].
    #[must_use]
    pub fn parse_value(&self, text: &str) -> toml::Value {
        override_value(&self.path, text.trim())
    }
}

fn read_file(path: &Path, is_shared: bool) -> Result<ConfigFile, ConfigError> {
    let text = read_settings(path)
        .map_err(|error| ConfigError::Read { path: path.to_path_buf(), error })?;
    let parsed = if is_shared { parse_shared(&text) } else { ConfigFile::parse(&text) };
    let mut file = parsed.map_err(|error| ConfigError::Parse {
        path: path.to_path_buf(),
        hint: lookalike_hint(&text, &error).unwrap_or_else(|| hint(error.message()))
            + &problems::summary(&text, is_shared),
        error: Box::new(problems::shorten(error, &text)),
    })?;
    if let Some(folder) = path.parent() {
        file.resolve_paths(folder);
    }
    Ok(file)
}

fn parse_shared(text: &str) -> Result<ConfigFile, toml::de::Error> {
    let table: toml::Table = text.parse()?;
    if let Some(key) = OWN_KEYS.iter().find(|key| table.contains_key(**key)) {
        return Err(toml::de::Error::custom(format!(
            "`{key}` differs between servers, but they share this file: use the flag --{key}, or \
             read the file with --config"
        )));
    }
    parse_text(text, &[])
}

fn parse_text(text: &str, required: &[&'static str]) -> Result<ConfigFile, toml::de::Error> {
    let mut document = DeTable::parse(text)?;
    keep_typed_text(document.get_mut(), text);
    let mut file = ConfigFile::with_defaults();
    let reader = TableReader { file: &mut file, table: None, required };
    reader.deserialize(toml::de::Deserializer::from(document)).map_err(|mut error| {
        error.set_input(Some(text));
        error
    })?;
    memory::forget_printed_sizes(&mut file.given_keys);
    Ok(file)
}

/// Turns a number for a text setting into the text that was typed: 1.10 is not 1.1.
fn keep_typed_text<'a>(table: &mut DeTable<'a>, text: &'a str) {
    for setting in Setting::all().filter(|setting| setting.takes_any_text()) {
        if let Some(value) = table.get_mut(setting.key)
            && matches!(value.get_ref(), DeValue::Integer(_) | DeValue::Float(_))
            && let Some(typed) = text.get(value.span())
        {
            *value.get_mut() = DeValue::String(typed.into());
        }
    }
}

/// Parses the value of an override, which is TOML or else text without quotes.
fn override_value(path: &str, text: &str) -> toml::Value {
    let document = format!("value = {text}").parse::<toml::Table>();
    match document.ok().and_then(|mut table| table.remove("value")) {
        Some(toml::Value::Integer(_) | toml::Value::Float(_) | toml::Value::Datetime(_))
            if Setting::find(path).is_some_and(Setting::takes_any_text) =>
        {
            text.into()
        }
        Some(value) => value,
        None => text.into(),
    }
}

/// Stores the entries of one TOML table in `file`.
struct TableReader<'a> {
    file: &'a mut ConfigFile,
    /// The table's name, or `None` for the top level.
    table: Option<&'static str>,
    required: &'a [&'static str],
}

impl<'de> DeserializeSeed<'de> for TableReader<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for TableReader<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a table")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let Self { file, table, required } = self;
        let known = if table.is_some() { Limits::KEYS } else { TOP_LEVEL_KEYS.as_slice() };
        while let Some(key) = entries.next_key_seed(KeyReader(known))? {
            // A key is unique among all tables, so only `limits` itself has no setting.
            match Setting::all().find(|setting| setting.key == key) {
                Some(setting) => entries.next_value_seed(ValueReader { file, setting })?,
                None => {
                    entries.next_value_seed(TableReader {
                        file,
                        table: Some(key),
                        required: &[],
                    })?;
                }
            }
        }
        match required.iter().find(|key| !file.given_keys.contains(*key)) {
            Some(key) => Err(de::Error::missing_field(key)),
            None => Ok(()),
        }
    }
}

/// Accepts one of the given keys. It fails within the TOML parser, which adds the key's position.
struct KeyReader(&'static [&'static str]);

impl<'de> DeserializeSeed<'de> for KeyReader {
    type Value = &'static str;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<&'static str, D::Error> {
        let key: String = de::Deserialize::deserialize(from)?;
        let known = self.0.iter().copied().find(|known| *known == key);
        known.ok_or_else(|| de::Error::unknown_field(&key, self.0))
    }
}

/// Stores the value of `setting` in `file`.
struct ValueReader<'a> {
    file: &'a mut ConfigFile,
    setting: &'static Setting,
}

impl<'de> DeserializeSeed<'de> for ValueReader<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        let Self { file, setting } = self;
        match setting.owner {
            Owner::File => file.read_value(setting.key, from)?,
            Owner::Options => file.options.read_value(setting.key, from)?,
            Owner::Limits => file.limits.read_value(setting.key, from)?,
        }
        file.given_keys.insert(&setting.path);
        Ok(())
    }
}

/// Returns a hint if the failing line has a typographic quote or space, as pasted from word
/// processors and web pages.
fn lookalike_hint(text: &str, error: &toml::de::Error) -> Option<String> {
    let (before, rest) = text.split_at_checked(error.span()?.start)?;
    let line = before.rsplit('\n').next()?.chars().chain(rest.lines().next()?.chars());
    let is_typographic =
        |letter: &char| "“”„‘’".contains(*letter) || (letter.is_whitespace() && !letter.is_ascii());
    let found = line.into_iter().find(is_typographic)?;
    let plain = if found.is_whitespace() { "a plain space" } else { "a straight quote" };
    let number = u32::from(found);
    Some(format!("\nthis line has the character U+{number:04X}: did you mean {plain}?"))
}

/// Suggests a similar key if the parser met an unknown one.
pub(super) fn hint(message: &str) -> String {
    if !message.contains("unknown field") {
        return String::new();
    }
    // serde's message has the unknown key and then all known ones, each in backticks.
    let quoted: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    let Some((unknown, known)) = quoted.split_first() else {
        return String::new();
    };
    if TOP_LEVEL_KEYS.contains(unknown) {
        return "\nmove this key before the first table".to_owned();
    }
    suggest(unknown, known)
}

/// Suggests the closest of the `known` keys, if it is similar enough to `unknown`.
pub(super) fn suggest(unknown: &str, known: &[&str]) -> String {
    // If the unknown key is a prefix of a known one, their edit distance counts as 1.
    let distance = |key: &str| if key.starts_with(unknown) { 1 } else { levenshtein(unknown, key) };
    let closest = known.iter().map(|key| (distance(key), key)).min();
    match closest {
        Some((distance, key)) if distance <= unknown.len() / 2 => {
            format!("\ndid you mean `{key}`?")
        }
        _ => String::new(),
    }
}
