//! Reads logs in ShiViz's format, as GoVector writes them.
//!
//! A record is a line with its host and clock, and a message before or after that line. GoVector
//! does not escape messages, so a message can have any number of lines; they are joined with
//! spaces. The header is optional, and a timestamp may precede the host.
//!
//! A file can hold several executions, each with its own clocks. GoVector starts each execution of
//! a process with `=== Execution #DATE ===`, and concatenates the files of all processes. In other
//! logs, a line `=== LABEL ===` starts an execution of all processes.
//!
//! Limitation: the header's regular expression is not evaluated. It only selects the order of the
//! two parts, so formats with one line per record are rejected.

use std::{collections::BTreeMap, iter::Peekable, sync::Arc};

use super::{FOREIGN, HEADER};
use crate::{
    clock::{Components, Identity, Interner, VectorClock},
    lines::Line,
    record::{Log, LogError, Record, one_line},
};

/// The line that has a record's host and clock.
struct HostLine {
    number: u64,
    identity: Identity,
    clock: VectorClock,
}

/// Reads all executions of a log whose first line is not blank. Returns at least one.
pub(crate) fn read(mut lines: Peekable<impl Iterator<Item = Line>>) -> Result<Vec<Log>, LogError> {
    let mut reader = Reader::default();
    let Some(header) = lines.next_if(|line| is_header(&line.text)) else {
        let lines: Vec<_> = lines.collect();
        reader.is_message_first = is_message_first(&lines);
        return reader.read(lines.into_iter());
    };
    reader.has_header = true;
    reader.is_message_first = read_header(&header)?;
    // The line after the header holds the regular expression that separates executions.
    reader.has_labels = lines.next_if(|line| line.text.contains("(?<trace>")).is_some();
    // Concatenated logs repeat their header.
    reader.read(lines.filter(|line| line.text != header.text))
}

fn no_record(line: u64) -> LogError {
    let what = "a record must have a line with its host and its clock, such as: a {\"a\":1}";
    LogError { line, column: 1, what: what.to_owned() }
}

fn is_header(text: &str) -> bool {
    text.starts_with("(?<") || text.contains("(?<host>")
}

/// Returns whether the header puts the message before the host's line.
fn read_header(header: &Line) -> Result<bool, LogError> {
    let is_host = |part: &str| {
        part.split_once("(?<host>").is_some_and(|(_, rest)| rest.contains(" (?<clock>"))
    };
    match header.text.split_once(r"\n") {
        Some((first, second)) if is_host(first) && second.contains("(?<event>") => Ok(false),
        Some((first, second)) if is_host(second) && first.contains("(?<event>") => Ok(true),
        _ => {
            let what = format!("unsupported header; expected {HEADER}");
            Err(LogError { line: header.number, column: 1, what })
        }
    }
}

/// Detects the order in a log without a header.
fn is_message_first(lines: &[Line]) -> bool {
    let is_content = |line: &&Line| !is_padding(&line.text) && !is_label(&line.text);
    let first = lines.iter().find(is_content);
    let last = lines.iter().rfind(is_content);
    !first.is_some_and(is_host_line) && last.is_some_and(is_host_line)
}

/// Whether a line is blank, or is the timestamp without a host that GoVector writes before the
/// label of an execution.
fn is_padding(text: &str) -> bool {
    let timestamp = text.strip_suffix("  ");
    text.trim().is_empty() || timestamp.is_some_and(is_number)
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_label(text: &str) -> bool {
    text.starts_with("=== ") && text.trim_end().ends_with(" ===")
}

fn is_host_line(line: &Line) -> bool {
    matches!(read_host(line, &mut Interner::default()), Ok(Some(_)))
}

/// Parses a host's line. Returns `None` for a line of a message.
fn read_host(line: &Line, interner: &mut Interner) -> Result<Option<HostLine>, LogError> {
    let Some(space) = line.text.find(" {") else { return Ok(None) };
    let (head, clock_text) = line.text.split_at(space);
    let head = head.trim();
    let last_word = head.rsplit(' ').next().unwrap_or(head);
    let clock = match serde_json::from_str::<Components<'_>>(clock_text) {
        Ok(components) => interner.clock(&components),
        // A message can contain braces, but only a clock repeats the word before them as a key.
        Err(error) if has_key(clock_text, last_word) => {
            let text = error.to_string();
            let what = text.split(" at line ").next().unwrap_or(&text).to_owned();
            let column = (space + error.column().max(2)) as u64;
            return Err(LogError { line: line.number, column, what });
        }
        Err(_) => return Ok(None),
    };
    // A name can contain spaces and follow a timestamp, so the clock shows where it starts.
    let is_own = |name: &&Identity| {
        head.strip_suffix(&***name).is_some_and(|rest| rest.is_empty() || rest.ends_with(' '))
    };
    let own = clock.iter().map(|(name, _)| name).filter(is_own).max_by_key(|name| name.len());
    let identity = match own {
        Some(name) => Arc::clone(name),
        None if head == last_word && !head.is_empty() && !clock.is_empty() => interner.name(head),
        None => return Ok(None),
    };
    Ok(Some(HostLine { number: line.number, identity, clock }))
}

