//! Structured logs on standard error, as text or JSON, one line per event.
//!
//! Logging never blocks: see [`crate::os::output`].

use std::{fmt::LowerHex, io::IsTerminal};

use tracing_subscriber::{
    fmt::{
        format::Writer,
        time::{FormatTime as _, SystemTime},
    },
    util::SubscriberInitExt,
};

use crate::{
    config::{LogError, LogFormat, parse_filter},
    os::output::{Dropped, stderr},
};

/// Set to `always` to use colours even if standard error is not a terminal, as when a parent
/// process relays it.
pub const LOG_COLOUR_VARIABLE: &str = "KVRAFT_LOG_COLOUR";

/// Starts logging this process's events to standard error. Only the first call has an effect.
///
/// # Errors
/// [`LogError`] if the filter is invalid.
pub fn start_logs(format: LogFormat, filter: &str) -> Result<(), LogError> {
    let builder = tracing_subscriber::fmt()
        .with_env_filter(parse_filter(filter)?)
        .with_writer(stderr)
        // The library would write its own errors directly to standard error, and could block or
        // panic.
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
    fn the_message_about_dropped_lines_has_the_format_of_the_log() {
        let dropped = Dropped { line_count: 3, size_bytes: 400 };
        let line: serde_json::Value =
            serde_json::from_str(&describe_loss_in_json(dropped)).unwrap();
        assert_eq!((&line["level"], &line["lines"]), (&"WARN".into(), &3.into()));
        assert!(describe_loss(dropped).contains("Z  WARN dropped 3 lines (400 bytes)"));
    }
}
