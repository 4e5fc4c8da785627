//! Histories as JSON lines: one event per line, so that other programs can write and read them.
//!
//! ```text
//! {"at":1000,"client":1,"op":1,"invoke":{"put":{"key":"a","value":"1"}}}
//! {"at":2000,"client":1,"op":1,"ok":{"revision":2,"answers":["put"]}}
//! {"at":2000,"client":1,"op":1,"executed":5}
//! ```
//!
//! Times are nanoseconds. Bytes are a string when they are text, else `{"hex":"00ff"}`.

use bytes::Bytes;
use kvraft_base::Instant;
use serde::{Deserialize, Serialize};

use super::{Action, Condition, History, HistoryEvent, OpName, Operation, Outcome, Seen};
use crate::witness::{Place, Role};

/// A line that is not a valid event.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line_number}: {reason}")]
pub struct HistoryError {
    /// The line number, starting at 1.
    pub(crate) line_number: usize,
    /// The reason why the line is invalid.
    pub(crate) reason: String,
}

impl History {
    /// The history as JSON lines.
    #[must_use]
    pub fn to_jsonl(&self) -> String {
        let line = |event: &HistoryEvent| {
            serde_json::to_string(&Line::from(event.clone())).expect("every event serializes")
        };
        self.events.iter().flat_map(|event| [line(event), "\n".to_owned()]).collect()
    }

    /// Parses JSON lines, skipping empty ones.
    ///
    /// # Errors
    /// The first line that is not a valid event.
    pub fn from_jsonl(text: &str) -> Result<Self, HistoryError> {
        Ok(Self { events: events(text)?.into_iter().map(|(_, event)| event).collect() })
    }
}

/// Every event, with the number of its line.
pub(super) fn events(text: &str) -> Result<Vec<(usize, HistoryEvent)>, HistoryError> {
    let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
    let event = |(line_number, line)| {
        let line: Result<Line, _> = serde_json::from_str(line);
        line.map(|line| (line_number, line.into())).map_err(|error| {
            // Lines are parsed separately, so serde's line number is always 1. Remove it.
            let reason = error.to_string().replace(" at line 1 column ", ", column ");
            HistoryError { line_number, reason }
        })
    };
    lines.map(event).collect()
}

