//! Plans as text: one fault or operation per line. `#` starts a comment, except inside a key or
//! a value.
//!
//! ```text
//! client 1 home 2 pinned
//! client 1 after 0.001s put k0 c1v1
//! # the leader loses power while a follower is cut off
//! at 1.250s partition isolate 3
//! at 1.900s crash leader
//! at 4.000s heal
//! ```

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fmt,
    str::FromStr,
    time::Duration,
};

use kvraft_base::{Instant, MemberId};

use super::{
    ClientPlan, Directive, Fault, Intent, Plan, TimedFault,
    client_text::{ClientLine, write_client},
    directive::Validate,
    syntax::{
        CLIENT_FORM, FAULT_FORM, HEADER_FORMS, OPERATION_FORM, OPERATION_FORMS, SETTING_FORMS,
        matching, with_expected,
    },
};
use crate::time::{parse_time, seconds};

/// The maximum time in a plan, longer than any run.
const TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// The largest count, size or factor in a plan.
pub(super) const NUMBER_MAX: u64 = 1 << 40;

/// An invalid line in a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanError {
    /// The line number, starting at 1.
    pub line_number: usize,
    /// The line.
    pub line: String,
    /// The cause. Further lines show the expected form.
    pub reason: String,
}

impl PlanError {
    /// Creates an error for the first statement of `text` that matches `is_match`.
    pub(crate) fn at(text: &str, is_match: impl Fn(&str) -> bool, reason: String) -> Self {
        let mut lines = text.lines().enumerate();
        let (at, line) = lines.find(|(_, line)| is_match(statement_of(line))).unwrap_or_default();
        Self { line_number: at + 1, line: line.to_owned(), reason }
    }
}

impl fmt::Display for PlanError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cause, help) =
            self.reason.split_at(self.reason.find('\n').unwrap_or(self.reason.len()));
        write!(f, "line {}: {cause}: {}{help}", self.line_number, self.line)
    }
}

impl std::error::Error for PlanError {}

/// Appends the expected form of a `seed`, `check`, `rule` or `set` line to an error.
pub(crate) fn header_error(reason: &str, words: &[&str]) -> String {
    with_expected(reason, "", &matching(HEADER_FORMS, words))
}

/// Appends the expected forms of a `size` or `policy` line to an error.
pub(crate) fn setting_error(reason: &str, keyword: &str) -> String {
    with_expected(reason, "", &matching(SETTING_FORMS, &[keyword]))
}

/// Appends the expected form of the fault in `words` to an error, or the names of all faults.
fn fault_error(reason: &str, prefix: &str, words: &[&str]) -> String {
    let forms = matching(Fault::FORMS, words);
    if forms.is_empty() {
        return format!(
            "{}\n  FAULT is one of {}",
            with_expected(reason, prefix, &["FAULT"]),
            Fault::NAMES
        );
    }
    with_expected(reason, prefix, &forms)
}

/// Appends the expected form of a `client` line to an error.
fn client_error(reason: &str, statement: &str) -> String {
    let words: Vec<&str> = statement.split_whitespace().collect();
    match words.get(2).copied() {
        Some("home") => with_expected(reason, "", &[CLIENT_FORM]),
        Some(when @ ("after" | "reserve")) => {
            let forms = matching(OPERATION_FORMS, words.get(4..).unwrap_or_default());
            let forms = if forms.is_empty() { OPERATION_FORMS } else { &forms };
            with_expected(reason, &format!("client N {when} TIME "), forms)
        }
        _ => with_expected(reason, "", &[CLIENT_FORM, OPERATION_FORM]),
    }
}

impl fmt::Display for TimedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {} {}", seconds(Duration::from_nanos(self.at.0)), self.fault)
    }
}

/// One line for each client, operation, directive and fault.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.clients.iter().try_for_each(|client| write_client(f, client))?;
        self.directives.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        self.faults.iter().try_for_each(|timed| writeln!(f, "{timed}"))
    }
}

/// Calls `read` for every non-empty line, with comments stripped.
///
/// # Errors
/// The first line that `read` rejects.
pub(crate) fn read_lines(
    text: &str,
    mut read: impl FnMut(&str) -> Result<(), String>,
) -> Result<(), PlanError> {
    for (at, line) in text.lines().enumerate() {
        let statement = statement_of(line);
        if !statement.is_empty() {
            let line_number = at + 1;
            let line = line.to_owned();
            read(statement).map_err(|reason| PlanError { line_number, line, reason })?;
        }
    }
    Ok(())
}

/// Removes the comment from a line. Keys and values may contain `#`, so in an operation a comment
/// must follow white space.
fn statement_of(line: &str) -> &str {
    let mut words = line.split_whitespace();
    let is_operation =
        words.next() == Some("client") && matches!(words.nth(1), Some("after" | "reserve"));
    let starts_comment = |at: &usize| !is_operation || line[..*at].ends_with(char::is_whitespace);
    let end = line.match_indices('#').map(|(at, _)| at).find(starts_comment);
    line[..end.unwrap_or(line.len())].trim()
}

