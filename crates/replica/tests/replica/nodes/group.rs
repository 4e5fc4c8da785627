//! A harness of directly connected nodes. Journal writes are durable immediately, and state
//! machines only track waiting clients. Each test controls which frames are delivered.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{Entry, Index, Instant, MemberId, Members, Position, Ticket, WriteId};
use kvraft_kv::{Command, LeaseTime, Origin, PutRequest, Request, Versions};
use kvraft_raft::{Change, Config, Event, Membership, Raft, RoleName, Start};
use kvraft_replica::{
    ClientRequest, ConnectionKind, Fatal, Frame, JournalIn, LaneOutput, MachineIn, Node, NodeIn,
    NodeOptions, Now, Outcome, TableIn,
};

pub(crate) const A: MemberId = MemberId(1);
pub(crate) const B: MemberId = MemberId(2);
pub(crate) const C: MemberId = MemberId(3);

/// A frame sent from one node to another.
pub(crate) struct Sent {
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
    pub(crate) kind: ConnectionKind,
    pub(crate) frame: Frame,
}

type Pass = Box<dyn Fn(&Sent) -> bool>;

/// A group of nodes. See the module documentation.
pub(crate) struct Group {
    pub(crate) nodes: BTreeMap<MemberId, Node>,
    inboxes: BTreeMap<MemberId, Vec<NodeIn>>,
    pub(crate) now: Instant,
    /// Frames that fail this filter are dropped.
    pub(crate) pass: Pass,
    /// Frames that pass and match this filter wait for [`Group::release`].
    pub(crate) hold: Pass,
    held: Vec<(MemberId, MemberId, Bytes)>,
    /// All sent frames, whether or not they were delivered.
    pub(crate) said: Vec<Sent>,
    wire: VecDeque<(MemberId, MemberId, Bytes)>,
    /// Servers whose state machine applies nothing.
    pub(crate) lazy: Vec<MemberId>,
    /// Servers whose disk is stalled.
    pub(crate) hung: Vec<MemberId>,
    /// The last write that each hung disk has received.
    pub(crate) hung_writes: BTreeMap<MemberId, WriteId>,
    /// The replies sent by the nodes themselves.
    pub(crate) replies: Vec<(MemberId, Ticket, Outcome)>,
    /// Commands applied by the server that received them from the client.
    pub(crate) done: Vec<(MemberId, Ticket)>,
    /// Cancellations passed to the state machines.
    pub(crate) cancelled: Vec<(MemberId, Ticket)>,
    /// The emitted Raft events.
    pub(crate) events: Vec<(MemberId, Event)>,
    /// The inputs sent to the tables.
    pub(crate) table: Vec<TableIn>,
    /// Every server's log, by server and index.
    pub(crate) written: BTreeMap<(MemberId, Index), Entry>,
    /// The last configuration that each node reported.
    pub(crate) told: BTreeMap<MemberId, Membership>,
    /// Servers that exited for a reason other than removal. `Some` if the test expects that.
    pub(crate) ended: Option<Vec<(MemberId, Fatal)>>,
    /// Servers that exited because they were removed, with the index of the removal.
    pub(crate) removed: Vec<(MemberId, Index)>,
    /// The server of each journal write that persisted known peers.
    pub(crate) noted: Vec<MemberId>,
    /// The TTL of each lease, in seconds.
    ttls: BTreeMap<i64, i64>,
    ticket: u64,
    options: NodeOptions,
}

/// A server's incarnation in these tests.
pub(crate) fn incarnation(id: MemberId) -> u64 {
    id.0 * 100
}

fn fresh_node(
    id: MemberId,
    options: NodeOptions,
    bootstrap: &Members,
    now: Instant,
    change: &dyn Fn(&mut Config),
    versions: (Versions, u32),
) -> Node {
    let mut config = Config::new(id);
    change(&mut config);
    let raft = Raft::new(config, Start::fresh(bootstrap.clone()), id.0, now)
        .expect("a fresh server starts");
    Node::new(options, incarnation(id), raft, bootstrap.clone(), Position::ZERO, versions)
}

/// This build's versions, in a cluster that already has the newest one.
const RAISED: (Versions, u32) = (Versions::OF_BUILD, Versions::OF_BUILD.newest);

impl Group {
    /// Three servers, of which A leads.
    pub(crate) fn led_by_a(options: NodeOptions) -> Self {
        Self::led_by_a_with(options, |_| {})
    }

    /// Like `led_by_a`, with a modified Raft configuration.
    pub(crate) fn led_by_a_with(options: NodeOptions, change: impl Fn(&mut Config)) -> Self {
        Self::led_by_a_of(options, change, |_| RAISED)
    }

