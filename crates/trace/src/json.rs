//! Reads and writes parts of JSON text without allocating for each.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// A string that is borrowed from the input, unless it has escapes. A bare `Cow` is always copied.
#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct Text<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

/// Appends `value` as JSON.
pub(crate) fn write_json(text: &mut Vec<u8>, value: &impl Serialize) {
    serde_json::to_writer(text, value).expect("the value is plain data");
}

/// Converts the output of this crate's writers to a string.
pub(crate) fn into_string(text: Vec<u8>) -> String {
    String::from_utf8(text).expect("only whole strings were written")
}
