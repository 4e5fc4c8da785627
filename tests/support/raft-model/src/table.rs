//! A cache of all single-server states and their transitions.
//!
//! The group has far more states than one server. Each pair of server state and event runs through
//! the production code once, and later group steps only look up the result.
//!
//! Invariants:
//! - ids are assigned in order of discovery, and never reassigned;
//! - two server states share an id only if their normal forms are equal.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, RwLock, RwLockReadGuard};

use kvraft_base::{Entry, Index, MemberId};
use kvraft_raft::{AppendOutcome, Body, Message, RoleName};

use crate::{
    bounds::Bounds,
    names::{self, AS_IS, MIRRORED, TO_LEFT, TO_RIGHT},
    node::{Effect, Local, ME, Node, RIGHT, View},
    rules::Rule,
    tree::Tree,
};

/// The id of a server state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(u32);

/// The id of a cached message. The server ids in that message are relative to its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId(u32);

/// An event at one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Event {
    /// A message arrives.
    Receive(MessageId),
    /// A local event.
    Local(Local),
}

/// Two digests of a state or message: unchanged, and with the left and right neighbours swapped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    /// The digest of the state or message without swapping the neighbours.
    pub as_is: u64,
    /// The digest with the right and left neighbours swapped.
    pub mirrored: u64,
}

/// A cached server state.
#[derive(Debug)]
pub(crate) struct NodeRecord {
    /// The production `Raft` and its disk.
    node: Node,
    /// The summary of this state against which the safety rules are checked.
    pub view: View,
    /// The digest of the server's state, without the details that the model ignores (see `tree`).
    pub digest: Digest,
}

/// A cached message.
#[derive(Debug)]
pub(crate) struct MessageRecord {
    /// The message, with server ids relative to its receiver.
    pub message: Message,
    /// The message's digest.
    pub digest: Digest,
}

/// The result of an event in a server state.
#[derive(Debug)]
pub(crate) struct Transition {
    /// The server's state after the event.
    pub node: NodeId,
    /// The sent messages, each with `true` if it goes to the right neighbour.
    pub sent: Vec<(bool, MessageId)>,
    /// The votes that the server sent, as (term, candidate id). The id is relative to the voting
    /// server.
    pub votes: Vec<(u64, u64)>,
    /// A rule that the server violated.
    pub violated: Option<Rule>,
}

/// All discovered server states, messages and transitions.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    nodes: Vec<Arc<NodeRecord>>,
    node_ids: HashMap<(u64, u64), NodeId>,
    messages: Vec<MessageRecord>,
    message_ids: HashMap<Message, MessageId>,
    outcomes: HashMap<(NodeId, Event), Arc<Transition>>,
}

/// A thread-safe cache of server states and transitions, which fills its [`Tables`] on demand.
#[derive(Debug)]
pub(crate) struct Table {
    bounds: Bounds,
    tables: RwLock<Tables>,
}

impl Table {
    /// Creates a table with only the initial server state, and returns that state's id.
    #[must_use]
    pub(crate) fn new(bounds: Bounds) -> (Self, NodeId) {
        let mut tables = Tables::default();
        let fresh = tables.node_id(Node::fresh(&bounds));
        (Self { bounds, tables: RwLock::new(tables) }, fresh)
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Tables> {
        self.tables.read().expect("no step panics while it holds the lock")
    }

    /// Returns the result of `event` in state `id`, computing it on first use.
    pub(crate) fn outcome(&self, id: NodeId, event: Event) -> Arc<Transition> {
        let tables = self.read();
        if let Some(outcome) = tables.outcomes.get(&(id, event)) {
            return Arc::clone(outcome);
        }
        let record = Arc::clone(&tables.nodes[id.index()]);
        let (effect, refused) = match event {
            Event::Receive(message) => {
                let message = &tables.message(message).message;
                let effect = record.node.receive(&self.bounds, message);
                let refused = is_refused(message, &effect);
                (effect, refused)
            }
            Event::Local(local) => (record.node.apply_local(&self.bounds, local), false),
        };
        drop(tables);
        let mut tables = self.tables.write().expect("no step panics while it holds the lock");
        let outcome = if refused && effect.violated.is_none() {
            Transition { node: id, sent: Vec::new(), votes: Vec::new(), violated: None }
        } else {
            tables.record_outcome(id, &record, effect)
        };
        let outcome = Arc::new(outcome);
        tables.outcomes.insert((id, event), Arc::clone(&outcome));
        outcome
    }
}

impl Tables {
    #[must_use]
    pub(crate) fn node(&self, id: NodeId) -> &NodeRecord {
        &self.nodes[id.index()]
    }

    #[must_use]
    pub(crate) fn message(&self, id: MessageId) -> &MessageRecord {
        &self.messages[id.index()]
    }

    /// The numbers of known server states, messages and single-server steps.
    #[must_use]
    pub(crate) fn counts(&self) -> [usize; 3] {
        [self.nodes.len(), self.messages.len(), self.outcomes.len()]
    }

