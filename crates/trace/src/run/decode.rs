//! Decodes a run from its columns. The input is untrusted: corruption causes an error, never a
//! panic, and allocations are bounded by the size of the columns.

use std::{borrow::Cow, collections::BTreeMap, io::Read, sync::Arc};

use flate2::read::GzDecoder;

use super::{
    Band, BandKind, Change, Event, EventId, Fate, Field, LogEntry, NodeId, Operation, Order,
    Outcome, Point, Power, Role, Run, RunError, Value,
    columns::ColumnReader,
    encode::MAGIC,
    header::{ColumnSize, Header, Shape, ShapeField},
};

/// The maximum decompressed size of a recording, as a guard against decompression bombs.
const SIZE_BYTES_MAX: u64 = 1 << 30;

/// The reason why a recorded run cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunDecodeError {
    /// The input is not compressed, or is truncated.
    #[error("the recorded run cannot be decompressed")]
    Compression,
    /// The magic bytes or the version do not match.
    #[error("the input is not a recorded run, or has an unsupported format version")]
    Magic,
    /// The header is invalid, for the given reason.
    #[error("the header of the recorded run is invalid: {0}")]
    Header(&'static str),
    /// A column cannot be read.
    #[error("column {0} of the recorded run is missing, truncated or corrupt")]
    Column(String),
    /// The decoded run violates an invariant.
    #[error("the recorded run is invalid: {0}")]
    Run(RunError),
    /// The page holds no run.
    #[error("there is no recorded run in this page")]
    NoRun,
}

impl Run {
    /// Decodes the output of [`Run::encode`].
    ///
    /// # Errors
    /// Any [`RunDecodeError`] except `NoRun`.
    pub fn decode(compressed: &[u8]) -> Result<Self, RunDecodeError> {
        let mut bytes = Vec::new();
        let mut gzip = GzDecoder::new(compressed).take(SIZE_BYTES_MAX);
        gzip.read_to_end(&mut bytes).map_err(|_| RunDecodeError::Compression)?;
        let rest = bytes.strip_prefix(MAGIC).ok_or(RunDecodeError::Magic)?;
        let (size, rest) = rest.split_first_chunk::<4>().ok_or(RunDecodeError::Magic)?;
        let size = u32::from_le_bytes(*size) as usize;
        let (header, rest) =
            rest.split_at_checked(size).ok_or(RunDecodeError::Header("it is truncated"))?;
        let wrong = |_| RunDecodeError::Header("its JSON does not match this format version");
        let header: Header = serde_json::from_slice(header).map_err(wrong)?;
        let mut decoder = Decoder::new(&header, rest)?;
        let run = decoder.run(header)?;
        run.check().map_err(RunDecodeError::Run)?;
        Ok(run)
    }
}

struct Decoder<'a> {
    columns: BTreeMap<String, ColumnReader<'a>>,
    counts: BTreeMap<String, usize>,
    shapes: Vec<Shape>,
    strings: Vec<Arc<str>>,
}

type Decoded<T> = Result<T, RunDecodeError>;

impl<'a> Decoder<'a> {
    fn new(header: &Header, mut rest: &'a [u8]) -> Decoded<Self> {
        let mut columns = BTreeMap::new();
        let mut counts = BTreeMap::new();
        for ColumnSize { name, bytes: size, count } in &header.columns {
            let (bytes, after) = rest.split_at_checked(*size).ok_or_else(|| bad_column(name))?;
            rest = after;
            columns.insert(name.clone(), ColumnReader::new(bytes));
            // Cap the untrusted count at the column's size, since each number takes at least one
            // byte.
            counts.insert(name.clone(), *count.min(size));
        }
        let mut decoder =
            Self { columns, counts, shapes: header.shapes.clone(), strings: Vec::new() };
        decoder.read_strings()?;
        Ok(decoder)
    }

    fn read_strings(&mut self) -> Decoded<()> {
        for _ in 0..self.count("string.size") {
            let size = usize_of(self.plain("string.size")?)?;
            let name = "string.bytes";
            let bytes = self.columns.get_mut(name).and_then(|column| column.take(size));
            let bytes = bytes.ok_or_else(|| bad_column(name))?;
            self.strings.push(String::from_utf8_lossy(bytes).into());
        }
        Ok(())
    }

    fn count(&self, name: &str) -> usize {
        self.counts.get(name).copied().unwrap_or(0)
    }

