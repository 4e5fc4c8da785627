//! A recorded run: everything that the viewer shows, as plain data.
//!
//! The simulator, the flight recorder and logs of other programs provide different information.
//! This common model makes consumers independent of the source.
//!
//! Invariants, verified by [`Run::check`]:
//! - events are in chronological order: a cause precedes its event, and times never decrease;
//! - each node's events are in execution order, so happens-before follows from that order and
//!   [`Event::cause`] alone. Vector clocks are derived, never stored;
//! - every referenced node, event and operation exists.
//!
//! Limitation: there are no binary values. All content is text, truncated by its producer.

mod check;
mod columns;
mod cuts;
mod decode;
mod encode;
mod header;
mod page;
#[cfg(test)]
mod tests;

use std::{borrow::Cow, fmt, sync::Arc};

use serde::{Deserialize, Serialize};

pub use check::RunError;
pub use cuts::describe_cuts;
pub use decode::RunDecodeError;
pub use page::{live_page, page, runs_of, site_page};

/// A name from a small set, such as an event kind. Borrowed if it is known at compile time.
pub type Name = Cow<'static, str>;

/// An index into [`Run::nodes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u16);

/// An index into [`Run::events`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventId(pub u32);

/// A recorded run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Run {
    /// A short description.
    pub title: String,
    /// The command that reproduces the run; empty if there is none.
    pub command: String,
    /// The program and version that produced the run.
    pub version: String,
    /// The seed of a simulated run.
    pub seed: Option<u64>,
    /// The time base of [`Event::at`].
    pub clock: Clock,
    /// Time 0 in milliseconds since the Unix epoch, if the run uses real time.
    pub origin_ms: Option<u64>,
    /// The participants, in display order.
    pub nodes: Vec<Node>,
    /// The events, in chronological order.
    pub events: Vec<Event>,
    /// The fault intervals.
    pub bands: Vec<Band>,
    /// The client operations.
    pub operations: Vec<Operation>,
    /// Rules that were broken.
    pub violations: Vec<Violation>,
    /// A notice for the viewer that describes what was omitted and why.
    pub truncated: Option<String>,
    /// Background that the viewer shows above the run, such as the story of an example.
    pub explanation: Option<String>,
    /// The counts that the simulator prints for this run.
    pub totals: Option<Totals>,
}

/// The simulator's own counts, which differ from the numbers of recorded nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The number of clients in the simulation plan. The recording may have more client nodes,
    /// which the simulator adds for its final check.
    pub clients: u64,
}

/// The time base of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Clock {
    /// Nanoseconds of simulated time since the start.
    Virtual,
    /// Nanoseconds of real time since the beginning of the recording.
    Wall,
    /// Steps in a causal order: the recording has no times.
    Logical,
}

/// A participant in a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The display name: `server1`, `client2`, `coord`.
    pub name: String,
    /// The kind of node.
    pub kind: NodeKind,
}

/// The kind of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeKind {
    /// A server, which has a log.
    Server,
    /// A client, which issues operations.
    Client,
    /// The coordinator, with which servers register.
    Coordinator,
    /// The environment, which injects faults and checks rules.
    World,
}

/// An event at a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Event {
    /// The time; see [`Clock`].
    pub at: u64,
    /// The node at which it happened.
    pub node: NodeId,
    /// The name of a message, consensus event or fault.
    pub kind: Name,
    /// Details, in display order. The viewer interprets `to` and `from` (node names), `term` and
    /// `key`.
    pub fields: Vec<Field>,
    /// The event that caused this one, such as the send for a receive.
    pub cause: Option<EventId>,
    /// The delivery status, if this is a send.
    pub fate: Option<Fate>,
    /// The resulting changes to the node's displayed state.
    pub changes: Vec<Change>,
}

/// A named detail of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Field {
    /// The field's name.
    pub name: Name,
    /// The field's value.
    pub value: Value,
}

/// A value of a field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Value {
    /// A number, which is more compact than text and can be compared.
    Number(u64),
    /// Anything else.
    Text(Arc<str>),
}

/// A message's delivery status. Recorded runs store the variant's position, so do not reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fate {
    /// Received at least once.
    Delivered,
    /// Dropped, and never received.
    Lost,
    /// Still in flight when the run ended.
    Pending,
}

