//! Trace records and trace logs.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    io::{self, BufRead},
    sync::Arc,
};

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::{
    action::Action,
    clock::{Components, Identity, Interner, VectorClock},
    json::{into_string, write_json},
    lines::{Line, parse_lines},
};

/// One recorded action of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The node's name.
    pub identity: Identity,
    /// The trace id. It uses all 64 bits, which JavaScript numbers cannot represent.
    pub trace_id: u64,
    /// The action's name.
    pub tag: Arc<str>,
    /// The action's fields: one JSON value, as it was written.
    pub body: Box<str>,
    /// The node's clock immediately after the action.
    pub clock: VectorClock,
}

/// Records in collection order, which may differ from the order in which they happened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Log {
    /// The records.
    pub records: Vec<Record>,
    /// The 1-based line on which each record starts.
    pub(crate) lines: Vec<u64>,
    /// Whether the last line was incomplete, because the writer was interrupted. That line is
    /// omitted.
    pub cut_short: bool,
}

/// A parse error in a trace file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {what}")]
pub struct LogError {
    /// The 1-based line.
    pub(crate) line: u64,
    /// The 1-based column, in bytes.
    pub(crate) column: u64,
    /// The error message.
    pub(crate) what: String,
}

/// A line of `trace_output.log`.
#[derive(Deserialize)]
struct JsonRecord<'a> {
    #[serde(rename = "TracerIdentity", borrow)]
    identity: Cow<'a, str>,
    #[serde(rename = "TraceID")]
    trace_id: u64,
    #[serde(rename = "Tag", borrow)]
    tag: Cow<'a, str>,
    #[serde(rename = "Body", borrow)]
    body: &'a RawValue,
    #[serde(rename = "VectorClock", borrow)]
    clock: Components<'a>,
}

/// The body of a token record.
#[derive(Deserialize)]
struct TokenBody<'a> {
    #[serde(rename = "Token", borrow)]
    token: Cow<'a, str>,
}

impl Record {
    /// The node's own component of the record's clock.
    #[must_use]
    pub fn own(&self) -> u64 {
        self.clock.get(&self.identity)
    }

    /// Whether the record only generates or receives a token.
    #[must_use]
    pub fn is_token(&self) -> bool {
        matches!(self.tag.as_ref(), "GenerateTokenTrace" | "ReceiveTokenTrace")
    }

    /// The token of a [token record](Self::is_token).
    pub(crate) fn token(&self) -> Option<Cow<'_, str>> {
        if !self.is_token() {
            return None;
        }
        Some(serde_json::from_str::<TokenBody<'_>>(&self.body).ok()?.token)
    }

    /// Parses the action, or returns `None` if it is unknown.
    #[must_use]
    pub fn action(&self) -> Option<Action> {
        Action::from_parts(&self.tag, &self.body)
    }

