//! Encodes a run in compressed columns, at a few bytes per event.
//!
//! The following layout is compressed with gzip, which browsers decompress natively:
//!
//! ```text
//! "kvraft-run 1\n" | u32 size of the header, little-endian | header, JSON | columns, back to back
//! ```
//!
//! `header.columns` lists the columns in order, each with its name, size in bytes and count of
//! numbers. `header.shapes` lists the event kinds with their field names and types; events of one
//! shape share the columns `field.SHAPE.PLACE`. Strings are stored once, in `string.size` and
//! `string.bytes`, and referenced by number. `event.cause` is the distance back to the cause, or 0
//! for none. The module `columns` describes the number encoding.
//!
//! Columns group similar values, which compress well. A browser can also read each column into one
//! typed array, without creating an object per event.

use std::{collections::BTreeMap, io::Write, sync::Arc};

use flate2::{Compression, write::GzEncoder};

use super::{
    Band, Change, Event, Field, Operation, Run, Value, Violation,
    columns::{Column, NUMBER_MAX},
    header::{ColumnSize, Header, Shape, ShapeField},
};

/// The first bytes of the decompressed data, which identify the format and its version.
pub(super) const MAGIC: &[u8; 13] = b"kvraft-run 1\n";

impl Run {
    /// Encodes the run for [`Run::decode`] and the viewer.
    ///
    /// JavaScript cannot represent all 64-bit numbers exactly. Numbers of more than 52 bits are
    /// therefore stored as text in field values, and clamped to 52 bits elsewhere.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(Compression::best())
    }

    /// Like [`Run::encode`], but faster and with larger output.
    #[must_use]
    pub fn encode_quickly(&self) -> Vec<u8> {
        self.encode_with(Compression::fast())
    }

    fn encode_with(&self, compression: Compression) -> Vec<u8> {
        let mut encoder = Encoder::default();
        for event in &self.events {
            encoder.event(event);
        }
        self.bands.iter().for_each(|band| encoder.band(band));
        self.operations.iter().for_each(|operation| encoder.operation(operation));
        let header = self.header(&mut encoder);
        compress(&header, &encoder.columns, compression)
    }

    fn header(&self, encoder: &mut Encoder) -> Vec<u8> {
        encoder.write_strings();
        let columns = encoder.columns.iter().map(|(name, column)| ColumnSize {
            name: name.clone(),
            bytes: column.bytes.len(),
            count: column.count,
        });
        let violations = self.violations.iter().cloned();
        let header = Header {
            title: self.title.clone(),
            command: self.command.clone(),
            version: self.version.clone(),
            seed: self.seed.map(|seed| seed.to_string()),
            clock: self.clock,
            origin: self.origin_ms,
            nodes: self.nodes.clone(),
            truncated: self.truncated.clone(),
            explanation: self.explanation.clone(),
            totals: self.totals,
            shapes: encoder.shapes_in_order(),
            violations: violations
                .map(|violation| Violation { at: violation.at.min(NUMBER_MAX), ..violation })
                .collect(),
            columns: columns.collect(),
        };
        serde_json::to_vec(&header).expect("a header is plain data")
    }
}

fn compress(
    header: &[u8],
    columns: &BTreeMap<String, Column>,
    compression: Compression,
) -> Vec<u8> {
    let mut gzip = GzEncoder::new(Vec::new(), compression);
    let header_size = u32::try_from(header.len()).expect("the header is only a few kilobytes long");
    let written = gzip
        .write_all(MAGIC)
        .and_then(|()| gzip.write_all(&header_size.to_le_bytes()))
        .and_then(|()| gzip.write_all(header))
        .and_then(|()| columns.values().try_for_each(|column| gzip.write_all(&column.bytes)));
    written.and_then(|()| gzip.finish()).expect("writing to memory does not fail")
}

#[derive(Default)]
struct Encoder {
    columns: BTreeMap<String, Column>,
    shapes: BTreeMap<Shape, u64>,
    strings: BTreeMap<Arc<str>, u64>,
    texts: Vec<Arc<str>>,
    event_count: u64,
}

impl Encoder {
    fn column(&mut self, name: &str) -> &mut Column {
        if !self.columns.contains_key(name) {
            self.columns.insert(name.to_owned(), Column::default());
        }
        self.columns.get_mut(name).expect("the column exists or was just inserted")
    }

    fn string(&mut self, text: &Arc<str>) -> u64 {
        if let Some(number) = self.strings.get(text) {
            return *number;
        }
        let number = self.texts.len() as u64;
        self.texts.push(Arc::clone(text));
        self.strings.insert(Arc::clone(text), number);
        number
    }

    fn event(&mut self, event: &Event) {
        let number = self.event_count;
        self.event_count += 1;
        let shape = self.shape(event);
        self.column("event.at").delta(0, event.at);
        self.column("event.node").plain(u64::from(event.node.0));
        self.column("event.shape").plain(shape);
        let back = event.cause.map_or(0, |cause| number - u64::from(cause.0));
        self.column("event.cause").plain(back);
        self.column("event.fate").byte(event.fate.map_or(0, |fate| fate as u8 + 1));
        for (place, field) in event.fields.iter().enumerate() {
            let name = format!("field.{shape}.{place}");
            match stored(&field.value) {
                Value::Number(number) => self.column(&name).delta(event.node.0, number),
                Value::Text(text) => {
                    let string = self.string(&text);
                    self.column(&name).plain(string);
                }
            }
        }
        for change in &event.changes {
            self.column("change.event").delta(0, number);
            self.change(event.node.0, change);
        }
    }

