//! A cluster in memory, for tests and for the simulator's trials.
//!
//! Disk operations complete within their step, and a frame is in the receiver's inbox right after
//! it. The caller owns the clock and the disks, and starts and stops the replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Index, IndexMut},
};

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_raft::{Event, Membership};

use crate::{
    lanes::open::Replica,
    messages::{
        ConnectionKind, Fatal, Host, IntegrityEvent, LaneId, LaneIn, LaneOutput, NodeIn, NotSent,
        Now, Reply, route,
    },
};

/// The outputs of one server's steps, by destination.
#[derive(Debug, Default)]
pub struct Turn {
    /// The inputs for the server's own lanes.
    pub inputs: Vec<LaneIn>,
    /// The frames that the transport has accepted.
    pub frames: Vec<(MemberId, ConnectionKind, Bytes)>,
    pub replies: Vec<Reply>,
    pub events: Vec<Event>,
    pub integrity_events: Vec<IntegrityEvent>,
    pub memberships: Vec<Membership>,
    pub fatals: Vec<Fatal>,
}

impl Turn {
    /// Routes `outputs`. The transport rejects a frame if `send_error` has one for its receiver.
    pub fn new(outputs: Vec<LaneOutput>, send_error: impl Fn(MemberId) -> Option<NotSent>) -> Self {
        let mut host = TurnHost { turn: Self::default(), send_error };
        outputs.into_iter().for_each(|output| route(output, &mut host));
        host.turn
    }
}

struct TurnHost<F> {
    turn: Turn,
    send_error: F,
}

impl<F: Fn(MemberId) -> Option<NotSent>> Host for TurnHost<F> {
    fn deliver(&mut self, input: LaneIn) {
        self.turn.inputs.push(input);
    }

    fn send(&mut self, to: MemberId, kind: ConnectionKind, frame: Bytes) -> Result<(), NotSent> {
        (self.send_error)(to).map_or(Ok(()), Err)?;
        self.turn.frames.push((to, kind, frame));
        Ok(())
    }

    fn on_reply(&mut self, reply: Reply) {
        self.turn.replies.push(reply);
    }

    fn on_event(&mut self, event: Event) {
        self.turn.events.push(event);
    }

    fn on_integrity(&mut self, event: IntegrityEvent) {
        self.turn.integrity_events.push(event);
    }

    fn on_members(&mut self, membership: Membership) {
        self.turn.memberships.push(membership);
    }

    fn on_fatal(&mut self, fatal: Fatal) {
        self.turn.fatals.push(fatal);
    }
}

/// A machine of a [`Cluster`], on which a replica may be running.
pub trait HasReplica {
    fn replica(&self) -> Option<&Replica>;
    fn replica_mut(&mut self) -> Option<&mut Replica>;
}

/// Machines and their connections. Several machines may run the same member.
#[derive(Debug)]
pub struct Cluster<Id, M> {
    pub machines: BTreeMap<Id, M>,
    /// The open connections, by sender and receiver.
    pub links: BTreeSet<(Id, Id)>,
    /// The error for a frame to a member that is not reachable. With `None`, the frame is lost.
    pub send_error: Option<NotSent>,
}

impl<Id: Copy + Ord, M: HasReplica> Cluster<Id, M> {
    /// Creates a cluster without connections.
    pub fn new(machines: impl IntoIterator<Item = (Id, M)>) -> Self {
        Self { machines: machines.into_iter().collect(), links: BTreeSet::new(), send_error: None }
    }

    /// The replica of a machine, if it is running.
    pub fn replica(&self, id: Id) -> Option<&Replica> {
        self.machines.get(&id)?.replica()
    }

    /// All running replicas.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.machines.values().filter_map(M::replica)
    }

    /// The running members to which a machine is connected, and their machines.
    pub fn peers(&self, id: Id) -> impl Iterator<Item = (MemberId, Id)> {
        let links = self.links.iter().filter(move |(from, _)| *from == id);
        links.filter_map(|(_, to)| Some((self.replica(*to)?.identity.member, *to)))
    }

    /// Passes an input to a machine's node, if it is running.
    pub fn submit(&mut self, id: Id, input: NodeIn) {
        if let Some(replica) = self.machines.get_mut(&id).and_then(M::replica_mut) {
            replica.inboxes.node.push(input);
        }
    }

    /// Opens a connection in one direction, and notifies the sender, unless it is open already.
    pub fn connect(&mut self, from: Id, to: Id) {
        let member = self.replica(to).expect("the receiver is running").identity.member;
        if self.links.insert((from, to)) {
            self.submit(from, NodeIn::Connected(member));
        }
    }

    /// Closes a machine's outgoing connections, which a new process does not inherit.
    pub fn close_links_from(&mut self, id: Id) {
        self.links.retain(|(from, _)| *from != id);
    }

    /// Steps these lanes of a machine, if it is running. Delivers the inputs and the frames, and
    /// returns the turn without its inputs. The caller must handle [`Turn::fatals`].
    #[must_use]
    pub fn step(&mut self, id: Id, lanes: &[LaneId], now: Now) -> Turn {
        let Some(replica) = self[id].replica_mut() else { return Turn::default() };
        let from = replica.identity.member;
        let mut outputs = Vec::new();
        lanes.iter().for_each(|lane| replica.step(*lane, now, &mut outputs));

        let mut turn = Turn::new(outputs, |to| match self.receiver(id, to) {
            Some(_) => None,
            None => self.send_error,
        });
        let inboxes = &mut self[id].replica_mut().expect("it has just run").inboxes;
        turn.inputs.drain(..).for_each(|input| inboxes.deliver(input));
        for (to, _, frame) in &turn.frames {
            if let Some(receiver) = self.receiver(id, *to) {
                self.submit(receiver, NodeIn::Frame { from, frame: frame.clone() });
            }
        }
        turn
    }

    fn receiver(&self, from: Id, to: MemberId) -> Option<Id> {
        self.peers(from).find(|(member, _)| *member == to).map(|(_, machine)| machine)
    }
}

impl<Id: Ord, M> Index<Id> for Cluster<Id, M> {
    type Output = M;

    fn index(&self, id: Id) -> &M {
        &self.machines[&id]
    }
}

impl<Id: Ord, M> IndexMut<Id> for Cluster<Id, M> {
    fn index_mut(&mut self, id: Id) -> &mut M {
        self.machines.get_mut(&id).expect("the machine belongs to the cluster")
    }
}
