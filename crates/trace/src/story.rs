//! Tells a simulated run in about 20 lines, whatever its length.
//!
//! `timeline` turns a recording into steps, each with one sentence. `overview` selects those that
//! summarize the run, and `lead_up` those that concern its violation.

mod faults;
mod lead_up;
mod overview;
#[cfg(test)]
mod tests;
mod timeline;

use std::{collections::BTreeSet, ops::RangeInclusive};

use crate::run::{NodeId, Run};

pub use lead_up::lead_up;
pub use overview::{fault_count, overview};

#[derive(Clone, Debug, PartialEq, Eq)]
enum Topic {
    /// A fault, with the name under which it is counted.
    Fault(String),
    Repair,
    Restart,
    Vote,
    Leader,
    Append,
    Commit,
    Client,
    Other,
}

/// One line of a story.
#[derive(Debug)]
struct Step {
    at: u64,
    topic: Topic,
    text: String,
    /// The servers that act or are affected.
    nodes: Vec<NodeId>,
    /// The acting server's term.
    term: u64,
    /// The indexes of the affected log entries.
    entries: Option<RangeInclusive<u64>>,
    /// The end of a fault that lasts, or `u64::MAX` if the run ends first.
    until: Option<u64>,
}

impl Step {
    fn new(at: u64, topic: Topic, text: String) -> Self {
        Self { at, topic, text, nodes: Vec::new(), term: 0, entries: None, until: None }
    }

    fn is_fault(&self) -> bool {
        matches!(self.topic, Topic::Fault(_))
    }

    fn affects(&self, nodes: &[NodeId]) -> bool {
        self.nodes.iter().any(|node| nodes.contains(node))
    }

    fn line(&self) -> String {
        let mut line = format!("{:>10}  {}", seconds(self.at), self.text);
        if let Some(until) = self.until.filter(|until| *until != u64::MAX) {
            line += &format!(" (until {})", seconds(until));
        }
        line
    }
}

/// A bounded choice of steps. Those that are added first take precedence.
struct Selection<'a> {
    steps: &'a [Step],
    chosen: BTreeSet<usize>,
}

impl<'a> Selection<'a> {
    const COUNT_MAX: usize = 15;

    fn new(steps: &'a [Step]) -> Self {
        Self { steps, chosen: BTreeSet::new() }
    }

    /// The indexes of the matching steps that are not yet chosen.
    fn candidates(&self, is_wanted: impl Fn(&Step) -> bool) -> Vec<usize> {
        let unchosen = (0..self.steps.len()).filter(|index| !self.chosen.contains(index));
        unchosen.filter(|index| is_wanted(&self.steps[*index])).collect()
    }

    fn room(&self) -> usize {
        Self::COUNT_MAX - self.chosen.len()
    }

    /// Adds the last `count` matching steps.
    fn add_last(&mut self, count: usize, is_wanted: impl Fn(&Step) -> bool) {
        let count = count.min(self.room());
        self.chosen.extend(self.candidates(is_wanted).into_iter().rev().take(count));
    }

    /// Adds `count` matching steps, evenly spread from the first to the last.
    fn add_spread(&mut self, count: usize, is_wanted: impl Fn(&Step) -> bool) {
        let found = self.candidates(is_wanted);
        let count = count.min(self.room()).min(found.len());
        for number in 0..count {
            self.chosen.insert(found[number * (found.len() - 1) / (count - 1).max(1)]);
        }
    }

    fn chosen(&self) -> Vec<&'a Step> {
        self.chosen.iter().map(|index| &self.steps[*index]).collect()
    }

    fn lines(&self) -> Vec<String> {
        self.chosen().into_iter().map(Step::line).collect()
    }
}

fn seconds(nanos: u64) -> String {
    format!("{}.{:03}s", nanos / 1_000_000_000, nanos / 1_000_000 % 1_000)
}

fn name_of(run: &Run, node: NodeId) -> &str {
    &run.nodes[usize::from(node.0)].name
}

fn node_named(run: &Run, name: &str) -> Option<NodeId> {
    let at = run.nodes.iter().position(|node| node.name == name)?;
    u16::try_from(at).ok().map(NodeId)
}

fn entry_range(entries: &RangeInclusive<u64>) -> String {
    if entries.start() == entries.end() {
        return format!("entry {}", entries.end());
    }
    format!("entries {} to {}", entries.start(), entries.end())
}

/// Cuts a client's request or response to part of a line.
fn shortened(text: &str) -> String {
    const CHAR_COUNT_MAX: usize = 60;
    match text.char_indices().nth(CHAR_COUNT_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
