//! The history of client requests and responses, which is the input of the checkers.
//!
//! Invariants:
//! - events are in chronological order, and each operation of a client has a unique name;
//! - [`Outcome::Failed`] means that the operation never took and never will take effect. Anything
//!   less certain is [`Outcome::Unknown`];
//! - a history round-trips through its text form, one JSON object per line.
//!
//! Not covered: watches, leases, and previous values of writes.

#![expect(clippy::disallowed_types, reason = "serde's code for flattened fields uses floats")]

mod logs;
#[cfg(test)]
pub(crate) mod sample;
#[cfg(test)]
mod tests;
mod text;
pub mod words;

use std::{collections::BTreeMap, fmt, ops::Range};

use bytes::Bytes;
use kvraft_base::Instant;
use serde::{Deserialize, Serialize};

use crate::{
    linear::Call,
    witness::{Place, Role, Witnessed},
};

pub use text::HistoryError;

/// Identifies one operation of one workload client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpName {
    /// The client's id.
    pub client: u64,
    /// The operation's sequence number within that client.
    pub op: u64,
}

impl fmt::Display for OpName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "operation {} of client {}", self.op, self.client)
    }
}

/// A single read or write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Sets a key.
    Put {
        /// The key.
        #[serde(with = "text::content")]
        key: Bytes,
        /// The new value.
        #[serde(with = "text::content")]
        value: Bytes,
    },
    /// Reads a key, or those in `key..end`.
    Range {
        /// The first key.
        #[serde(with = "text::content")]
        key: Bytes,
        /// The exclusive end of the range; `None` for one key.
        #[serde(with = "text::end", default, skip_serializing_if = "Option::is_none")]
        end: Option<Bytes>,
    },
    /// Removes a key, or those in `key..end`.
    Delete {
        /// The first key.
        #[serde(with = "text::content")]
        key: Bytes,
        /// The exclusive end of the range; `None` for one key.
        #[serde(with = "text::end", default, skip_serializing_if = "Option::is_none")]
        end: Option<Bytes>,
    },
}

/// A comparison operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Relation {
    /// Equal.
    #[serde(rename = "=")]
    Equal,
    /// Not equal.
    #[serde(rename = "!=")]
    NotEqual,
    /// The key's field is greater than the operand.
    #[serde(rename = ">")]
    Greater,
    /// The key's field is less than the operand.
    #[serde(rename = "<")]
    Less,
}

/// The field of a key to compare, and the expected value. For an absent key, the version and
/// revisions are 0 and there is no value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Operand {
    /// The number of writes since the key was created.
    Version(i64),
    /// The revision that created the key.
    Create(i64),
    /// The revision that last modified the key.
    Mod(i64),
    /// The key's value.
    Value(#[serde(with = "text::content")] Bytes),
}

/// One condition of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Condition {
    /// The key to compare.
    #[serde(with = "text::content")]
    pub key: Bytes,
    /// The comparison operator.
    #[serde(rename = "is")]
    pub relation: Relation,
    /// The compared field and the expected value.
    #[serde(flatten)]
    pub operand: Operand,
}

/// A client request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// A single action.
    One(Action),
    /// A read that may be stale, and has no real-time order with other operations.
    Serializable(Action),
    /// An atomic, conditional transaction.
    Txn {
        /// The conditions.
        conditions: Vec<Condition>,
        /// The actions to run if all conditions hold.
        then: Vec<Action>,
        /// The actions to run otherwise.
        otherwise: Vec<Action>,
    },
    /// A read at a past revision.
    Past {
        /// The first key.
        key: Bytes,
        /// The exclusive end of the range; `None` for one key.
        end: Option<Bytes>,
        /// The revision to read at.
        revision: i64,
    },
    /// Discards the history before a revision.
    Compact {
        /// The oldest revision that remains readable.
        revision: i64,
    },
}

/// A key-value pair returned by a read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shown {
    /// The key.
    #[serde(with = "text::content")]
    pub key: Bytes,
    /// The key's value.
    #[serde(with = "text::content")]
    pub value: Bytes,
    /// The revision that created the key.
    pub create: i64,
    /// The revision that last modified the key.
    #[serde(rename = "mod")]
    pub modified: i64,
    /// The number of writes since the key was created.
    pub version: i64,
}

/// The result of one action.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    /// A key was set.
    Put,
    /// The keys found, in order.
    Range(Vec<Shown>),
    /// The number of deleted keys.
    Deleted(i64),
    /// The compaction succeeded.
    Compacted,
    /// Rejected: the revision has been compacted.
    #[serde(rename = "too old")]
    TooOld,
    /// Rejected: the revision is in the future.
    #[serde(rename = "too new")]
    TooNew,
}

/// The response to a successful operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Seen {
    /// The store's revision from the header; 0 for a rejection, which has no header.
    pub revision: i64,
    /// Whether a transaction's conditions held; true for single actions.
    #[serde(default = "text::yes")]
    pub succeeded: bool,
    /// One result per action.
    pub answers: Vec<Answer>,
}