    fn read<T>(
        &mut self,
        name: &str,
        read: impl Fn(&mut ColumnReader<'a>) -> Option<T>,
    ) -> Decoded<T> {
        let value = self.columns.get_mut(name).and_then(read);
        value.ok_or_else(|| bad_column(name))
    }

    fn plain(&mut self, name: &str) -> Decoded<u64> {
        self.read(name, ColumnReader::plain)
    }

    fn byte(&mut self, name: &str) -> Decoded<u8> {
        self.read(name, ColumnReader::byte)
    }

    fn delta(&mut self, name: &str, owner: NodeId) -> Decoded<u64> {
        self.read(name, |column| column.delta(owner.0))
    }

    fn node(&mut self, name: &str) -> Decoded<NodeId> {
        let number = self.plain(name)?;
        u16::try_from(number).map(NodeId).map_err(|_| bad_column(name))
    }

    fn string(&self, number: u64, name: &str) -> Decoded<Arc<str>> {
        let string = usize::try_from(number).ok().and_then(|place| self.strings.get(place));
        string.cloned().ok_or_else(|| bad_column(name))
    }

    fn run(&mut self, header: Header) -> Decoded<Run> {
        let mut events = self.events()?;
        self.changes(&mut events)?;
        let bands = 0..self.count("band.kind");
        let operations = 0..self.count("operation.client");
        Ok(Run {
            title: header.title,
            command: header.command,
            version: header.version,
            seed: header.seed.and_then(|seed| seed.parse().ok()),
            clock: header.clock,
            origin_ms: header.origin,
            nodes: header.nodes,
            events,
            bands: bands.map(|_| self.band()).collect::<Decoded<_>>()?,
            operations: operations.map(|_| self.operation()).collect::<Decoded<_>>()?,
            violations: header.violations,
            truncated: header.truncated,
            explanation: header.explanation,
            totals: header.totals,
        })
    }

    fn events(&mut self) -> Decoded<Vec<Event>> {
        let mut events = Vec::new();
        for number in 0..self.count("event.at") {
            let at = self.delta("event.at", NodeId(0))?;
            let node = self.node("event.node")?;
            let shape = usize_of(self.plain("event.shape")?)?;
            let back = usize_of(self.plain("event.cause")?)?;
            let fate = FATES.get(usize::from(self.byte("event.fate")?)).copied().flatten();
            let (kind, fields) = self.fields(shape, node)?;
            let wrong = || bad_column("event.cause");
            let cause = match back {
                0 => None,
                back => {
                    let cause = number.checked_sub(back).ok_or_else(wrong)?;
                    Some(EventId(u32::try_from(cause).map_err(|_| wrong())?))
                }
            };
            events.push(Event { at, node, kind, fields, cause, fate, changes: Vec::new() });
        }
        Ok(events)
    }

    fn fields(&mut self, shape: usize, node: NodeId) -> Decoded<(super::Name, Vec<Field>)> {
        let wrong = || bad_column("event.shape");
        let Shape { kind, fields } = self.shapes.get(shape).ok_or_else(wrong)?;
        let kind = kind.clone();
        let named = fields.clone();
        let mut fields = Vec::with_capacity(named.len());
        for (place, ShapeField { name, text: is_text }) in named.into_iter().enumerate() {
            let column = format!("field.{shape}.{place}");
            let value = if is_text {
                let number = self.plain(&column)?;
                Value::Text(self.string(number, &column)?)
            } else {
                Value::Number(self.delta(&column, node)?)
            };
            fields.push(Field { name: Cow::Owned(name), value });
        }
        Ok((Cow::Owned(kind), fields))
    }

    fn changes(&mut self, events: &mut [Event]) -> Decoded<()> {
        for _ in 0..self.count("change.kind") {
            let number = usize_of(self.delta("change.event", NodeId(0))?)?;
            let wrong = || bad_column("change.event");
            let event = events.get_mut(number).ok_or_else(wrong)?;
            let change = self.change(event.node)?;
            event.changes.push(change);
        }
        Ok(())
    }

    fn change(&mut self, owner: NodeId) -> Decoded<Change> {
        let kind = self.byte("change.kind")?;
        let wrong = || bad_column("change.kind");
        let mut one = |name: &str| self.delta(name, owner);
        Ok(match kind {
            1 => Change::Role(variant(&ROLES, one("change.role")?, "change.role")?),
            2 => Change::Term(one("change.term")?),
            3 => Change::Vote(optional(one("change.vote")?)?),
            4 => Change::Leader(optional(one("change.leader")?)?),
            5 => Change::Commit(one("change.commit")?),
            6 => Change::Applied(one("change.applied")?),
            7 => Change::Durable(one("change.durable")?),
            8 => Change::LogFirst(one("change.first")?),
            9 => Change::LogCut { from: one("change.cut")? },
            10 => {
                let index = one("append.index")?;
                let term = one("append.term")?;
                let text = one("append.text")?;
                let key = self.plain("append.key")?;
                let text = self.string(text, "append.text")?;
                let key = self.string(key, "append.key")?;
                Change::LogAppend(LogEntry { index, term, text, key })
            }
            11 => {
                let peer = one("progress.peer")?;
                let matched = one("progress.matched")?;
                let peer = optional(peer.saturating_add(1))?.ok_or_else(wrong)?;
                Change::Progress { peer, matched, next: one("progress.next")? }
            }
            12 => Change::ProgressEnd,
            13 => Change::Power(variant(&POWERS, one("change.power")?, "change.power")?),
            _ => return Err(wrong()),
        })
    }

    fn band(&mut self) -> Decoded<Band> {
        let kind = variant(&BAND_KINDS, self.byte("band.kind")?, "band.kind")?;
        let from = self.delta("band.from", NodeId(0))?;
        let to = from.saturating_add(self.plain("band.length")?);
        let text = self.plain("band.text")?;
        let text = self.string(text, "band.text")?;
        let count = self.plain("band.node-count")?;
        let nodes = (0..count).map(|_| self.node("band.node")).collect::<Decoded<_>>()?;
        Ok(Band { nodes, kind, from, to, text })
    }

    fn operation(&mut self) -> Decoded<Operation> {
        let client = self.node("operation.client")?;
        let number = self.delta("operation.number", client)?;
        let text = self.plain("operation.text")?;
        let answer = self.plain("operation.answer")?;
        let from = self.delta("operation.from", NodeId(0))?;
        let to = self.plain("operation.to")?;
        let outcome = variant(&OUTCOMES, self.byte("operation.outcome")?, "operation.outcome")?;
        let point = self.plain("operation.point")?;
        let index = self.delta("operation.index", NodeId(0))?;
        // Recordings of release 0.3.1 lack this column.
        let has_order = self.count("operation.order") > 0;
        let order = if has_order { self.delta("operation.order", NodeId(0))? } else { 0 };
        let count = self.plain("operation.key-count")?;
        let mut keys = Vec::new();
        for _ in 0..count {
            let key = self.plain("operation.key")?;
            keys.push(self.string(key, "operation.key")?);
        }
        let after = |back: u64| back.checked_sub(1).map(|since| from.saturating_add(since));
        Ok(Operation {
            client,
            number,
            text: self.string(text, "operation.text")?,
            keys,
            from,
            to: after(to),
            outcome,
            answer: self.string(answer, "operation.answer")?,
            point: after(point).map(|at| Point { at, index }),
            order: order.checked_sub(1).map(Order),
        })
    }
}

fn bad_column(name: &str) -> RunDecodeError {
    RunDecodeError::Column(name.to_owned())
}

fn usize_of(number: u64) -> Decoded<usize> {
    usize::try_from(number).map_err(|_| RunDecodeError::Header("a size is out of range"))
}

/// Decodes an optional node: 0 is `None`, and `n + 1` is node `n`.
fn optional(number: u64) -> Decoded<Option<NodeId>> {
    let Some(node) = number.checked_sub(1) else { return Ok(None) };
    let wrong = |_| bad_column("of node ids");
    u16::try_from(node).map(|node| Some(NodeId(node))).map_err(wrong)
}

/// Decodes an enum that is stored as the index of its variant.
fn variant<T: Copy>(variants: &[T], index: impl Into<u64>, column: &str) -> Decoded<T> {
    let found = usize::try_from(index.into()).ok().and_then(|index| variants.get(index));
    found.copied().ok_or_else(|| bad_column(column))
}

const ROLES: [Role; 4] = [Role::Follower, Role::PreCandidate, Role::Candidate, Role::Leader];
const FATES: [Option<Fate>; 4] =
    [None, Some(Fate::Delivered), Some(Fate::Lost), Some(Fate::Pending)];
const POWERS: [Power; 4] = [Power::Up, Power::Down, Power::Paused, Power::Silent];
const OUTCOMES: [Outcome; 3] = [Outcome::Ok, Outcome::Failed, Outcome::Unknown];
const BAND_KINDS: [BandKind; 6] = [
    BandKind::Crash,
    BandKind::Pause,
    BandKind::Partition,
    BandKind::Link,
    BandKind::Disk,
    BandKind::Clock,
];
