//! The test harness: a group of manually stepped servers, whose network the test controls.
//!
//! [`Group`] routes the servers' outputs and records them. Its servers are either bare nodes
//! ([`NodeGroup`]) or whole replicas on simulated disks ([`ReplicaGroup`]).

pub(crate) mod flight_recorder;
mod links;
mod nodes;
mod replicas;

use std::{
    ops::{Deref, DerefMut},
    time::Duration,
};

use bytes::Bytes;
use kvraft_base::{ClusterId, Instant, MemberId, Members, Ticket};
use kvraft_kv::{Command, Origin, Request};
use kvraft_raft::{Event, Membership, PeerState, Status};
use kvraft_replica::{
    ClientRequest, ConnectionKind, Fatal, Frame, IntegrityEvent, LaneIn, LaneOutput, Node, NodeIn,
    NotSent, Now, Outcome, Reply, testing::Turn,
};

pub(crate) use links::SlowLinks;
pub(crate) use nodes::{NodeGroup, incarnation};
pub(crate) use replicas::{Process, ReplicaGroup, formatted_disk, small_options};

pub(crate) const A: MemberId = MemberId(1);
pub(crate) const B: MemberId = MemberId(2);
pub(crate) const C: MemberId = MemberId(3);
pub(crate) const D: MemberId = MemberId(4);
pub(crate) const CLUSTER: ClusterId = ClusterId(1);
/// One second, which is also the election timeout in these tests.
pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn founders() -> Members {
    Members::new([A, B, C]).expect("three members are a cluster")
}

pub(crate) fn frame_from(from: MemberId, frame: &Frame) -> NodeIn {
    NodeIn::Frame { from, frame: frame.encode() }
}

pub(crate) fn proposal(origin: Origin, request: Request) -> NodeIn {
    let request = ClientRequest::Propose(Command::new(origin, 0, request).encode());
    NodeIn::Client { ticket: origin.ticket, request }
}

pub(crate) struct Sent {
    pub(crate) from: MemberId,
    pub(crate) to: MemberId,
    pub(crate) kind: ConnectionKind,
    pub(crate) frame: Frame,
}

impl Sent {
    pub(crate) fn is_raft(&self) -> bool {
        matches!(self.frame, Frame::Raft(_))
    }
}

/// The servers of a [`Group`].
pub(crate) trait Servers: Default {
    fn node(&self, id: MemberId) -> &Node;
    fn incarnation(&self, id: MemberId) -> u64;
    /// Passes an input to a lane of a server, which may have stopped.
    fn deliver(&mut self, id: MemberId, input: LaneIn);
    fn on_fatal(&mut self, id: MemberId, fatal: Fatal);
    fn submit(group: &mut Group<Self>, id: MemberId, input: NodeIn);
}

/// A set of servers and their network. Dereferences to the servers.
pub(crate) struct Group<S> {
    servers: S,
    pub(crate) now: Instant,
    /// Frames that fail this filter are lost.
    pub(crate) pass: Box<dyn Fn(&Sent) -> bool>,
    /// Frames that `pass` accepts and that match this filter are held until [`NodeGroup::release`].
    pub(crate) hold: Box<dyn Fn(&Sent) -> bool>,
    /// If set, every send fails with this error.
    pub(crate) send_error: Option<NotSent>,
    /// The server whose inbox is full. Its transport drops frames and refuses forwarded requests.
    pub(crate) full: Option<MemberId>,
    held: Vec<(MemberId, MemberId, Bytes)>,
    in_flight: Vec<(MemberId, MemberId, Bytes)>,
    /// All sent frames, whether or not they were delivered.
    pub(crate) sent: Vec<Sent>,
    pub(crate) events: Vec<(MemberId, Event)>,
    pub(crate) integrity: Vec<(MemberId, IntegrityEvent)>,
    /// The configurations that the servers reported to their transports.
    pub(crate) reported: Vec<(MemberId, Membership)>,
    replies: Vec<Reply>,
    /// Tickets are unique within the group.
    last_ticket: Ticket,
}

impl<S> Deref for Group<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.servers
    }
}

impl<S> DerefMut for Group<S> {
    fn deref_mut(&mut self) -> &mut S {
        &mut self.servers
    }
}

