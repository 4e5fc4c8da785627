//! Structured logs on standard error, as text or JSON, one line per event.
//!
//! Logging never blocks: see [`crate::os::output`].

use std::{
    fmt::LowerHex,
    io::{self, IsTerminal},
    sync::OnceLock,
};

use serde_json::{Map, Value, json};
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

static STYLE: OnceLock<LogStyle> = OnceLock::new();

/// The format of a process's log. It extends [`LogFormat`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogStyle {
    /// As [`LogFormat::Text`].
    Text,
    /// As [`LogFormat::Json`]. The keys `ts` and `msg` repeat `timestamp` and `message`.
    Json,
    /// JSON with etcd's keys `level`, `ts`, `caller` and `msg`, and its lower-case levels.
    Etcd,
}

impl LogStyle {
    /// Selects this style for [`log_unfiltered`] and [`start_logs`], whose format it overrides.
    /// Only the first selection has an effect.
    pub fn select(self) {
        STYLE.get_or_init(|| self);
    }

    /// Converts a JSON object with the keys of `tracing_subscriber` to this style.
    fn convert(self, line: &str) -> String {
        let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(line) else {
            return line.to_owned();
        };
        let [level, ts, caller, msg] = ["level", "timestamp", "target", "message"]
            .map(|key| fields.remove(key).unwrap_or_else(|| "".into()));
        if self != Self::Etcd {
            return format!(
                r#"{},"ts":{ts},"msg":{msg}}}"#,
                line.strip_suffix('}').unwrap_or(line)
            );
        }
        // etcd has no level `trace`.
        let level = level.to_string().to_lowercase().replace("trace", "debug");
        let first = format!(r#""level":{level},"ts":{ts},"caller":{caller},"msg":{msg}"#);
        let others = fields.iter().map(|(key, value)| format!("{}:{value}", json!(key)));
        format!("{{{}}}", [first].into_iter().chain(others).collect::<Vec<_>>().join(","))
    }
}

/// Receives one whole event in each call of `write`.
struct JsonWriter(LogStyle);

impl io::Write for JsonWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        stderr().line(&self.0.convert(String::from_utf8_lossy(event).trim_end()));
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The kind of a message for [`log_unfiltered`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Severity {
    /// The process continues.
    Warning,
    /// The process ends with this error.
    Fatal,
    /// A thread has panicked.
    Panic,
}

/// Writes a message to standard error at any log level, even before [`start_logs`]. It is text
/// unless another [`LogStyle`] is selected.
pub fn log_unfiltered(severity: Severity, message: &str) {
    let style = STYLE.get().copied().unwrap_or(LogStyle::Text);
    let level = match (style, severity) {
        (LogStyle::Text, Severity::Fatal) => return stderr().line(&format!("error: {message}")),
        (LogStyle::Text, _) => return stderr().line(message),
        (_, Severity::Warning) => "WARN",
        (LogStyle::Json, _) => "ERROR",
        (LogStyle::Etcd, Severity::Fatal) => "FATAL",
        (LogStyle::Etcd, Severity::Panic) => "PANIC",
    };
    let line = json!({"timestamp": now(), "level": level, "message": message, "target": "kvraft"});
    stderr().line(&style.convert(&line.to_string()));
}

/// Starts logging this process's events to standard error. Only the first call has an effect.
///
/// # Errors
/// [`LogError`] if the filter is invalid.
pub fn start_logs(format: LogFormat, filter: &str) -> Result<(), LogError> {
    let style = STYLE.get().copied().unwrap_or(match format {
        LogFormat::Text => LogStyle::Text,
        LogFormat::Json => LogStyle::Json,
    });
    // The server writes some pings directly, and `h2` warns about their acknowledgements.
    let pings = "h2::proto::ping_pong=off".parse().expect("the directive is valid");
    let builder = tracing_subscriber::fmt()
        .with_env_filter(parse_filter(filter)?.add_directive(pings))
        .with_writer(stderr)
        // The library would write its own errors directly to standard error, and could block or
        // panic.
        .log_internal_errors(false);
    let started = if style == LogStyle::Text {
        builder.with_target(false).with_ansi(is_coloured()).finish().try_init()
    } else {
        builder
            .with_writer(move || JsonWriter(style))
            .json()
            .flatten_event(true)
            .finish()
            .try_init()
    };
    // An error means that another subscriber is already set, and receives the events.
    if started.is_ok() {
        stderr().describe_losses(match style {
            LogStyle::Text => describe_loss,
            LogStyle::Json => |dropped| describe_loss_in_json(LogStyle::Json, dropped),
            LogStyle::Etcd => |dropped| describe_loss_in_json(LogStyle::Etcd, dropped),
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
    forced || (!refused && io::stderr().is_terminal())
}

fn describe_loss(dropped: Dropped) -> String {
    format!("{}  WARN {}\n", now(), dropped.describe())
}

fn describe_loss_in_json(style: LogStyle, dropped: Dropped) -> String {
    let line = json!({
        "timestamp": now(),
        "level": "WARN",
        "message": dropped.describe(),
        "lines": dropped.line_count,
        "bytes": dropped.size_bytes,
        "target": module_path!(),
    });
    style.convert(&line.to_string()) + "\n"
}

fn now() -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = SystemTime.format_time(&mut Writer::new(&mut text));
    text
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the lines that `action` logs on this thread.
    pub(crate) fn capture(action: impl FnOnce()) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let logger = tracing_subscriber::fmt().with_ansi(false).with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(logger.finish(), action);
        io::read_to_string(file).unwrap()
    }

    #[test]
    fn the_message_about_dropped_lines_has_the_format_of_the_log() {
        let dropped = Dropped { line_count: 3, size_bytes: 400 };
        let line: Value =
            serde_json::from_str(&describe_loss_in_json(LogStyle::Json, dropped)).unwrap();
        assert_eq!((&line["level"], &line["lines"]), (&"WARN".into(), &3.into()));
        assert!(describe_loss(dropped).contains("Z  WARN dropped 3 lines (400 bytes)"));
    }
}