    /// Like `led_by_a_with`, with each server's supported versions and the version of its state.
    pub(crate) fn led_by_a_of(
        options: NodeOptions,
        change: impl Fn(&mut Config),
        versions: impl Fn(MemberId) -> (Versions, u32),
    ) -> Self {
        let members = Members::new([A, B, C]).expect("three members are a cluster");
        let now = Instant(1_000_000_000);
        let node =
            |id: MemberId| (id, fresh_node(id, options, &members, now, &change, versions(id)));
        let mut group = Self {
            nodes: [A, B, C].map(node).into(),
            inboxes: BTreeMap::new(),
            now,
            pass: Box::new(|_| true),
            hold: Box::new(|_| false),
            held: Vec::new(),
            cancelled: Vec::new(),
            events: Vec::new(),
            table: Vec::new(),
            said: Vec::new(),
            wire: VecDeque::new(),
            lazy: Vec::new(),
            hung: Vec::new(),
            hung_writes: BTreeMap::new(),
            replies: Vec::new(),
            done: Vec::new(),
            written: BTreeMap::new(),
            told: BTreeMap::new(),
            removed: Vec::new(),
            ended: None,
            noted: Vec::new(),
            ttls: BTreeMap::new(),
            ticket: 0,
            options,
        };
        while group.nodes[&A].status().role != RoleName::Leader {
            // The others receive A's campaign before their own election timeouts expire.
            let deadline = group.nodes[&A].deadline();
            group.now = group.now.max(deadline);
            group.input(A, Vec::new());
            group.settle();
        }
        group.advance(Duration::from_millis(100));
        assert_eq!(group.nodes[&B].status().leader, Some(A));
        group.said.clear();
        group
    }

    /// Adds a server on a new disk formatted with this configuration, without running a turn.
    pub(crate) fn insert(&mut self, id: MemberId, bootstrap: &Members) {
        let node = fresh_node(id, self.options, bootstrap, self.now, &|_| {}, RAISED);
        self.nodes.insert(id, node);
    }

    /// Adds a server like `insert`, and runs its first turn.
    pub(crate) fn start(&mut self, id: MemberId, bootstrap: &Members) {
        self.insert(id, bootstrap);
        self.input(id, Vec::new());
        self.settle();
    }

    pub(crate) fn clock(&self) -> Now {
        Now { instant: self.now, wall_ms: 1 }
    }

    /// Runs one turn of a server, without delivering the resulting messages.
    pub(crate) fn input(&mut self, id: MemberId, mut inbox: Vec<NodeIn>) {
        let mut outputs = Vec::new();
        let now = self.clock();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.step(now, &mut inbox, &mut outputs);
        for output in outputs {
            self.on_output(id, output);
        }
    }

    fn on_output(&mut self, id: MemberId, output: LaneOutput) {
        if let LaneOutput::Machine(MachineIn::Committed(entries)) = output {
            return self.apply(id, entries);
        }
        let inbox = self.inboxes.entry(id).or_default();
        match output {
            LaneOutput::Node(input) => inbox.push(input),
            LaneOutput::Journal(JournalIn::Write(write)) => {
                let entries = write.entries.into_iter();
                self.written.extend(entries.map(|entry| ((id, entry.index), entry)));
                if self.hung.contains(&id) {
                    self.hung_writes.insert(id, write.id);
                } else {
                    inbox.push(NodeIn::Durable(write.id));
                }
            }
            LaneOutput::Machine(MachineIn::Cancel(ticket)) => self.cancelled.push((id, ticket)),
            LaneOutput::Peer { to, kind, frame } => {
                let decoded = Frame::decode(frame.clone()).expect("nodes speak well");
                let sent = Sent { from: id, to, kind, frame: decoded };
                if (self.hold)(&sent) && (self.pass)(&sent) {
                    self.held.push((id, to, frame));
                } else if (self.pass)(&sent) {
                    self.wire.push_back((id, to, frame));
                }
                self.said.push(sent);
            }
            LaneOutput::Reply(reply) => self.replies.push((id, reply.ticket, reply.outcome)),
            LaneOutput::Fatal(Fatal::Removed { index }) => {
                self.removed.push((id, index));
                self.nodes.remove(&id);
            }
            LaneOutput::Fatal(fatal) => {
                let ended = self.ended.as_mut().unwrap_or_else(|| panic!("{fatal}"));
                ended.push((id, fatal));
                self.nodes.remove(&id);
            }
            LaneOutput::Members(membership) => drop(self.told.insert(id, membership)),
            LaneOutput::Event(event) => self.events.push((id, event)),
            LaneOutput::Journal(JournalIn::Remember(met)) => {
                self.noted.push(id);
                inbox.push(NodeIn::Remembered(met));
            }
            LaneOutput::Journal(JournalIn::Release { needs, .. }) => {
                let index = needs.useful_after;
                let term = self.nodes[&id].raft().term_at(index).expect("it was applied");
                inbox.push(NodeIn::Released(Position::new(term, index)));
            }
            LaneOutput::Table(input) => self.table.push(input),
            _ => {}
        }
    }