    /// Appends the record as a line of `trace_output.log`, with the field order of KVRaft (Go).
    pub fn write_json_line(&self, text: &mut Vec<u8>) {
        // Serde could copy the body only by parsing it again.
        text.extend_from_slice(br#"{"TracerIdentity":"#);
        write_json(text, &self.identity);
        text.extend_from_slice(br#","TraceID":"#);
        write_json(text, &self.trace_id);
        text.extend_from_slice(br#","Tag":"#);
        write_json(text, &self.tag);
        text.extend_from_slice(br#","Body":"#);
        text.extend_from_slice(self.body.as_bytes());
        text.extend_from_slice(br#","VectorClock":"#);
        write_json(text, &self.clock);
        text.extend_from_slice(b"}\n");
    }

    /// Formats the record as a line of `trace_output.log`, without the newline.
    #[must_use]
    pub fn to_json(&self) -> String {
        let mut text = Vec::new();
        self.write_json_line(&mut text);
        text.pop();
        into_string(text)
    }

    /// Parses lines of `trace_output.log`, each of which must be a record.
    ///
    /// # Errors
    /// [`LogError`] for the first malformed line.
    pub fn from_json_lines(text: &str) -> Result<Vec<Self>, LogError> {
        let mut interner = Interner::default();
        let lines = (1..).zip(text.lines());
        lines.map(|(number, line)| Self::from_json(line, number, &mut interner)).collect()
    }

    fn from_json(text: &str, line: u64, interner: &mut Interner) -> Result<Self, LogError> {
        let read: Result<JsonRecord<'_>, _> = serde_json::from_str(text);
        let JsonRecord { identity, trace_id, tag, body, clock } = read.map_err(|error| {
            let text = error.to_string();
            let what = text.split(" at line ").next().unwrap_or(&text).to_owned();
            LogError { line, column: error.column().max(1) as u64, what }
        })?;
        Ok(Self {
            identity: interner.name(&identity),
            trace_id,
            tag: interner.name(&tag),
            body: one_line(body.get()),
            clock: interner.clock(&clock),
        })
    }
}

/// The number of distinct [`crate::history::Host`] values.
const HOST_COUNT_MAX: usize = 1 << 16;

/// Replaces the line breaks of pretty-printed JSON with spaces. This is safe because JSON strings
/// cannot contain unescaped line breaks.
pub(crate) fn one_line(body: &str) -> Box<str> {
    match body.contains('\n') || body.contains('\r') {
        true => body.replace(['\n', '\r'], " ").into(),
        false => body.into(),
    }
}

impl Log {
    /// Parses a trace, detecting the format: `trace_output.log` or `shiviz_output.log`. Of several
    /// executions, it returns the last.
    ///
    /// # Errors
    /// [`LogError`], with line and column.
    pub fn read(mut bytes: &[u8]) -> Result<Self, LogError> {
        let logs = Self::read_executions(&mut bytes).expect("reading from memory does not fail");
        Ok(logs?.pop().unwrap_or_default())
    }

    /// Like [`Log::read`], but returns all executions, which are at least one.
    ///
    /// # Errors
    /// The outer error is that of `input`. The inner one has the line and column.
    pub fn read_executions(input: &mut dyn BufRead) -> io::Result<Result<Vec<Self>, LogError>> {
        parse_lines(input, Self::parse_executions)
    }

    fn parse_executions(lines: &mut dyn Iterator<Item = Line>) -> Result<Vec<Self>, LogError> {
        let mut lines = lines.skip_while(Line::is_blank).peekable();
        let mut logs = match lines.peek() {
            Some(line) if !line.text.trim_start().starts_with('{') => crate::shiviz::read(lines)?,
            _ => vec![Self::read_json_lines(lines)?],
        };
        for log in &mut logs {
            log.check_hosts()?;
            log.sort_each_host();
        }
        Ok(logs)
    }

    /// Removes the [token records](Record::is_token). The other records keep their clocks, and so
    /// their causal order.
    pub fn omit_tokens(&mut self) {
        let mut records = self.records.iter();
        self.lines.retain(|_| records.next().is_some_and(|record| !record.is_token()));
        self.records.retain(|record| !record.is_token());
    }

    /// Sorts each host's records by number, because its threads may have written them in another
    /// order. A host that repeats a number keeps its order, which shows where its clock went back.
    fn sort_each_host(&mut self) {
        let mut by_host = BTreeMap::<Identity, Vec<usize>>::new();
        for (place, record) in self.records.iter().enumerate() {
            by_host.entry(Arc::clone(&record.identity)).or_default().push(place);
        }
        for places in by_host.into_values() {
            let numbers: Vec<u64> = places.iter().map(|place| self.records[*place].own()).collect();
            if numbers.is_sorted() {
                continue;
            }
            let sorted: BTreeMap<u64, usize> = numbers.into_iter().zip(places.clone()).collect();
            if sorted.len() < places.len() || sorted.contains_key(&0) {
                continue;
            }
            let copy = |place: usize| (self.records[place].clone(), self.lines[place]);
            let copies: Vec<_> = sorted.into_values().map(copy).collect();
            for (place, (record, line)) in places.into_iter().zip(copies) {
                self.records[place] = record;
                self.lines[place] = line;
            }
        }
    }

    fn check_hosts(&self) -> Result<(), LogError> {
        let mut hosts = std::collections::BTreeSet::new();
        for (record, line) in self.records.iter().zip(&self.lines) {
            hosts.insert(record.identity.as_ref());
            if hosts.len() > HOST_COUNT_MAX {
                let what = format!("a trace has at most {HOST_COUNT_MAX} nodes");
                return Err(LogError { line: *line, column: 1, what });
            }
        }
        Ok(())
    }

    fn read_json_lines(lines: impl Iterator<Item = Line>) -> Result<Self, LogError> {
        let mut log = Self::default();
        let mut interner = Interner::default();
        for Line { number, text, is_terminated, invalid_offset } in lines {
            if let Some(offset) = invalid_offset {
                let what = "invalid UTF-8".to_owned();
                return Err(LogError { line: number, column: 1 + offset as u64, what });
            }
            let text = text.trim_ascii();
            if text.is_empty() {
                continue;
            }
            match Record::from_json(text, number, &mut interner) {
                Ok(record) => log.push(record, number),
                Err(_) if !is_terminated && !log.records.is_empty() => log.cut_short = true,
                Err(error) => return Err(error),
            }
        }
        Ok(log)
    }

    /// Adds a record that starts on `line`.
    pub(crate) fn push(&mut self, record: Record, line: u64) {
        self.records.push(record);
        self.lines.push(line);
    }

    /// Creates an in-memory trace, with record numbers in place of line numbers.
    #[must_use]
    pub fn from_records(records: Vec<Record>) -> Self {
        let lines = (1..=records.len() as u64).collect();
        Self { records, lines, cut_short: false }
    }

    /// Formats the log as `trace_output.log`.
    #[must_use]
    pub fn to_json_lines(&self) -> String {
        self.records.iter().map(|record| record.to_json() + "\n").collect()
    }
}

#[cfg(test)]
mod tests;
