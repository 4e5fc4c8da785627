//! Records a run for the viewer, by converting the world's events to a [`kvraft_trace::run::Run`].
//!
//! Invariants:
//! - recording is passive: it draws no random numbers, schedules no events and affects no hash, so
//!   a run is the same with and without it;
//! - the recording shows each server's own actions and status, not the state that the checks track.
//!
//! Not recorded: snapshot contents, lanes other than consensus, and responses to operators.

mod bands;
mod broken;
mod messages;
mod operations;
mod shown;

use std::{collections::BTreeMap, sync::Arc};

use kvraft_base::{Index, Instant, MemberId, Position};
use kvraft_history::OpName;
use kvraft_raft::Status;
use kvraft_replica::{Frame, LaneOutput, Outcome};
use kvraft_trace::run::{
    Change, Clock, Event, EventId, Fate, Node, NodeId, NodeKind, Power, Run, Totals,
};

use self::{
    bands::Bands,
    messages::{describe_frame, describe_raft},
    shown::Shown,
};
use super::{World, host::server::writes};
use crate::{network::Endpoint, types::Violation};

pub(crate) use messages::{message_line, outcome_line, raft_event_line};

/// The send events of the messages in one frame. Empty if nothing is recorded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sent {
    first: u32,
    count: u32,
}