    fn apply(&mut self, id: MemberId, entries: Vec<Entry>) {
        let mut inbox = Vec::new();
        let mut answered = Vec::new();
        let index = entries.last().map_or(Index::ZERO, |entry| entry.index);
        let mut leases = Vec::new();
        for entry in entries {
            if let Ok(command) = Command::decode(entry.payload) {
                if let Request::RaiseVersion { version } = command.request {
                    inbox.push(NodeIn::Version { version, founding: 0 });
                }
                leases.extend(self.leases_after(&command.request));
                let origin = command.origin;
                if origin.member == id && origin.incarnation == incarnation(id) {
                    answered.push(origin.ticket);
                }
            }
        }
        if !self.lazy.contains(&id) {
            inbox.push(NodeIn::Leases { all: false, leases });
            self.done.extend(answered.iter().map(|ticket| (id, *ticket)));
            inbox.push(NodeIn::Applied { index, answered });
        }
        self.inboxes.entry(id).or_default().append(&mut inbox);
    }

    /// Emulates the state machine's lease updates for a request.
    fn leases_after(&mut self, request: &Request) -> Vec<(i64, Option<LeaseTime>)> {
        match request {
            &Request::GrantLease { lease, ttl_s } => {
                self.ttls.insert(lease, ttl_s);
                vec![(lease, Some(LeaseTime::full(ttl_s)))]
            }
            Request::TendLeases { left, ended } => {
                let left = left.iter().map(|&(lease, left_ms)| {
                    (lease, Some(LeaseTime { ttl_s: self.ttls[&lease], left_ms }))
                });
                left.chain(ended.iter().map(|lease| (*lease, None))).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Delivers messages until none are left.
    pub(crate) fn settle(&mut self) {
        loop {
            for (from, to, frame) in std::mem::take(&mut self.wire) {
                self.inboxes.entry(to).or_default().push(NodeIn::Frame { from, frame });
            }
            self.inboxes.retain(|_, inbox| !inbox.is_empty());
            let Some((id, inbox)) = self.inboxes.pop_first() else { break };
            self.input(id, inbox);
        }
    }

    /// Delivers the held frames in order.
    pub(crate) fn release(&mut self) {
        self.wire.extend(self.held.drain(..));
        self.settle();
    }

    /// Advances time, firing each deadline in order.
    pub(crate) fn advance(&mut self, by: Duration) {
        let end = self.now + by;
        loop {
            let due = self
                .nodes
                .iter()
                .map(|(id, node)| (node.deadline(), *id))
                .min()
                .expect("somebody is there");
            if end < due.0 {
                break;
            }
            self.now = self.now.max(due.0);
            self.input(due.1, Vec::new());
            self.settle();
        }
        self.now = end;
    }

    /// Submits a put to this server.
    pub(crate) fn put(&mut self, id: MemberId) -> Ticket {
        self.put_value(id, Bytes::new())
    }

    pub(crate) fn put_value(&mut self, id: MemberId, value: Bytes) -> Ticket {
        let ticket = self.next_ticket();
        let request = ClientRequest::Propose(Self::command(id, ticket, value));
        self.input(id, vec![NodeIn::Client { ticket, request }]);
        ticket
    }

    /// Encodes a put from a client of this server.
    pub(crate) fn command(id: MemberId, ticket: Ticket, value: Bytes) -> Bytes {
        let origin = Origin { member: id, incarnation: incarnation(id), ticket };
        let put = PutRequest { key: Bytes::from_static(b"k"), value, ..PutRequest::default() };
        Command::new(origin, 0, Request::Put(put)).encode()
    }

    /// Submits a membership change to this server.
    pub(crate) fn change(&mut self, id: MemberId, changes: Vec<Change>) -> Ticket {
        self.request(id, ClientRequest::ChangeMembers(changes))
    }

    /// Submits a client request to this server.
    pub(crate) fn request(&mut self, id: MemberId, request: ClientRequest) -> Ticket {
        let ticket = self.next_ticket();
        self.input(id, vec![NodeIn::Client { ticket, request }]);
        ticket
    }

    fn next_ticket(&mut self) -> Ticket {
        self.ticket += 1;
        Ticket(self.ticket)
    }

    /// The node's reply for this ticket, if any. Asserts that there is at most one.
    pub(crate) fn reply(&self, id: MemberId, ticket: Ticket) -> Option<&Outcome> {
        let mut replies = self.replies.iter().filter(|r| r.0 == id && r.1 == ticket);
        let reply = replies.next().map(|(_, _, outcome)| outcome);
        assert!(replies.next().is_none(), "a second reply to {ticket}");
        reply
    }

    pub(crate) fn is_done(&self, id: MemberId, ticket: Ticket) -> bool {
        let count = self.done.iter().filter(|done| **done == (id, ticket)).count();
        assert!(count <= 1, "applied twice");
        count == 1
    }

    /// This server's active configuration, as text.
    pub(crate) fn members(&self, id: MemberId) -> String {
        self.nodes[&id].status().membership.members.to_string()
    }

    pub(crate) fn follows(&self, id: MemberId, leader: MemberId) -> bool {
        self.nodes[&id].status().leader == Some(leader)
    }
}