/// A change to a node's displayed state. Initially, a server is a running follower in term 0, with
/// an empty log whose first index is 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    /// The node's role in its term.
    Role(Role),
    /// The node's term.
    Term(u64),
    /// The node's vote in its term.
    Vote(Option<NodeId>),
    /// The leader known to the node.
    Leader(Option<NodeId>),
    /// The commit index.
    Commit(u64),
    /// The applied index.
    Applied(u64),
    /// The highest durable index.
    Durable(u64),
    /// The first index still in the log. Earlier entries exist only in a snapshot or checkpoint.
    LogFirst(u64),
    /// The log was truncated.
    LogCut {
        /// The first removed index.
        from: u64,
    },
    /// An entry was appended to the log.
    LogAppend(LogEntry),
    /// A leader's replication progress for a follower.
    Progress {
        /// The follower.
        peer: NodeId,
        /// The highest index known to be durable on the follower.
        matched: u64,
        /// Next index to send.
        next: u64,
    },
    /// The node is no longer leader, so its replication progress is cleared.
    ProgressEnd,
    /// The state of the node's process.
    Power(Power),
}

/// A log entry as displayed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LogEntry {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// A one-line summary.
    pub text: Arc<str>,
    /// The affected key; empty if there are none or several.
    pub key: Arc<str>,
}

/// A Raft role. Recorded runs store the variant's position, so do not reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs a pre-vote.
    PreCandidate,
    /// Runs an election.
    Candidate,
    /// Leads the cluster.
    Leader,
}

/// The state of a node's process. Recorded runs store the variant's position, so do not reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Power {
    /// The process is running.
    Up,
    /// The process has exited.
    Down,
    /// The process is paused.
    Paused,
    /// The process records nothing more. It may have exited, or be paused or cut off.
    Silent,
}

/// A time interval during which a fault affected some nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Band {
    /// The affected nodes; empty means all.
    pub nodes: Vec<NodeId>,
    /// The kind of fault.
    pub kind: BandKind,
    /// The start time.
    pub from: u64,
    /// The end time, at most the end of the run.
    pub to: u64,
    /// A description of the fault.
    pub text: Arc<str>,
}

/// The kind of a fault. Recorded runs store the variant's position, so do not reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum BandKind {
    /// The process is down.
    Crash,
    /// The process is paused.
    Pause,
    /// The node is partitioned from some of its peers.
    Partition,
    /// A link is blocked or delays all messages.
    Link,
    /// The disk is slow, full or failing.
    Disk,
    /// The clock drifts or has stopped.
    Clock,
}

/// A client operation, from request to response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Operation {
    /// The client that issued it.
    pub client: NodeId,
    /// The client's sequence number, starting at 1.
    pub number: u64,
    /// A one-line summary of the request.
    pub text: Arc<str>,
    /// The affected keys.
    pub keys: Vec<Arc<str>>,
    /// The start time.
    pub from: u64,
    /// The time at which the client got a response or gave up; `None` if the run ended first.
    pub to: Option<u64>,
    /// The outcome reported to the client.
    pub outcome: Outcome,
    /// A one-line summary of the response; empty if there was none.
    pub answer: Arc<str>,
    /// The time and log index at which the operation took effect, if known.
    pub point: Option<Point>,
    /// The operation's position among all operations that took effect, if known.
    pub order: Option<Order>,
}

/// A position in the order in which operations took effect. Times cannot replace it: several
/// writes are committed at once, and a client only knows when it sent a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Order(u64);

impl Order {
    /// The position of the write that created `version`, which is a revision or a log index.
    #[must_use]
    pub fn of_write(version: u64) -> Self {
        Self(version.saturating_mul(2))
    }

    /// The position of an operation that observed `version`, and changed nothing.
    #[must_use]
    pub fn of_read(version: u64) -> Self {
        Self(version.saturating_mul(2).saturating_add(1))
    }
}

/// The outcome reported to a client. Recorded runs store the variant's position, so do not reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The operation took effect.
    Ok,
    /// The operation did not take effect and never will.
    Failed,
    /// The operation may or may not have taken effect.
    Unknown,
}

/// The time and log index at which an operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Point {
    /// The time.
    pub at: u64,
    /// The log index at which it was executed, or, for a read, the index of the last entry that it
    /// observed.
    pub index: u64,
}