#[derive(Debug)]
pub(crate) enum PlanLine<'a> {
    /// A client's settings.
    Client(&'a ClientPlan),
    /// A client's operation.
    Operation(&'a Intent),
    /// A fault.
    Fault(&'a TimedFault),
    /// A directive.
    Other,
}

#[derive(Debug)]
pub(crate) struct PlanReader {
    validate: Validate,
    directives: Vec<Directive>,
    clients: BTreeMap<u64, ClientPlan>,
    faults: Vec<TimedFault>,
}

impl PlanReader {
    pub(crate) fn new(validate: Validate) -> Self {
        Self { validate, directives: Vec::new(), clients: BTreeMap::new(), faults: Vec::new() }
    }

    /// Parses one line, from which comments have been stripped.
    ///
    /// # Errors
    /// The reason why the line is invalid.
    pub(crate) fn read(&mut self, statement: &str) -> Result<PlanLine<'_>, String> {
        let mut words = Words(statement.split_whitespace());
        let first = words.next("line")?;
        if let Some(directive) = Directive::parse(statement, self.validate) {
            self.directives.push(directive?);
            return Ok(PlanLine::Other);
        }
        if first != "client" {
            self.faults.push(statement.parse()?);
            return Ok(PlanLine::Fault(self.faults.last().expect("pushed above")));
        }
        let line = words.client().and_then(|line| words.end().map(|()| line));
        match line.map_err(|reason| client_error(&reason, statement))? {
            ClientLine::Settings(client) => match self.clients.entry(client.id) {
                Entry::Vacant(vacant) => Ok(PlanLine::Client(vacant.insert(client))),
                Entry::Occupied(_) => Err(format!("client {} is declared twice", client.id)),
            },
            ClientLine::Operation(id, operation) => {
                let client = self.clients.get_mut(&id).ok_or_else(|| {
                    with_expected(&format!("client {id} is not declared above"), "", &[CLIENT_FORM])
                })?;
                client.operations.push(operation);
                Ok(PlanLine::Operation(&client.operations.last().expect("pushed above").intent))
            }
        }
    }

    pub(crate) fn finish(self) -> Plan {
        Plan::new(self.clients.into_values().collect(), self.faults)
            .with_directives(self.directives)
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all: Vec<&str> = text.split_whitespace().collect();
        Words(text.split_whitespace()).last_fault().map_err(|reason| fault_error(&reason, "", &all))
    }
}

impl FromStr for TimedFault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all: Vec<&str> = text.split_whitespace().collect();
        let mut words = Words(text.split_whitespace());
        let first = words.next("at")?;
        if first != "at" {
            let forms = [&[FAULT_FORM, CLIENT_FORM, OPERATION_FORM], HEADER_FORMS].concat();
            return Err(with_expected(&format!("a line cannot start with `{first}`"), "", &forms));
        }
        let timed =
            words.nanos().and_then(|at| Ok(Self { at: Instant(at), fault: words.last_fault()? }));
        timed.map_err(|reason| fault_error(&reason, "at TIME ", all.get(2..).unwrap_or_default()))
    }
}

/// The remaining words of a line.
pub(crate) struct Words<'a>(pub(crate) std::str::SplitWhitespace<'a>);

impl<'a> Words<'a> {
    pub(super) fn peek(&self) -> Option<&'a str> {
        self.0.clone().next()
    }

    pub(crate) fn next(&mut self, what: &str) -> Result<&'a str, String> {
        self.0.next().ok_or_else(|| format!("missing: {what}"))
    }

    pub(crate) fn end(&mut self) -> Result<(), String> {
        match self.0.next() {
            None => Ok(()),
            Some(word) => Err(format!("unexpected word: {word}")),
        }
    }

    /// Reads a fault that ends the line.
    fn last_fault(&mut self) -> Result<Fault, String> {
        let fault = self.fault()?;
        self.end()?;
        Ok(fault)
    }

    fn nanos(&mut self) -> Result<u64, String> {
        let word = self.next("time")?;
        match parse_time(word)? {
            nanos if u128::from(nanos) <= TIME_MAX.as_nanos() => Ok(nanos),
            _ => Err(format!("longer than a day: {word}")),
        }
    }

    pub(crate) fn duration(&mut self) -> Result<Duration, String> {
        self.nanos().map(Duration::from_nanos)
    }

    /// Parses a size, count or factor of at most `most`. `what` names it in errors.
    pub(crate) fn bounded(&mut self, what: &str, most: u64) -> Result<u64, String> {
        match self.number(what)? {
            number if number <= most => Ok(number),
            number => Err(format!("a {what} is at most {most}: {number}")),
        }
    }

    pub(crate) fn number(&mut self, what: &str) -> Result<u64, String> {
        let word = self.next(what)?;
        word.parse().map_err(|_| format!("not a {what}: {word}"))
    }

    pub(crate) fn positive(&mut self, what: &str) -> Result<u64, String> {
        match self.bounded(what, NUMBER_MAX)? {
            0 => Err(format!("a {what} must be at least 1")),
            number => Ok(number),
        }
    }

    pub(crate) fn server(&mut self) -> Result<MemberId, String> {
        self.number("server").map(MemberId)
    }
}
