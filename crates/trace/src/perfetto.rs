//! Exports a run for the Perfetto viewer (ui.perfetto.dev) and Chrome's `about:tracing`.
//!
//! Nodes are shown as threads of one process. Each event is drawn as a slice of one microsecond,
//! because Perfetto can attach message arrows only to slices. Leadership periods are slices between
//! elections. Client operations and fault intervals are asynchronous slices, which may overlap.
//!
//! Times are in microseconds. A run with logical time gets ten microseconds per step.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use serde::Serialize;
use serde_json::Number;

use crate::{
    json::write_json,
    run::{Change, Clock, Event, EventId, NodeId, Role, Run, Value},
};

/// Renders a run as a complete JSON file.
///
/// # Errors
/// Those of `output`.
pub fn write(run: &Run, output: &mut dyn Write) -> io::Result<()> {
    output.write_all(b"{\"traceEvents\":[\n")?;
    let mut writer = Writer { run, output, line: Vec::new(), count: 0 };
    writer.names()?;
    for (number, event) in (0..).zip(&run.events) {
        writer.event(EventId(number), event)?;
    }
    writer.leaders()?;
    writer.bands()?;
    writer.operations()?;
    writer.violations()?;
    output.write_all(b"\n],\"displayTimeUnit\":\"ms\"}\n")
}

/// An element of `traceEvents`, with the field names of Chrome's Trace Event Format.
#[derive(Default, Serialize)]
struct Item<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    args: Option<BTreeMap<&'a str, Value>>,
    /// The binding point of an arrow.
    #[serde(skip_serializing_if = "Option::is_none")]
    bp: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cat: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dur: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    name: &'a str,
    /// The phase, which is the kind of item.
    ph: &'a str,
    pid: u64,
    /// The scope of an instant.
    #[serde(skip_serializing_if = "Option::is_none")]
    s: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tid: Option<NodeId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts: Option<Number>,
}

impl<'a> Item<'a> {
    fn new(ph: &'a str, name: &'a str) -> Self {
        Self { name, ph, pid: 1, ..Self::default() }
    }

    fn with_argument(self, name: &'a str, value: impl Into<Value>) -> Self {
        Self { args: Some([(name, value.into())].into()), ..self }
    }
}

struct Writer<'a> {
    run: &'a Run,
    output: &'a mut dyn Write,
    line: Vec<u8>,
    count: u64,
}

