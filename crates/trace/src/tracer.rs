//! A node's tracer, which creates records and tokens from its name and clock.
//!
//! Invariants:
//! - every record increments the node's own component, so its records are numbered 1, 2, 3 …
//!   without gaps, across all traces;
//! - a token carries the same clock as its `GenerateTokenTrace` record.

use std::sync::Arc;

use crate::{
    action::Action,
    clock::{Identity, VectorClock},
    record::Record,
    token::Token,
};

/// The tracer of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tracer {
    identity: Identity,
    clock: VectorClock,
}

impl Tracer {
    /// Creates a tracer with an empty clock.
    #[must_use]
    pub fn new(identity: impl Into<Identity>) -> Self {
        Self { identity: identity.into(), clock: VectorClock::new() }
    }

    /// Creates a tracer that continues from `clock`.
    #[must_use]
    pub fn resume(identity: impl Into<Identity>, clock: VectorClock) -> Self {
        Self { identity: identity.into(), clock }
    }

    /// The node's name.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The node's current clock.
    #[must_use]
    pub fn clock(&self) -> &VectorClock {
        &self.clock
    }

    /// Records an action in the given trace.
    pub fn record(&mut self, trace_id: u64, action: &Action) -> Record {
        self.clock.tick(&self.identity);
        self.stamp(trace_id, action)
    }

    /// Starts a trace. The caller chooses a random id.
    pub fn create_trace(&mut self, trace_id: u64) -> Record {
        self.record(trace_id, &Action::CreateTrace {})
    }

    /// Generates a token, with which the receiver of a message continues the trace.
    pub fn generate_token(&mut self, trace_id: u64) -> (Token, Record) {
        self.clock.tick(&self.identity);
        let sender = Arc::clone(&self.identity);
        let token = Token { sender, trace_id, clock: self.clock.clone() };
        let record = self.stamp(trace_id, &Action::GenerateTokenTrace { token: token.to_base64() });
        (token, record)
    }

    /// Continues the trace of a received token.
    pub fn receive_token(&mut self, token: &Token) -> Record {
        self.clock.tick(&self.identity);
        self.merge(&token.clock);
        let action = Action::ReceiveTokenTrace { token: token.to_base64() };
        self.stamp(token.trace_id, &action)
    }

    /// Merges `clock` without creating a record. This node's own component is never raised: a
    /// higher value in `clock` is either wrong or from before a restart.
    pub fn merge(&mut self, clock: &VectorClock) {
        let own = self.clock.get(&self.identity);
        self.clock.merge(clock);
        self.clock.set(&self.identity, own);
    }

    /// Advances and returns the clock, for a record that the caller builds.
    pub(crate) fn tick(&mut self) -> VectorClock {
        self.clock.tick(&self.identity);
        self.clock.clone()
    }

    fn stamp(&self, trace_id: u64, action: &Action) -> Record {
        let (tag, body) = action.to_parts();
        Record {
            identity: Arc::clone(&self.identity),
            trace_id,
            tag,
            body,
            clock: self.clock.clone(),
        }
    }
}
