//! Records a play for the viewer.

use std::collections::BTreeMap;

use kvraft_base::{Instant, MemberId};
use kvraft_trace::run::{Change, Event, EventId, Operation, Outcome, Power, Run, Violation};

use super::{BrokenRule, ClientCall, System};
use crate::{network::Endpoint, world};

/// A message's send event; `None` if the play is not recorded or the recording is full.
pub(super) type Sent = Option<EventId>;

/// The maximum size of a recording. Later events are omitted.
const EVENT_COUNT_MAX: usize = 200_000;

pub(super) struct Recording {
    events: world::Recording,
    /// The number of operations per client so far.
    numbers: BTreeMap<u64, u64>,
}

impl Recording {
    pub(super) fn new(servers: &[MemberId], clients: impl Iterator<Item = u64>) -> Self {
        let mut events = world::Recording::new(servers, &Vec::from_iter(clients));
        events.event_count_max = EVENT_COUNT_MAX;
        Self { events, numbers: BTreeMap::new() }
    }

    /// Records an event on an endpoint, or a global event.
    pub(super) fn on_world(
        &mut self,
        now: Instant,
        end: Option<Endpoint>,
        kind: &'static str,
        text: &str,
    ) {
        let node = end.map_or(self.events.world, |end| self.events.nodes[&end]);
        let mut event = Event::new(now.0, node, kind);
        if !text.is_empty() {
            event = event.with("what", text);
        }
        if end.is_some() {
            let power = if kind == "Start" { Power::Up } else { Power::Down };
            event.changes.push(Change::Power(power));
        }
        self.events.push(event);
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
        let is_known = self.events.nodes.contains_key(&to);
        let to = if is_known { self.events.name(to) } else { to.to_string().into() };
        let event = Event::new(now.0, self.events.nodes[&from], kind.to_owned());
        self.events.send(event.with("to", to).with("what", text), is_lost)
    }

    pub(super) fn on_arrived(&mut self, now: Instant, to: Endpoint, sent: EventId, is_lost: bool) {
        // A message to an unknown endpoint is always lost, so its node is not used.
        let node = self.events.nodes.get(&to).copied().unwrap_or(self.events.world);
        self.events.arrive(now, node, sent, is_lost);
    }

    pub(super) fn on_invoked(&mut self, now: Instant, client: u64, text: String) {
        let number = self.numbers.entry(client).or_default();
        *number += 1;
        let operation = Operation {
            client: self.events.nodes[&Endpoint::Client(client)],
            number: *number,
            text: text.into(),
            keys: Vec::new(),
            from: now.0,
            to: None,
            outcome: Outcome::Unknown,
            answer: "".into(),
            point: None,
            order: None,
        };
        self.events.run.operations.push(operation);
    }

    /// Records the answer to the call with this zero-based index.
    pub(super) fn on_completed(&mut self, now: Instant, call: usize, text: String) {
        let operation = &mut self.events.run.operations[call];
        operation.to = Some(now.0);
        operation.outcome = Outcome::Ok;
        operation.answer = text.into();
    }

    pub(super) fn finish<S: System>(
        self,
        now: Instant,
        seed: u64,
        calls: &[ClientCall<S>],
        broken: Option<&BrokenRule>,
    ) -> Run {
        let world::Recording { mut run, left_out, .. } = self.events;
        assert_eq!(run.operations.len(), calls.len(), "every call is recorded");
        run.title = format!("seed {seed}");
        run.seed = Some(seed);
        if let Some(BrokenRule { check, detail }) = broken {
            run.violations.push(Violation::new(now.0, check.as_str(), detail.as_str()));
        }
        if left_out > 0 {
            run.truncated = Some(format!("the last {left_out} events are omitted"));
        }
        run
    }
}