impl<S: Servers> Group<S> {
    fn empty() -> Self {
        Self {
            servers: S::default(),
            now: Instant::ZERO + SECOND,
            pass: Box::new(|_| true),
            hold: Box::new(|_| false),
            send_error: None,
            full: None,
            held: Vec::new(),
            in_flight: Vec::new(),
            sent: Vec::new(),
            events: Vec::new(),
            integrity: Vec::new(),
            reported: Vec::new(),
            replies: Vec::new(),
            last_ticket: Ticket::ZERO,
        }
    }

    fn clock(&self) -> Now {
        Now { instant: self.now, wall_ms: 1 }
    }

    /// Records a server's outputs, and queues its frames.
    fn route(&mut self, from: MemberId, outputs: Vec<LaneOutput>) {
        let turn = Turn::new(outputs, |_| self.send_error);
        turn.inputs.into_iter().for_each(|input| self.servers.deliver(from, input));
        for (to, kind, frame) in turn.frames {
            let sent = Sent { from, to, kind, frame: Frame::decode(frame.clone()).expect("valid") };
            if (self.pass)(&sent) {
                let queue = if (self.hold)(&sent) { &mut self.held } else { &mut self.in_flight };
                queue.push((from, to, frame));
            }
            self.sent.push(sent);
        }
        self.replies.extend(turn.replies);
        self.events.extend(turn.events.into_iter().map(|event| (from, event)));
        self.integrity.extend(turn.integrity_events.into_iter().map(|event| (from, event)));
        self.reported.extend(turn.memberships.into_iter().map(|membership| (from, membership)));
        turn.fatals.into_iter().for_each(|fatal| self.servers.on_fatal(from, fatal));
    }

    fn deliver_frames(&mut self) {
        for (from, to, frame) in std::mem::take(&mut self.in_flight) {
            if self.full == Some(to) {
                self.in_flight.extend(Frame::answer_to_dropped(&frame).map(|it| (to, from, it)));
            } else {
                self.servers.deliver(to, LaneIn::Node(NodeIn::Frame { from, frame }));
            }
        }
    }

    /// Loses all frames from and to this server, and no others.
    pub(crate) fn isolate(&mut self, id: MemberId) {
        self.pass = Box::new(move |sent| sent.from != id && sent.to != id);
    }

    pub(crate) fn heal(&mut self) {
        self.pass = Box::new(|_| true);
    }

    pub(crate) fn request(&mut self, id: MemberId, request: ClientRequest) -> Ticket {
        let ticket = self.last_ticket.next();
        self.last_ticket = ticket;
        S::submit(self, id, NodeIn::Client { ticket, request });
        ticket
    }

    pub(crate) fn propose(&mut self, id: MemberId, request: Request) -> Ticket {
        let incarnation = self.incarnation(id);
        let ticket = self.last_ticket.next();
        let command = Command::new(Origin { member: id, incarnation, ticket }, 0, request);
        self.request(id, ClientRequest::Propose(command.encode()))
    }

    /// The reply to this request, if any. Asserts that there is at most one.
    pub(crate) fn reply(&self, ticket: Ticket) -> Option<&Outcome> {
        let mut replies = self.replies.iter().filter(|reply| reply.ticket == ticket);
        let outcome = replies.next().map(|reply| &reply.outcome);
        assert!(replies.next().is_none(), "a second reply to {ticket}");
        outcome
    }

    pub(crate) fn status(&self, id: MemberId) -> Status {
        self.node(id).status()
    }

    /// This server's active configuration, as text.
    pub(crate) fn members(&self, id: MemberId) -> String {
        self.status(id).membership.members.to_string()
    }

    /// The last configuration that this server reported to its transport.
    pub(crate) fn last_reported(&self, id: MemberId) -> &Membership {
        &self.reported.iter().rfind(|(by, _)| *by == id).expect("the first turn reports one").1
    }

    pub(crate) fn follows(&self, id: MemberId, leader: MemberId) -> bool {
        self.status(id).leader == Some(leader)
    }

    pub(crate) fn leads(&self, id: MemberId) -> bool {
        self.follows(id, id)
    }

    /// The matched index and replication state that A has for this follower.
    pub(crate) fn progress(&self, id: MemberId) -> (u64, PeerState) {
        let status = self.status(A);
        let peer = status.peers.iter().find(|peer| peer.id == id).expect("A replicates to it");
        (peer.matched.0, peer.state)
    }
}