#[derive(Serialize, Deserialize)]
struct Line {
    at: u64,
    client: u64,
    op: u64,
    #[serde(flatten)]
    what: EventText,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EventText {
    Invoke(OperationText),
    Ok(Seen),
    Failed(String),
    Unknown(String),
    Executed(u64),
    Looked(u64),
}

impl From<HistoryEvent> for Line {
    fn from(event: HistoryEvent) -> Self {
        let (at, name, what) = match event {
            HistoryEvent::Invoked { at, name, operation } => {
                (at, name, EventText::Invoke(operation.into()))
            }
            HistoryEvent::Completed { at, name, outcome } => match outcome {
                Outcome::Ok(seen) => (at, name, EventText::Ok(seen)),
                Outcome::Failed(words) => (at, name, EventText::Failed(words)),
                Outcome::Unknown(words) => (at, name, EventText::Unknown(words)),
            },
            HistoryEvent::Placed { at, name, place } => match place.role {
                Role::Executed => (at, name, EventText::Executed(place.order)),
                Role::Looked => (at, name, EventText::Looked(place.order)),
            },
        };
        Self { at: at.0, client: name.client, op: name.op, what }
    }
}

impl From<Line> for HistoryEvent {
    fn from(line: Line) -> Self {
        let at = Instant(line.at);
        let name = OpName { client: line.client, op: line.op };
        let completed = |outcome| Self::Completed { at, name, outcome };
        let placed = |role, order| Self::Placed { at, name, place: Place { order, role } };
        match line.what {
            EventText::Invoke(operation) => Self::Invoked { at, name, operation: operation.into() },
            EventText::Ok(seen) => completed(Outcome::Ok(seen)),
            EventText::Failed(words) => completed(Outcome::Failed(words)),
            EventText::Unknown(words) => completed(Outcome::Unknown(words)),
            EventText::Executed(order) => placed(Role::Executed, order),
            EventText::Looked(order) => placed(Role::Looked, order),
        }
    }
}

/// The serialized form of an [`Operation`]. A single action has no enclosing tag.
#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "unknown operation")]
enum OperationText {
    Serializable { serializable: Action },
    Past { past: Span, revision: i64 },
    Compact { compact: i64 },
    Txn { txn: Txn },
    One(Action),
}

#[derive(Serialize, Deserialize)]
struct Span {
    #[serde(with = "content")]
    key: Bytes,
    #[serde(with = "end", default, skip_serializing_if = "Option::is_none")]
    end: Option<Bytes>,
}

#[derive(Serialize, Deserialize)]
struct Txn {
    #[serde(rename = "if")]
    conditions: Vec<Condition>,
    then: Vec<Action>,
    #[serde(rename = "else")]
    otherwise: Vec<Action>,
}

impl From<Operation> for OperationText {
    fn from(operation: Operation) -> Self {
        match operation {
            Operation::One(action) => Self::One(action),
            Operation::Serializable(serializable) => Self::Serializable { serializable },
            Operation::Past { key, end, revision } => {
                Self::Past { past: Span { key, end }, revision }
            }
            Operation::Compact { revision } => Self::Compact { compact: revision },
            Operation::Txn { conditions, then, otherwise } => {
                Self::Txn { txn: Txn { conditions, then, otherwise } }
            }
        }
    }
}

impl From<OperationText> for Operation {
    fn from(text: OperationText) -> Self {
        match text {
            OperationText::One(action) => Self::One(action),
            OperationText::Serializable { serializable } => Self::Serializable(serializable),
            OperationText::Past { past: Span { key, end }, revision } => {
                Self::Past { key, end, revision }
            }
            OperationText::Compact { compact } => Self::Compact { revision: compact },
            OperationText::Txn { txn: Txn { conditions, then, otherwise } } => {
                Self::Txn { conditions, then, otherwise }
            }
        }
    }
}

/// The default for `Seen::succeeded`.
pub(super) fn yes() -> bool {
    true
}

/// Serializes bytes as text, or as hexadecimal digits if they are not UTF-8.
pub(super) mod content {
    use std::borrow::Cow;

    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    #[derive(Serialize, Deserialize)]
    #[serde(untagged, expecting = "neither text nor hexadecimal digits")]
    enum EncodedBytes<'a> {
        Text(Cow<'a, str>),
        Hex { hex: String },
    }

    pub(crate) fn serialize<S: Serializer>(bytes: &Bytes, to: S) -> Result<S::Ok, S::Error> {
        let written = std::str::from_utf8(bytes).map_or_else(
            |_| EncodedBytes::Hex { hex: bytes.iter().map(|byte| format!("{byte:02x}")).collect() },
            |text| EncodedBytes::Text(text.into()),
        );
        written.serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Bytes, D::Error> {
        let hex = match EncodedBytes::deserialize(from)? {
            EncodedBytes::Text(text) => return Ok(text.into_owned().into()),
            EncodedBytes::Hex { hex } => hex,
        };
        let digit = |byte: &u8| char::from(*byte).to_digit(16);
        let byte = |pair: &[u8]| match pair {
            [high, low] => u8::try_from((digit(high)? << 4) | digit(low)?).ok(),
            _ => None,
        };
        let bytes: Option<Vec<u8>> = hex.as_bytes().chunks(2).map(byte).collect();
        bytes.map(Bytes::from).ok_or_else(|| D::Error::custom("bad hexadecimal digits"))
    }
}

/// Serializes the optional end of a range.
pub(super) mod end {
    use bytes::Bytes;
    use serde::{Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(end: &Option<Bytes>, to: S) -> Result<S::Ok, S::Error> {
        let end = end.as_ref().expect("serde skips a range end that is `None`");
        super::content::serialize(end, to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Bytes>, D::Error> {
        super::content::deserialize(from).map(Some)
    }
}
