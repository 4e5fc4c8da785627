//! Converts a run to a trace.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::named::ActionMapper;
use crate::{
    clock::VectorClock,
    record::{Log, Record},
    run::{Event, EventId, NodeId, Run},
    token::Token,
    tracer::Tracer,
};

/// Builds the trace that tracers would have recorded for a run: sends and receives with tokens, and
/// clocks derived from causes.
///
/// Raft messages and role changes get their KVRaft (Go) names. Every other event uses its kind as
/// the name, and its capitalized fields as the body.
#[must_use]
pub fn log_of_run(run: &Run) -> Log {
    let causes: BTreeSet<_> = run.events.iter().filter_map(|event| event.cause).collect();
    let mut converter = Converter {
        run,
        names: ActionMapper::new(run),
        tracers: tracers(run),
        tokens: BTreeMap::new(),
        clocks: BTreeMap::new(),
        records: Vec::new(),
    };
    for (number, event) in (0..).zip(&run.events) {
        converter.add(EventId(number), event, causes.contains(&EventId(number)));
    }
    Log::from_records(converter.records)
}

/// Creates one tracer per node, each with a unique one-word name.
fn tracers(run: &Run) -> Vec<Tracer> {
    let mut names = BTreeSet::new();
    let mut tracers = Vec::new();
    for (number, node) in run.nodes.iter().enumerate() {
        let mut name: String =
            node.name.chars().map(|c| if c.is_whitespace() { '_' } else { c }).collect();
        if name.is_empty() || names.contains(&name) {
            name = format!("{name}_{number}");
        }
        names.insert(name.clone());
        tracers.push(Tracer::new(name));
    }
    tracers
}

struct Converter<'a> {
    run: &'a Run,
    names: ActionMapper<'a>,
    tracers: Vec<Tracer>,
    /// The token of each sent message.
    tokens: BTreeMap<EventId, Token>,
    /// The clocks of events that cause another event without sending a message.
    clocks: BTreeMap<EventId, VectorClock>,
    records: Vec<Record>,
}

impl Converter<'_> {
    fn add(&mut self, id: EventId, event: &Event, is_cause: bool) {
        let trace_id = self.trace_id(event.node);
        let tracer = &mut self.tracers[usize::from(event.node.0)];
        let token = event.cause.and_then(|cause| self.tokens.get(&cause));
        if let Some(token) = token {
            self.records.push(tracer.receive_token(token));
        } else if let Some(clock) = event.cause.and_then(|cause| self.clocks.get(&cause)) {
            tracer.merge(clock);
        }
        let (tag, body) = self.names.name(event, token.map(Token::to_base64));
        let clock = tracer.tick();
        let identity = Arc::clone(tracer.identity());
        self.records.push(Record { identity, trace_id, tag, body, clock });
        if event.fate.is_some() {
            let (token, record) = tracer.generate_token(trace_id);
            self.records.push(record);
            self.tokens.insert(id, token);
        } else if is_cause {
            self.clocks.insert(id, tracer.clock().clone());
        }
    }

    /// A deterministic trace id for each node, in `1..2^63`.
    fn trace_id(&self, node: NodeId) -> u64 {
        let seed = self.run.seed.unwrap_or_default();
        let mixed = seed ^ (u64::from(node.0) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mixed = (mixed ^ mixed >> 31).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ mixed >> 27) >> 1).max(1)
    }
}