impl Writer<'_> {
    fn put(&mut self, item: &Item<'_>) -> io::Result<()> {
        self.line.clear();
        if self.count != 0 {
            self.line.extend_from_slice(b",\n");
        }
        self.count += 1;
        write_json(&mut self.line, item);
        self.output.write_all(&self.line)
    }

    /// Writes an item at a time on a node's thread.
    fn put_at(&mut self, node: NodeId, at: u64, item: Item<'_>) -> io::Result<()> {
        self.put(&Item { tid: Some(node), ts: Some(self.time(at)), ..item })
    }

    /// Converts a time to microseconds with three decimals.
    fn time(&self, at: u64) -> Number {
        match self.run.clock {
            Clock::Logical => at.saturating_mul(10).into(),
            Clock::Virtual | Clock::Wall => {
                let text = format!("{}.{:03}", at / 1000, at % 1000);
                text.parse().expect("a decimal is valid JSON")
            }
        }
    }

    fn end(&self) -> u64 {
        let operations = self.run.operations.iter().filter_map(|operation| operation.to);
        let events = self.run.events.iter().map(|event| event.at);
        events.chain(operations).max().unwrap_or_default()
    }

    fn names(&mut self) -> io::Result<()> {
        self.put(&Item::new("M", "process_name").with_argument("name", self.run.title.as_str()))?;
        for (number, node) in (0..=u16::MAX).zip(&self.run.nodes) {
            let item = |name| Item { tid: Some(NodeId(number)), ..Item::new("M", name) };
            self.put(&item("thread_name").with_argument("name", node.name.as_str()))?;
            self.put(&item("thread_sort_index").with_argument("sort_index", u64::from(number)))?;
        }
        Ok(())
    }

    fn event(&mut self, id: EventId, event: &Event) -> io::Result<()> {
        let args = event.fields.iter().map(|field| (field.name.as_ref(), field.value.clone()));
        let slice =
            Item { args: Some(args.collect()), dur: Some(1), ..Item::new("X", &event.kind) };
        self.put_at(event.node, event.at, slice)?;
        if let Some(cause) = event.cause {
            let id = Some(u64::from(id.0));
            let arrow =
                |ph| Item { bp: Some("e"), cat: Some("message"), id, ..Item::new(ph, "message") };
            let sent = &self.run.events[cause.0 as usize];
            self.put_at(sent.node, sent.at, arrow("s"))?;
            self.put_at(event.node, event.at, arrow("f"))?;
        }
        for change in &event.changes {
            if let Change::Commit(index) = change {
                let name = format!("commit of {}", self.run.nodes[usize::from(event.node.0)].name);
                let counter = Item { ts: Some(self.time(event.at)), ..Item::new("C", &name) };
                self.put(&counter.with_argument("index", *index))?;
            }
        }
        Ok(())
    }

    /// Writes a slice for each period of leadership.
    fn leaders(&mut self) -> io::Result<()> {
        let mut since = BTreeMap::<NodeId, (u64, u64)>::new();
        let mut terms = BTreeMap::<NodeId, u64>::new();
        let run = self.run;
        for event in &run.events {
            for change in &event.changes {
                match change {
                    Change::Term(term) => drop(terms.insert(event.node, *term)),
                    Change::Role(Role::Leader) => {
                        let term = terms.get(&event.node).copied().unwrap_or_default();
                        since.entry(event.node).or_insert((event.at, term));
                    }
                    Change::Role(_) | Change::Power(_) => {
                        if let Some((from, term)) = since.remove(&event.node) {
                            let name = format!("leads in term {term}");
                            self.span(event.node, "leader", (from, event.at), &name)?;
                        }
                    }
                    _ => {}
                }
            }
        }
        let end = self.end();
        for (node, (from, term)) in since {
            self.span(node, "leader", (from, end), &format!("leads in term {term}"))?;
        }
        Ok(())
    }

    fn bands(&mut self) -> io::Result<()> {
        for band in &self.run.bands {
            let all: Vec<_> = (0..self.run.nodes.len())
                .filter_map(|it| u16::try_from(it).ok().map(NodeId))
                .collect();
            let nodes = if band.nodes.is_empty() { &all } else { &band.nodes };
            for node in nodes {
                self.span(*node, "fault", (band.from, band.to), &band.text)?;
            }
        }
        Ok(())
    }

    fn operations(&mut self) -> io::Result<()> {
        let end = self.end();
        for operation in &self.run.operations {
            let until = operation.to.unwrap_or(end);
            let text = match operation.answer.as_ref() {
                "" => operation.text.to_string(),
                answer => format!("{} → {answer}", operation.text),
            };
            self.span(operation.client, "operation", (operation.from, until), &text)?;
        }
        Ok(())
    }

    /// Writes an asynchronous slice with a unique id.
    fn span(
        &mut self,
        node: NodeId,
        category: &str,
        (from, to): (u64, u64),
        name: &str,
    ) -> io::Result<()> {
        let id = Some(self.count);
        let edge = |ph| Item { cat: Some(category), id, ..Item::new(ph, name) };
        self.put_at(node, from, edge("b"))?;
        self.put_at(node, to, edge("e"))
    }

    fn violations(&mut self) -> io::Result<()> {
        for violation in &self.run.violations {
            let node = violation.nodes.first().copied().unwrap_or(NodeId(0));
            let name = format!("VIOLATION: {}", violation.check);
            let instant = Item { s: Some("g"), ..Item::new("i", &name) };
            self.put_at(node, violation.at, instant.with_argument("text", &*violation.text))?;
        }
        Ok(())
    }
}