/// The outcome of an operation as its client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation took effect.
    Ok(Seen),
    /// The operation did not and never will take effect. Contains the server's error message.
    Failed(String),
    /// The outcome is unknown. Contains the error message of the server, transport or client.
    Unknown(String),
}

/// An event at the boundary between clients and servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryEvent {
    /// A client sends a request.
    Invoked {
        /// The time of the event.
        at: Instant,
        /// The operation's id.
        name: OpName,
        /// The request.
        operation: Operation,
    },
    /// A client receives a response, or gives up.
    Completed {
        /// The time of the event.
        at: Instant,
        /// The operation's id.
        name: OpName,
        /// The outcome.
        outcome: Outcome,
    },
    /// The simulator observed the log position at which an operation took effect, whether or not
    /// its client got a response.
    Placed {
        /// The time of the event.
        at: Instant,
        /// The operation's id.
        name: OpName,
        /// The position in the servers' order.
        place: Place,
    },
}

/// All client requests and responses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    events: Vec<HistoryEvent>,
}

/// An operation and its response, as input for a model. `seen` is `None` if the client got no
/// result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoreOp {
    /// The operation's id.
    pub name: OpName,
    /// The request.
    pub(crate) operation: Operation,
    /// The response.
    pub(crate) seen: Option<Seen>,
}

/// One operation, assembled from its events. Times are indexes into the history's events.
#[derive(Clone, Debug)]
pub struct Episode<'a> {
    /// The operation's id.
    pub name: OpName,
    /// The request.
    pub operation: &'a Operation,
    /// The index of the invocation.
    pub called: u64,
    /// The index of the completion, and the outcome; `None` if the history ends first.
    pub completed: Option<(u64, &'a Outcome)>,
    /// The position at which the operation took effect.
    pub(crate) place: Option<Place>,
}

impl History {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a request.
    pub fn invoke(&mut self, at: Instant, name: OpName, operation: Operation) {
        self.events.push(HistoryEvent::Invoked { at, name, operation });
    }

    /// Records a response, or that the client gave up.
    pub fn complete(&mut self, at: Instant, name: OpName, outcome: Outcome) {
        self.events.push(HistoryEvent::Completed { at, name, outcome });
    }

    /// Records where an operation took effect.
    pub fn place(&mut self, at: Instant, name: OpName, place: Place) {
        self.events.push(HistoryEvent::Placed { at, name, place });
    }

    /// The number of invoked operations.
    #[must_use]
    pub fn operation_count(&self) -> u64 {
        let is_invoked = |event: &&HistoryEvent| matches!(event, HistoryEvent::Invoked { .. });
        self.events.iter().filter(is_invoked).count() as u64
    }

    /// The events, in order.
    #[must_use]
    pub fn events(&self) -> &[HistoryEvent] {
        &self.events
    }

    /// Returns the first `event_count` events. A prefix of a linearizable history is linearizable.
    #[must_use]
    pub fn prefix(&self, event_count: usize) -> Self {
        Self { events: self.events.iter().take(event_count).cloned().collect() }
    }

    /// Returns the events of these clients.
    pub fn of_clients(&self, clients: Range<u64>) -> Self {
        let is_of = |event: &&HistoryEvent| clients.contains(&event.name().client);
        Self { events: self.events.iter().filter(is_of).cloned().collect() }
    }

    /// Returns the events of these operations.
    #[must_use]
    pub fn of(&self, names: &[OpName]) -> Self {
        let is_of = |event: &&HistoryEvent| names.contains(&event.name());
        Self { events: self.events.iter().filter(is_of).cloned().collect() }
    }

