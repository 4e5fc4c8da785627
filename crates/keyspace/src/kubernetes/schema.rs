//! The field numbers and names of Kubernetes' built-in kinds.
//!
//! `tests/conformance/schema` generates `schema.txt`. It has a line `API_VERSION/KIND MESSAGE` for
//! each kind, and a line `MESSAGE NUMBER:NAME:TYPE …` for each message. - A name that ends with `?`
//! is omitted if its value is zero. A field without a name is inlined. - A type is `str`, `bytes`,
//! `int`, `bool`, a message, or a type with its own JSON form, such as   `Time`. `*TYPE` is a list,
//! and `=TYPE` a map with string keys.
//!
//! The table takes 75 kB and no build time. It has the JSON names and inlined fields, which the
//! `.proto` files lack. Newer fields appear as numbers until it is regenerated.

use std::{collections::HashMap, sync::LazyLock};

/// The rest of each line, by its first word.
static LINES: LazyLock<HashMap<&str, &str>> = LazyLock::new(|| {
    let lines = include_str!("schema.txt").lines().filter(|line| !line.starts_with('#'));
    lines.map(|line| line.split_once(' ').unwrap_or((line, ""))).collect()
});

pub(crate) struct Field {
    pub(crate) number: u64,
    pub(crate) name: &'static str,
    pub(crate) is_zero_omitted: bool,
    pub(crate) type_name: &'static str,
}

/// The fields of a kind. Empty if the kind is unknown.
pub(crate) fn fields_of_kind(version: &str, kind: &str) -> Vec<Field> {
    let message = LINES.get(format!("{version}/{kind}").as_str());
    message.map_or_else(Vec::new, |message| fields_of(message))
}

/// The fields of a message, in the order of their declaration. Empty if the message is unknown.
pub(crate) fn fields_of(message: &str) -> Vec<Field> {
    let parse = |word: &'static str| {
        let (number, rest) = word.split_once(':')?;
        let (name, type_name) = rest.split_once(':')?;
        let is_zero_omitted = name.ends_with('?');
        let name = name.trim_end_matches('?');
        Some(Field { number: number.parse().ok()?, name, is_zero_omitted, type_name })
    };
    LINES.get(message).map_or_else(Vec::new, |line| line.split(' ').filter_map(parse).collect())
}
