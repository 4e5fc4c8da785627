//! The ShiViz log format: a regular expression, an empty line, then two lines per record.
//!
//! ShiViz is strict and slow. Clocks must start at 1, have no gaps, and name only hosts that have
//! events. It accepts only LF, and its parsing time is quadratic in the number of events. So the
//! export consists of windows: consecutive slices of a causal order, each with at most
//! [`WINDOW_EVENTS_MAX`] events and renumbered clocks.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc};

use crate::{
    clock::{Identity, VectorClock},
    history::{Cycle, History},
    record::{Log, LogError, Record, one_line},
};

/// The first line of a log whose records start with the host, as in KVRaft (Go) and here.
pub const HEADER: &str = r"(?<host>\S*) (?<clock>{.*})\n(?<event>.*)";

/// The first line of a log whose records start with the event, which is ShiViz's default.
const HEADER_EVENT_FIRST: &str = r"(?<event>.*)\n(?<host>\S*) (?<clock>{.*})";

/// The maximum number of events per window. ShiViz needs half a second for this many, and minutes
/// for ten times as many.
pub const WINDOW_EVENTS_MAX: usize = 5_000;

/// Writes one record in ShiViz format, including both newlines.
pub fn write_record(text: &mut String, host: &str, clock: &VectorClock, record: &Record) {
    let Record { trace_id, tag, body, .. } = record;
    // Writing to a string cannot fail.
    let _ = match tag.as_ref() {
        FOREIGN => writeln!(text, "{host} {clock}\n{}", foreign_text(body)),
        tag => writeln!(text, "{host} {clock}\n{trace_id} {tag} {body}"),
    };
}

/// Formats the whole log with unchanged clocks, as in `shiviz_output.log`.
#[must_use]
pub fn write_log(log: &Log) -> String {
    let mut text = format!("{HEADER}\n\n");
    for record in &log.records {
        write_record(&mut text, &record.identity, &record.clock, record);
    }
    text
}

/// Splits the log into windows that ShiViz accepts.
///
/// # Errors
/// [`WindowError`] if the clocks contain a cycle or cannot be ordered.
pub fn windows(log: &Log, events_max: usize) -> Result<Vec<String>, WindowError> {
    assert!(events_max > 0, "the window size must be positive");
    let history = History::new(log);
    let order = checked_order(&history)?;
    let hosts = host_names(&history)?;
    Ok(order.chunks(events_max).map(|window| write_window(&history, &hosts, window)).collect())
}

/// Sorts the records causally, or reports the line at which that fails.
pub(crate) fn checked_order(history: &History<'_>) -> Result<Vec<u32>, WindowError> {
    let line = |place: u32| history.log().lines[place as usize];
    if let Some(place) = history.out_of_order() {
        return Err(WindowError::Clocks { line: line(place) });
    }
    history.causal_order().map_err(|Cycle { place }| WindowError::Cycle { line: line(place) })
}

/// The reason why a log cannot be exported to ShiViz.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WindowError {
    /// A node's own clock component does not increase from record to record.
    #[error(
        "line {line}: this node's own clock component did not increase since its previous \
         record; run `kvraft trace verify` for details"
    )]
    Clocks {
        /// The record's line.
        line: u64,
    },
    /// Two records happened before each other.
    #[error(
        "line {line}: the vector clocks form a cycle, so this record would precede itself; \
         run `kvraft trace verify` for details"
    )]
    Cycle {
        /// The record's line.
        line: u64,
    },
    /// Two names are equal after their spaces are replaced. ShiViz does not allow spaces in names.
    #[error("two nodes are named {0:?} after replacing the spaces in their names")]
    Names(String),
}

/// Names without spaces, in the history's order of hosts.
fn host_names(history: &History<'_>) -> Result<Vec<Identity>, WindowError> {
    let mut seen = BTreeMap::new();
    let mut names = Vec::new();
    for host in history.hosts() {
        let name: String = host.chars().map(|c| if c.is_whitespace() { '_' } else { c }).collect();
        if seen.insert(name.clone(), ()).is_some() {
            return Err(WindowError::Names(name));
        }
        names.push(Identity::from(name));
    }
    Ok(names)
}

