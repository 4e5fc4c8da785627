//! The ShiViz log format: a regular expression, an empty line, then two lines per record.
//!
//! ShiViz is strict and slow. Clocks must start at 1, have no gaps, and name only hosts that have
//! events. It accepts only LF, and its parsing time is quadratic in the number of events. So the
//! export consists of windows: consecutive slices of a causal order, each with at most
//! [`WINDOW_EVENTS_MAX`] events and renumbered clocks. The tracing server cannot wait for the end
//! of a trace, and uses [`LiveLog`].

mod live;
mod read;
mod renumber;

use std::{collections::BTreeMap, sync::Arc};

pub use self::live::LiveLog;
pub(crate) use self::read::read;
use self::renumber::Renumberer;
use crate::{
    clock::{Identity, VectorClock},
    history::{Cycle, History},
    json::{into_string, write_json},
    record::{Log, Record},
};

/// The first line of a log whose records start with the host, as in KVRaft (Go) and here.
pub const HEADER: &str = r"(?<host>\S*) (?<clock>{.*})\n(?<event>.*)";

/// The maximum number of events per window. ShiViz needs half a second for this many, and minutes
/// for ten times as many.
pub const WINDOW_EVENTS_MAX: usize = 5_000;

/// Writes one record in ShiViz format, including both newlines.
fn write_record(text: &mut Vec<u8>, host: &str, clock: &VectorClock, record: &Record) {
    let Record { trace_id, tag, body, .. } = record;
    text.extend_from_slice(host.as_bytes());
    text.push(b' ');
    clock.write(text);
    text.push(b'\n');
    if **tag == *FOREIGN {
        write_escaped(text, &foreign_text(body));
    } else {
        write_json(text, trace_id);
        text.push(b' ');
        write_escaped(text, tag);
        text.push(b' ');
        write_escaped(text, body);
    }
    text.push(b'\n');
}

/// Writes a part of an event's line.
fn write_escaped(text: &mut Vec<u8>, part: &str) {
    // Fast path: DEL is the only ASCII character for which `needs_escape` is true.
    if part.is_ascii() && !part.contains('\u{7f}') {
        return text.extend_from_slice(part.as_bytes());
    }
    for character in part.chars() {
        if needs_escape(character) {
            // Such a character can only be in a JSON string, where the escape means the same.
            text.extend_from_slice(format!("\\u{:04x}", u32::from(character)).as_bytes());
        } else {
            text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }
}

/// Whether JSON allows the character in a string, although it would end or reorder the line.
/// ShiViz's regular expression ends a line at U+2028 and U+2029, and then reads the rest of the
/// value as another record.
fn needs_escape(character: char) -> bool {
    matches!(character, '\u{7f}'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats the whole log with unchanged clocks, as in `shiviz_output.log`.
#[must_use]
pub fn write_log(log: &Log) -> String {
    let mut text = format!("{HEADER}\n\n").into_bytes();
    for record in &log.records {
        write_record(&mut text, &record.identity, &record.clock, record);
    }
    into_string(text)
}

/// Splits the log into windows that ShiViz accepts. Each is formatted when it is requested.
///
/// # Errors
/// [`WindowError`] if the clocks contain a cycle or cannot be ordered.
pub fn windows(
    log: &Log,
    events_max: usize,
) -> Result<impl ExactSizeIterator<Item = String>, WindowError> {
    assert!(events_max > 0, "the window size must be positive");
    let history = History::across_restarts(log);
    let order = checked_order(log, &history)?.to_vec();
    let hosts = host_names(&history)?;
    Ok((0..order.len()).step_by(events_max).map(move |start| {
        let rest = &order[start..];
        write_window(log, &history, &hosts, &rest[..events_max.min(rest.len())])
    }))
}

/// Sorts the records causally, or reports the line at which that fails.
pub(crate) fn checked_order<'a>(log: &Log, history: &'a History) -> Result<&'a [u32], WindowError> {
    let line = |place: u32| log.lines[place as usize];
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
fn host_names(history: &History) -> Result<Vec<Identity>, WindowError> {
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
fn write_window(log: &Log, history: &History, hosts: &[Identity], window: &[u32]) -> String {
    let mut renumberer = Renumberer::new(usize::MAX);
    let mut previous_clocks = BTreeMap::new();
    let empty = VectorClock::new();
    let has_replaced_names = hosts != history.hosts();
    let name = |identity: &str| {
        let host = history.host(identity).expect("new clocks name only hosts with records");
        Arc::clone(&hosts[usize::from(host)])
    };
    let mut text = format!("{HEADER}\n\n").into_bytes();
    for place in window {
        let record = &log.records[*place as usize];
        let previous = previous_clocks.insert(&record.identity, &record.clock);
        let mut clock = renumberer.renumber(record, previous.unwrap_or(&empty));
        if has_replaced_names {
            clock = clock.iter().map(|(identity, count)| (name(identity), count)).collect();
        }
        write_record(&mut text, &name(&record.identity), &clock, record);
    }
    into_string(text)
}

/// The tag of an event in a foreign format. Its body holds the original text.
const FOREIGN: &str = "Event";

fn foreign_text(body: &str) -> String {
    let read: Option<serde_json::Value> = serde_json::from_str(body).ok();
    let text = read.as_ref().and_then(|body| body.get("Text")?.as_str());
    text.unwrap_or(body).replace(['\n', '\r'], " ")
}

#[cfg(test)]
mod tests;