    /// Returns the operations in invocation order. Ignores events of operations that were never
    /// invoked, and all but the first completion and position of each operation.
    #[must_use]
    pub fn episodes(&self) -> Vec<Episode<'_>> {
        let mut episodes: Vec<Episode<'_>> = Vec::new();
        let mut numbers: BTreeMap<OpName, usize> = BTreeMap::new();
        for (at, event) in self.events.iter().enumerate() {
            let moment = at as u64;
            match event {
                HistoryEvent::Invoked { name, operation, .. } => {
                    numbers.entry(*name).or_insert(episodes.len());
                    let called = moment;
                    let completed = None;
                    let place = None;
                    episodes.push(Episode { name: *name, operation, called, completed, place });
                }
                HistoryEvent::Completed { name, outcome, .. } => {
                    if let Some(number) = numbers.get(name) {
                        episodes[*number].completed.get_or_insert((moment, outcome));
                    }
                }
                HistoryEvent::Placed { name, place, .. } => {
                    if let Some(number) = numbers.get(name) {
                        episodes[*number].place.get_or_insert(*place);
                    }
                }
            }
        }
        episodes
    }

    /// Returns the input for the linearizability search. Omits failed operations, serializable
    /// reads and reads without a response, which cannot cause a violation.
    #[must_use]
    pub(crate) fn calls(&self) -> Vec<Call<StoreOp>> {
        let episodes = self.episodes();
        episodes.iter().filter_map(Episode::to_call).collect()
    }

    /// Returns the input for the witness check: every operation with a position. A serializable
    /// read may see the state at any position, so it gets no real-time bounds.
    #[must_use]
    pub fn witnessed(&self) -> Vec<Witnessed<StoreOp>> {
        let mut all = Vec::new();
        for episode in self.episodes() {
            let Some(place) = episode.place else { continue };
            let is_stale = matches!(episode.operation, Operation::Serializable(_));
            let (called, returned) =
                if is_stale { (0, None) } else { (episode.called, episode.returned()) };
            all.push(Witnessed { op: episode.op(), called, returned, place });
        }
        all
    }

    /// Whether the history records the position of any operation.
    #[must_use]
    pub fn has_places(&self) -> bool {
        self.events.iter().any(|event| matches!(event, HistoryEvent::Placed { .. }))
    }

    /// Returns the first operation that has a result but no recorded position.
    #[must_use]
    pub fn unplaced(&self) -> Option<OpName> {
        let episodes = self.episodes();
        episodes.iter().find(|it| it.is_seen() && it.place.is_none()).map(|it| it.name)
    }

    /// Returns the operations that contradict their outcome: reported as failed but executed, or
    /// reported as successful but never executed. Valid only if the simulator has recorded all
    /// positions.
    #[must_use]
    pub fn dishonest(&self) -> Vec<OpName> {
        let is_dishonest = |episode: &Episode<'_>| match episode.completed {
            Some((_, Outcome::Failed(_))) => {
                episode.place.is_some_and(|place| place.role == Role::Executed)
            }
            Some((_, Outcome::Ok(_))) => episode.place.is_none(),
            Some((_, Outcome::Unknown(_))) | None => false,
        };
        self.episodes().iter().filter(|e| is_dishonest(e)).map(|episode| episode.name).collect()
    }
}

impl HistoryEvent {
    /// The operation that this event belongs to.
    #[must_use]
    pub(crate) fn name(&self) -> OpName {
        match self {
            Self::Invoked { name, .. }
            | Self::Completed { name, .. }
            | Self::Placed { name, .. } => *name,
        }
    }

    /// The time of the event.
    #[must_use]
    pub fn at(&self) -> Instant {
        match self {
            Self::Invoked { at, .. } | Self::Completed { at, .. } | Self::Placed { at, .. } => *at,
        }
    }
}

impl Seen {
    /// Creates a rejection that depends on the store's state, such as a compacted revision. The
    /// operation had no effect, but is still ordered like a read.
    #[must_use]
    pub fn refused(why: Answer) -> Self {
        Self { revision: 0, succeeded: false, answers: vec![why] }
    }
}

impl Episode<'_> {
    /// Whether the client received a result.
    #[must_use]
    pub(crate) fn is_seen(&self) -> bool {
        self.seen().is_some()
    }

    fn seen(&self) -> Option<&Seen> {
        match self.completed {
            Some((_, Outcome::Ok(seen))) => Some(seen),
            Some((_, Outcome::Failed(_) | Outcome::Unknown(_))) | None => None,
        }
    }

    /// The index of the successful completion, if any.
    fn returned(&self) -> Option<u64> {
        match self.completed {
            Some((moment, _)) if self.seen().is_some() => Some(moment),
            _ => None,
        }
    }

    fn op(&self) -> StoreOp {
        let operation = self.operation.clone();
        let seen = self.seen().cloned();
        StoreOp { name: self.name, operation, seen }
    }

    fn to_call(&self) -> Option<Call<StoreOp>> {
        let is_failed = matches!(self.completed, Some((_, Outcome::Failed(_))));
        let is_stale = matches!(self.operation, Operation::Serializable(_));
        let is_unseen_read = self.seen().is_none() && !self.operation.may_write();
        if is_failed || is_stale || is_unseen_read {
            return None;
        }
        Some(Call { op: self.op(), called: self.called, returned: self.returned() })
    }
}

impl Action {
    /// Whether the action may change the store.
    #[must_use]
    fn may_write(&self) -> bool {
        matches!(self, Self::Put { .. } | Self::Delete { .. })
    }
}

impl Operation {
    /// Returns all actions, including both branches of a transaction.
    pub fn actions(&self) -> impl Iterator<Item = &Action> {
        let (then, otherwise): (&[Action], &[Action]) = match self {
            Self::One(action) | Self::Serializable(action) => (std::slice::from_ref(action), &[]),
            Self::Txn { then, otherwise, .. } => (then, otherwise),
            Self::Past { .. } | Self::Compact { .. } => (&[], &[]),
        };
        then.iter().chain(otherwise)
    }

    /// Whether the operation may change the store.
    #[must_use]
    pub fn may_write(&self) -> bool {
        match self {
            Self::Serializable(_) => false,
            Self::Compact { .. } => true,
            Self::One(_) | Self::Txn { .. } | Self::Past { .. } => {
                self.actions().any(Action::may_write)
            }
        }
    }
}