/// Formats the records in `window` as a ShiViz log, renumbering each host's clock component from 1.
fn write_window(history: &History<'_>, hosts: &[Identity], window: &[u32]) -> String {
    // The rank of each host's first event in this window.
    let mut first = BTreeMap::new();
    for place in window {
        let (host, rank) = history.place(*place);
        first.entry(host).or_insert(rank);
    }
    let mut text = format!("{HEADER}\n\n");
    for place in window {
        let (own, _) = history.place(*place);
        let clock = first.iter().filter_map(|(host, first)| {
            let rank = history.known(*place, *host);
            // Renumber so that the host's first event in this window, at rank `first`, has count 1.
            let count = (rank + 1).saturating_sub(*first);
            (count != 0).then(|| (Arc::clone(&hosts[usize::from(*host)]), count))
        });
        let record = &history.log().records[*place as usize];
        write_record(&mut text, &hosts[usize::from(own)], &clock.collect(), record);
    }
    text
}

/// Reads a log in ShiViz's format, with the host's line first or last.
pub(crate) fn read(text: &str) -> Result<Log, LogError> {
    let mut lines = (1..)
        .zip(text.split('\n'))
        .map(|(number, line)| Line { number, text: line.strip_suffix('\r').unwrap_or(line) });
    let mut lines: Vec<_> = lines.by_ref().collect();
    let mut event_first = false;
    if let Some(header) = lines.first().filter(|line| line.text.starts_with("(?<")) {
        event_first = match header.text {
            HEADER => false,
            HEADER_EVENT_FIRST => true,
            _ => {
                let what = format!("unsupported header; expected {HEADER}");
                return Err(LogError { line: header.number, column: 1, what });
            }
        };
        lines.remove(0);
    }
    lines.retain(|line| !line.text.trim().is_empty());
    let mut log = Log::default();
    for pair in lines.chunks(2) {
        match *pair {
            [event, host] if event_first => log.push(read_record(host, event)?, event.number),
            [host, event] => log.push(read_record(host, event)?, host.number),
            _ => log.cut_short = true,
        }
    }
    Ok(log)
}

#[derive(Clone, Copy)]
struct Line<'a> {
    number: u64,
    text: &'a str,
}

fn read_record(host: Line<'_>, event: Line<'_>) -> Result<Record, LogError> {
    let failed = |column: usize, what: &str| LogError {
        line: host.number,
        column: column as u64,
        what: what.to_owned(),
    };
    let (identity, clock) = host.text.split_once(' ').ok_or_else(|| {
        failed(
            1,
            "a record must start with a line that has its host and its clock, such as: a \
             {\"a\":1}",
        )
    })?;
    let clock: VectorClock = serde_json::from_str(clock).map_err(|error| {
        let text = error.to_string();
        let what = text.split(" at line ").next().unwrap_or(&text);
        failed(identity.len() + 1 + error.column().max(1), what)
    })?;
    let (trace_id, tag, body) = read_event(event.text);
    Ok(Record { identity: identity.into(), trace_id, tag, body, clock })
}

/// Parses KVRaft's event format, `id Tag {…}`. Any other text is kept unchanged.
fn read_event(text: &str) -> (u64, Arc<str>, Box<str>) {
    let mut parts = text.splitn(3, ' ');
    let parts = (parts.next(), parts.next(), parts.next());
    if let (Some(id), Some(tag), Some(body)) = parts
        && let Ok(id) = id.parse()
        && serde_json::from_str::<&serde_json::value::RawValue>(body).is_ok()
    {
        return (id, tag.into(), one_line(body.trim()));
    }
    let body = serde_json::json!({ "Text": text }).to_string();
    (0, FOREIGN.into(), body.into())
}

/// The tag of an event in a foreign format. Its body holds the original text.
const FOREIGN: &str = "Event";

fn foreign_text(body: &str) -> String {
    let read: Option<serde_json::Value> = serde_json::from_str(body).ok();
    let text = read.as_ref().and_then(|body| body.get("Text")?.as_str());
    text.unwrap_or(body).to_owned()
}

#[cfg(test)]
mod tests;
