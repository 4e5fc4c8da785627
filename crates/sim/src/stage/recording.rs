//! Records a play for the viewer.

use std::{collections::BTreeMap, sync::Arc};

use kvraft_base::{Instant, MemberId};
use kvraft_trace::run::{
    Change, Clock, Event, EventId, Fate, NodeId, NodeKind, Operation, Outcome, Power, Run,
    Violation,
};

use super::{BrokenRule, ClientCall, System};
use crate::network::Endpoint;

/// A message's send event; `None` if the play is not recorded or the recording is full.
pub(super) type Sent = Option<EventId>;

/// The maximum size of a recording. Later events are omitted.
const EVENT_COUNT_MAX: usize = 200_000;

pub(super) struct Recording {
    run: Run,
    world: NodeId,
    nodes: BTreeMap<Endpoint, NodeId>,
    names: BTreeMap<Endpoint, Arc<str>>,
    /// The number of operations per client so far.
    numbers: BTreeMap<u64, u64>,
    omitted_count: u64,
}

impl Recording {
    pub(super) fn new(servers: &[MemberId], clients: impl Iterator<Item = u64>) -> Self {
        let mut run = Run::new("a play", Clock::Virtual);
        let world = run.add_node("world", NodeKind::World);
        let mut nodes = BTreeMap::new();
        let mut names = BTreeMap::new();
        let servers = servers.iter().map(|id| Endpoint::Server(*id));
        for end in servers.chain(clients.map(Endpoint::Client)) {
            let (name, kind) = match end {
                Endpoint::Server(id) => (format!("server{id}"), NodeKind::Server),
                Endpoint::Client(id) => (format!("client{id}"), NodeKind::Client),
            };
            nodes.insert(end, run.add_node(name.clone(), kind));
            names.insert(end, name.into());
        }
        Self { run, world, nodes, names, numbers: BTreeMap::new(), omitted_count: 0 }
    }

    fn push(&mut self, event: Event) -> Sent {
        if self.run.events.len() >= EVENT_COUNT_MAX {
            self.omitted_count += 1;
            return None;
        }
        Some(self.run.add_event(event))
    }

    /// Records an event on an endpoint, or a global event.
    pub(super) fn on_world(
        &mut self,
        now: Instant,
        end: Option<Endpoint>,
        kind: &'static str,
        text: &str,
    ) {
        let node = end.map_or(self.world, |end| self.nodes[&end]);
        let mut event = Event::new(now.0, node, kind);
        if !text.is_empty() {
            event = event.with("what", text);
        }
        if end.is_some() {
            let power = if kind == "Start" { Power::Up } else { Power::Down };
            event.changes.push(Change::Power(power));
        }
        self.push(event);
    }

    pub(super) fn on_sent(
        &mut self,
        now: Instant,
        from: Endpoint,
        to: Endpoint,
        text: &str,
        is_lost: bool,
    ) -> Sent {
        let kind = text.split(|letter: char| !letter.is_alphanumeric()).next().unwrap_or("Message");
        let to = self.names.get(&to).cloned().unwrap_or_else(|| to.to_string().into());
        let event = Event::new(now.0, self.nodes[&from], kind.to_owned());
        let mut event = event.with("to", to).with("what", text);
        event.fate = Some(if is_lost { Fate::Lost } else { Fate::Pending });
        self.push(event)
    }

    pub(super) fn on_arrived(
        &mut self,
        now: Instant,
        to: Endpoint,
        sent: EventId,
        is_delivered: bool,
    ) {
        let send = &mut self.run.events[sent.0 as usize];
        if !is_delivered {
            // Mark the message as lost only if no duplicate of it has already arrived.
            if send.fate == Some(Fate::Pending) {
                send.fate = Some(Fate::Lost);
            }
            return;
        }
        send.fate = Some(Fate::Delivered);
        let kind = send.kind.clone();
        let node = self.nodes[&to];
        self.push(Event { cause: Some(sent), ..Event::new(now.0, node, kind) });
    }

    pub(super) fn on_invoked(&mut self, now: Instant, client: u64, text: String) {
        let number = self.numbers.entry(client).or_default();
        *number += 1;
        let operation = Operation {
            client: self.nodes[&Endpoint::Client(client)],
            number: *number,
            text: text.into(),
            keys: Vec::new(),
            from: now.0,
            to: None,
            outcome: Outcome::Unknown,
            answer: "".into(),
            point: None,
        };
        self.run.operations.push(operation);
    }

    /// Records the answer to the call with this zero-based index.
    pub(super) fn on_completed(&mut self, now: Instant, call: usize, text: String) {
        let operation = &mut self.run.operations[call];
        (operation.to, operation.outcome) = (Some(now.0), Outcome::Ok);
        operation.answer = text.into();
    }

    pub(super) fn finish<S: System>(
        mut self,
        now: Instant,
        seed: u64,
        calls: &[ClientCall<S>],
        broken: Option<&BrokenRule>,
    ) -> Run {
        assert_eq!(self.run.operations.len(), calls.len(), "every call is recorded");
        self.run.title = format!("seed {seed}");
        self.run.seed = Some(seed);
        if let Some(BrokenRule { check, detail }) = broken {
            self.run.violations.push(Violation::new(now.0, check.as_str(), detail.as_str()));
        }
        if self.omitted_count > 0 {
            let omitted_count = self.omitted_count;
            self.run.truncated = Some(format!("the last {omitted_count} events are omitted"));
        }
        self.run
    }
}
