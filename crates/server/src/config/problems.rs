//! Lists the invalid keys of a TOML file, because the parser stops at the first one, and bounds the
//! size of its errors.

use serde::de::Error as _;
use toml::{Table, Value};

use super::{
    ConfigFile,
    parse::{OWN_KEYS, hint},
    settings::LIMITS,
};

/// The search for problems ends at this number, which keeps the error readable.
const PROBLEM_COUNT_MAX: usize = 20;
/// The length at which a line of an error is cut. It leaves room for the list of all keys.
const LINE_LENGTH_MAX: usize = 2000;

/// Replaces an error that would quote a very long line.
pub(super) fn shorten(error: toml::de::Error, text: &str) -> toml::de::Error {
    let start = error.span().map_or(0, |span| span.start);
    let (before, rest) = text.split_at_checked(start).unwrap_or(("", text));
    let line_start = before.rsplit('\n').next().unwrap_or_default();
    let line_end = rest.lines().next().unwrap_or_default();
    if line_start.len() + line_end.len() + error.message().len() <= 2 * LINE_LENGTH_MAX {
        return error;
    }
    let number = 1 + before.matches('\n').count();
    let beginning: String = line_start.chars().chain(line_end.chars()).take(60).collect();
    toml::de::Error::custom(format!("line {number} ({beginning}…): {}", cut(error.message())))
}

fn cut(text: &str) -> String {
    match text.char_indices().nth(LINE_LENGTH_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Text to append to the parser's error. Empty unless the file has several problems. A file that
/// servers share needs no required keys.
pub(super) fn summary(text: &str, is_shared: bool) -> String {
    let Ok(file) = text.parse::<Table>() else { return String::new() };
    let missing = OWN_KEYS.iter().filter(|key| !is_shared && !file.contains_key(**key));
    let missing = missing.map(|key| format!("{key}: missing required key"));
    let mut entries = Vec::new();
    for (key, value) in &file {
        match value {
            Value::Table(limits) if key == LIMITS => {
                entries.extend(limits.iter().map(|(name, value)| (format!("{key}.{name}"), value)));
            }
            value => entries.push((key.clone(), value)),
        }
    }
    let invalid = entries.into_iter().filter_map(|(path, value)| check(&path, value.clone()));
    let problems: Vec<_> = missing.chain(invalid).take(PROBLEM_COUNT_MAX).collect();
    let list = problems.join("\n- ");
    match problems.len() {
        0 | 1 => String::new(),
        PROBLEM_COUNT_MAX => format!("\nthe file's first {PROBLEM_COUNT_MAX} problems:\n- {list}"),
        count => format!("\nthe file has {count} problems:\n- {list}"),
    }
}

/// Returns the error for one key.
fn check(path: &str, value: Value) -> Option<String> {
    let error = ConfigFile::with_defaults().set_value(path, value).err()?;
    let message = error.message().trim_end();
    // Omit serde's long list of the known keys.
    let cause = message.split(", expected one of").next().unwrap_or(message);
    Some(cut(&format!("{path}: {cause}{}", hint(message).replace('\n', "; "))))
}

#[cfg(test)]
mod tests {
    use super::{shorten, summary};

    #[test]
    fn errors_of_huge_files_are_short() {
        let text = format!("name = 'a'\nmember = '{}\n", "x".repeat(1 << 20));
        let error = shorten(text.parse::<toml::Table>().unwrap_err(), &text).to_string();
        assert!(error.starts_with("line 2 (member = 'xx") && error.len() < 200, "{error}");
        let keys: Vec<_> = (0..1000).map(|number| format!("key{number} = 1")).collect();
        let found = summary(&keys.join("\n"), true);
        assert!(found.contains("first 20 problems") && found.lines().count() == 22, "{found}");
    }

    #[test]
    fn all_invalid_keys_are_listed() {
        let text = "datadir = 'd'\nlisten-client = '127.0.0.1:1'\nlisten-peer = '127.0.0.1:2'\n\
                    election-timeout = 'soon'\n[limits]\nquota = 'much'\nretained-entries = 5";
        let found = summary(text, false);
        for expected in [
            "4 problems",
            "- data-dir: missing required key",
            "- datadir: unknown field `datadir`; did you mean `data-dir`?",
            "- election-timeout: ",
            "- limits.quota: ",
        ] {
            assert!(found.contains(expected), "{expected}: {found}");
        }
        assert_eq!(summary("data-dir = 'd'\nlisten-client = '127.0.0.1:1'", false), "");
    }
}
