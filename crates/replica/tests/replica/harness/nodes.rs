//! Bare nodes. Journal writes are durable immediately, and state machines only track waiting
//! clients.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Entry, Index, LeaseId, MemberId, Members, Position, Ticket, WriteId};
use kvraft_kv::{Command, LeaseTime, PutRequest, Request, Versions};
use kvraft_raft::{Change, Config, Raft, Start};
use kvraft_replica::{
    ClientRequest, Failure, Fatal, JournalIn, LaneIn, MachineIn, Node, NodeIn, NodeOptions,
    Outcome, RepairIn, TableIn,
};

use super::{A, B, C, Group, Servers, founders};

pub(crate) type NodeGroup = Group<Nodes>;

/// Nodes, and stubs for their other lanes.
#[derive(Default)]
pub(crate) struct Nodes {
    pub(crate) nodes: BTreeMap<MemberId, Node>,
    inboxes: BTreeMap<MemberId, Vec<NodeIn>>,
    /// Servers whose state machine applies nothing.
    pub(crate) lazy: Vec<MemberId>,
    /// Servers whose disk is stalled.
    pub(crate) hung: Vec<MemberId>,
    /// The last write that each hung disk has received.
    pub(crate) hung_writes: BTreeMap<MemberId, WriteId>,
    /// The tickets of commands that were applied on the server to which the client sent them.
    done: Vec<Ticket>,
    /// Cancellations passed to the state machines.
    pub(crate) cancelled: Vec<(MemberId, Ticket)>,
    /// The inputs sent to the tables.
    pub(crate) table: Vec<TableIn>,
    /// Every server's log, by server and index.
    pub(crate) written: BTreeMap<(MemberId, Index), Entry>,
    /// Servers that exited for a reason other than removal. While this is `None`, such an exit
    /// panics.
    pub(crate) ended: Option<Vec<(MemberId, Fatal)>>,
    /// Servers that exited because they were removed, with the index of the removal.
    pub(crate) removed: Vec<(MemberId, Index)>,
    /// One element per write of peers' directory ids: the server that made the write.
    pub(crate) noted: Vec<MemberId>,
    /// The TTL of each lease, in seconds.
    ttls: BTreeMap<LeaseId, i64>,
    options: NodeOptions,
}

pub(crate) fn incarnation(id: MemberId) -> u64 {
    id.0 * 100
}

/// This build's versions, in a cluster that already has the newest one.
const RAISED: (Versions, u32) = (Versions::OF_BUILD, Versions::OF_BUILD.newest);

impl Servers for Nodes {
    fn node(&self, id: MemberId) -> &Node {
        &self.nodes[&id]
    }

    fn incarnation(&self, id: MemberId) -> u64 {
        incarnation(id)
    }

    fn deliver(&mut self, id: MemberId, input: LaneIn) {
        let inbox = self.inboxes.entry(id).or_default();
        match input {
            LaneIn::Node(input) => inbox.push(input),
            LaneIn::Journal(JournalIn::Write(write)) => {
                let entries = write.entries.into_iter();
                self.written.extend(entries.map(|entry| ((id, entry.index), entry)));
                if self.hung.contains(&id) {
                    self.hung_writes.insert(id, write.id);
                } else {
                    inbox.push(NodeIn::Durable(write.id));
                }
            }
            LaneIn::Journal(JournalIn::Remember(directories)) => {
                self.noted.push(id);
                inbox.push(NodeIn::Remembered(directories));
            }
            LaneIn::Journal(JournalIn::Release { .. }) if self.hung.contains(&id) => {}
            LaneIn::Journal(JournalIn::Release { needs, .. }) => {
                let index = needs.useful_after;
                let term = self.nodes[&id].raft().term_at(index).expect("it was applied");
                inbox.push(NodeIn::Released(Position::new(term, index)));
            }
            LaneIn::Machine(MachineIn::Committed(entries)) => self.apply(id, entries),
            LaneIn::Machine(MachineIn::Cancel(ticket)) => self.cancelled.push((id, ticket)),
            LaneIn::Table(TableIn::Repair(input)) if !matches!(input, RepairIn::Message { .. }) => {
            }
            LaneIn::Table(input) => self.table.push(input),
            LaneIn::Journal(_) | LaneIn::Machine(_) | LaneIn::Watch(_) => {}
        }
    }

    fn on_fatal(&mut self, id: MemberId, fatal: Fatal) {
        self.nodes.remove(&id);
        match fatal {
            Fatal::Removed { index } => self.removed.push((id, index)),
            fatal => self.ended.as_mut().unwrap_or_else(|| panic!("{fatal}")).push((id, fatal)),
        }
    }

    fn submit(group: &mut NodeGroup, id: MemberId, input: NodeIn) {
        group.input(id, vec![input]);
    }
}

impl Nodes {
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
            self.done.extend(&answered);
            inbox.push(NodeIn::Applied { index, answered });
        }
        self.inboxes.entry(id).or_default().append(&mut inbox);
    }

    /// Emulates the state machine's lease updates for a request.
    fn leases_after(&mut self, request: &Request) -> Vec<(LeaseId, Option<LeaseTime>)> {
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
}

impl NodeGroup {
    pub(crate) fn led_by_a() -> Self {
        Self::led_by_a_with(NodeOptions::default(), |_| {})
    }

