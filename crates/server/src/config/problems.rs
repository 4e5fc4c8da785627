//! Lists every invalid key of a TOML file, because the parser stops at the first one.

use toml::{Table, Value};

use super::{file::hint, options};

/// The required keys, with placeholder values that let any other key be parsed on its own.
pub(super) const REQUIRED: [(&str, &str); 3] =
    [("data-dir", "."), ("listen-client", "off"), ("listen-peer", "off")];

/// Text to append to the parser's error. Empty unless the file has several problems. A file that
/// servers share needs no required keys.
pub(super) fn summary(text: &str, is_shared: bool) -> String {
    let Ok(file) = text.parse::<Table>() else { return String::new() };
    let missing = REQUIRED.iter().filter(|(key, _)| !is_shared && !file.contains_key(*key));
    let mut problems: Vec<_> =
        missing.map(|(key, _)| format!("{key}: missing required key")).collect();
    for (key, value) in file {
        match value {
            Value::Table(limits) if key == "limits" => {
                problems.extend(limits.into_iter().filter_map(|(name, value)| {
                    let label = format!("limits.{name}");
                    check(&label, &key, Table::from_iter([(name, value)]).into())
                }));
            }
            value => problems.extend(check(&key, &key, value)),
        }
    }
    match problems.len() {
        0 | 1 => String::new(),
        count => format!("\nthe file has {count} problems:\n- {}", problems.join("\n- ")),
    }
}

/// Returns the error for one key, found by parsing a file with only that key and the required ones.
fn check(label: &str, key: &str, value: Value) -> Option<String> {
    let mut file = Table::from_iter(REQUIRED.map(|(key, value)| (key.to_owned(), value.into())));
    file.insert(key.to_owned(), value);
    let error = options::parse_file(&file.to_string()).err()?;
    let message = error.message().trim_end();
    // Omit serde's long list of the known keys.
    let cause = message.split(", expected one of").next().unwrap_or(message);
    Some(format!("{label}: {cause}{}", hint(message).replace('\n', "; ")))
}

#[cfg(test)]
mod tests {
    use super::summary;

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
