//! The JSON header that precedes the columns of a recorded run. The viewer depends on these names.

use serde::{Deserialize, Serialize};

use super::{Clock, Node, Totals, Violation};

#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) title: String,
    pub(super) command: String,
    pub(super) version: String,
    /// Stored as text, because JavaScript numbers cannot hold all 64 bits.
    pub(super) seed: Option<String>,
    pub(super) clock: Clock,
    pub(super) origin: Option<u64>,
    pub(super) nodes: Vec<Node>,
    pub(super) truncated: Option<String>,
    #[serde(default)]
    pub(super) explanation: Option<String>,
    #[serde(default)]
    pub(super) totals: Option<Totals>,
    pub(super) shapes: Vec<Shape>,
    pub(super) violations: Vec<Violation>,
    pub(super) columns: Vec<ColumnSize>,
}

/// The kind of an event and the names and types of its fields: events of one shape share columns.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Shape {
    pub(super) kind: String,
    pub(super) fields: Vec<ShapeField>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ShapeField {
    pub(super) name: String,
    /// Whether the field is text rather than a number.
    pub(super) text: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ColumnSize {
    pub(super) name: String,
    pub(super) bytes: usize,
    /// The count of numbers in the column.
    pub(super) count: usize,
}