    fn record_outcome(
        &mut self,
        before: NodeId,
        record: &NodeRecord,
        effect: Effect,
    ) -> Transition {
        let Effect { node, messages, violated } = effect;
        let votes = messages.iter().filter_map(vote_of).collect();
        let mut sent: Vec<(bool, MessageId)> = Vec::new();
        for message in messages.into_iter().filter(must_be_delivered) {
            let right = message.to == RIGHT;
            let renaming = if right { &TO_RIGHT } else { &TO_LEFT };
            sent.push((right, self.message_id(names::message(message, renaming))));
        }
        sent.sort_unstable();
        sent.dedup();
        let same = node.is_same(&record.node);
        let node = if same { before } else { self.node_id(node) };
        Transition { node, sent, votes, violated }
    }

    fn node_id(&mut self, node: Node) -> NodeId {
        let tree = Tree::parse(&format!("{node:?}"));
        let normal = tree.normal(&AS_IS, names::payload);
        let key = (digest(1, &normal), digest(2, &normal));
        if let Some(id) = self.node_ids.get(&key) {
            return *id;
        }
        let mirrored = tree.normal(&MIRRORED, names::payload);
        let digest = Digest { as_is: key.0, mirrored: digest(1, &mirrored) };
        let id =
            NodeId(u32::try_from(self.nodes.len()).expect("fewer than 2^32 states fit in memory"));
        let view = node.view();
        self.nodes.push(Arc::new(NodeRecord { node, view, digest }));
        self.node_ids.insert(key, id);
        id
    }

    fn message_id(&mut self, message: Message) -> MessageId {
        if let Some(id) = self.message_ids.get(&message) {
            return *id;
        }
        let mirrored = names::message(message.clone(), &MIRRORED);
        let digest = Digest { as_is: digest(3, &message), mirrored: digest(3, &mirrored) };
        let count = u32::try_from(self.messages.len());
        let id = MessageId(count.expect("fewer than 2^32 messages fit in memory"));
        self.messages.push(MessageRecord { message: message.clone(), digest });
        self.message_ids.insert(message, id);
        id
    }
}

impl NodeId {
    fn index(self) -> usize {
        usize::try_from(self.0).expect("a u32 fits in a usize")
    }
}

impl MessageId {
    fn index(self) -> usize {
        usize::try_from(self.0).expect("a u32 fits in a usize")
    }
}

impl View {
    /// Whether a server in this state will always ignore the message, or react only in ways that
    /// other steps of the model cover. `may_crash` is whether it can still crash.
    ///
    /// - The durable term never decreases, so a message of an earlier term stays stale. A response
    ///   would only announce the later term, which [`Local::Campaign`] learns without a message.
    /// - A message without new information can only repeat a response that its sender already has.
    /// - Only the candidate or leader of a term processes that term's responses. No server enters
    ///   that role twice, because responses are sent only after the requester has persisted the
    ///   term.
    /// - After voting for another candidate, the server rejects every vote request, unless a crash
    ///   erases the vote. So the request is kept while a crash is possible, to check that the vote
    ///   survives it.
    #[must_use]
    pub(crate) fn ignores(&self, message: &Message, may_crash: bool) -> bool {
        let term = message.term.0;
        let floor = if may_crash { self.disk_term } else { self.term };
        match &message.body {
            Body::VoteAnswer { .. } => self.role != RoleName::Candidate || self.term != term,
            Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } } => {
                let knows = |(peer, known): &(MemberId, Index)| {
                    *peer == message.from && matched.index <= *known
                };
                self.role != RoleName::Leader || self.term != term || self.matched.iter().any(knows)
            }
            Body::AppendAnswer { .. } | Body::HeartbeatAnswer { .. } => {
                self.role != RoleName::Leader || self.term != term
            }
            Body::VoteRequest { .. } => {
                let refuses = self.vote.is_some_and(|vote| vote != message.from);
                term < floor || (!may_crash && term == self.term && refuses)
            }
            Body::CommitNotice { commit } => term < floor || *commit <= self.commit,
            Body::Append { prev, commit, entries } => {
                let end = entries.last().map_or(*prev, Entry::position);
                let known = self.follows
                    && (self.term, self.disk_term) == (term, term)
                    && *commit <= self.commit
                    && self.disk_holds(end);
                term < floor || known
            }
            _ => term < floor,
        }
    }
}

/// Whether the model must deliver this message. Pre-votes are omitted, because the model grants
/// them itself. Rejections and `TimeoutNow` change only timers and terms, which other steps can
/// change at any time.
fn must_be_delivered(message: &Message) -> bool {
    !matches!(
        message.body,
        Body::PreVoteRequest { .. }
            | Body::PreVoteAnswer { .. }
            | Body::VoteAnswer { granted: false }
            | Body::TimeoutNow
    )
}

/// Whether `message` is a vote request that the server rejected. The model omits such a step,
/// because its only possible effect is to raise the server's term, and a higher term only makes the
/// server reject more messages.
fn is_refused(message: &Message, effect: &Effect) -> bool {
    matches!(message.body, Body::VoteRequest { .. })
        && effect.node.view().vote != Some(message.from)
}

fn vote_of(message: &Message) -> Option<(u64, u64)> {
    match message.body {
        Body::VoteAnswer { granted: true } => Some((message.term.0, message.to.0)),
        Body::VoteRequest { .. } => Some((message.term.0, ME.0)),
        _ => None,
    }
}

fn digest(seed: u64, value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    value.hash(&mut hasher);
    hasher.finish()
}