    fn shape(&mut self, event: &Event) -> u64 {
        let field = |field: &Field| ShapeField {
            name: field.name.to_string(),
            text: matches!(stored(&field.value), Value::Text(_)),
        };
        let fields = event.fields.iter().map(field).collect();
        let shape = Shape { kind: event.kind.to_string(), fields };
        let next = self.shapes.len() as u64;
        *self.shapes.entry(shape).or_insert(next)
    }

    fn shapes_in_order(&self) -> Vec<Shape> {
        let mut shapes: Vec<_> = self.shapes.iter().collect();
        shapes.sort_by_key(|(_, number)| **number);
        shapes.into_iter().map(|(shape, _)| shape.clone()).collect()
    }

    fn change(&mut self, node: u16, change: &Change) {
        let (kind, numbers) = change_numbers(change);
        self.column("change.kind").byte(kind);
        for (name, number) in numbers.into_iter().flatten() {
            self.column(name).delta(node, number);
        }
        if let Change::LogAppend(entry) = change {
            let text = self.string(&entry.text);
            let key = self.string(&entry.key);
            self.column("append.text").delta(node, text);
            self.column("append.key").plain(key);
        }
    }

    fn band(&mut self, band: &Band) {
        let text = self.string(&band.text);
        self.column("band.kind").byte(band.kind as u8);
        self.column("band.from").delta(0, band.from);
        self.column("band.length").plain(band.to.saturating_sub(band.from));
        self.column("band.text").plain(text);
        self.column("band.node-count").plain(band.nodes.len() as u64);
        for node in &band.nodes {
            self.column("band.node").plain(u64::from(node.0));
        }
    }

    fn operation(&mut self, operation: &Operation) {
        let Operation { client, number, from, to, outcome, point, order, .. } = operation;
        let text = self.string(&operation.text);
        let answer = self.string(&operation.answer);
        let after = |at: Option<u64>| at.map_or(0, |at| at.saturating_sub(*from) + 1);
        self.column("operation.client").plain(u64::from(client.0));
        self.column("operation.number").delta(client.0, *number);
        self.column("operation.text").plain(text);
        self.column("operation.answer").plain(answer);
        self.column("operation.from").delta(0, *from);
        self.column("operation.to").plain(after(*to));
        self.column("operation.outcome").byte(*outcome as u8);
        self.column("operation.point").plain(after(point.map(|point| point.at)));
        self.column("operation.index").delta(0, point.map_or(0, |point| point.index));
        self.column("operation.order").delta(0, order.map_or(0, |order| order.0.saturating_add(1)));
        self.column("operation.key-count").plain(operation.keys.len() as u64);
        for key in &operation.keys {
            let key = self.string(key);
            self.column("operation.key").plain(key);
        }
    }

    fn write_strings(&mut self) {
        let texts = std::mem::take(&mut self.texts);
        for text in &texts {
            self.column("string.size").plain(text.len() as u64);
            self.column("string.bytes").bytes.extend_from_slice(text.as_bytes());
        }
    }
}

/// The stored form of a value. Numbers that are too large for a browser become text.
fn stored(value: &Value) -> Value {
    match value {
        Value::Number(number) if *number > NUMBER_MAX => Value::Text(number.to_string().into()),
        Value::Number(_) | Value::Text(_) => value.clone(),
    }
}

/// Returns a change's tag and its column values. An optional node is 0 for `None`, else its id plus
/// one.
fn change_numbers(change: &Change) -> (u8, [Option<(&'static str, u64)>; 3]) {
    let some = |node: &Option<super::NodeId>| node.map_or(0, |node| u64::from(node.0) + 1);
    let one = |name, number| [Some((name, number)), None, None];
    match change {
        Change::Role(role) => (1, one("change.role", *role as u64)),
        Change::Term(term) => (2, one("change.term", *term)),
        Change::Vote(node) => (3, one("change.vote", some(node))),
        Change::Leader(node) => (4, one("change.leader", some(node))),
        Change::Commit(index) => (5, one("change.commit", *index)),
        Change::Applied(index) => (6, one("change.applied", *index)),
        Change::Durable(index) => (7, one("change.durable", *index)),
        Change::LogFirst(index) => (8, one("change.first", *index)),
        Change::LogCut { from } => (9, one("change.cut", *from)),
        Change::LogAppend(entry) => {
            (10, [Some(("append.index", entry.index)), Some(("append.term", entry.term)), None])
        }
        Change::Progress { peer, matched, next } => (
            11,
            [
                Some(("progress.peer", u64::from(peer.0))),
                Some(("progress.matched", *matched)),
                Some(("progress.next", *next)),
            ],
        ),
        Change::ProgressEnd => (12, [None; 3]),
        Change::Power(power) => (13, one("change.power", *power as u64)),
    }
}
