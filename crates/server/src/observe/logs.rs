//! Structured logs on standard error, as text or JSON, one line per event.
//!
//! Logging never blocks: see [`crate::os::output`].

use std::{fmt::LowerHex, io::IsTerminal};

use tracing_subscriber::{
    EnvFilter,
    filter::LevelFilter,
    fmt::{
        format::Writer,
        time::{FormatTime as _, SystemTime},
    },
    util::SubscriberInitExt,
};

use crate::{
    config::LogFormat,
    os::output::{Dropped, stderr},
};

/// Set to `always` to use colours even if standard error is not a terminal, as when a parent
/// process relays it.
pub const LOG_COLOUR_VARIABLE: &str = "KVRAFT_LOG_COLOUR";

/// An invalid log filter.
#[derive(Debug, thiserror::Error)]
#[error(
    "log level {filter:?}: {detail}; write error, warn, info, debug, trace or off, or a filter \
     such as info,kvraft_server::peers=debug"
)]
pub struct LogError {
    filter: String,
    detail: String,
}

/// Starts logging this process's events to standard error. Only the first call has an effect.
///
/// # Errors
/// [`LogError`] if the filter is invalid.
pub fn start_logs(format: LogFormat, filter: &str) -> Result<(), LogError> {
    let builder = tracing_subscriber::fmt()
        .with_env_filter(parse_filter(filter)?)
        .with_writer(stderr)
        // These go to standard error directly, which can block or panic.
        .log_internal_errors(false);
    let started = match format {
        LogFormat::Json => builder.json().flatten_event(true).finish().try_init(),
        LogFormat::Text => builder.with_target(false).with_ansi(is_coloured()).finish().try_init(),
    };
    // An error means that another subscriber is already set, and receives the events.
    if started.is_ok() {
        stderr().describe_losses(match format {
            LogFormat::Json => describe_loss_in_json,
            LogFormat::Text => describe_loss,
        });
    }
    Ok(())
}

/// Formats a member id as the CLI does.
pub(crate) fn hex(id: impl LowerHex) -> String {
    format!("{id:x}")
}

/// Parses a level or a filter. The library takes any unknown word for the name of a module, so a
/// misspelt level would disable all logs.
pub(crate) fn parse_filter(filter: &str) -> Result<EnvFilter, LogError> {
    let failed = |detail| LogError { filter: filter.to_owned(), detail };
    if let Some(word) = filter.split(',').find(|word| !is_level(word) && !is_part(word)) {
        return Err(failed(format!("{word:?} is no level")));
    }
    EnvFilter::try_new(filter).map_err(|error| failed(error.to_string()))
}

fn is_level(word: &str) -> bool {
    word.is_empty() || word.parse::<LevelFilter>().is_ok()
}

/// Whether a word selects a module.
fn is_part(word: &str) -> bool {
    word.contains(['=', ':', '[']) || LOGGING_CRATES.iter().any(|name| word.starts_with(name))
}

/// Prefixes of the crates that log.
const LOGGING_CRATES: [&str; 8] =
    ["kvraft", "h2", "hyper", "mio", "tokio", "tonic", "tower", "tungstenite"];

fn is_coloured() -> bool {
    let forced = std::env::var_os(LOG_COLOUR_VARIABLE).is_some_and(|value| value == "always");
    let refused = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    forced || (!refused && std::io::stderr().is_terminal())
}

fn describe_loss(dropped: Dropped) -> String {
    format!("{}  WARN {}\n", now(), dropped.describe())
}

fn describe_loss_in_json(dropped: Dropped) -> String {
    let line = serde_json::json!({
        "timestamp": now(),
        "level": "WARN",
        "message": dropped.describe(),
        "lines": dropped.line_count,
        "bytes": dropped.size_bytes,
        "target": module_path!(),
    });
    format!("{line}\n")
}

/// The current time in the log's format.
fn now() -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut text));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_filters_are_read() {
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
    fn misspelt_levels_are_refused_by_name() {
        for (filter, culprit) in [
            ("verbose", "\"verbose\" is no level"),
            ("inof,kvraft_server::peers=debug", "\"inof\" is no level"),
            ("kvraft_server=verbose", "kvraft_server=verbose"),
            ("a=b=c", "a=b=c"),
        ] {
            let error = parse_filter(filter).unwrap_err().to_string();
            assert!(error.contains(culprit) && error.contains("warn, info"), "{error}");
        }
    }

    #[test]
    fn the_message_about_dropped_lines_has_the_format_of_the_log() {
        let dropped = Dropped { line_count: 3, size_bytes: 400 };
        let line: serde_json::Value =
            serde_json::from_str(&describe_loss_in_json(dropped)).unwrap();
        assert_eq!((&line["level"], &line["lines"]), (&"WARN".into(), &3.into()));
        assert!(describe_loss(dropped).contains("Z  WARN dropped 3 lines (400 bytes)"));
    }
}
