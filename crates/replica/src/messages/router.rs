//! Routes the lanes' outputs. Production, the simulator and the tests all call [`route`], and
//! differ only in their [`Host`].
//!
//! Invariant: a forwarded request that the transport rejects returns to the node as
//! [`NodeIn::Undelivered`], because such a frame is never retransmitted.

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_kv::{EvictionCause, WatchIn, WatchResponse};
use kvraft_raft::{Event, Membership};

use crate::messages::{
    ConnectionKind, Fatal, Frame, IntegrityEvent, JournalIn, LaneOutput, MachineIn, NodeIn,
    NotSent, Reply, TableIn,
};

/// The environment of a lane: the other lanes, the peers, the clients and the process. The default
/// methods suit a host without peers or clients.
pub trait Host {
    /// Queues an input for a lane of this server. Inputs must not be lost or reordered.
    fn deliver(&mut self, input: LaneIn);

    /// Passes a frame to the transport, which may still lose it.
    ///
    /// # Errors
    /// [`NotSent`] if the frame certainly never reaches the peer.
    fn send(&mut self, _to: MemberId, _kind: ConnectionKind, _frame: Bytes) -> Result<(), NotSent> {
        Err(NotSent::Closed)
    }

    /// Handles [`LaneOutput::Reply`].
    fn on_reply(&mut self, _reply: Reply) {}

    /// Handles [`LaneOutput::WatchResponse`].
    fn on_watch_response(&mut self, _stream: u64, _response: WatchResponse) {}

    /// Handles [`LaneOutput::WatchEvicted`].
    fn on_watch_evicted(&mut self, _stream: u64, _cause: EvictionCause) {}

    /// Handles [`LaneOutput::Event`].
    fn on_event(&mut self, _event: Event) {}

    /// Handles [`LaneOutput::Integrity`].
    fn on_integrity(&mut self, _event: IntegrityEvent) {}

    /// Handles [`LaneOutput::Members`].
    fn on_members(&mut self, _membership: Membership) {}

    /// Ends the process. The default panics, so that no host ignores the error.
    fn on_fatal(&mut self, fatal: Fatal) {
        panic!("unhandled fatal error: {fatal}");
    }
}

/// Passes one output of a lane to its destination.
pub fn route(output: LaneOutput, host: &mut impl Host) {
    match output {
        LaneOutput::Node(input) => host.deliver(LaneIn::Node(input)),
        LaneOutput::Journal(input) => host.deliver(LaneIn::Journal(input)),
        LaneOutput::Machine(input) => host.deliver(LaneIn::Machine(input)),
        LaneOutput::Table(input) => host.deliver(LaneIn::Table(input)),
        LaneOutput::Watch(changes) => host.deliver(LaneIn::Watch(WatchIn::Changes(changes))),
        LaneOutput::Peer { to, kind, frame } => {
            let forward = Frame::is_forward(&frame).then(|| frame.clone());
            if let Err(reason) = host.send(to, kind, frame)
                && let Some(frame) = forward
            {
                host.deliver(LaneIn::Node(NodeIn::Undelivered { to, frame, reason }));
            }
        }
        LaneOutput::Reply(reply) => host.on_reply(reply),
        LaneOutput::WatchResponse { stream, response } => host.on_watch_response(stream, response),
        LaneOutput::WatchEvicted(stream, cause) => host.on_watch_evicted(stream, cause),
        LaneOutput::Event(event) => host.on_event(event),
        LaneOutput::Integrity(event) => host.on_integrity(event),
        LaneOutput::Members(membership) => host.on_members(membership),
        LaneOutput::Fatal(fatal) => host.on_fatal(fatal),
    }
}

/// One of a server's five lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LaneId {
    Node,
    Journal,
    Machine,
    Table,
    Watch,
}

impl LaneId {
    /// All lanes.
    pub const ALL: [Self; 5] = [Self::Node, Self::Journal, Self::Machine, Self::Table, Self::Watch];

    /// Name for logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["node", "journal", "machine", "table", "watch"][self as usize]
    }
}

/// An input to any lane.
#[derive(Debug)]
pub enum LaneIn {
    Node(NodeIn),
    Journal(JournalIn),
    Machine(MachineIn),
    Table(TableIn),
    Watch(WatchIn),
}

impl LaneIn {
    /// The receiving lane.
    #[must_use]
    pub fn lane(&self) -> LaneId {
        match self {
            Self::Node(_) => LaneId::Node,
            Self::Journal(_) => LaneId::Journal,
            Self::Machine(_) => LaneId::Machine,
            Self::Table(_) => LaneId::Table,
            Self::Watch(_) => LaneId::Watch,
        }
    }
}

/// The pending inputs of each lane.
#[derive(Debug, Default)]
pub struct Inboxes {
    pub node: Vec<NodeIn>,
    pub journal: Vec<JournalIn>,
    pub machine: Vec<MachineIn>,
    pub table: Vec<TableIn>,
    pub(crate) watch: Vec<WatchIn>,
}

impl Inboxes {
    /// Whether a lane has pending input.
    #[must_use]
    pub fn has_input(&self, lane: LaneId) -> bool {
        match lane {
            LaneId::Node => !self.node.is_empty(),
            LaneId::Journal => !self.journal.is_empty(),
            LaneId::Machine => !self.machine.is_empty(),
            LaneId::Table => !self.table.is_empty(),
            LaneId::Watch => !self.watch.is_empty(),
        }
    }
}

impl Host for Inboxes {
    fn deliver(&mut self, input: LaneIn) {
        match input {
            LaneIn::Node(input) => self.node.push(input),
            LaneIn::Journal(input) => self.journal.push(input),
            LaneIn::Machine(input) => self.machine.push(input),
            LaneIn::Table(input) => self.table.push(input),
            LaneIn::Watch(input) => self.watch.push(input),
        }
    }
}