impl Sent {
    /// Whether the frame's send event was recorded, so that its arrival event can refer to it.
    pub(crate) fn is_shown(self) -> bool {
        self.count != 0
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Recording {
    pub(crate) run: Run,
    pub(crate) world: NodeId,
    /// The coordinator's node, added on its first event.
    coordinator: Option<NodeId>,
    pub(crate) nodes: BTreeMap<Endpoint, NodeId>,
    names: Vec<Arc<str>>,
    shown: BTreeMap<MemberId, Shown>,
    entries: BTreeMap<Position, (Arc<str>, Arc<str>)>,
    /// The latest send event of each client attempt, and of its response.
    requests: BTreeMap<(u64, u64), EventId>,
    replies: BTreeMap<(u64, u64), EventId>,
    /// The time at which each entry was first seen committed. Index 1 is at slot 0.
    committed_at: Vec<u64>,
    bands: Bands,
    /// The index of the first event of the current simulation step.
    step: usize,
    pub(crate) event_count_max: usize,
    /// If true, events update the tracked server state but are not stored.
    leaves_out: bool,
    /// If true, frames between servers are omitted, so that much longer runs fit.
    pub(crate) is_outline: bool,
    /// The number of discarded events.
    pub(crate) left_out: u64,
}

/// The maximum number of recorded events. Further events are dropped, and the recording notes that.
/// The viewer can still open a page of this size.
pub(crate) const EVENT_COUNT_MAX: usize = 1_500_000;

impl Recording {
    pub(crate) fn new(servers: &[MemberId], clients: &[u64]) -> Self {
        let mut run = Run::new("", Clock::Virtual);
        let world = run.add_node("world", NodeKind::World);
        let mut recording = Self {
            run,
            world,
            nodes: BTreeMap::new(),
            names: vec!["world".into()],
            coordinator: None,
            shown: BTreeMap::new(),
            entries: BTreeMap::new(),
            requests: BTreeMap::new(),
            replies: BTreeMap::new(),
            committed_at: Vec::new(),
            bands: Bands::default(),
            step: 0,
            event_count_max: EVENT_COUNT_MAX,
            leaves_out: false,
            is_outline: false,
            left_out: 0,
        };
        for id in servers {
            recording.node(Endpoint::Server(*id));
        }
        for id in clients {
            recording.node(Endpoint::Client(*id));
        }
        recording
    }

    fn node(&mut self, end: Endpoint) -> NodeId {
        if let Some(node) = self.nodes.get(&end) {
            return *node;
        }
        let (name, kind) = match end {
            Endpoint::Server(id) => (format!("server{id}"), NodeKind::Server),
            Endpoint::Client(id) => (format!("client{id}"), NodeKind::Client),
        };
        let node = self.run.add_node(name.clone(), kind);
        self.names.push(name.into());
        self.nodes.insert(end, node);
        node
    }

    fn server(&mut self, id: MemberId) -> NodeId {
        self.node(Endpoint::Server(id))
    }

    pub(crate) fn name(&mut self, end: Endpoint) -> Arc<str> {
        let node = self.node(end);
        Arc::clone(&self.names[usize::from(node.0)])
    }

    pub(crate) fn push(&mut self, event: Event) -> Option<EventId> {
        if self.leaves_out || self.event_count_max <= self.run.events.len() {
            self.left_out += 1;
            return None;
        }
        Some(self.run.add_event(event))
    }

    /// Records the send event of a message. `is_lost` means that it will not arrive.
    pub(crate) fn send(&mut self, event: Event, is_lost: bool) -> Option<EventId> {
        let fate = Some(if is_lost { Fate::Lost } else { Fate::Pending });
        self.push(Event { fate, ..event })
    }

    pub(crate) fn begin_step(&mut self) {
        self.step = self.run.events.len();
    }

    pub(crate) fn on_coordinator(&mut self, now: Instant, kind: &'static str, text: String) {
        let node = *self.coordinator.get_or_insert_with(|| {
            self.names.push("coord".into());
            self.run.add_node("coord", NodeKind::Coordinator)
        });
        self.push(Event::new(now.0, node, kind).with("what", text));
    }

    /// Records a sent frame. `is_lost` means that it will not arrive.
    pub(crate) fn on_frame_sent(
        &mut self,
        now: Instant,
        ends: (MemberId, MemberId),
        frame: &Frame,
        is_lost: bool,
    ) -> Sent {
        if self.is_outline {
            return Sent::default();
        }
        let node = self.server(ends.0);
        let to = self.name(Endpoint::Server(ends.1));
        let first = u32::try_from(self.run.events.len()).expect("the event count is bounded");
        for event in describe_frame(now, node, &to, frame) {
            self.send(event, is_lost);
        }
        let end = u32::try_from(self.run.events.len()).expect("the event count is bounded");
        Sent { first, count: end - first }
    }

    /// Records that a frame arrives, or is dropped just before delivery.
    pub(crate) fn on_frame_arrived(
        &mut self,
        now: Instant,
        to: MemberId,
        sent: Sent,
        is_lost: bool,
    ) {
        let node = self.server(to);
        for number in sent.first..sent.first + sent.count {
            self.arrive(now, node, EventId(number), is_lost);
        }
    }

    pub(crate) fn arrive(&mut self, now: Instant, node: NodeId, cause: EventId, is_lost: bool) {
        let send = &mut self.run.events[cause.0 as usize];
        if is_lost {
            // Mark the message as lost only if no duplicate of it has already arrived.
            if send.fate == Some(Fate::Pending) {
                send.fate = Some(Fate::Lost);
            }
            return;
        }
        send.fate = Some(Fate::Delivered);
        let kind = send.kind.clone();
        self.push(Event { cause: Some(cause), ..Event::new(now.0, node, kind) });
    }

    /// Records the arrival of a frame that has no send event, because the recording omits the
    /// sender or the send time is unknown.
    pub(crate) fn on_frame_of_stranger(
        &mut self,
        now: Instant,
        to: MemberId,
        from: MemberId,
        frame: &Frame,
    ) {
        let node = self.server(to);
        let from: Arc<str> = format!("server{from}").into();
        let name = self.name(Endpoint::Server(to));
        for mut event in describe_frame(now, node, &name, frame) {
            event.fields.retain(|field| field.name != "to");
            self.push(event.with("from", Arc::clone(&from)));
        }
    }

    /// Records that a client sends an attempt of an operation.
    pub(crate) fn on_request_sent(
        &mut self,
        now: Instant,
        (name, attempt): (OpName, u64),
        server: MemberId,
        what: String,
        is_lost: bool,
    ) {
        let client = self.node(Endpoint::Client(name.client));
        let to = self.name(Endpoint::Server(server));
        let event = Event::new(now.0, client, "Request")
            .with("to", to)
            .with("operation", name.op)
            .with("attempt", attempt)
            .with("what", what);
        if let Some(id) = self.send(event, is_lost) {
            self.requests.insert((name.client, attempt), id);
        }
    }

    /// Records that an attempt reaches its server, which may be down or partitioned.
    pub(crate) fn on_request_arrived(
        &mut self,
        now: Instant,
        id: MemberId,
        attempt: (u64, u64),
        is_lost: bool,
    ) {
        let node = self.server(id);
        if let Some(cause) = self.requests.get(&attempt) {
            self.arrive(now, node, *cause, is_lost);
        }
    }

    pub(crate) fn on_reply_sent(
        &mut self,
        now: Instant,
        from: MemberId,
        (client, attempt): (u64, u64),
        outcome: &Outcome,
        is_lost: bool,
    ) {
        let node = self.server(from);
        let to = self.name(Endpoint::Client(client));
        let event = Event::new(now.0, node, "Reply")
            .with("to", to)
            .with("attempt", attempt)
            .with("what", messages::describe_outcome(outcome));
        if let Some(id) = self.send(event, is_lost) {
            self.replies.insert((client, attempt), id);
        }
    }

    pub(crate) fn on_reply_arrived(&mut self, now: Instant, client: u64, attempt: u64) {
        let node = self.node(Endpoint::Client(client));
        if let Some(cause) = self.replies.remove(&(client, attempt)) {
            self.arrive(now, node, cause, false);
        }
    }

    /// Records a process start. `found` holds the server's status and log terms if recovery
    /// succeeded.
    pub(crate) fn on_start(
        &mut self,
        now: Instant,
        id: MemberId,
        found: Option<(&Status, &Terms)>,
    ) {
        let node = self.server(id);
        let Some((status, terms)) = found else {
            self.push(Event::new(now.0, node, "StartFailed"));
            return;
        };
        let mut changes = vec![Change::Power(Power::Up)];
        let shown = self.shown.entry(id).or_default();
        let entries = &self.entries;
        shown.recover(status, terms, entries, &mut changes);
        shown.follow(status, |id| self.nodes.get(&Endpoint::Server(id)).copied(), &mut changes);
        self.push(Event { changes, ..Event::new(now.0, node, "Start") });
    }

    /// Sets whether subsequent events are discarded. Used to show only the end of a long run.
    pub(crate) fn leave_out(&mut self, leaves_out: bool) {
        self.leaves_out = leaves_out;
        self.run.bands.clear();
    }

    /// Records a server's full state as its starting point, after earlier events were discarded.
    pub(crate) fn begin_with(&mut self, now: Instant, id: MemberId, status: &Status) {
        let terms = self.shown.remove(&id).map(|shown| shown.log).unwrap_or_default();
        self.on_start(now, id, Some((status, &terms)));
    }

    pub(crate) fn on_down(&mut self, now: Instant, id: MemberId, kind: &'static str) {
        let node = self.server(id);
        let changes = vec![Change::Power(Power::Down)];
        self.push(Event { changes, ..Event::new(now.0, node, kind) });
    }

    /// Records the outputs and the resulting status of one call of `Node::step`.
    pub(crate) fn on_turn(
        &mut self,
        now: Instant,
        id: MemberId,
        status: &Status,
        outputs: &[LaneOutput],
    ) {
        let node = self.server(id);
        for peer in &status.peers {
            self.server(peer.id);
        }
        for output in outputs {
            if let LaneOutput::Event(event) = output
                && let Some(event) = describe_raft(now, node, event)
            {
                self.push(event);
            }
        }
        for entry in writes(outputs).flat_map(|write| &write.entries) {
            self.entries.entry(entry.position()).or_insert_with(|| messages::describe_entry(entry));
        }
        let mut changes = Vec::new();
        let shown = self.shown.entry(id).or_default();
        shown.write(outputs, &self.entries, &mut changes);
        shown.follow(status, |id| self.nodes.get(&Endpoint::Server(id)).copied(), &mut changes);
        if changes.is_empty() {
            return;
        }
        // Attribute the changes to this node's latest event in the current step.
        let here = self.run.events[self.step..].iter_mut().rev();
        if let Some(event) = here.filter(|event| event.node == node).find(|e| e.fate.is_none()) {
            event.changes.append(&mut changes);
            return;
        }
        let kind = shown::name_of(&changes);
        self.push(Event { changes, ..Event::new(now.0, node, kind) });
    }

    /// Returns the recorded run, with the client operations and the verdict.
    pub(crate) fn finish(mut self, world: &World, seed: u64, violation: Option<&Violation>) -> Run {
        self.run.title = format!("seed {seed}");
        self.run.seed = Some(seed);
        let clients = world.plan.clients().len() as u64;
        self.run.totals = Some(Totals { clients });
        self.close_bands(world.now);
        self.run.operations = operations::of(world, &self.nodes, &self.committed_at);
        if let Some(violation) = violation {
            let broken = self.broken(world, violation);
            self.run.violations.push(broken);
        }
        let kept = self.run.events.len();
        let left_out = self.left_out;
        if left_out > 0 {
            self.run.truncated =
                Some(format!("the first {kept} events are shown; {left_out} more were dropped"));
        }
        sort_nodes(&mut self.run);
        self.run
    }

    /// Finishes the recording of a replay, which has no information on clients, networks or disks.
    /// `origin_ms` is the wall-clock time at which the replayed run started.
    pub(crate) fn finish_replay(mut self, title: &str, now: Instant, origin_ms: u64) -> Run {
        self.run.title = title.to_owned();
        self.run.clock = Clock::Wall;
        self.run.origin_ms = Some(origin_ms);
        self.close_bands(now);
        if self.left_out > 0 {
            let kept = self.run.events.len();
            self.run.truncated = Some(format!("these are the last {kept} events"));
        }
        sort_nodes(&mut self.run);
        self.run
    }
}

/// Terms of the entries that a recovered server has in memory, by index.
pub(crate) type Terms = BTreeMap<Index, kvraft_base::Term>;

impl World {
    pub(crate) fn start_recording(&mut self) {
        let clients: Vec<u64> = self.plan.clients().iter().map(|client| client.id).collect();
        self.recording = Some(Box::new(Recording::new(&self.server_ids(), &clients)));
    }

    pub(crate) fn record_world(&mut self, kind: &'static str, text: impl std::fmt::Display) {
        if let Some(recording) = &mut self.recording {
            let event = Event::new(self.now.0, recording.world, kind);
            recording.push(event.with("what", text.to_string()));
        }
    }

    /// Updates the recording before an event is handled.
    pub(crate) fn record_step(&mut self) {
        if let Some(recording) = &mut self.recording {
            recording.begin_step();
        }
    }

    /// Updates the recording after an event: running processes, active faults and the commit index.
    /// Faults are re-examined only with `may_change_faults`, since frequent events such as message
    /// deliveries do not change them.
    pub(crate) fn record_state(&mut self, may_change_faults: bool) {
        let Some(mut recording) = self.recording.take() else { return };
        let count = self.ledger.agreed().len().max(recording.committed_at.len());
        recording.committed_at.resize(count, self.now.0);
        recording.record_processes(self);
        if may_change_faults {
            recording.record_faults(self);
        }
        self.recording = Some(recording);
    }

    pub(crate) fn record_down(&mut self, id: MemberId, kind: &'static str) {
        if let Some(recording) = &mut self.recording {
            recording.on_down(self.now, id, kind);
        }
    }

    pub(crate) fn record_start(&mut self, id: MemberId) {
        let Some(mut recording) = self.recording.take() else { return };
        let found = self.servers[&id].lanes.as_ref().map(|lanes| {
            let status = lanes.node.status();
            let indexes = (status.released.index.0 + 1..=status.last.index.0).map(Index);
            let term_at = |index| Some((index, lanes.node.raft().term_at(index)?));
            let terms: Terms = indexes.filter_map(term_at).collect();
            (status, terms)
        });
        recording.on_start(self.now, id, found.as_ref().map(|(status, terms)| (status, terms)));
        self.recording = Some(recording);
    }
}

/// Sorts servers before clients, including servers that were added later.
fn sort_nodes(run: &mut Run) {
    let mut order: Vec<usize> = (0..run.nodes.len()).collect();
    let rank = |node: &Node| match node.kind {
        NodeKind::World => 0,
        NodeKind::Coordinator => 1,
        NodeKind::Server => 2,
        NodeKind::Client => 3,
    };
    order.sort_by_key(|at| rank(&run.nodes[*at]));
    let mut place = vec![NodeId(0); order.len()];
    for (new, old) in order.iter().enumerate() {
        place[*old] = NodeId(u16::try_from(new).expect("the node count is unchanged"));
    }
    run.nodes = order.iter().map(|old| run.nodes[*old].clone()).collect();
    run.renumber_nodes(|node| place[usize::from(node.0)]);
}
