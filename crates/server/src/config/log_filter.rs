//! The `log-level` setting: a level or a `tracing` filter.

use tracing_subscriber::{EnvFilter, filter::LevelFilter};

/// An invalid log filter.
#[derive(Debug, thiserror::Error)]
#[error(
    "log level {filter:?}: {detail}; expected error, warn, info, debug, trace, off, or a filter \
     such as info,kvraft_server::peers=debug"
)]
pub struct LogError {
    filter: String,
    detail: String,
}

/// Parses a level or a filter. The library takes any unknown word for the name of a module, so a
/// misspelt level would disable all logs.
pub(crate) fn parse_filter(filter: &str) -> Result<EnvFilter, LogError> {
    let failed = |detail| LogError { filter: filter.to_owned(), detail };
    if let Some(word) = filter.split(',').find(|word| !is_level(word) && !is_target(word)) {
        return Err(failed(format!("{word:?} is not a level")));
    }
    EnvFilter::try_new(filter).map_err(|error| failed(error.to_string()))
}

fn is_level(word: &str) -> bool {
    word.is_empty() || word.parse::<LevelFilter>().is_ok()
}

/// Whether a word selects a module.
fn is_target(word: &str) -> bool {
    word.contains(['=', ':', '[']) || LOGGING_CRATES.iter().any(|name| word.starts_with(name))
}

/// Prefixes of the crates that log.
const LOGGING_CRATES: [&str; 8] =
    ["kvraft", "h2", "hyper", "mio", "tokio", "tonic", "tower", "tungstenite"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_filters_are_parsed() {
        for filter in [
            "info",
            "WARN",
            "off",
            "",
            "info,kvraft_server::peers=debug",
            "warn,kvraft_server=trace,h2",
            "kvraft_server",
            "info,[request{key}]",
        ] {
            parse_filter(filter).unwrap();
        }
    }

    #[test]
    fn error_names_the_misspelt_level() {
        for (filter, culprit) in [
            ("verbose", "\"verbose\" is not a level"),
            ("inof,kvraft_server::peers=debug", "\"inof\" is not a level"),
            ("kvraft_server=verbose", "kvraft_server=verbose"),
            ("a=b=c", "a=b=c"),
        ] {
            let error = parse_filter(filter).unwrap_err().to_string();
            assert!(error.contains(culprit) && error.contains("warn, info"), "{error}");
        }
    }
}