fn has_key(clock_text: &str, name: &str) -> bool {
    let keys = clock_text.split(['{', ',']).filter_map(|entry| entry.rsplit_once(':'));
    !name.is_empty() && keys.map(|(key, _)| key.trim().trim_matches('"')).any(|key| key == name)
}

/// Groups lines into records, and records into executions.
#[derive(Default)]
struct Reader {
    has_header: bool,
    is_message_first: bool,
    /// Whether any `=== LABEL ===` starts an execution. Otherwise it is part of a message.
    has_labels: bool,
    is_cut: bool,
    /// The host's line that precedes `message`.
    host: Option<HostLine>,
    message: Vec<Line>,
    /// The number of labels so far.
    section: usize,
    /// The section and execution of each host's last record.
    positions: BTreeMap<Identity, (usize, usize)>,
    executions: BTreeMap<usize, Log>,
    interner: Interner,
}

impl Reader {
    fn read(mut self, lines: impl Iterator<Item = Line>) -> Result<Vec<Log>, LogError> {
        let mut first_text_line = None;
        for line in lines {
            if !line.is_blank() {
                first_text_line.get_or_insert(line.number);
            }
            if !line.is_terminated && self.is_cut_host_line(&line) {
                self.is_cut = true;
            } else {
                self.add(line)?;
            }
        }
        let has_header = self.has_header;
        let executions = self.finish();
        let is_cut_record = has_header && executions[0].cut_short;
        match first_text_line {
            Some(line) if executions[0].records.is_empty() && !is_cut_record => {
                Err(no_record(line))
            }
            _ => Ok(executions),
        }
    }

    fn add(&mut self, line: Line) -> Result<(), LogError> {
        let follows_host = self.host.is_some() && self.message.is_empty();
        if !follows_host && self.start_section(&line.text) {
            return Ok(());
        }
        // A message's first line can look like a host's line.
        let is_message = follows_host || (self.is_message_first && self.message.is_empty());
        let host = if is_message { None } else { read_host(&line, &mut self.interner)? };
        match host {
            None => self.message.push(line),
            Some(host) if self.is_message_first => {
                self.host = Some(host);
                self.end_record();
            }
            Some(host) => {
                self.end_record();
                self.host = Some(host);
            }
        }
        Ok(())
    }

    /// Whether the unterminated last line may be the beginning of a host's line.
    fn is_cut_host_line(&self, line: &Line) -> bool {
        let follows_host = self.host.is_some() && self.message.is_empty();
        !follows_host && !line.is_blank() && !is_host_line(line)
    }

    /// Returns whether `text` is the label of an execution.
    fn start_section(&mut self, text: &str) -> bool {
        if !is_label(text) {
            return false;
        }
        let is_per_host = text.starts_with("=== Execution #");
        self.has_labels |= !is_per_host && self.host.is_none() && self.executions.is_empty();
        if !is_per_host && !self.has_labels {
            return false;
        }
        self.message.pop_if(|line| is_padding(&line.text));
        self.end_record();
        self.section += 1;
        true
    }

    /// Adds the current record. Drops text that belongs to no host, as ShiViz does.
    fn end_record(&mut self) {
        let mut lines = std::mem::take(&mut self.message);
        let Some(HostLine { number, identity, clock }) = self.host.take() else { return };
        lines.retain(|line| !line.is_blank());
        let start = lines.first().map_or(number, |line| line.number.min(number));
        let texts: Vec<_> = lines.iter().map(|line| line.text.as_str()).collect();
        let (trace_id, tag, body) = read_message(&texts.join(" "), &mut self.interner);
        let execution = self.execution_of(&identity);
        let record = Record { identity, trace_id, tag, body, clock };
        self.executions.entry(execution).or_default().push(record, start);
    }

    fn execution_of(&mut self, identity: &Identity) -> usize {
        if self.has_labels {
            return self.section;
        }
        let position = self.positions.entry(Arc::clone(identity)).or_insert((self.section, 0));
        let (section, execution) = position;
        if *section != self.section {
            *section = self.section;
            *execution += 1;
        }
        *execution
    }

    fn finish(mut self) -> Vec<Log> {
        let has_message = self.message.iter().any(|line| !line.is_blank());
        let is_cut = match self.is_message_first {
            true => has_message,
            false => self.host.is_some() && self.message.is_empty(),
        };
        if !is_cut {
            self.end_record();
        }
        let mut last = self.executions.pop_last().unwrap_or_default().1;
        last.cut_short = is_cut || self.is_cut;
        self.executions.into_values().chain([last]).collect()
    }
}

/// Parses KVRaft's message format, `id Tag {…}`. Any other text is kept unchanged.
fn read_message(text: &str, interner: &mut Interner) -> (u64, Arc<str>, Box<str>) {
    let mut parts = text.splitn(3, ' ');
    let parts = (parts.next(), parts.next(), parts.next());
    if let (Some(id), Some(tag), Some(body)) = parts
        && let Ok(id) = id.parse()
        && serde_json::from_str::<&serde_json::value::RawValue>(body).is_ok()
    {
        return (id, interner.name(tag), one_line(body.trim()));
    }
    let body = serde_json::json!({ "Text": text }).to_string();
    (0, interner.name(FOREIGN), body.into())
}