    /// Like `led_by_a`, with these options and a modified Raft configuration.
    pub(crate) fn led_by_a_with(options: NodeOptions, change: impl Fn(&mut Config)) -> Self {
        Self::led_by_a_of(options, change, |_| RAISED)
    }

    /// Like `led_by_a_with`, with each server's supported versions and the version of its state.
    pub(crate) fn led_by_a_of(
        options: NodeOptions,
        change: impl Fn(&mut Config),
        versions: impl Fn(MemberId) -> (Versions, u32),
    ) -> Self {
        let mut group = Self::empty();
        group.options = options;
        for id in [A, B, C] {
            let mut config = Config::new(id);
            change(&mut config);
            group.insert_with(config, &founders(), versions(id));
        }
        while !group.leads(A) {
            // Only A's timer is fired, so A wins the election before the others campaign.
            group.now = group.now.max(group.node(A).deadline());
            group.input_and_settle(A, Vec::new());
        }
        group.advance(Duration::from_millis(100));
        assert!(group.follows(B, A));
        group.sent.clear();
        group
    }

    fn insert_with(&mut self, config: Config, members: &Members, versions: (Versions, u32)) {
        let id = config.id;
        let raft = Raft::new(config, Start::fresh(members.clone()), id.0, self.now).expect("valid");
        let node = Node::new(
            self.options,
            incarnation(id),
            raft,
            members.clone(),
            Position::ZERO,
            versions,
        );
        self.nodes.insert(id, node);
    }

    /// Adds a server on a new disk formatted with this configuration, without running a turn.
    pub(crate) fn insert(&mut self, id: MemberId, bootstrap: &Members) {
        self.insert_with(Config::new(id), bootstrap, RAISED);
    }

    /// Adds a server like `insert`, and runs its first turn.
    pub(crate) fn start(&mut self, id: MemberId, bootstrap: &Members) {
        self.insert(id, bootstrap);
        self.input_and_settle(id, Vec::new());
    }

    /// Gives a node the identity of its data directory, and makes it forget those of its peers.
    pub(crate) fn introduce(&mut self, id: MemberId, directory: u64, founding: u64, is_new: bool) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).expect("the node is running");
        node.introduce(now, directory, Default::default(), founding, is_new);
    }

    /// Runs one turn of a server, without delivering the resulting messages.
    pub(crate) fn input(&mut self, id: MemberId, mut inbox: Vec<NodeIn>) {
        let now = self.clock();
        let mut outputs = Vec::new();
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.step(now, &mut inbox, &mut outputs);
        self.route(id, outputs);
    }

    pub(crate) fn input_and_settle(&mut self, id: MemberId, inbox: Vec<NodeIn>) {
        self.input(id, inbox);
        self.settle();
    }

    /// Delivers messages until none are left.
    pub(crate) fn settle(&mut self) {
        loop {
            self.deliver_frames();
            self.inboxes.retain(|_, inbox| !inbox.is_empty());
            let Some((id, inbox)) = self.inboxes.pop_first() else { break };
            self.input(id, inbox);
        }
    }

    pub(crate) fn release(&mut self) {
        self.in_flight.append(&mut self.held);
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
                .expect("a node is running");
            if end < due.0 {
                break;
            }
            self.now = self.now.max(due.0);
            self.input(due.1, Vec::new());
            self.settle();
        }
        self.now = end;
    }

    pub(crate) fn put(&mut self, id: MemberId) -> Ticket {
        self.propose(id, Self::put_of(Bytes::new()))
    }

    pub(crate) fn put_and_settle(&mut self, id: MemberId) -> Ticket {
        let ticket = self.put(id);
        self.settle();
        ticket
    }

    pub(crate) fn put_of(value: impl Into<Bytes>) -> Request {
        Request::Put(PutRequest { key: "k".into(), value: value.into(), ..PutRequest::default() })
    }

    /// Submits a put, and asserts that this server applies it once the group has settled.
    #[track_caller]
    pub(crate) fn assert_put_succeeds(&mut self, id: MemberId) {
        let ticket = self.put_and_settle(id);
        assert!(self.is_done(ticket), "{:?} at {id}", self.reply(ticket));
    }

    pub(crate) fn change(&mut self, id: MemberId, changes: Vec<Change>) -> Ticket {
        self.request(id, ClientRequest::ChangeMembers(changes))
    }

    pub(crate) fn change_and_settle(&mut self, id: MemberId, changes: Vec<Change>) -> Ticket {
        let ticket = self.change(id, changes);
        self.settle();
        ticket
    }

    /// Whether the server that received this command from the client has applied it.
    pub(crate) fn is_done(&self, ticket: Ticket) -> bool {
        let count = self.done.iter().filter(|done| **done == ticket).count();
        assert!(count <= 1, "applied twice");
        count == 1
    }

    /// Whether the request has an unknown outcome because the leader changed.
    pub(crate) fn is_unknown(&self, ticket: Ticket) -> bool {
        matches!(self.reply(ticket), Some(Outcome::Unknown(Failure::LeaderChanged)))
    }

    /// The reason why the request definitely failed, if it did.
    pub(crate) fn failure(&self, ticket: Ticket) -> Option<Failure> {
        if let Outcome::Failed(failure) = self.reply(ticket)? { Some(*failure) } else { None }
    }
}
