//! Renders a run as text, with one line per event and one column per node.

use std::fmt::Write as _;

use kvraft_base::Escaped;

use crate::run::{Clock, Event, Fate, Operation, Outcome, Run};

/// Renders the run, starting with its violations.
#[must_use]
pub fn write(run: &Run) -> String {
    parts(run).collect()
}

/// Like [`write()`], but yields the text in parts of whole lines.
pub fn parts(run: &Run) -> impl Iterator<Item = String> {
    let width = run.nodes.iter().map(|node| node.name.chars().count()).max().unwrap_or_default();
    let events = run.events.iter().enumerate();
    let events = events.map(move |(number, event)| event_line(run, number, event, width));
    let heading = (!run.operations.is_empty()).then(|| "\noperations\n".to_owned());
    let operations = run.operations.iter().map(|operation| operation_line(run, operation));
    std::iter::once(head(run)).chain(events).chain(heading).chain(operations)
}

fn head(run: &Run) -> String {
    let mut text = format!("{}\n", run.title);
    if !run.command.is_empty() {
        put(&mut text, format_args!("reproduce with: {}\n", run.command));
    }
    if let Some(why) = &run.truncated {
        put(&mut text, format_args!("incomplete: {why}\n"));
    }
    for violation in &run.violations {
        let at = time(run, violation.at);
        put(
            &mut text,
            format_args!("VIOLATION at {at}: {}: {}\n", violation.check, violation.text),
        );
    }
    text.push('\n');
    text
}

fn operation_line(run: &Run, operation: &Operation) -> String {
    let to = operation.to.map_or_else(|| "…".to_owned(), |to| time(run, to));
    let outcome = match operation.outcome {
        Outcome::Ok => "ok",
        Outcome::Failed => "failed",
        Outcome::Unknown => "unknown",
    };
    let name = &run.nodes[usize::from(operation.client.0)].name;
    let Operation { number, text: request, answer, .. } = operation;
    let when = format!("{} to {to}", time(run, operation.from));
    let [name, request, answer] = [&**name, request, answer].map(escaped);
    format!("{when}  {name}  {number}. {request}: {outcome} {answer}\n")
}

fn event_line(run: &Run, number: usize, event: &Event, width: usize) -> String {
    let name = &run.nodes[usize::from(event.node.0)].name;
    // Each node has its own indentation, so that its events line up.
    let depth = usize::from(event.node.0) * 2;
    let at = time(run, event.at);
    let mut text = format!("{number:>7} {at:>12} {:depth$}{name:<width$} {}", "", event.kind);
    for field in &event.fields {
        let value = field.value.to_string();
        put(&mut text, format_args!(" {}={}", escaped(&field.name), escaped(&value)));
    }
    if let Some(cause) = event.cause {
        put(&mut text, format_args!(" ← {}", cause.0));
    }
    if event.fate == Some(Fate::Lost) {
        text.push_str(" (lost)");
    }
    text.push('\n');
    text
}

/// Keeps a key or value from breaking its line, or from controlling the terminal.
fn escaped(text: &str) -> Escaped<'_> {
    Escaped(text.as_bytes())
}

fn time(run: &Run, at: u64) -> String {
    match run.clock {
        Clock::Logical => at.to_string(),
        Clock::Virtual | Clock::Wall => {
            format!("{}.{:06}s", at / 1_000_000_000, at / 1_000 % 1_000_000)
        }
    }
}

fn put(text: &mut String, what: std::fmt::Arguments<'_>) {
    text.write_fmt(what).expect("writing to a string cannot fail");
}