/// A broken rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The time of detection.
    pub at: u64,
    /// The event that revealed the violation; `None` if it was detected at the end of the run.
    pub event: Option<EventId>,
    /// The affected nodes; empty means all.
    pub nodes: Vec<NodeId>,
    /// The rule's name.
    pub check: Arc<str>,
    /// A description of the violation.
    pub text: Arc<str>,
    /// One plain sentence, if there is a simpler description than `text`.
    #[serde(default)]
    pub summary: Option<Arc<str>>,
    /// The operations that demonstrate the violation, as indexes into [`Run::operations`].
    #[serde(default)]
    pub operations: Vec<usize>,
}

impl Run {
    /// Creates an empty run.
    #[must_use]
    pub fn new(title: impl Into<String>, clock: Clock) -> Self {
        Self {
            title: title.into(),
            command: String::new(),
            version: String::new(),
            seed: None,
            clock,
            origin_ms: None,
            nodes: Vec::new(),
            events: Vec::new(),
            bands: Vec::new(),
            operations: Vec::new(),
            violations: Vec::new(),
            truncated: None,
            explanation: None,
            totals: None,
        }
    }

    /// Adds a node, which is displayed below the existing ones.
    ///
    /// # Panics
    /// If there are more than 65,536 nodes, which is far too many to view.
    pub fn add_node(&mut self, name: impl Into<String>, kind: NodeKind) -> NodeId {
        let id = u16::try_from(self.nodes.len()).expect("a run has at most 65,536 nodes");
        self.nodes.push(Node { name: name.into(), kind });
        NodeId(id)
    }

    /// Remaps all node references, for example after reordering the nodes. Does not change `nodes`
    /// itself.
    pub fn renumber_nodes(&mut self, number: impl Fn(NodeId) -> NodeId) {
        for event in &mut self.events {
            event.node = number(event.node);
            for change in &mut event.changes {
                if let Change::Vote(Some(node))
                | Change::Leader(Some(node))
                | Change::Progress { peer: node, .. } = change
                {
                    *node = number(*node);
                }
            }
        }
        let bands = self.bands.iter_mut().flat_map(|band| &mut band.nodes);
        let violations = self.violations.iter_mut().flat_map(|violation| &mut violation.nodes);
        bands.chain(violations).for_each(|node| *node = number(*node));
        for operation in &mut self.operations {
            operation.client = number(operation.client);
        }
    }

    /// Appends an event.
    ///
    /// # Panics
    /// If there are more than 2^32 events. Recorders stop long before that.
    pub fn add_event(&mut self, event: Event) -> EventId {
        let id = u32::try_from(self.events.len()).expect("a run has fewer than 2^32 events");
        self.events.push(event);
        EventId(id)
    }
}

impl Violation {
    /// Creates a violation that refers to no event, node or operation.
    #[must_use]
    pub fn new(at: u64, check: impl Into<Arc<str>>, text: impl Into<Arc<str>>) -> Self {
        Self {
            at,
            event: None,
            nodes: Vec::new(),
            check: check.into(),
            text: text.into(),
            summary: None,
            operations: Vec::new(),
        }
    }
}

impl Event {
    /// Creates an event without fields, cause or changes.
    #[must_use]
    pub fn new(at: u64, node: NodeId, kind: impl Into<Name>) -> Self {
        Self {
            at,
            node,
            kind: kind.into(),
            fields: Vec::new(),
            cause: None,
            fate: None,
            changes: Vec::new(),
        }
    }

    pub(crate) fn field(&self, name: &str) -> Option<&Value> {
        self.fields.iter().find(|field| field.name == name).map(|field| &field.value)
    }

    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        match self.field(name)? {
            Value::Number(number) => Some(*number),
            Value::Text(_) => None,
        }
    }

    /// Adds a field.
    #[must_use]
    pub fn with(mut self, name: impl Into<Name>, value: impl Into<Value>) -> Self {
        self.fields.push(Field { name: name.into(), value: value.into() });
        self
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text.into())
    }
}

impl From<Arc<str>> for Value {
    fn from(text: Arc<str>) -> Self {
        Self::Text(text)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Text(text) => f.write_str(text),
        }
    }
}
